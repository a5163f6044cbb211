//! Handles SIGTERM, SIGINT and SIGHUP in a server.

use std::io::{self, IsTerminal as _};

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::output::LogOutput;
use crate::flags::Role;

/// The exit status after the second signal.
const EXIT_FORCED: i32 = 130;

/// Installs the signal handlers. The first SIGTERM or SIGINT cancels `stop`, and the second exits the process. SIGHUP
/// reopens the log.
pub(super) fn watch(role: Role, stop: CancellationToken, log: LogOutput) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    // The handlers are installed before this returns, so that no signal is missed during startup.
    let runtime_context = runtime.enter();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    drop(runtime_context);

    let on_terminal = !log.is_file() && io::stderr().is_terminal();
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        runtime.block_on(async {
            let mut is_stopping = false;
            loop {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                    _ = hangup.recv() => if !on_terminal {
                        // Reopening waits for the log's disk, and this thread must stay free for the next signal.
                        let log = log.clone();
                        tokio::task::spawn_blocking(move || log.reopen());
                        continue;
                    },
                }

                if is_stopping {
                    std::process::exit(EXIT_FORCED);
                }
                is_stopping = true;
                stop.cancel();
                tracing::info!(role = role.word(), "stopping");
            }
        });
    })?;
    Ok(())
}
