//! The request ids of one partition (R32): a session id and its in-flight sequence numbers.
//!
//! Invariants:
//! * Sequence numbers start at 1, and no second request is sent until the first is acknowledged. The partition
//!   therefore knows the session before it sees a higher number, in whatever order retries arrive.
//! * The highest number in use is less than [`DEDUP_RANGE`] above the lowest in-flight one, because the partition
//!   remembers only that many numbers of a session. A request waits until a number is available.
//! * A number belongs to one request, whose retries are identical. A session is abandoned if its first request was not
//!   acknowledged or if the partition has forgotten it.

use std::sync::OnceLock;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::transport::connection_pin::ConnectionPin;

/// How many numbers of one session a partition remembers.
pub(crate) const DEDUP_RANGE: u64 = 64;
const _: () = assert!(DEDUP_RANGE <= u64::BITS as u64, "each number in use needs a bit");

/// The sessions of a table's partitions. They never move, because requests borrow them while the table splits.
pub(crate) struct Sessions {
    first: Box<[Session]>,
    /// The sessions of the following partitions, which are created when one of them is used.
    rest: OnceLock<Box<Sessions>>,
}

impl Sessions {
    pub(crate) fn new(count: u32) -> Self {
        Self { first: (0..count.max(1)).map(|_| Session::new()).collect(), rest: OnceLock::new() }
    }

    pub(crate) fn get(&self, pid: u32) -> &Session {
        if let Some(session) = self.first.get(pid as usize) {
            return session;
        }

        let count = self.first.len() as u32;
        self.rest.get_or_init(|| Box::new(Self::new(2 * count))).get(pid - count)
    }
}

/// The request ids of one client in one partition.
pub(crate) struct Session {
    state: Mutex<State>,
    freed: Notify,
    pub(crate) connection_pin: ConnectionPin,
}

struct State {
    id: u64,
    next: u64,
    /// Whether the partition has acknowledged a request, and therefore knows the session.
    established: bool,
    /// The numbers in use. Bit `n` stands for the number `next - 1 - n`.
    in_flight: u64,
}

impl State {
    fn new() -> Self {
        // 0 is "no request id" on the wire.
        Self { id: rand::random_range(1..=u64::MAX), next: 1, established: false, in_flight: 0 }
    }

    /// Returns how many more requests may be sent now.
    fn available_slots(&self) -> u64 {
        // Only the first request may be sent until the partition knows the session.
        if !self.established {
            return u64::from(self.next == 1);
        }

        let span = u64::BITS - self.in_flight.leading_zeros();
        DEDUP_RANGE - u64::from(span)
    }
}

/// One request id. Dropping it releases the number.
pub(crate) struct Slot<'a> {
    owner: &'a Session,
    /// The session id.
    pub(crate) session: u64,
    /// The sequence number within the session.
    pub(crate) seq: u64,
    acknowledged: bool,
}

impl Session {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::new(State::new()),
            freed: Notify::new(),
            connection_pin: ConnectionPin::default(),
        }
    }

    /// Waits for a free sequence number and returns the next request id.
    pub(crate) async fn acquire_slot(&self) -> Slot<'_> {
        loop {
            if let Some(slot) = self.try_acquire_slot() {
                return slot;
            }

            // Check again after registering, so that no release in between is missed.
            let mut freed = std::pin::pin!(self.freed.notified());
            freed.as_mut().enable();
            if let Some(slot) = self.try_acquire_slot() {
                return slot;
            }
            freed.await;
        }
    }

    /// Returns the next request id, or `None` if no sequence number is free.
    pub(crate) fn try_acquire_slot(&self) -> Option<Slot<'_>> {
        let mut state = self.state.lock();
        if state.available_slots() == 0 {
            return None;
        }

        let seq = state.next;
        state.next += 1;
        state.in_flight = (state.in_flight << 1) | 1;
        Some(Slot { owner: self, session: state.id, seq, acknowledged: false })
    }
}

impl Slot<'_> {
    /// Records that the partition has acknowledged the request, and therefore knows the session.
    pub(crate) fn mark_acknowledged(&mut self) {
        self.acknowledged = true;
    }

    /// Starts a new session because the partition has forgotten this one. Requests that still use the old session get
    /// the same error.
    pub(crate) fn abandon_session(&self) {
        let mut state = self.owner.state.lock();
        if state.id == self.session {
            *state = State::new();
        }
        drop(state);
        self.owner.freed.notify_one();
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut state = self.owner.state.lock();
        let before = state.available_slots();
        if state.id == self.session {
            let bit = state.next - 1 - self.seq;
            state.in_flight &= !(1 << bit);
            if self.acknowledged {
                state.established = true;
            } else if !state.established {
                *state = State::new();
            }
        }

        // Wake one waiting request for each number that has become available.
        let freed = state.available_slots().saturating_sub(before);
        drop(state);
        for _ in 0..freed {
            self.owner.freed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn known() -> Session {
        let session = Session::new();
        session.try_acquire_slot().unwrap().mark_acknowledged();
        session
    }

    #[test]
    fn first_request_of_a_session_blocks_later_ones() {
        let session = Session::new();
        let mut first = session.try_acquire_slot().unwrap();
        assert_eq!(first.seq, 1);
        assert!(session.acquire_slot().now_or_never().is_none());
        first.mark_acknowledged();
        let id = first.session;
        drop(first);
        let a = session.try_acquire_slot().unwrap();
        let b = session.try_acquire_slot().unwrap();
        assert_eq!((a.session, a.seq, b.session, b.seq), (id, 2, id, 3));
    }

    #[test]
    fn a_session_whose_first_request_failed_is_not_used_again() {
        let session = Session::new();
        let first = session.try_acquire_slot().unwrap().session;
        let second = session.try_acquire_slot().unwrap();
        assert_ne!(second.session, first);
        assert_eq!(second.seq, 1);
    }

    #[test]
    fn window_limits_the_span_of_sequence_numbers() {
        let session = known();
        let mut open: Vec<Slot> =
            (0..DEDUP_RANGE).map(|_| session.try_acquire_slot().unwrap()).collect();
        assert!(session.try_acquire_slot().is_none());
        // 63 of them are answered, but the lowest is not: the next number would push it out of the window.
        let lowest = open.remove(0);
        drop(open);
        assert!(session.try_acquire_slot().is_none());
        drop(lowest);
        assert_eq!(session.try_acquire_slot().unwrap().seq, DEDUP_RANGE + 2);
    }

    #[tokio::test]
    async fn every_waiter_gets_a_slot() {
        let session = known();
        let open: Vec<Slot> =
            (0..DEDUP_RANGE).map(|_| session.try_acquire_slot().unwrap()).collect();
        let waiting = futures::future::join_all((0..500).map(|_| async {
            let slot = session.acquire_slot().await;
            tokio::task::yield_now().await;
            slot.seq
        }));
        let (mut seqs, ()) = tokio::join!(waiting, async {
            tokio::task::yield_now().await;
            drop(open);
        });
        seqs.sort_unstable();
        seqs.dedup();
        assert_eq!(seqs.len(), 500);
    }

    #[test]
    fn a_forgotten_session_is_replaced_once() {
        let session = known();
        let a = session.try_acquire_slot().unwrap();
        let b = session.try_acquire_slot().unwrap();

        a.abandon_session();
        let new = session.try_acquire_slot().unwrap().session;
        assert_ne!(new, a.session);

        // Abandoning the old session a second time does not affect its replacement.
        let mut first = session.try_acquire_slot().unwrap();
        let id = first.session;
        b.abandon_session();
        first.mark_acknowledged();
        drop(first);
        drop((a, b));
        assert_eq!(session.try_acquire_slot().unwrap().session, id);
    }
}
