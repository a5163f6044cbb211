//! Hooks between the program and its disk. For tests only: no released code installs one.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use super::{DiskSpace, Handle, Op, Why};

/// The object of a sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Synced {
    /// The bytes and the length of an open file.
    File(Handle),
    /// The names in a directory.
    Dir(PathBuf),
}

/// Sees every operation before it runs, and lets it run or fail.
pub trait Hook: Send + Sync {
    /// Returns a number for a file that is about to be opened.
    fn handle(&self) -> Handle;

    /// An operation other than a sync. `run` executes it, and is called at most once.
    ///
    /// # Errors
    /// The error of the operation, or an injected one.
    fn run(&self, op: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()>;

    /// A sync. `run` executes it, and is called at most once.
    ///
    /// # Errors
    /// The error of the sync, or an injected one.
    fn sync(&self, of: Synced, why: Why, run: &mut dyn FnMut() -> io::Result<()>)
    -> io::Result<()>;

    /// Returns the free and the total bytes of the disk, given those that the operating system reports.
    fn free_bytes(&self, real: DiskSpace) -> DiskSpace {
        real
    }
}

static PROCESS: OnceLock<Arc<dyn Hook>> = OnceLock::new();

/// Installs a hook for every real disk of this process. Only the first call has an effect; returns whether it was this
/// one.
pub fn install_hook(hook: Arc<dyn Hook>) -> bool {
    PROCESS.set(hook).is_ok()
}

pub(super) fn of_the_process() -> Option<Arc<dyn Hook>> {
    PROCESS.get().cloned()
}
