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
    let mut current = RUNTIME.lock();
    let pid = std::process::id();

    match *current {
        Some((owner, runtime)) if owner == pid => Ok(runtime),
        _ => {
            let runtime = runtime::Builder::new_multi_thread().enable_all().build()?;
            let runtime: &'static runtime::Runtime = Box::leak(Box::new(runtime));
            *current = Some((pid, runtime));
            Ok(runtime)
        }
    }
}
