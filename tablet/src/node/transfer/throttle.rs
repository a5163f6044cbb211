//! Throttles the copies to one follower, from the log and from snapshots, so that they do not delay its live traffic.
//!
//! The bandwidth limit is not enough, because the network may be slower than that. Data would then queue in the
//! sockets and in the network, and every record and permit request would wait behind it. A congestion limit therefore
//! bounds the copied bytes in flight.
//!
//! Each chunk is followed by a read permit request on the replication stream, which crosses the same bottleneck even if
//! the chunk used another connection. Its grant acknowledges the chunk and measures the queueing delay. Followers of
//! every version grant permits.
//!
//! A request can overtake a chunk that another thread is still writing to another connection. Such a chunk is therefore
//! acknowledged by a second request, if the first one is granted quickly.
//!
//! [Exempt](stela_shard::backlog) entries bypass both limits, but have a bound of their own.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_common::clock::Millis;
use stela_replica::message::Conn;
use stela_shard::outbox::FollowerOutbox;
use stela_types::schema::Ack;
use tokio::sync::Notify;

use super::ByteRateLimiter;
use crate::admission::batch_queue::BatchQueue;
use crate::admission::{CongestionLimit, PERIOD_MS};

/// The smallest chunk of a copy, which is also its smallest limit. It takes 0.7 ms at 100 Mbit/s.
pub(crate) const MIN_CHUNK_BYTES: usize = 8 << 10;
/// The limit that follows the first measurement of the base latency. A distant follower would need many round trips to
/// reach it from the smallest limit.
const INITIAL_LIMIT_BYTES: usize = 64 << 10;
/// The largest chunk of a copy.
pub(crate) const MAX_CHUNK_BYTES: usize = 1 << 20;
/// The exempt bytes that may always be in flight. They take 20 ms at 100 Mbit/s. If twice the congestion limit is more,
/// that is the bound instead.
const MIN_EXEMPT_BYTES: usize = 256 << 10;
/// A slower grant is not confirmed, because a second round trip would slow down the copy.
const MAX_CONFIRMED_LATENCY: Duration = Duration::from_millis(3);

/// The bytes of a copy, by the limits that apply to them.
#[derive(Clone, Copy, Default)]
pub(crate) struct CopiedBytes {
    pub(crate) throttled: usize,
    pub(crate) exempt: usize,
}

/// A chunk whose permit request has not been granted yet.
#[derive(Clone, Copy)]
struct Chunk {
    requested_at: Millis,
    sent_at: Instant,
    bytes: CopiedBytes,
    may_be_overtaken: bool,
}

struct ThrottleState {
    /// The replication stream to the follower. Without one, only the bandwidth limit applies.
    stream: Option<(Conn, BatchQueue<FollowerOutbox>)>,
    congestion: CongestionLimit,
    in_flight: VecDeque<Chunk>,
    bytes_in_flight: CopiedBytes,
}

impl Default for ThrottleState {
    fn default() -> Self {
        Self {
            stream: None,
            congestion: CongestionLimit::new(MIN_CHUNK_BYTES, INITIAL_LIMIT_BYTES),
            in_flight: VecDeque::new(),
            bytes_in_flight: CopiedBytes::default(),
        }
    }
}

impl ThrottleState {
    /// Requests a permit, and returns the time that its grant will carry, or `None` without a stream.
    fn request_permit(&self) -> Option<Millis> {
        let (_, queue) = self.stream.as_ref()?;
        let requested_at = Millis::now();
        queue.fill(|outbox| outbox.asked_at = requested_at.0);
        Some(requested_at)
    }

    fn available_bytes(&self) -> usize {
        match self.stream {
            Some(_) => self.congestion.limit().saturating_sub(self.bytes_in_flight.throttled),
            None => MAX_CHUNK_BYTES,
        }
    }
}

/// The throttle of the copies to one follower.
pub(crate) struct CopyThrottle {
    /// The bandwidth limit, which all followers share.
    limiter: Arc<ByteRateLimiter>,
    state: Mutex<ThrottleState>,
    capacity_freed: Notify,
}

impl CopyThrottle {
    pub(super) fn new(limiter: Arc<ByteRateLimiter>) -> Self {
        Self { limiter, state: Mutex::default(), capacity_freed: Notify::new() }
    }

    /// Starts to measure a new replication stream, whose permit requests are sent through `queue`.
    pub(crate) fn attach(&self, conn: Conn, queue: BatchQueue<FollowerOutbox>) {
        *self.state.lock() =
            ThrottleState { stream: Some((conn, queue)), ..ThrottleState::default() };
        self.capacity_freed.notify_waiters();
    }

    /// Forgets a closed stream, unless another one has replaced it.
    pub(crate) fn detach(&self, conn: Conn) {
        let mut state = self.state.lock();
        if state.stream.as_ref().is_some_and(|(current, _)| *current == conn) {
            *state = ThrottleState::default();
            self.capacity_freed.notify_waiters();
        }
    }

    /// Waits until the next chunk may be sent, and returns its maximum size.
    pub(crate) async fn next_chunk_size(&self) -> usize {
        // Taking no bytes only waits until the bandwidth limit has covered the chunks that `on_sent` has charged.
        self.limiter.take(0).await;
        let capacity_freed = self.capacity_freed.notified();
        if self.state.lock().available_bytes() == 0 {
            // Every waiter sends one chunk when capacity is freed, so that no copy starves another.
            capacity_freed.await;
        }
        self.state.lock().available_bytes().clamp(MIN_CHUNK_BYTES, MAX_CHUNK_BYTES)
    }

    /// Records a chunk, and requests the permit that acknowledges it.
    pub(crate) fn on_sent(&self, bytes: CopiedBytes) {
        self.record_chunk(bytes, false);
    }

    /// Like [`on_sent`](Self::on_sent), for a chunk that does not travel on the replication stream.
    pub(crate) fn on_sent_on_other_connection(&self, bytes: usize) {
        self.record_chunk(CopiedBytes { throttled: bytes, exempt: 0 }, true);
    }

    fn record_chunk(&self, bytes: CopiedBytes, may_be_overtaken: bool) {
        if bytes.throttled + bytes.exempt == 0 {
            return;
        }
        self.limiter.charge(bytes.throttled);

        let mut state = self.state.lock();
        let sent_at = Instant::now();
        let Some(requested_at) = state.request_permit() else { return };

        state.congestion.enter_period(requested_at.0 / PERIOD_MS, sent_at);
        state.in_flight.push_back(Chunk { requested_at, sent_at, bytes, may_be_overtaken });
        state.bytes_in_flight.throttled += bytes.throttled;
        state.bytes_in_flight.exempt += bytes.exempt;

        // A chunk ends at a record, so it rarely fills the limit exactly.
        if 2 * state.bytes_in_flight.throttled >= state.congestion.limit() {
            state.congestion.mark_full();
        }
    }

    /// Acknowledges the chunks that were sent before the permit request of `requested_at`.
    pub(crate) fn on_granted(&self, requested_at: Millis, now: Instant) {
        let mut state = self.state.lock();
        while let Some(&chunk) = state.in_flight.front()
            && chunk.requested_at <= requested_at
        {
            if chunk.may_be_overtaken
                && now.duration_since(chunk.sent_at) < MAX_CONFIRMED_LATENCY
                && let Some(requested_at) = state.request_permit()
            {
                state.in_flight[0] = Chunk { requested_at, may_be_overtaken: false, ..chunk };
                break;
            }

            state.in_flight.pop_front();
            state.bytes_in_flight.throttled -= chunk.bytes.throttled;
            state.bytes_in_flight.exempt -= chunk.bytes.exempt;
            if chunk.bytes.throttled > 0 {
                state.congestion.on_acknowledged(Ack::All, chunk.sent_at, now);
            }
        }

        if state.available_bytes() > 0 {
            self.capacity_freed.notify_waiters();
        }
    }

    /// Returns how many exempt bytes may be sent now.
    pub(crate) fn exempt_allowance(&self) -> usize {
        let state = self.state.lock();
        let bound = MIN_EXEMPT_BYTES.max(2 * state.congestion.limit());
        bound.saturating_sub(state.bytes_in_flight.exempt).min(MAX_CHUNK_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _};

    use super::*;

    fn attached() -> (CopyThrottle, BatchQueue<FollowerOutbox>) {
        let throttle = CopyThrottle::new(Arc::new(ByteRateLimiter::new(0)));
        let queue = BatchQueue::default();
        throttle.attach(Conn(1), queue.clone());
        (throttle, queue)
    }

    #[test]
    fn capacity_returns_with_the_grant_of_its_permit_request() {
        let (throttle, queue) = attached();
        let throttled = throttle.next_chunk_size().now_or_never().unwrap();
        throttle.on_sent(CopiedBytes { throttled, exempt: 0 });
        let requested_at = queue.stream().next().now_or_never().flatten().unwrap().asked_at;
        let mut next = std::pin::pin!(throttle.next_chunk_size());
        assert_eq!(next.as_mut().now_or_never(), None);
        throttle.on_granted(Millis(requested_at - 1), Instant::now());
        assert_eq!(next.as_mut().now_or_never(), None, "an earlier request acknowledges nothing");
        throttle.on_granted(Millis(requested_at), Instant::now());
        assert_eq!(next.now_or_never(), Some(MIN_CHUNK_BYTES));
    }

    #[test]
    fn a_quick_grant_for_a_chunk_on_another_connection_is_confirmed() {
        let (throttle, queue) = attached();
        let mut requests = std::pin::pin!(queue.stream());
        let mut grant_at = |now| {
            let request = requests.next().now_or_never().flatten().unwrap();
            throttle.on_granted(Millis(request.asked_at), now);
            throttle.next_chunk_size().now_or_never()
        };

        let before_sending = Instant::now();
        throttle.on_sent_on_other_connection(MIN_CHUNK_BYTES);
        assert_eq!(grant_at(before_sending), None);
        assert_eq!(grant_at(before_sending), Some(MIN_CHUNK_BYTES));

        throttle.on_sent_on_other_connection(MIN_CHUNK_BYTES);
        assert_eq!(grant_at(Instant::now() + MAX_CONFIRMED_LATENCY), Some(MIN_CHUNK_BYTES));
    }

    #[test]
    fn a_copy_continues_when_the_stream_closes() {
        let (throttle, _queue) = attached();
        throttle.on_sent(CopiedBytes { throttled: MIN_CHUNK_BYTES, exempt: 0 });
        let mut next = std::pin::pin!(throttle.next_chunk_size());
        throttle.detach(Conn(0));
        assert_eq!(next.as_mut().now_or_never(), None, "an earlier stream has closed");
        throttle.detach(Conn(1));
        assert_eq!(next.now_or_never(), Some(MAX_CHUNK_BYTES));
    }

    #[test]
    fn exempt_bytes_are_bounded_without_using_the_congestion_limit() {
        let (throttle, _queue) = attached();
        throttle.on_sent(CopiedBytes { throttled: 0, exempt: throttle.exempt_allowance() });
        assert_eq!(throttle.exempt_allowance(), 0);
        assert_eq!(throttle.next_chunk_size().now_or_never(), Some(MIN_CHUNK_BYTES));
        throttle.on_granted(Millis::now(), Instant::now());
        assert_eq!(throttle.exempt_allowance(), MIN_EXEMPT_BYTES);
    }
}
