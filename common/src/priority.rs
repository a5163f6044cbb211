//! Lowers the CPU priority of threads whose work can wait, so that they yield to replication and to small requests.

use rustix::process::{getpid, getpriority_process, setpriority_process};

/// The amount by which the nice value is raised. On a busy core, such a thread gets about a tenth of a normal share.
const BACKGROUND_NICE_INCREMENT: i32 = 10;

/// Lowers the priority of the calling thread, relative to that of the main thread. Threads that it starts inherit the
/// priority.
///
/// Only Linux has a priority per thread. On other systems, and after an error, the thread keeps its priority.
pub fn lower_current_thread() {
    if !cfg!(target_os = "linux") {
        return;
    }

    let lowered = getpriority_process(Some(getpid()))
        .and_then(|nice| setpriority_process(None, nice + BACKGROUND_NICE_INCREMENT));
    if let Err(error) = lowered {
        tracing::debug!(%error, "cannot lower the priority of a background thread");
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// The kernel clamps higher nice values to this one.
    const MAX_NICE: i32 = 19;

    #[test]
    fn only_the_calling_thread_is_lowered_and_only_once() {
        let before = getpriority_process(None).unwrap();

        let background = std::thread::spawn(|| {
            lower_current_thread();
            lower_current_thread();
            getpriority_process(None).unwrap()
        });

        assert_eq!(background.join().unwrap(), MAX_NICE.min(before + BACKGROUND_NICE_INCREMENT));
        assert_eq!(getpriority_process(None).unwrap(), before);
    }
}
