//! The entry point of the `stela` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    // Tests start the debug build. A release ignores their settings.
    if cfg!(debug_assertions) {
        stela::shorten_log_segments_if_requested();
    }
    stela::main_with(std::env::args_os())
}
