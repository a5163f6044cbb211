//! Runs a server in this process: configuration, logging, signals and exit status.
//!
//! * A nameserver does all its work on one thread. A tablet uses `--threads` threads.
//! * A panic exits the process, because the in-memory state may no longer match the log. A restart rebuilds it.
//! * The first SIGTERM or SIGINT stops the server cleanly, and the second exits immediately. A dedicated thread handles
//!   signals, so that the second one works even if the server hangs.
//! * A standard output or error that nobody reads blocks neither the server nor its exit.
//! * SIGHUP reopens `--log_file`, and is ignored without one. The exception is a server that logs to a terminal: it
//!   stops, because the terminal was closed.

mod config;
mod initial_access;
mod log_dedup;
mod log_queue;
mod open_warning;
mod output;
mod signals;
mod systemd;

use std::future::Future;
use std::io::{IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::{Arc, Once};
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use stela_common::guard::Guard;
use stela_common::logging::{self, CONTROL, LogFilterControl};
use stela_meta::StartError;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, reload};

pub use self::config::{set_log_segment_bytes, shorten_log_segments_if_requested};
use self::log_queue::LogQueue;
use self::output::{LogOutput, Rotation};
use crate::flags::{FlagError, Flags, Role};
use crate::{EXIT_USAGE, fail};

/// The exit status after an error that a restart may resolve.
const EXIT_FAILURE: u8 = 1;
/// The exit status after a panic.
const EXIT_PANIC: i32 = 70;
/// How long to wait for the runtime's threads after the server has stopped.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an exiting process waits for its last output to be written.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a nameserver until it is stopped.
pub(crate) fn nameserver(flags: &Flags) -> ExitCode {
    let config = match config::nameserver(flags) {
        Ok(config) => config,
        Err(error) => return fail(&error.to_string(), EXIT_USAGE),
    };

    run(Role::Nameserver, 1, flags, config.guard.clone(), |stop| {
        let guard = config.guard.clone();
        let on_ready = move |address| announce_ready(Role::Nameserver, address, flags, &guard);
        let server = stela_meta::run(config, stop, on_ready);

        // Restarting a nameserver that was removed from its Raft group is pointless.
        let status = |e: &StartError| match e {
            StartError::Removed { .. } => EXIT_USAGE,
            _ => EXIT_FAILURE,
        };
        async move { server.await.map_err(|e| ServerFailure { status: status(&e), error: e.into() }) }
    })
}

/// Runs a tablet until it is stopped.
pub(crate) fn tablet(flags: &Flags) -> ExitCode {
    let config = match config::tablet(flags) {
        Ok(config) => config,
        Err(error) => return fail(&error.to_string(), EXIT_USAGE),
    };

    run(Role::Tablet, config.threads, flags, config.guard.clone(), |stop| {
        let guard = config.guard.clone();
        let on_ready = move |address| announce_ready(Role::Tablet, address, flags, &guard);
        let server = stela_tablet::run(config, stop, on_ready);
        async { server.await.map_err(|e| ServerFailure { status: EXIT_FAILURE, error: e.into() }) }
    })
}

/// Prints that the server is ready, in one line that scripts wait for.
fn announce_ready(role: Role, address: SocketAddr, flags: &Flags, guard: &Guard) {
    exit_on_panic();
    open_warning::start(guard, address, flags);

    // Another thread prints the line, because a standard output that nobody reads would block the server.
    let line = format!("stela {} ready at {address}\n", role.word());
    let print = move || {
        logging::flush();
        // A closed standard output does not stop the server.
        let _ = std::io::stdout().write_all(line.as_bytes());
    };
    if let Err(error) = std::thread::Builder::new().name("announce".into()).spawn(print) {
        tracing::warn!(%error, "cannot print that the server is ready");
    }
}

/// The error that stopped a server, and the exit status to report for it.
struct ServerFailure {
    error: anyhow::Error,
    status: u8,
}

/// Runs a server until it stops, and returns the exit status of the process.
fn run<F>(
    role: Role,
    threads: usize,
    flags: &Flags,
    guard: Arc<Guard>,
    server: impl FnOnce(CancellationToken) -> F,
) -> ExitCode
where
    F: Future<Output = Result<(), ServerFailure>>,
{
    let output = match init_logging(flags) {
        Ok(output) => output,
        Err(error) => return fail(&error.to_string(), EXIT_USAGE),
    };

    // Metadata and rows must be readable by their owner only.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    for note in config::notes(flags) {
        tracing::info!("{note}");
    }
    raise_open_files();

    let runtime = match runtime(threads) {
        Ok(runtime) => runtime,
        Err(e) => return fail(&format!("cannot start: {e}; see ulimit -n and ulimit -u"), 1),
    };
    let stop = CancellationToken::new();
    if let Err(e) = signals::watch(role, stop.clone(), output) {
        return fail(&format!("cannot wait for signals: {e}"), 1);
    }

    let listen = [flags.text("listen"), flags.text("endpoint")]
        .into_iter()
        .find(|address| !address.is_empty());
    let notifications =
        runtime.spawn(systemd::run(listen.unwrap_or_default().to_owned(), guard, stop.clone()));

    let outcome = runtime.block_on(Box::pin(server(stop.clone())));
    if stop.is_cancelled() {
        // Wait until systemd has been notified of the stop. Shutting down the runtime would cancel that task.
        let _ = runtime.block_on(notifications);
    }
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);

    match outcome {
        Ok(()) => {
            tracing::info!(role = role.word(), "stopped");
            logging::flush();
            ExitCode::SUCCESS
        }
        // The messages of the servers already include their causes.
        Err(ServerFailure { error, status }) => {
            prepare_exit(status.into());
            fail(&error.to_string(), status)
        }
    }
}

/// Writes the queued log lines, and ensures that the process exits with `status` even if printing its error blocks.
fn prepare_exit(status: i32) {
    logging::flush();
    // A failure to start this thread is ignored, since it is needed only if standard error blocks.
    let _ = std::thread::Builder::new().name("exit".into()).spawn(move || {
        std::thread::sleep(OUTPUT_TIMEOUT);
        std::process::exit(status);
    });
}

fn runtime(threads: usize) -> std::io::Result<Runtime> {
    let mut builder = match threads {
        // A single-threaded runtime avoids handing work between threads.
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.worker_threads(threads).enable_all().build()
}

/// Raises the open file limit to the hard limit, because each connection needs a descriptor.
fn raise_open_files() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Makes any later panic exit the process. The hook is not installed earlier, because startup catches library panics
/// while it opens data on disk. Threads that only maintain a nameserver's on-disk copy of the applied state are exempt.
fn exit_on_panic() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if is_state_copy_thread(std::thread::current().name()) {
                return previous_hook(info);
            }
            prepare_exit(EXIT_PANIC);
            previous_hook(info);
            std::process::exit(EXIT_PANIC);
        }));
    });
}

/// Returns whether the thread writes the copy of the applied state, or belongs to sled (see sled issue 1211). A
/// nameserver keeps working without that copy.
fn is_state_copy_thread(thread: Option<&str>) -> bool {
    thread.is_some_and(|name| name == "applied" || name.starts_with("sled-io-"))
}

/// Installs the logger, with a filter that can be changed at run time. Returns the destination of the log.
fn init_logging(flags: &Flags) -> Result<LogOutput, FlagError> {
    let directives = flags.text("log");
    let filter = EnvFilter::try_new(directives).map_err(|e| {
        FlagError::new(format!(
            "--log={directives} is invalid: {e}; it must be error, warn, info, debug, trace or a filter"
        ))
    })?;

    let path = Some(flags.text("log_file")).filter(|path| !path.is_empty());
    let rotation = Rotation {
        bytes: flags.number("log_file_mb").saturating_mul(1 << 20),
        files: flags.number("log_files"),
    };
    let output = LogOutput::open(path.map(Into::into), rotation).map_err(|e| {
        let path = path.unwrap_or_default();
        FlagError::new(format!(
            "cannot write --log_file={path}: {e}; correct the path or its owner"
        ))
    })?;

    let colour = !output.is_file() && std::io::stderr().is_terminal();
    let queue = LogQueue::start(output.clone()).map_err(|e| {
        FlagError::new(format!("cannot start the log's thread: {e}; see ulimit -u"))
    })?;
    let writer = queue.clone();

    let (filter, handle) = reload::Layer::new(filter);
    let lines = tracing_subscriber::fmt::layer().with_writer(move || writer.clone());
    let lines = match flags.text("log_format") {
        "json" => lines.json().flatten_event(true).boxed(),
        _ => lines.with_ansi(colour).boxed(),
    };

    // Logging is initialized once per process. A server that runs inside a test uses the test's subscriber.
    let installed =
        tracing_subscriber::registry().with(lines.with_filter(filter)).try_init().is_ok();
    if installed {
        let reader = handle.clone();
        // Setting these hooks cannot fail, because no other code sets them.
        let _ = logging::FLUSH.set(Box::new(move || {
            queue.drain(OUTPUT_TIMEOUT);
        }));
        let _ = CONTROL.set(LogFilterControl {
            show: Box::new(move || reader.with_current(ToString::to_string).unwrap_or_default()),
            set: Box::new(move |directives| {
                let filter = EnvFilter::try_new(directives)
                    .map_err(|e| format!("'{directives}' is invalid: {e}"))?;
                tracing::info!(filter = directives, "changing the log filter");
                Ok(handle.reload(filter)?)
            }),
        });
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_state_copy_threads_may_panic() {
        for (thread, may) in [
            (Some("applied"), true),
            (Some("sled-io-12"), true),
            (Some("main"), false),
            (Some("tokio-runtime-worker"), false),
            (None, false),
        ] {
            assert_eq!(is_state_copy_thread(thread), may, "{thread:?}");
        }
    }
}
