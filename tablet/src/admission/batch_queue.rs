//! A batching queue from code that holds a lock to one stream. The stream drains the queue as a single message, or as
//! several if one would be too large.
//!
//! There is no timer: data accumulates while the transport is busy, and is sent immediately when it is idle. Callers
//! that add unbounded data must charge it to the memory budget.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A message that is built up incrementally and sent as one batch.
pub trait Batchable: Default + Send + 'static {
    /// Whether there is nothing to send.
    fn is_empty(&self) -> bool;

    /// Removes and returns the next message. The default takes everything; implementations may limit the size.
    fn take_batch(&mut self) -> Self {
        std::mem::take(self)
    }
}

struct QueueState<T> {
    pending: T,
    waker: Option<Waker>,
    closed: bool,
    /// Whether the receiver has been dropped.
    receiver_dropped: bool,
}

struct Shared<T> {
    state: Mutex<QueueState<T>>,
    /// Notified when the receiving end is dropped.
    on_receiver_drop: Notify,
}

/// The sending end. Cheap to clone.
pub struct BatchQueue<T>(Arc<Shared<T>>);

impl<T> Clone for BatchQueue<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Batchable> Default for BatchQueue<T> {
    fn default() -> Self {
        let state = Mutex::new(QueueState {
            pending: T::default(),
            waker: None,
            closed: false,
            receiver_dropped: false,
        });
        Self(Arc::new(Shared { state, on_receiver_drop: Notify::new() }))
    }
}

impl<T: Batchable> BatchQueue<T> {
    /// Adds to the next message. Does nothing if the queue is closed.
    pub fn fill(&self, add: impl FnOnce(&mut T)) {
        let waker = {
            let mut shared = self.0.state.lock();
            if shared.receiver_dropped || shared.closed {
                return;
            }
            add(&mut shared.pending);
            if shared.pending.is_empty() { None } else { shared.waker.take() }
        };

        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Ends the stream once the pending contents have been taken.
    pub fn close(&self) {
        let waker = {
            let mut shared = self.0.state.lock();
            shared.closed = true;
            shared.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Waits until the receiver is dropped.
    pub async fn abandoned(&self) {
        // The future is created before the check, so that a drop between the two is not missed.
        let receiver_dropped = self.0.on_receiver_drop.notified();
        if !self.0.state.lock().receiver_dropped {
            receiver_dropped.await;
        }
    }

    /// Returns the receiving end.
    #[must_use]
    pub fn stream(&self) -> BatchReceiver<T> {
        BatchReceiver(self.0.clone())
    }
}

/// The receiving end: a stream of messages.
pub struct BatchReceiver<T: Batchable>(Arc<Shared<T>>);

impl<T: Batchable> Drop for BatchReceiver<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.receiver_dropped = true;
        state.pending = T::default();
        drop(state);
        self.0.on_receiver_drop.notify_waiters();
    }
}

impl<T: Batchable> BatchReceiver<T> {
    /// Returns whether a message is pending or the queue is closed. If not, the task is woken when that changes.
    pub fn is_ready(&self, cx: &Context<'_>) -> bool {
        let mut shared = self.0.state.lock();
        let ready = shared.closed || !shared.pending.is_empty();
        if !ready {
            shared.waker = Some(cx.waker().clone());
        }
        ready
    }
}

impl<T: Batchable> Stream for BatchReceiver<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut shared = self.0.state.lock();
        if !shared.pending.is_empty() {
            return Poll::Ready(Some(shared.pending.take_batch()));
        }
        if shared.closed {
            return Poll::Ready(None);
        }
        shared.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt};

    use super::*;

    impl Batchable for Vec<u32> {
        fn is_empty(&self) -> bool {
            Vec::is_empty(self)
        }
    }

    #[test]
    fn yields_pending_items_as_one_batch_and_ends_when_closed() {
        let queue = BatchQueue::<Vec<u32>>::default();
        let mut stream = queue.stream();
        assert!(stream.next().now_or_never().is_none());
        queue.fill(|v| v.push(1));
        queue.fill(|v| v.push(2));
        assert_eq!(stream.next().now_or_never(), Some(Some(vec![1, 2])));
        queue.fill(|v| v.push(3));
        queue.close();
        queue.fill(|v| v.push(4));
        assert_eq!(stream.next().now_or_never(), Some(Some(vec![3])));
        assert_eq!(stream.next().now_or_never(), Some(None));
    }

    #[test]
    fn a_queue_is_abandoned_when_its_stream_is_dropped() {
        let queue = BatchQueue::<Vec<u32>>::default();
        let stream = queue.stream();
        let mut waiting = std::pin::pin!(queue.abandoned());
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(stream);
        assert!(waiting.now_or_never().is_some() && queue.abandoned().now_or_never().is_some());
    }
}
