//! Hooks that intercept disk operations. Only tests install them.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use super::{DiskSpace, Handle, Op, SyncReason};

/// The target of a sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Synced {
    /// The contents and length of an open file.
    File(Handle),
    /// The entries of a directory.
    Dir(PathBuf),
}

/// Intercepts every disk operation, and either runs it or injects a failure.
pub trait Hook: Send + Sync {
    /// Allocates a handle for a file that is about to be opened.
    fn handle(&self) -> Handle;

    /// Intercepts an operation other than a sync. `run` executes it and must be called at most once.
    ///
    /// # Errors
    /// The error of the operation, or an injected one.
    fn run(&self, op: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()>;

    /// Intercepts a sync. `run` executes it and must be called at most once.
    ///
    /// # Errors
    /// The error of the sync, or an injected one.
    fn sync(
        &self,
        target: Synced,
        reason: SyncReason,
        run: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()>;

    /// Returns the free and the total bytes of the disk, given those that the operating system reports.
    fn free_bytes(&self, real: DiskSpace) -> DiskSpace {
        real
    }
}

static PROCESS_HOOK: OnceLock<Arc<dyn Hook>> = OnceLock::new();

/// Installs a hook for every real disk of this process. Returns `false` and does nothing if one is already installed.
pub fn install_hook(hook: Arc<dyn Hook>) -> bool {
    PROCESS_HOOK.set(hook).is_ok()
}

pub(super) fn process_hook() -> Option<Arc<dyn Hook>> {
    PROCESS_HOOK.get().cloned()
}
