//! The threads on which requests run. Threads do not live on in a process that was forked, so each process has its own.
//!
//! **Invariant**: the lock is only held by a thread that is attached to Python. Python forks on such a thread, so the
//! lock is free in the new process.

use std::io;

use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::runtime;

/// The number of the process that made them, and its threads. Those of an earlier process cannot be ended.
static MADE: Mutex<Option<(u32, &'static runtime::Runtime)>> = Mutex::new(None);

/// The threads of this process.
pub(crate) fn threads(_attached: Python<'_>) -> io::Result<&'static runtime::Runtime> {
    let (mut made, process) = (MADE.lock(), std::process::id());
    match *made {
        Some((by, threads)) if by == process => Ok(threads),
        _ => {
            let threads = runtime::Builder::new_multi_thread().enable_all().build()?;
            let threads: &'static runtime::Runtime = Box::leak(Box::new(threads));
            *made = Some((process, threads));
            Ok(threads)
        }
    }
}
