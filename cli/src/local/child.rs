//! Starts servers that the kernel kills when this process exits for any reason.
//!
//! The binary runs itself with `demo --bound-to`. That process asks the kernel for SIGKILL on the death of its parent,
//! and then becomes the server with `exec`. The request survives `exec`, the process id stays the same, and no code
//! runs between `fork` and `exec`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Error, anyhow};
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};

/// Returns the command that runs `program` with `arguments` as a server. With `bound`, the server does not outlive this
/// process.
///
/// The server has its own process group, so that Ctrl-C in a terminal reaches only this process, which then stops the
/// servers in order.
pub(crate) fn command(program: &Path, arguments: &[OsString], bound: bool) -> Command {
    let mut command = Command::new(program);
    if bound {
        command.args(["demo", "--bound-to"]).arg(getpid().as_raw_nonzero().to_string()).arg("--");
    }
    command.args(arguments).process_group(0);
    command
}

/// Hides the variables from a command that it would read as flags.
pub(crate) fn clear_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"STELA_") {
            command.env_remove(name);
        }
    }
}

/// Asks the kernel to kill this process when `parent` exits. Returns the path of the binary to execute.
fn bind_to_parent(parent: i32) -> Result<std::path::PathBuf, Error> {
    set_parent_process_death_signal(Some(Signal::KILL))?;

    // The parent may have died before the request took effect.
    if getppid().map(|pid| pid.as_raw_nonzero().get()) != Some(parent) {
        return Err(anyhow!(
            "the command that this server belongs to (process {parent}) is not its parent"
        ));
    }
    Ok(std::env::current_exe()?)
}

/// Becomes the server. Returns only on failure, with the cause.
pub(crate) fn become_server(parent: i32, arguments: &[OsString]) -> Error {
    match bind_to_parent(parent) {
        Ok(program) => Error::new(Command::new(program).args(arguments).exec())
            .context("cannot start a server"),
        Err(error) => error.context("--bound-to is for internal use only"),
    }
}
