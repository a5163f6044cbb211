//! Discards the rest of a request that was answered early, such as a body that is too long.
//!
//! Closing a socket with unread bytes resets the connection. A client that is still sending then sees "broken pipe"
//! instead of the response.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::ReadBuf;
use tokio::time::{Instant, Sleep, sleep};

use super::stream::Stream;

/// The connection is closed when nothing arrives for this long, and at the latest after [`TOTAL_TIMEOUT`].
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Linger {
    timer: Pin<Box<Sleep>>,
    deadline: Instant,
}

impl Linger {
    pub(super) fn new() -> Self {
        Self { timer: Box::pin(sleep(IDLE_TIMEOUT)), deadline: Instant::now() + TOTAL_TIMEOUT }
    }

    /// Discards incoming bytes until the client shuts down its write side or times out.
    pub(super) fn poll(&mut self, stream: &mut Stream, cx: &mut Context<'_>) -> Poll<()> {
        let mut discarded = [0; 16 << 10];
        loop {
            let mut buffer = ReadBuf::new(&mut discarded);
            match stream.poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(()))
                    if !buffer.filled().is_empty() && Instant::now() < self.deadline =>
                {
                    self.timer.as_mut().reset(Instant::now() + IDLE_TIMEOUT);
                }
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => return self.timer.as_mut().poll(cx),
            }
        }
    }
}
