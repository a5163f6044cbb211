//! Serializes the calls of each partition.
//!
//! **Invariants**
//! * A call starts only after the previous call for the same partition has finished.
//! * Each queue is bounded, and a partition without calls keeps no state.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::PartitionId;

/// The maximum number of queued calls per partition. A leader makes one call at a time, but abandons and retries slow
/// ones.
const MAX_QUEUED_CALLS: usize = 4;

/// A FIFO queue of calls for each partition.
#[derive(Default)]
pub(super) struct CallQueues(Mutex<HashMap<PartitionId, Queue>>);

#[derive(Default)]
struct Queue {
    calls: usize,
    /// Completes when the most recently queued call has finished.
    last: Option<oneshot::Receiver<Infallible>>,
}

impl CallQueues {
    /// Enqueues a call, or returns `None` if the queue is full. The ticket must be held until the call has finished.
    pub(super) fn enqueue(self: &Arc<Self>, partition: PartitionId) -> Option<QueueTicket> {
        let mut queues = self.0.lock();
        let queue = queues.entry(partition).or_default();
        if queue.calls == MAX_QUEUED_CALLS {
            return None;
        }

        queue.calls += 1;
        let (ends, ended) = oneshot::channel();
        Some(QueueTicket {
            queues: self.clone(),
            partition,
            predecessor: queue.last.replace(ended),
            _ends: ends,
        })
    }
}

/// A call's position in its queue. Dropping it lets the next call start.
pub(super) struct QueueTicket {
    queues: Arc<CallQueues>,
    partition: PartitionId,
    /// Completes when the ticket ahead of this one is dropped.
    predecessor: Option<oneshot::Receiver<Infallible>>,
    /// The sender for the next ticket's `predecessor`. It is held only to be dropped.
    _ends: oneshot::Sender<Infallible>,
}

impl QueueTicket {
    /// Waits until all earlier calls have finished.
    pub(super) async fn wait_until_first(&mut self) {
        if let Some(predecessor) = &mut self.predecessor {
            // The sender never sends. It is dropped when its call has finished.
            let _ = predecessor.await;
            self.predecessor = None;
        }
    }
}

impl Drop for QueueTicket {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        if let Some(queue) = queues.get_mut(&self.partition) {
            queue.calls -= 1;
            if queue.calls == 0 {
                queues.remove(&self.partition);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::task::Poll;

    use super::*;

    /// Whether the call is at the front of its queue.
    async fn is_next(turn: &mut QueueTicket) -> bool {
        let mut comes = pin!(turn.wait_until_first());
        poll_fn(|cx| Poll::Ready(comes.as_mut().poll(cx).is_ready())).await
    }

    #[tokio::test]
    async fn each_partition_has_its_own_queue() {
        let turns = Arc::new(CallQueues::default());
        let mut calls: Vec<QueueTicket> =
            (0..MAX_QUEUED_CALLS).map(|_| turns.enqueue(PartitionId::new(1, 0)).unwrap()).collect();
        assert!(turns.enqueue(PartitionId::new(1, 0)).is_none(), "the queue must be bounded");
        assert!(is_next(&mut turns.enqueue(PartitionId::new(1, 1)).unwrap()).await);
        while !calls.is_empty() {
            for (at, call) in calls.iter_mut().enumerate() {
                assert_eq!(is_next(call).await, at == 0);
            }
            calls.remove(0);
        }
        assert!(turns.0.lock().is_empty());
    }
}
