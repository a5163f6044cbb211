//! `stela-sql`: a stateless, read-only server that speaks the PostgreSQL protocol and runs Apache DataFusion over
//! Stela's tables.
//!
//! The [`server`] starts a [`worker`] process for each connection. They speak the [`protocol`] to the client, and
//! exchange [`control`] messages. A worker and the one-shot [`command`] read their [`args`], log in to the [`cluster`],
//! and run statements in a [`session`]. A session plans a query with the [`catalog`] and the [`dialect`], and
//! [`as_of`], [`aggregate`] and [`scan`] push its work down to the tablets. Their corrections of DataFusion are
//! [`rules`] that insert calls of a [`kernel`]. [`values`] converts PostgreSQL's formats, and [`error`] gives each
//! failure a SQLSTATE. None of these modules depends on one that is named before it.

mod aggregate;
mod args;
mod as_of;
mod catalog;
mod cluster;
mod command;
mod control;
#[cfg(test)]
mod corrections;
mod dialect;
mod error;
mod kernel;
mod protocol;
mod rules;
mod scan;
mod server;
mod session;
mod values;
mod worker;

use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow};
use clap::Parser as _;
use stela_terminal::is_broken_pipe;

use crate::args::Args;

fn main() -> ExitCode {
    let args = Args::parse();
    if args.worker {
        // Tools such as `top` would otherwise name the process after /proc/self/exe.
        let _ = rustix::thread::set_name(c"stela-session");
    }

    tracing_subscriber::fmt()
        .with_env_filter(args.log.clone())
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .log_internal_errors(false)
        .init();

    match run(args) {
        Err(error) if !is_broken_pipe(&error) => {
            command::print_error(&error);
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Runs the selected mode on a new thread, because the main thread's stack is too small for a session.
fn run(args: Args) -> Result<()> {
    let thread = std::thread::Builder::new().stack_size(session::STACK_BYTES).spawn(move || {
        let runtime = session::watchdog::observed_runtime()?;
        match &args.command {
            Some(sql) => runtime.block_on(command::run(&args, sql)),
            None if args.worker => runtime.block_on(worker::run(&args)),
            None => runtime.block_on(server::run(args)),
        }
    });

    let thread = thread.context("cannot start a thread; see ulimit -u")?;
    thread.join().map_err(|_| anyhow!("internal error; please report the message above"))?
}
