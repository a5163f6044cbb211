//! The command line of Stela: one binary with the nameserver, the tablet, the clients for operators, the demo and the
//! import.
//!
//! ```text
//! invocation --> flags --> server (nameserver, tablet)
//!            |         \-> ns, tablet, sql: the commands --> answers --> print
//!            |                  ^--- shell: prompt, pipe or --cmd
//!            \-> demo, import
//! ```
//!
//! Invariants:
//! * Servers and the subcommands of Stela report an error in one line on standard error, `stela: cause; cure`, and exit
//!   with status 2 for wrong usage, or 1. The clients keep OpenMLDB's texts and its status, which is 0 whatever a
//!   command answers, unless `--strict-exit` is given.
//! * A command returns an answer as a value. Only `print` turns it into text.

mod admin;
mod bench;
mod demo;
mod flags;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod invocation;
mod local;
mod ns;
mod options;
mod schema;
mod server;
mod shell;
mod sql;
mod tablet;

use std::process::ExitCode;

use stela_terminal::{complain, credentials, print, say, tell};

pub use invocation::main_with;
pub use local::process;
pub use server::set_log_segment_bytes;

/// The version, as `--version` prints it.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit from which the program was built; empty: it is not known.
const COMMIT: &str = env!("STELA_COMMIT");

/// The exit status for wrong usage.
const USAGE: u8 = 2;

/// Reports an error in one line and returns the exit status.
fn fail(text: &str, status: u8) -> ExitCode {
    complain(text);
    ExitCode::from(status)
}
