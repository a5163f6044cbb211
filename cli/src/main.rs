//! The entry point of the `stela` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    stela::main_with(std::env::args_os())
}
