//! Deduplicates retried writes by their request IDs (R32). The state is determined by the partition's log alone.
//!
//! A request ID consists of a *session*, which a client chooses at random, and a sequence number that counts from 1.
//!
//! **Invariants**
//! * For each session, the last [`REMEMBERED_SEQUENCES`] sequence numbers are remembered with their offsets. For each
//!   partition, the [`MAX_SESSIONS`] sessions that appended most recently are remembered. Recency is log order, never
//!   time.
//! * The sessions of [idempotency keys](keys) are remembered separately.
//! * Truncation reverts every effect of the removed entries, including evictions. The undo information is dropped on
//!   commit, because committed entries are never truncated.
//! * The same log therefore yields the same state on a leader, on a follower, and after a restart.
//! * An unknown session may be new or evicted. Its first request counts as new, unless the client marks it as a retry
//!   and the partition has evicted sessions.

pub mod keys;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

use serde::{Deserialize, Serialize};
use stela_types::idempotency::{Fingerprint, fingerprint_in, is_single_request};
use stela_types::ids::Offset;

use self::keys::IdempotencyKeys;

/// The number of sequence numbers that are remembered per session.
pub const REMEMBERED_SEQUENCES: u64 = 64;
/// The number of sessions that are remembered per partition.
pub const MAX_SESSIONS: usize = 256;

/// The result of looking up a request ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestStatus {
    /// The request has not been seen, and should be applied.
    New,
    /// The request may have been applied and then evicted, so it must not be applied.
    Unknown,
    /// The request is in the log at this offset, but not committed yet.
    Pending(Offset),
    /// The request is committed at this offset.
    Committed(Offset),
}

/// The request ids of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Dedup {
    sessions: HashMap<u64, Session, BuildHasherDefault<SessionHasher>>,
    /// The undo records of uncommitted entries, in log order.
    undo: VecDeque<Undo>,
    /// The number of evicted sessions.
    forgotten: u64,
    committed: Offset,
    keys: IdempotencyKeys,
}

/// A fast hasher for session IDs, which clients choose at random. Deliberate collisions have a bounded cost, because
/// the size of the maps is limited.
#[derive(Default)]
struct SessionHasher(u64);

impl Hasher for SessionHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64((*byte).into());
        }
    }

    fn write_u64(&mut self, number: u64) {
        let mixed = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ mixed >> 32;
    }
}

/// The deduplication state at a committed offset, as stored in a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DedupSnapshot {
    /// The sessions, ordered by session ID.
    sessions: BTreeMap<u64, Session>,
    /// The number of evicted sessions.
    forgotten: u64,
    /// The last committed entry.
    committed: Offset,
    /// The single-request sessions as `(offset, session)`. This is empty below format level 2.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    once: Vec<(Offset, u64)>,
    /// The fingerprints of those that have one. This is empty below format level 6.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    fingerprints: Vec<(Offset, Fingerprint)>,
    /// Entries with the times at which they were accepted. This is empty if there are no fingerprints.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    times: Vec<(Offset, u64)>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Session {
    /// The offset of the session's first entry.
    since: Offset,
    /// The offset of the session's last entry.
    last: Offset,
    /// The highest sequence number.
    highest: u64,
    /// Sequence numbers and their offsets, ascending. A number that leaves the remembered range is removed once the
    /// entry that displaced it is committed.
    seen: VecDeque<(u64, Offset)>,
}

/// The information needed to revert one uncommitted entry.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Undo {
    offset: Offset,
    session: u64,
    seq: u64,
    /// The session's previous last offset and highest sequence number, or `None` if the session was new.
    before: Option<(Offset, u64)>,
    /// The session that this entry evicted.
    evicted: Option<Box<(u64, Session)>>,
}

impl Session {
    /// Returns the index at which a request must be inserted to keep `seen` sorted.
    fn position(&self, seq: u64, offset: Offset) -> usize {
        // Requests usually arrive in order and belong at the end, which needs no search.
        match self.seen.back() {
            Some(back) if *back >= (seq, offset) => {
                self.seen.partition_point(|request| *request < (seq, offset))
            }
            _ => self.seen.len(),
        }
    }

    /// Returns the offset of the latest entry with the sequence number `seq`.
    fn find(&self, seq: u64) -> Option<Offset> {
        if seq > self.highest {
            return None;
        }

        let end = self.seen.partition_point(|(seen_seq, _)| *seen_seq <= seq);
        self.seen
            .get(end.checked_sub(1)?)
            .filter(|(seen_seq, _)| *seen_seq == seq)
            .map(|(_, offset)| *offset)
    }
}

impl DedupSnapshot {
    /// Returns a state that remembers no requests up to `committed`.
    #[must_use]
    pub fn empty_at(committed: Offset) -> Self {
        Self { committed, ..Self::default() }
    }

    /// Returns the state at an earlier offset. The entries after that offset must have no request IDs.
    #[must_use]
    pub fn rewound_to(self, committed: Offset) -> Self {
        Self { committed, ..self }
    }

    /// Validates the state for a snapshot at the offset `offset`.
    ///
    /// # Errors
    /// Returns a description of the inconsistency.
    pub fn check(&self, offset: Offset) -> Result<(), &'static str> {
        if self.committed != offset || self.sessions.len() > MAX_SESSIONS {
            return Err("the request ids are not those of the last entry");
        }

        // An entry belongs to one session, so no two sessions may end at the same offset.
        let mut last_offsets: Vec<Offset> =
            self.sessions.values().map(|session| session.last).collect();
        last_offsets.sort_unstable();
        let is_valid = |session: &Session| {
            session.since <= session.last
                && session.last <= offset
                && session.seen.iter().is_sorted_by(|a, b| a < b)
        };
        if !last_offsets.is_sorted_by(|a, b| a < b) || !self.sessions.values().all(is_valid) {
            return Err("the request ids are not in order");
        }

        let in_order = self.once.is_sorted_by(|a, b| a.0 < b.0)
            && self.fingerprints.is_sorted_by(|a, b| a.0 < b.0)
            && self.times.is_sorted_by(|a, b| a.0 <= b.0);
        if !in_order || self.once.last().is_some_and(|(last, _)| *last > offset) {
            return Err("the ids of single requests are not in order");
        }

        Ok(())
    }
}

impl From<&DedupSnapshot> for Dedup {
    fn from(snapshot: &DedupSnapshot) -> Self {
        let DedupSnapshot { sessions, forgotten, committed, once, fingerprints, times } = snapshot;
        Self {
            keys: IdempotencyKeys::restore(once, fingerprints, times),
            sessions: sessions.clone().into_iter().collect(),
            undo: VecDeque::new(),
            forgotten: *forgotten,
            committed: *committed,
        }
    }
}

impl Dedup {
    /// Returns the state to store in a snapshot. All appended entries must be committed.
    #[must_use]
    pub fn to_snapshot(&self) -> DedupSnapshot {
        debug_assert!(self.undo.is_empty(), "all is committed");
        DedupSnapshot {
            sessions: self
                .sessions
                .iter()
                .map(|(session, state)| (*session, state.clone()))
                .collect(),
            forgotten: self.forgotten,
            committed: self.committed,
            once: self.keys.order.iter().copied().collect(),
            fingerprints: self.keys.fingerprints.iter().copied().collect(),
            times: self.keys.times.iter().copied().collect(),
        }
    }

    /// Returns whether a new request may be appended at the cluster time `now`, or has a key that would not fit.
    #[inline]
    #[must_use]
    pub fn has_room_for(&self, seq: u64, now: u64) -> bool {
        fingerprint_in(seq).is_none() || self.keys.has_room(now)
    }

    /// Records the cluster time at which a leader has accepted an entry, when that entry is applied.
    #[inline]
    pub fn applied(&mut self, offset: Offset, accepted_at: u64) {
        self.keys.applied(offset, accepted_at);
    }

    /// Returns whether the log has a request with this ID but another fingerprint.
    #[must_use]
    pub fn is_reused(&self, session: u64, seq: u64) -> bool {
        let Some(fingerprint) = fingerprint_in(seq) else { return false };
        self.keys.fingerprint_of(session).is_some_and(|first| first != fingerprint)
    }

    /// Looks up a request. `is_retry` is whether the client may have sent it before. Session 0 disables deduplication,
    /// so its requests are always new.
    #[must_use]
    pub fn lookup(&self, session: u64, seq: u64, is_retry: bool) -> RequestStatus {
        if session == 0 {
            return RequestStatus::New;
        }

        if is_single_request(seq) {
            return match self.keys.offset_of(session) {
                None => RequestStatus::New,
                Some(offset) if offset <= self.committed => RequestStatus::Committed(offset),
                Some(offset) => RequestStatus::Pending(offset),
            };
        }

        // An unknown session may have been evicted, together with the record of this request.
        let Some(state) = self.sessions.get(&session) else {
            let may_be_evicted = is_retry && self.forgotten > 0;
            let is_new = seq == 1 && !may_be_evicted;
            return if is_new { RequestStatus::New } else { RequestStatus::Unknown };
        };
        if seq.saturating_add(REMEMBERED_SEQUENCES) <= state.highest {
            return RequestStatus::Unknown;
        }

        match state.find(seq) {
            None => RequestStatus::New,
            Some(offset) if offset <= self.committed => RequestStatus::Committed(offset),
            Some(offset) => RequestStatus::Pending(offset),
        }
    }

    /// Records the request ID of an entry that was appended at `offset`, which must be above all earlier offsets.
    pub fn appended(&mut self, offset: Offset, session: u64, seq: u64) {
        if session == 0 {
            return;
        }
        if is_single_request(seq) {
            return self.keys.appended(offset, session, fingerprint_in(seq));
        }

        // The session becomes the most recent one. A new session may displace the least recent one.
        let previous = self.sessions.get(&session).map(|state| (state.last, state.highest));
        let evicted = if previous.is_none() && self.sessions.len() >= MAX_SESSIONS {
            self.evict()
        } else {
            None
        };

        let state = self.sessions.entry(session).or_insert_with(|| Session {
            since: offset,
            last: offset,
            highest: 0,
            seen: VecDeque::new(),
        });
        state.last = offset;
        state.highest = state.highest.max(seq);
        let position = state.position(seq, offset);
        state.seen.insert(position, (seq, offset));

        self.undo.push_back(Undo { offset, session, seq, before: previous, evicted });
    }

    /// Removes and returns the session that appended least recently. No two sessions end at the same offset, so the
    /// result does not depend on the order of the map.
    fn evict(&mut self) -> Option<Box<(u64, Session)>> {
        let (&session, _) = self.sessions.iter().min_by_key(|(_, state)| state.last)?;
        self.forgotten += 1;
        self.sessions.remove(&session).map(|state| Box::new((session, state)))
    }

    /// Reverts the entries after `to`.
    pub fn truncated(&mut self, to: Offset) {
        while self.undo.back().is_some_and(|undo| undo.offset > to) {
            let Some(undo) = self.undo.pop_back() else { break };
            self.revert(undo);
        }

        self.committed = self.committed.min(to);
        self.keys.truncated(to);
    }

    /// Reverts the last appended entry, and restores the session that it evicted.
    fn revert(&mut self, undo: Undo) {
        match undo.before {
            None => drop(self.sessions.remove(&undo.session)),
            Some((last, highest)) => {
                if let Some(state) = self.sessions.get_mut(&undo.session) {
                    state.last = last;
                    state.highest = highest;
                    state.seen.retain(|request| *request != (undo.seq, undo.offset));
                }
            }
        }

        if let Some(evicted) = undo.evicted {
            let (session, state) = *evicted;
            self.forgotten -= 1;
            self.sessions.insert(session, state);
        }
    }

    /// Marks the entries up to `to` as committed, and drops their undo records.
    pub fn committed(&mut self, to: Offset) {
        self.committed = self.committed.max(to);
        self.keys.committed(to);

        while self.undo.front().is_some_and(|undo| undo.offset <= to) {
            let Some(undo) = self.undo.pop_front() else { break };
            let Some(state) = self.sessions.get_mut(&undo.session) else { continue };

            // Skip a session that was evicted and recreated since this entry.
            if state.since > undo.offset {
                continue;
            }

            // The entry can no longer be reverted, so the sequence numbers that it displaced are not needed again.
            let highest = undo.before.map_or(undo.seq, |(_, highest)| highest.max(undo.seq));
            while let Some(&(seq, _)) = state.seen.front()
                && seq.saturating_add(REMEMBERED_SEQUENCES) <= highest
            {
                state.seen.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use stela_types::idempotency::seq_of;

    use super::*;

    #[test]
    fn a_fingerprint_lasts_as_long_as_its_request_id() {
        let [first, other] = [1, 2].map(|number| seq_of(Fingerprint::new(number).unwrap()));
        let mut dedup = Dedup::default();
        dedup.appended(Offset(1), 7, first);
        dedup.appended(Offset(2), 8, 0);
        dedup.appended(Offset(3), 9, first);
        assert_eq!([first, other, 0].map(|seq| dedup.is_reused(7, seq)), [false, true, false]);
        assert_eq!(dedup.lookup(7, 0, false), RequestStatus::Pending(Offset(1)));
        assert!(!dedup.is_reused(8, other), "a released client sends no fingerprint");

        dedup.truncated(Offset(2));
        dedup.committed(Offset(2));
        let mut dedup = Dedup::from(&dedup.to_snapshot());
        assert_eq!([7, 9].map(|session| dedup.is_reused(session, other)), [true, false]);

        dedup.applied(Offset(2), 1000);
        assert_eq!(Dedup::from(&dedup.to_snapshot()), dedup);
    }

    /// The reference model, which recomputes the state from the entire log.
    #[derive(Default)]
    struct Naive {
        log: Vec<(u64, u64)>,
        committed: usize,
    }

    /// The sessions that result from a log, and whether any was evicted.
    struct Sessions {
        /// Session -> (last entry, numbers).
        known: BTreeMap<u64, (usize, BTreeMap<u64, usize>)>,
        forgotten: bool,
    }

    impl Naive {
        fn sessions(&self) -> Sessions {
            let (mut known, mut forgotten) =
                (BTreeMap::<u64, (usize, BTreeMap<u64, usize>)>::new(), false);
            for (i, (session, seq)) in
                self.log.iter().enumerate().filter(|(_, (s, n))| *s != 0 && *n != 0)
            {
                if !known.contains_key(session) && known.len() == MAX_SESSIONS {
                    forgotten = true;
                    let oldest =
                        known.iter().min_by_key(|(_, (last, _))| *last).map(|(s, _)| *s).unwrap();
                    known.remove(&oldest);
                }
                let entry = known.entry(*session).or_default();
                entry.0 = i + 1;
                entry.1.insert(*seq, i + 1);
            }
            Sessions { known, forgotten }
        }

        fn look(&self, sessions: &Sessions, session: u64, seq: u64, again: bool) -> RequestStatus {
            let verdict = |at: usize| match at {
                at if at <= self.committed => RequestStatus::Committed(Offset(at as u64)),
                at => RequestStatus::Pending(Offset(at as u64)),
            };
            if session == 0 {
                return RequestStatus::New;
            }
            if seq == 0 {
                let position = self.log.iter().rposition(|entry| *entry == (session, 0));
                return position.map_or(RequestStatus::New, |at| verdict(at + 1));
            }
            let Some((_, seqs)) = sessions.known.get(&session) else {
                let new = seq == 1 && !(again && sessions.forgotten);
                return if new { RequestStatus::New } else { RequestStatus::Unknown };
            };
            if seq + REMEMBERED_SEQUENCES <= *seqs.last_key_value().unwrap().0 {
                return RequestStatus::Unknown;
            }
            match seqs.get(&seq) {
                None => RequestStatus::New,
                Some(at) => verdict(*at),
            }
        }
    }

    #[derive(Clone, Debug)]
    enum Operation {
        Append(u64, u64),
        Many(u64, u64),
        Truncate(usize),
        Commit(usize),
    }

    fn steps() -> impl Strategy<Value = Vec<Operation>> {
        let step = prop_oneof![
            12 => (0u64..4, prop_oneof![9 => 1u64..200, 1 => Just(0)]).prop_map(|(session, seq)| Operation::Append(session, seq)),
            // Many other sessions, so that some are forgotten.
            2 => (100u64..500, 1u64..150).prop_map(|(from, count)| Operation::Many(from, count)),
            3 => (0usize..120).prop_map(Operation::Truncate),
            3 => (0usize..200).prop_map(Operation::Commit),
        ];
        prop::collection::vec(step, 0..40)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]
        #[test]
        fn is_a_function_of_the_log(steps in steps(), asked in prop::collection::vec((0u64..6, prop_oneof![3 => 1u64..200, 1 => Just(0)]), 20)) {
            let mut dedup = Dedup::default();
            let mut naive = Naive::default();
            let append = |dedup: &mut Dedup, naive: &mut Naive, session, seq| {
                naive.log.push((session, seq));
                dedup.appended(Offset(naive.log.len() as u64), session, seq);
            };

            for step in steps {
                match step {
                    Operation::Append(session, seq) => {
                        if dedup.lookup(session, seq, false) == RequestStatus::New {
                            append(&mut dedup, &mut naive, session, seq);
                        }
                    }
                    Operation::Many(from, count) => {
                        (from..from + count).for_each(|session| append(&mut dedup, &mut naive, session, 1));
                    }
                    Operation::Truncate(back) => {
                        let to = (naive.log.len() - back.min(naive.log.len())).max(naive.committed);
                        naive.log.truncate(to);
                        dedup.truncated(Offset(to as u64));
                    }
                    Operation::Commit(ahead) => {
                        naive.committed = (naive.committed + ahead).min(naive.log.len());
                        dedup.committed(Offset(naive.committed as u64));
                    }
                }

                let sessions = naive.sessions();
                for (session, seq) in asked.iter().copied().chain([(120, 1), (300, 1), (300, 2)]) {
                    for again in [false, true] {
                        let status = dedup.lookup(session, seq, again);
                        let expected = naive.look(&sessions, session, seq, again);
                        prop_assert_eq!(status, expected, "{} {} {}", session, seq, again);
                    }
                }
            }

            // Reading the same log again gives the same state.
            let mut replayed = Dedup::default();
            for (i, (session, seq)) in naive.log.iter().enumerate() {
                replayed.appended(Offset(i as u64 + 1), *session, *seq);
            }
            replayed.committed(Offset(naive.committed as u64));
            for (session, seq) in &asked {
                prop_assert_eq!(replayed.lookup(*session, *seq, true), dedup.lookup(*session, *seq, true));
            }

            // Replaying the remainder of the log after a snapshot also gives the same state.
            let mut early = Dedup::default();
            let (before, after) = naive.log.split_at(naive.committed);
            for (i, (session, seq)) in before.iter().enumerate() {
                early.appended(Offset(i as u64 + 1), *session, *seq);
            }
            early.committed(Offset(naive.committed as u64));
            let snapshot = serde_json::to_vec(&early.to_snapshot()).unwrap();
            let snapshot: DedupSnapshot = serde_json::from_slice(&snapshot).unwrap();
            prop_assert_eq!(snapshot.check(Offset(naive.committed as u64)), Ok(()));

            let mut later = Dedup::from(&snapshot);
            for (i, (session, seq)) in after.iter().enumerate() {
                later.appended(Offset((before.len() + i) as u64 + 1), *session, *seq);
            }
            for (session, seq) in asked {
                prop_assert_eq!(later.lookup(session, seq, true), dedup.lookup(session, seq, true));
            }
        }
    }

    #[test]
    fn a_session_is_known_from_its_first_number_on() {
        let mut dedup = Dedup::default();
        assert_eq!(dedup.lookup(5, 2, false), RequestStatus::Unknown);
        assert_eq!(dedup.lookup(5, 1, false), RequestStatus::New);
        dedup.appended(Offset(1), 5, 1);
        assert_eq!(dedup.lookup(5, 1, false), RequestStatus::Pending(Offset(1)));
        assert_eq!(dedup.lookup(5, 2, false), RequestStatus::New);
        dedup.committed(Offset(1));
        assert_eq!(dedup.lookup(5, 1, false), RequestStatus::Committed(Offset(1)));
        assert_eq!(dedup.lookup(0, 1, false), RequestStatus::New);
    }

    #[test]
    fn retried_first_request_of_an_evicted_session_is_not_applied_again() {
        let mut dedup = Dedup::default();
        dedup.appended(Offset(1), 7, 1);
        for n in 2..=1 + MAX_SESSIONS as u64 {
            assert_eq!(
                dedup.lookup(9, 1, true),
                RequestStatus::New,
                "nothing was forgotten: it never came"
            );
            dedup.appended(Offset(n), 1000 + n, 1);
        }
        assert_eq!(dedup.lookup(7, 1, true), RequestStatus::Unknown);
        assert_eq!(
            dedup.lookup(9, 1, false),
            RequestStatus::New,
            "a new session says that it is new"
        );
        dedup.truncated(Offset(MAX_SESSIONS as u64));
        assert_eq!(dedup.lookup(7, 1, true), RequestStatus::Pending(Offset(1)));
    }

    #[test]
    fn committed_state_is_bounded_by_the_window() {
        let mut dedup = Dedup::default();
        for n in 1..=1000 {
            dedup.appended(Offset(n), 1 + n % 3, 1 + n / 3);
            dedup.committed(Offset(n));
        }
        for n in 1001..=2000 {
            dedup.appended(Offset(n), n, 1);
            dedup.committed(Offset(n));
        }
        assert!(dedup.undo.is_empty());
        assert_eq!(dedup.sessions.len(), MAX_SESSIONS);
        assert!(dedup.sessions.values().all(|s| s.seen.len() <= 64));
    }
}
