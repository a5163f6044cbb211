//! Runs programs as child processes. Each one is killed by its PID when its test ends.
//!
//! [`Server`] talks to a process through pipes, and [`Terminal`] through a pseudoterminal. [`wait_for_exit`] collects
//! the output of a short command.

mod child;
mod command;
mod piped;
mod terminal;

use std::time::Duration;

pub use command::{address, hide_user_cluster, isolate, server_args};
pub use piped::{Outcome, Server, read_lines, wait_for_exit};
pub use terminal::Terminal;

/// The timeout for any wait on a process. It is generous: on an idle machine, each wait takes milliseconds.
pub const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);
