//! Tells a slow server from a slow client, while a request body is being read.
//!
//! The thread of a request can be busy for seconds. Its connection then transfers nothing, although the client has sent
//! more. Such a body counts as lagging from its wake-up to its next poll.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Wake, Waker};

use axum::body::{Body, Bytes};
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;

use super::Activity;

/// Makes `connection` count the body as lagging whenever its data waits for the server.
pub(crate) fn track_read_lag(body: Body, connection: &Arc<Activity>) -> Body {
    if body.is_end_stream() {
        return body;
    }
    let reader = Reader { state: Mutex::new(State::Idle), connection: connection.clone() };
    Body::new(TrackedBody { body, reader: Arc::new(reader) })
}

enum State {
    /// The request is not asking for data.
    Idle,
    /// The request waits for the client.
    Waiting(Waker),
    /// Data has arrived for the waiting request.
    Lagging,
}

/// The waker with which the body is polled. It notes the arrival of data before it wakes the request's own task.
struct Reader {
    state: Mutex<State>,
    connection: Arc<Activity>,
}

impl Reader {
    fn enter(&self, state: State) {
        let mut current = self.state.lock();
        if matches!(std::mem::replace(&mut *current, state), State::Lagging) {
            self.connection.lagging_bodies.fetch_sub(1, Relaxed);
        }
    }
}

impl Wake for Reader {
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, State::Lagging) {
            State::Waiting(task) => {
                self.connection.lagging_bodies.fetch_add(1, Relaxed);
                drop(state);
                task.wake();
            }
            unchanged => *state = unchanged,
        }
    }
}

struct TrackedBody {
    body: Body,
    reader: Arc<Reader>,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.reader.enter(State::Waiting(cx.waker().clone()));
        let waker = Waker::from(self.reader.clone());
        let frame = Pin::new(&mut self.body).poll_frame(&mut Context::from_waker(&waker));
        if frame.is_ready() {
            self.reader.enter(State::Idle);
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        self.reader.enter(State::Idle);
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use futures::FutureExt as _;
    use http_body_util::BodyExt as _;
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn a_connection_is_not_stalled_while_its_data_waits_for_the_server() {
        let connection = Arc::new(Activity::default());
        connection.in_transfer.store(1, Relaxed);
        connection.awaits_read.store(true, Relaxed);
        let is_stalled = || {
            let now = Instant::now();
            connection.stalled_for(now);
            !connection.stalled_for(now + Duration::from_secs(1)).is_zero()
        };
        let (client, chunks) = futures::channel::mpsc::unbounded();
        let send = || client.unbounded_send(Ok::<_, Infallible>("data")).unwrap();
        let mut body = track_read_lag(Body::from_stream(chunks), &connection);

        assert!(body.frame().now_or_never().is_none());
        assert!(is_stalled());
        send();
        assert!(!is_stalled());

        // A request that has stopped reading may be waiting for the client to read its replies.
        assert!(body.frame().now_or_never().is_some());
        send();
        assert!(is_stalled());

        assert!(body.frame().now_or_never().is_some());
        assert!(body.frame().now_or_never().is_none());
        send();
        drop(body);
        assert!(is_stalled());
    }
}
