//! Runs the built `stela` binary in the shared process harness.

use std::process::{Command, Stdio};

pub use stela_test_support::process::{
    Outcome, PROCESS_TIMEOUT, Server, address, isolate, wait_for_exit,
};

/// Returns a command for the binary, isolated from environment variables that would change its behavior.
pub fn stela(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stela"));
    isolate(command.args(args));
    command
}

/// Starts the binary and leaves it running.
pub fn spawn(args: &[&str]) -> Server {
    Server::spawn(stela(args))
}

/// Runs the binary until it exits.
pub fn run(args: &[&str]) -> Outcome {
    wait_for_exit(stela(args).spawn().unwrap(), "")
}

/// Runs the binary until it exits, with `lines` as its standard input.
pub fn pipe(args: &[&str], lines: &str) -> Outcome {
    wait_for_exit(stela(args).stdin(Stdio::piped()).spawn().unwrap(), lines)
}
