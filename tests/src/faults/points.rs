//! Kills a server at a failpoint. A drill names a directory in the environment, and each process records there which
//! failpoints it has passed. If the drill creates a file named after a failpoint, the first process to reach that
//! failpoint kills itself with SIGKILL. The steps in which a nameserver replaces its snapshot are also failpoints.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Signal, getpid, kill_process};
use stela_common::failpoint;
use stela_common::fs::{self, Handle, Hook, Op, SyncReason, Synced};
use stela_test_support::Poller;

/// The environment variable that names the directory.
pub const ENVIRONMENT: &str = "STELA_DRILL_POINTS";
/// How long to wait for a failpoint to be reached after the operation appears to be complete.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Installs the failpoint handler if the environment requests it. `disk` also installs the snapshot failpoints, which
/// requires that the process has no other disk hook.
pub(super) fn install_handler(disk: bool) {
    let Ok(dir) = std::env::var(ENVIRONMENT) else { return };
    let failpoints = Arc::new(Failpoints { dir: dir.into(), passed: Mutex::default() });
    if disk {
        fs::install_hook(Arc::new(SnapshotHook {
            failpoints: failpoints.clone(),
            handles: AtomicU64::new(1),
            snapshot_handles: Mutex::default(),
        }));
    }
    failpoint::install(move |name| failpoints.pass(name));
}

struct Failpoints {
    dir: PathBuf,
    passed: Mutex<BTreeSet<String>>,
}

impl Failpoints {
    fn pass(&self, name: &str) {
        if self.passed.lock().insert(name.to_owned()) {
            // The record lets the drill enumerate the failpoints, so one per name is enough.
            let _ = fs::append_line(self.dir.join("passed"), name);
        }

        // Only one process can remove the file, so only one is killed.
        if fs::remove_file(self.dir.join(name)).is_ok() {
            let _ = kill_process(getpid(), Signal::KILL);
            loop {
                std::thread::park();
            }
        }
    }
}

/// The disk of a nameserver, with a failpoint before each step in which its snapshot is replaced.
struct SnapshotHook {
    failpoints: Arc<Failpoints>,
    handles: AtomicU64,
    /// Open files that will become the snapshot.
    snapshot_handles: Mutex<HashSet<Handle>>,
}

impl SnapshotHook {
    fn is_temp_snapshot(path: &Path) -> bool {
        path.file_name().is_some_and(|name| name == "snapshot.tmp")
    }
}

impl Hook for SnapshotHook {
    fn handle(&self) -> Handle {
        Handle(self.handles.fetch_add(1, Ordering::Relaxed))
    }

    fn run(&self, op: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        match &op {
            Op::Create { path, handle } if Self::is_temp_snapshot(path) => {
                self.snapshot_handles.lock().insert(*handle);
                self.failpoints.pass("raft.snapshot.create");
            }
            Op::Write { handle, .. } if self.snapshot_handles.lock().contains(handle) => {
                self.failpoints.pass("raft.snapshot.write");
            }
            Op::Rename { from, .. } if Self::is_temp_snapshot(from) => {
                self.failpoints.pass("raft.snapshot.rename");
            }
            _ => {}
        }
        run()
    }

    fn sync(
        &self,
        target: Synced,
        _: SyncReason,
        run: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        if matches!(target, Synced::File(handle) if self.snapshot_handles.lock().remove(&handle)) {
            self.failpoints.pass("raft.snapshot.sync");
        }
        run()
    }
}

/// The failpoints that were passed so far.
pub fn passed(dir: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(dir.join("passed")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Arms a failpoint, so that the next process to reach it is killed.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn arm(dir: &Path, name: &str) -> std::io::Result<()> {
    fs::write(dir.join(name), "")
}

/// Returns whether the failpoint is still armed, that is, no process has reached it yet.
pub fn is_armed(dir: &Path, name: &str) -> bool {
    fs::exists(dir.join(name))
}

/// Waits briefly for a process to reach the failpoint. The last step of an operation may run after the state already
/// looks complete.
pub async fn await_reached(dir: &Path, name: &str) {
    let poller = Poller::start(GRACE_PERIOD, POLL_INTERVAL);
    while is_armed(dir, name) && poller.next_attempt_async().await {}
}
