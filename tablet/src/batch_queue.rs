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
pub trait Gather: Default + Send + 'static {
    /// Whether there is nothing to send.
    fn is_empty(&self) -> bool;

    /// Removes and returns the next message. The default takes everything; implementations may limit the size.
    fn cut(&mut self) -> Self {
        std::mem::take(self)
    }
}

struct Gathered<T> {
    gathered: T,
    waker: Option<Waker>,
    closed: bool,
    /// Whether the receiver has been dropped.
    gone: bool,
}

struct Shared<T> {
    state: Mutex<Gathered<T>>,
    /// Notified when the receiving end is dropped.
    gone: Notify,
}

/// The sending end. Cheap to clone.
pub struct BatchQueue<T>(Arc<Shared<T>>);

impl<T> Clone for BatchQueue<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Gather> Default for BatchQueue<T> {
    fn default() -> Self {
        let state = Mutex::new(Gathered {
            gathered: T::default(),
            waker: None,
            closed: false,
            gone: false,
        });
        Self(Arc::new(Shared { state, gone: Notify::new() }))
    }
}

impl<T: Gather> BatchQueue<T> {
    /// Adds to the next message. Does nothing if the queue is closed.
    pub fn fill(&self, add: impl FnOnce(&mut T)) {
        let waker = {
            let mut shared = self.0.state.lock();
            if shared.gone || shared.closed {
                return;
            }
            add(&mut shared.gathered);
            if shared.gathered.is_empty() { None } else { shared.waker.take() }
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
        let gone = self.0.gone.notified();
        if !self.0.state.lock().gone {
            gone.await;
        }
    }

    /// Returns the receiving end.
    #[must_use]
    pub fn stream(&self) -> Taker<T> {
        Taker(self.0.clone())
    }
}

/// The receiving end: a stream of messages.
pub struct Taker<T: Gather>(Arc<Shared<T>>);

impl<T: Gather> Drop for Taker<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        (state.gone, state.gathered) = (true, T::default());
        drop(state);
        self.0.gone.notify_waiters();
    }
}

impl<T: Gather> Taker<T> {
    /// Returns whether a message is pending or the queue is closed. If not, the task is woken when that changes.
    pub fn is_ready(&self, cx: &Context<'_>) -> bool {
        let mut shared = self.0.state.lock();
        let ready = shared.closed || !shared.gathered.is_empty();
        if !ready {
            shared.waker = Some(cx.waker().clone());
        }
        ready
    }
}

impl<T: Gather> Stream for Taker<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut shared = self.0.state.lock();
        if !shared.gathered.is_empty() {
            return Poll::Ready(Some(shared.gathered.cut()));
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

    impl Gather for Vec<u32> {
        fn is_empty(&self) -> bool {
            Vec::is_empty(self)
        }
    }

    #[test]
    fn takes_all_that_gathered_and_ends_when_closed() {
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
