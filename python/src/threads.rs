//! The runtime on which requests run. Threads do not survive a fork, so each process has its own runtime.
//!
//! **Invariant**: the lock is held only by a thread that is attached to Python. Python forks on such a thread, so the
//! lock is free in the child process.

use std::io;

use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::runtime;

/// The runtime and the id of the process that created it. A parent's runtime cannot be shut down in the child, so it is
/// leaked.
static RUNTIME: Mutex<Option<(u32, &'static runtime::Runtime)>> = Mutex::new(None);

/// Returns the runtime of this process, creating it if necessary.
pub(crate) fn process_runtime(_attached: Python<'_>) -> io::Result<&'static runtime::Runtime> {
    let (mut current, process) = (RUNTIME.lock(), std::process::id());
    match *current {
        Some((owner, threads)) if owner == process => Ok(threads),
        _ => {
            let threads = runtime::Builder::new_multi_thread().enable_all().build()?;
            let threads: &'static runtime::Runtime = Box::leak(Box::new(threads));
            *current = Some((process, threads));
            Ok(threads)
        }
    }
}
