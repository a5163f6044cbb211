//! Keeps the concurrent parts of a request from each holding much memory, when their results are consumed in order.

use tokio::sync::watch;

/// A part that needs more memory than this pauses until the results of all earlier parts have been consumed.
const MAX_WAITING_BYTES: usize = 4 << 20;

/// The position of one part among those of its request.
pub(crate) struct Turn {
    consumed: watch::Receiver<usize>,
    number: usize,
}

impl Turn {
    /// Returns the turn of the part with this number. `consumed` counts the parts whose results have been consumed.
    pub(crate) fn new(consumed: &watch::Sender<usize>, number: usize) -> Self {
        Self { consumed: consumed.subscribe(), number }
    }

    /// If `bytes` exceeds the limit, waits until the results of all earlier parts have been consumed.
    pub(crate) async fn wait_if_large(&mut self, bytes: usize) {
        if bytes > MAX_WAITING_BYTES {
            // The sender outlives the parts.
            let _ = self.consumed.wait_for(|count| *count >= self.number).await;
        }
    }
}
