//! Enforces the time limit of a drill that is blocked on a child process.
//!
//! A drill runs on one thread, so its timer cannot fire while that thread waits for a command that hangs.

use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process};
use stela_common::fs;

/// The time that a drill gets after its time limit to stop its own servers.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Kills the children of this process if it still runs shortly after `timeout`, which unblocks the drill.
pub fn start(timeout: Duration) {
    std::thread::spawn(move || {
        std::thread::sleep(timeout.saturating_add(GRACE_PERIOD));
        eprintln!(
            "the drill is blocked after its time limit of {timeout:?}; killing its processes"
        );
        for child in children(getpid()) {
            // The child may have exited since it was listed.
            let _ = kill_process(child, Signal::KILL);
        }
    });
}

fn children(parent: Pid) -> Vec<Pid> {
    let child = |dir: std::path::PathBuf| {
        let pid = Pid::from_raw(dir.file_name()?.to_str()?.parse().ok()?)?;
        let status = fs::read_to_string(dir.join("status")).ok()?;
        let ppid = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        (ppid.trim().parse() == Ok(parent.as_raw_pid())).then_some(pid)
    };
    fs::read_dir("/proc").unwrap_or_default().into_iter().filter_map(child).collect()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_the_children_of_the_process_are_listed() {
        let mut cat = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_child(&cat);
        assert!(children(getpid()).contains(&pid));
        assert_eq!(children(pid), []);
        cat.wait().unwrap();
    }
}
