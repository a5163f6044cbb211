//! The waiting reads of a session, which the client can cancel by their call IDs.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use stela_common::bulk_threads::movable;
use tokio::task::AbortHandle;

/// The task of each waiting read of one session.
#[derive(Clone, Default)]
pub(super) struct WaitingReads(Arc<Mutex<HashMap<u64, AbortHandle>>>);

impl WaitingReads {
    /// Runs a read in a task of its own.
    pub(super) fn spawn(&self, id: u64, read: impl Future<Output = ()> + Send + 'static) {
        // Each future that wraps the read would otherwise hold and copy it twice: as an argument, and while it runs.
        let read = Box::pin(read);
        let reads = self.clone();
        let task = movable(async move {
            read.await;
            reads.0.lock().remove(&id);
        });

        // The lock keeps the task from removing its entry before that exists.
        let mut tasks = self.0.lock();
        tasks.insert(id, tokio::spawn(task).abort_handle());
    }

    /// Aborts a read. Returns `false` if none with this ID is waiting.
    pub(super) fn cancel(&self, id: u64) -> bool {
        let task = self.0.lock().remove(&id);
        task.inspect(AbortHandle::abort).is_some()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_waiting_read_is_aborted_and_a_finished_one_is_forgotten() {
        let reads = WaitingReads::default();
        let (waiting, aborted) = oneshot::channel::<()>();
        let (done, finished) = oneshot::channel::<()>();
        reads.spawn(1, async move {
            let _waiting = waiting;
            std::future::pending::<()>().await;
        });
        reads.spawn(2, async move { drop(done) });
        assert!(finished.await.is_err());

        assert_eq!([reads.cancel(1), reads.cancel(2)], [true, false]);
        assert!(aborted.await.is_err());
    }
}
