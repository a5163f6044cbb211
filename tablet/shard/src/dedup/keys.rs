//! The [idempotency keys](stela_types::idempotency) that a partition remembers (R32).
//!
//! **Invariants**
//! * A key is evicted only once [`RETAINED_KEYS`] newer ones are committed.
//! * A key with a fingerprint is also retained for [`RETENTION`], by the times in the log's entries. Rather than evict
//!   it earlier, a leader rejects new keys while it has [`MAX_RECENT_KEYS`] of that age.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::time::Duration;

use stela_types::idempotency::Fingerprint;
use stela_types::ids::Offset;

use super::SessionHasher;

/// The number of keys that are retained, however old they are.
pub const RETAINED_KEYS: usize = 1 << 16;
/// The time for which a key is retained, however many follow it.
pub const RETENTION: Duration = Duration::from_secs(120);
/// The limit on the keys within [`RETENTION`], which bounds their memory.
pub const MAX_RECENT_KEYS: usize = 1 << 22;

/// The resolution of the recorded times, in milliseconds.
const TICK_MS: u64 = 1000;

/// The session of each key, with the offset of its entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct IdempotencyKeys {
    offsets: HashMap<u64, Offset, BuildHasherDefault<SessionHasher>>,
    /// The offsets and sessions, in log order.
    pub(super) order: VecDeque<(Offset, u64)>,
    /// The fingerprints of the entries that have one, in log order.
    pub(super) fingerprints: VecDeque<(Offset, Fingerprint)>,
    /// The last applied entry of each tick, with its time. Only the first one can be older than the retention.
    pub(super) times: VecDeque<(Offset, u64)>,
}

/// Returns whether `time` is outside the retention. A time in the future stems from a clock that has been corrected.
fn is_old(time: u64, now: u64) -> bool {
    Duration::from_millis(now.abs_diff(time)) >= RETENTION
}

impl IdempotencyKeys {
    pub(super) fn restore(
        order: &[(Offset, u64)],
        fingerprints: &[(Offset, Fingerprint)],
        times: &[(Offset, u64)],
    ) -> Self {
        Self {
            offsets: order.iter().map(|(offset, session)| (*session, *offset)).collect(),
            order: order.iter().copied().collect(),
            fingerprints: fingerprints.iter().copied().collect(),
            times: times.iter().copied().collect(),
        }
    }

    pub(super) fn offset_of(&self, session: u64) -> Option<Offset> {
        self.offsets.get(&session).copied()
    }

    pub(super) fn fingerprint_of(&self, session: u64) -> Option<Fingerprint> {
        let offset = self.offsets.get(&session)?;
        let position =
            self.fingerprints.binary_search_by_key(offset, |(offset, _)| *offset).ok()?;
        Some(self.fingerprints[position].1)
    }

    pub(super) fn has_room(&self, now: u64) -> bool {
        let Some(position) = self.order.len().checked_sub(MAX_RECENT_KEYS) else { return true };
        self.order[position].0 <= self.last_old_entry(now)
    }

    pub(super) fn appended(
        &mut self,
        offset: Offset,
        session: u64,
        fingerprint: Option<Fingerprint>,
    ) {
        self.offsets.insert(session, offset);
        self.order.push_back((offset, session));
        self.fingerprints.extend(fingerprint.map(|fingerprint| (offset, fingerprint)));
    }

    #[inline]
    pub(super) fn applied(&mut self, offset: Offset, time: u64) {
        if self.fingerprints.is_empty() || time == 0 {
            return;
        }

        // The entries of a new leader may be slightly older than those of its predecessor.
        match self.times.back_mut() {
            Some(last) if time / TICK_MS <= last.1 / TICK_MS && !is_old(last.1, time) => {
                *last = (offset, time.max(last.1));
            }
            _ => self.times.push_back((offset, time)),
        }
        while self.times.iter().take(2).filter(|(_, earlier)| is_old(*earlier, time)).count() == 2 {
            self.times.pop_front();
        }
    }

    pub(super) fn truncated(&mut self, to: Offset) {
        while let Some(&(offset, session)) = self.order.back()
            && offset > to
        {
            self.order.pop_back();
            if self.fingerprints.back().is_some_and(|(last, _)| *last == offset) {
                self.fingerprints.pop_back();
            }
            self.forget(offset, session);
        }

        while self.times.back().is_some_and(|(offset, _)| *offset > to) {
            self.times.pop_back();
        }
    }

    pub(super) fn committed(&mut self, to: Offset) {
        while self.order.get(RETAINED_KEYS).is_some_and(|(newer, _)| *newer <= to)
            && let Some(&(offset, session)) = self.order.front()
        {
            if self.fingerprints.front().is_some_and(|(first, _)| *first == offset) {
                let now = self.times.back().map_or(0, |(_, time)| *time);
                if offset > self.last_old_entry(now) {
                    break;
                }
                self.fingerprints.pop_front();
            }
            self.order.pop_front();
            self.forget(offset, session);
        }
    }

    /// Returns the last entry that is known to be outside the retention at the time `now`.
    fn last_old_entry(&self, now: u64) -> Offset {
        let old = self.times.iter().take_while(|(_, time)| is_old(*time, now));
        old.last().map_or(Offset(0), |(offset, _)| *offset)
    }

    /// Forgets a session, unless its ID now belongs to an entry at another offset.
    fn forget(&mut self, offset: Offset, session: u64) {
        if self.offsets.get(&session) == Some(&offset) {
            self.offsets.remove(&session);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    const START: u64 = 1_800_000_000_000;
    const RETENTION_MS: u64 = RETENTION.as_secs() * 1000;
    const MANY: u64 = 2 * RETAINED_KEYS as u64;

    /// Commits entries whose sessions are their offsets.
    fn write(keys: &mut IdempotencyKeys, offsets: RangeInclusive<u64>, time: u64) {
        for offset in offsets {
            keys.appended(Offset(offset), offset, Some(Fingerprint::MIN));
            keys.applied(Offset(offset), time);
            keys.committed(Offset(offset));
        }
    }

    #[test]
    fn a_key_is_retained_for_a_time_however_many_follow() {
        let mut keys = IdempotencyKeys::default();
        write(&mut keys, 1..=1, START);
        write(&mut keys, 2..=MANY, START + RETENTION_MS - 1);
        assert_eq!(keys.offset_of(1), Some(Offset(1)));

        write(&mut keys, MANY + 1..=MANY + 1, START + RETENTION_MS);
        assert_eq!((keys.offset_of(1), keys.offset_of(2)), (None, Some(Offset(2))));

        write(&mut keys, MANY + 2..=MANY + 2, START + 2 * RETENTION_MS);
        assert_eq!((keys.offsets.len(), keys.fingerprints.len()), (RETAINED_KEYS, RETAINED_KEYS));
    }

    #[test]
    fn entries_without_a_key_evict_none() {
        let mut keys = IdempotencyKeys::default();
        write(&mut keys, 1..=1, START);
        keys.applied(Offset(MANY), START + 10 * RETENTION_MS);
        keys.committed(Offset(MANY));
        assert_eq!(keys.offset_of(1), Some(Offset(1)));
    }

    #[test]
    fn keys_without_a_fingerprint_are_limited_by_their_number() {
        let mut keys = IdempotencyKeys::default();
        for offset in 1..=MANY {
            keys.appended(Offset(offset), offset, None);
            keys.applied(Offset(offset), START);
            keys.committed(Offset(offset));
        }
        assert_eq!((keys.offsets.len(), keys.times.len()), (RETAINED_KEYS, 0));
    }

    #[test]
    fn keys_from_a_clock_that_was_ahead_are_evicted() {
        let mut keys = IdempotencyKeys::default();
        write(&mut keys, 1..=MANY, START + 100 * RETENTION_MS);
        write(&mut keys, MANY + 1..=MANY + 1, START);
        assert_eq!(keys.offsets.len(), RETAINED_KEYS);
    }

    #[test]
    fn a_full_partition_has_room_again_after_the_retention() {
        let last = MAX_RECENT_KEYS as u64;
        let order = (1..last).map(|offset| (Offset(offset), offset)).collect();
        let mut keys = IdempotencyKeys { order, ..IdempotencyKeys::default() };
        assert!(keys.has_room(START));

        keys.appended(Offset(last), last, Some(Fingerprint::MIN));
        keys.applied(Offset(last), START);
        assert!(!keys.has_room(START + RETENTION_MS - 1));
        assert!(keys.has_room(START + RETENTION_MS));
    }
}
