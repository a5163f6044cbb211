//! The `stela` binary: the nameserver, the tablet, the operator clients, the demo and the import tool.
//!
//! [`invocation`] dispatches the command line to one of these:
//! * A [`server`], or one of the clients [`ns`], [`tablet`] and [`sql_shell`]. They take gflags-style [`flags`], and the
//!   clients read their commands through the [`shell`].
//! * A subcommand that clap parses, such as those of [`admin`], [`demo`], [`drill`] and [`mod@bench`]. The last three
//!   can start a [`local`] cluster.
//!
//! Invariants:
//! * Servers and Stela's own subcommands report an error as one line on standard error, `stela: cause; remedy`, and
//!   exit with status 2 for a usage error, or 1 otherwise. The clients keep OpenMLDB's messages. With `--role`, they
//!   also keep its exit status, which is 0 even if a command fails.
//! * A command returns an answer as a value. Only `print` turns it into text.

mod admin;
mod bench;
mod confirm;
mod default_cluster;
mod demo;
mod drill;
mod environment;
mod flags;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod invocation;
mod local;
mod ns;
mod options;
mod package_config;
mod schema;
mod server;
mod shell;
mod spelling;
mod sql_server;
mod sql_shell;
mod table_changes;
mod tablet;

use std::process::ExitCode;

use stela_terminal::{credentials, eprint_error, eprint_status, print, print_stdout};

pub use invocation::main_with;
pub use local::process;
pub use server::{set_log_segment_bytes, shorten_log_segments_if_requested};

/// The version, as `--version` prints it.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit from which the binary was built, or empty if unknown.
const COMMIT: &str = env!("STELA_COMMIT");

/// The exit status for a usage error.
const EXIT_USAGE: u8 = 2;

/// Reports an error in one line and returns the exit status.
fn fail(text: &str, status: u8) -> ExitCode {
    eprint_error(text);
    ExitCode::from(status)
}
