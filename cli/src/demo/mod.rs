//! `stela demo`: a cluster on loopback that stores this machine's own metrics. The demo kills the busiest tablet under
//! load, checks that no acknowledged row is lost, and lets the cluster recover.
//!
//! It is one step of the [drill](crate::drill) `kill-tablet`, with the samples of [`metrics`] as its load. [`scenario`]
//! narrates that step, and [`outcome`] summarizes the result.
//!
//! Invariants:
//! * No process outlives the demo unless `--keep` is given, also after Ctrl-C and SIGTERM.
//! * The status is 0 only if every acknowledged row was read back, from the leaders and from each replica, and all
//!   replicas recovered. Otherwise the servers' logs are kept, and their path is printed.
//!
//! It uses the client and the commands that users have, and no internals of the servers.

mod commands;
mod metrics;
mod outcome;
mod scenario;
mod sql;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};

use self::outcome::Outcome;
use crate::local::child;
use crate::local::cluster::{Cluster, Shape};
use crate::local::data_dir::ClusterDir;
use crate::local::screen::Screen;
use stela_terminal::signals::{CaughtSignal, Signals};

/// The database that the demo creates.
const DB: &str = "demo";
/// The table in which the demo stores its metrics.
const TABLE: &str = "metrics";

/// The time limit of the whole demo.
const DEMO_TIMEOUT: Duration = Duration::from_secs(54);

/// The arguments of `stela demo`.
#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// The data directory of the servers; must be empty or new (default: a temporary one)
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Keep the cluster running, and print how to connect to it and how to stop it
    #[arg(long)]
    keep: bool,
    /// Internal: run as a server that exits with this parent process
    #[arg(long, hide = true, value_name = "PID", requires = "server")]
    bound_to: Option<i32>,
    /// The arguments of the server that is bound to the demo
    #[arg(last = true, hide = true, requires = "bound_to")]
    server: Vec<OsString>,
}

/// Runs the demo. The status is 0 only if no row was lost and all replicas recovered.
///
/// # Errors
/// Fails if the demo cannot start because the directory or the address is unusable.
pub fn run(args: Args) -> Result<ExitCode> {
    if let Some(parent) = args.bound_to {
        return Err(child::become_server(parent, &args.server));
    }

    // One thread must be the parent of all servers, because the kernel kills them when the thread that started them
    // exits.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start")?;
    runtime.block_on(Box::pin(perform(&args)))
}

enum DemoExit {
    Finished(Result<Outcome>),
    TimedOut,
    Interrupted(CaughtSignal),
}

/// Runs the scenario until it finishes, times out or is interrupted, and then disposes of the cluster.
async fn perform(args: &Args) -> Result<ExitCode> {
    let mut signals = Signals::listen().context("cannot listen for signals")?;
    let home = ClusterDir::prepare("demo", args.dir.as_deref())?;
    let mut cluster = Cluster::plan(home, Shape::default(), args.keep)?;
    let mut screen = Screen::new();

    let exit = tokio::select! {
        result = tokio::time::timeout(DEMO_TIMEOUT, Box::pin(scenario::run_steps(&mut screen, &mut cluster))) => {
            result.map_or(DemoExit::TimedOut, DemoExit::Finished)
        }
        signal = signals.next() => DemoExit::Interrupted(signal),
    };
    screen.clear_live();

    // The files are kept if the cluster stays up, or if their logs can explain a failure.
    match exit {
        DemoExit::Finished(Ok(outcome)) if outcome.is_success() && args.keep => {
            outcome.print_summary(&mut screen)?;

            // The cluster is useful without the SQL server too.
            let sql = sql::start(&cluster).await.unwrap_or_else(|error| {
                crate::eprint_error(&format!("demo: {error:#}"));
                None
            });
            commands::how_to_connect(&mut screen, &cluster, sql.as_ref())?;

            cluster.release();
            drop(sql.and_then(|mut sql| sql.process.release()));
            Ok(ExitCode::SUCCESS)
        }
        DemoExit::Finished(Ok(outcome)) if outcome.is_success() => {
            cluster.stop().await;
            cluster.remove()?;
            outcome.print_summary(&mut screen)?;
            Ok(ExitCode::SUCCESS)
        }
        DemoExit::Finished(Ok(outcome)) => {
            cluster.stop().await;
            outcome.print_summary(&mut screen)?;
            eprint!("{}", cluster.log_paths_message());
            Ok(ExitCode::FAILURE)
        }
        DemoExit::Finished(Err(error)) if stela_terminal::is_broken_pipe(&error) => {
            cluster.stop().await;
            cluster.remove()?;
            Ok(ExitCode::FAILURE)
        }
        DemoExit::Finished(Err(error)) => {
            Ok(report_failure(&mut cluster, &format!("{error:#}")).await)
        }
        DemoExit::TimedOut => {
            let text = format!(
                "not done after {} s; it was at: {}",
                DEMO_TIMEOUT.as_secs(),
                screen.activity()
            );
            Ok(report_failure(&mut cluster, &text).await)
        }
        DemoExit::Interrupted(signal) => {
            cluster.stop().await;
            cluster.remove()?;
            crate::eprint_error(&format!(
                "demo: {}: the servers are stopped and their directory is removed",
                signal.name()
            ));
            Ok(ExitCode::from(signal.status()))
        }
    }
}

/// Stops the cluster, and prints the cause of the failure and the paths of the logs.
async fn report_failure(cluster: &mut Cluster, cause: &str) -> ExitCode {
    let exits = cluster.describe_exits();
    cluster.stop().await;
    eprint!("stela: demo: {cause}\n{exits}{}", cluster.log_paths_message());
    ExitCode::FAILURE
}
