//! Signals a child process, and waits for its exit.

use std::process::Child;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::PROCESS_TIMEOUT;
use crate::Poller;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Sends a signal to the process with this id.
pub(super) fn signal(id: u32, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(id).unwrap()).unwrap();
    // The process may have exited in the meantime.
    let _ = kill_process(pid, signal);
}

/// Sends SIGKILL and waits until the process has exited.
pub(super) fn kill(child: &mut Child) {
    // The process may have exited already.
    let _ = child.kill();
    let _ = child.wait();
}

/// Waits until the process exits. Returns its exit status, or -1 if a signal killed it.
pub(super) fn wait_for_status(child: &mut Child) -> i32 {
    let poller = Poller::start(PROCESS_TIMEOUT, EXIT_POLL_INTERVAL);
    poller.until("the process has exited", || child.try_wait().unwrap().is_some());
    child.wait().unwrap().code().unwrap_or(-1)
}
