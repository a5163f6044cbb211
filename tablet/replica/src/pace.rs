//! How long each follower keeps writes waiting, as the leading tablet measures it for all of its partitions (R7b).
//!
//! One entry at a time is timed for each follower: from when it is on the leader's own disk until it is acknowledged,
//! less the round trip. So neither a distant follower nor a leader with a slow disk makes a follower look slow. What
//! counts is an average over about the last eight measurements, beside that of the other followers: on a busy machine all
//! of them take longer.
//!
//! Only a member of an in-sync set becomes slow. One that catches up must not appear so.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_types::clock::{Millis, ms};
use stela_types::ids::{Offset, PartitionKey, TabletId};

use crate::message::Timing;

/// The share of the average that a measurement replaces, as a divisor.
const WEIGHT: u32 = 8;
/// Without a measurement for this many times `slow_for`, a follower counts as well again.
const FORGET: u32 = 2;
/// A slow follower takes more than this many times what others take.
const SLOWER: u32 = 3;

/// The followers of a tablet.
#[derive(Clone, Debug, Default)]
pub struct Paces {
    of: BTreeMap<TabletId, Pace>,
}

#[derive(Clone, Debug, Default)]
struct Pace {
    /// The entry whose acknowledgement is awaited, and since when.
    timed: Option<(PartitionKey, Offset, Millis)>,
    /// The round trip without a disk.
    round_trip: Duration,
    /// `WEIGHT` times the average.
    waits: Duration,
    /// Since when the average has been above the limit.
    slow: Option<Millis>,
    /// The last measurement.
    measured: Millis,
}

impl Paces {
    /// The follower has answered a message that needs no disk, after that time. The shortest recent time counts.
    pub fn answered(&mut self, tablet: TabletId, after: Duration) {
        let pace = self.of.entry(tablet).or_default();
        let known = pace.round_trip;
        pace.round_trip = after.min(known + known / 16 + ms(1));
    }

    /// The leader has this entry on its disk, and the follower has acknowledged those up to `acked`. `counts`: writes
    /// wait for it.
    pub(crate) fn stored(
        &mut self,
        tablet: TabletId,
        (key, offset): (PartitionKey, Offset),
        (acked, counts): (Offset, bool),
        now: Millis,
        timing: &Timing,
    ) {
        let timed = self.of.get(&tablet).and_then(|pace| pace.timed);
        if timed.is_some_and(|(_, _, since)| now.since(since) < timing.replica_lag) {
            return;
        }
        let usual = self.usual(tablet);
        let pace = self.of.entry(tablet).or_default();
        // A sync that takes longer than anything is timed: the same partition still waits.
        if let Some((.., since)) = timed.filter(|(at, to, _)| *at == key && *to > acked) {
            let waited = now.since(since).saturating_sub(pace.round_trip);
            pace.measure(waited, usual, now, timing);
        }
        if acked >= offset {
            pace.timed = None;
            pace.measure(Duration::ZERO, usual, now, timing);
        } else {
            pace.timed = Some((key, offset, now));
        }
        if counts && pace.waits > (WEIGHT * timing.slow_follower).max(SLOWER * usual) {
            pace.slow.get_or_insert(now);
        }
    }

    /// The follower has acknowledged the entries up to this one.
    pub fn acked(
        &mut self,
        tablet: TabletId,
        (key, offset): (PartitionKey, Offset),
        now: Millis,
        timing: &Timing,
    ) {
        let timed = self.of.get(&tablet).and_then(|pace| pace.timed);
        let Some((.., since)) = timed.filter(|(at, to, _)| *at == key && *to <= offset) else {
            return;
        };
        let usual = self.usual(tablet);
        let pace = self.of.entry(tablet).or_default();
        pace.timed = None;
        let waited = now.since(since).saturating_sub(pace.round_trip);
        pace.measure(waited, usual, now, timing);
    }

    /// What the others take: the middle one, or the faster one of two.
    fn usual(&self, tablet: TabletId) -> Duration {
        let others = self.of.iter().filter(|(other, _)| **other != tablet);
        let mut waits: Vec<Duration> = others.map(|(_, pace)| pace.waits).collect();
        waits.sort_unstable();
        waits.get(waits.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// The connection is closed: another run may have another disk.
    pub fn dropped(&mut self, tablet: TabletId) {
        self.of.remove(&tablet);
    }

    /// Whether it has kept writes waiting for so long that it should leave the in-sync sets.
    pub(crate) fn should_go(&self, tablet: TabletId, now: Millis, timing: &Timing) -> bool {
        let slow = self.slow_since(tablet, now, timing);
        !timing.slow_follower.is_zero()
            && slow.is_some_and(|since| now.since(since) >= timing.slow_for)
    }

    /// The followers that have kept writes waiting for so long.
    pub fn too_slow(&self, now: Millis, timing: &Timing) -> impl Iterator<Item = TabletId> {
        self.of.keys().copied().filter(move |tablet| self.should_go(*tablet, now, timing))
    }

    /// Whether it is as fast as it should be, as far as that is known.
    pub(crate) fn is_well(&self, tablet: TabletId, now: Millis, timing: &Timing) -> bool {
        timing.slow_follower.is_zero() || self.slow_since(tablet, now, timing).is_none()
    }

    fn slow_since(&self, tablet: TabletId, now: Millis, timing: &Timing) -> Option<Millis> {
        let pace = self.of.get(&tablet)?;
        pace.slow.filter(|_| now.since(pace.measured) < FORGET * timing.slow_for)
    }

    /// The followers that are slow, each with the time for which a write waits for it.
    pub fn slow(&self, now: Millis, timing: &Timing) -> impl Iterator<Item = (TabletId, Duration)> {
        let slow = self.of.iter().filter(move |(t, _)| !self.is_well(**t, now, timing));
        slow.map(|(tablet, pace)| (*tablet, pace.waits / WEIGHT))
    }
}

impl Pace {
    fn measure(&mut self, waited: Duration, usual: Duration, now: Millis, timing: &Timing) {
        self.waits = self.waits - self.waits / WEIGHT + waited;
        self.measured = now;
        if self.waits < (WEIGHT * timing.slow_follower / 2).max(SLOWER * usual / 2) {
            self.slow = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLET: TabletId = TabletId(2);
    const TIMING: Timing = Timing::REAL;

    fn key() -> PartitionKey {
        PartitionKey::new(1, 0)
    }

    /// Writes for `length` ms, each of which waits that long for the follower. Returns the time afterwards.
    fn write(paces: &mut Paces, from: Millis, length: u64, waits: u64, counts: bool) -> Millis {
        let (mut now, mut offset) = (from, from.0);
        while now.since(from) < ms(length) {
            offset += 1;
            let entry = (key(), Offset(offset));
            paces.stored(TABLET, entry, (Offset(offset - 1), counts), now, &TIMING);
            now = now.plus(ms(waits.max(1)));
            paces.acked(TABLET, entry, now, &TIMING);
        }
        now
    }

    #[test]
    fn a_member_that_keeps_writes_waiting_goes_after_a_while_and_is_well_when_it_is_fast_again() {
        let mut paces = Paces::default();
        let now = write(&mut paces, Millis(1000), 3000, 100, true);
        assert!(!paces.should_go(TABLET, now, &TIMING) && !paces.is_well(TABLET, now, &TIMING));
        let now = write(&mut paces, now, 4000, 100, true);
        assert!(paces.should_go(TABLET, now, &TIMING));
        let [(TABLET, waits)] = paces.slow(now, &TIMING).collect::<Vec<_>>()[..] else {
            panic!("{paces:?}");
        };
        assert!((ms(95)..=ms(100)).contains(&waits), "{waits:?}");
        let now = write(&mut paces, now, 100, 2, false);
        assert!(paces.is_well(TABLET, now, &TIMING) && !paces.should_go(TABLET, now, &TIMING));
    }

    #[test]
    fn a_distant_one_or_one_that_catches_up_is_not_slow() {
        let mut paces = Paces::default();
        (0..200).for_each(|_| paces.answered(TABLET, ms(80)));
        let now = write(&mut paces, Millis(1000), 9000, 100, true);
        assert!(paces.is_well(TABLET, now, &TIMING));
        let mut paces = Paces::default();
        let now = write(&mut paces, Millis(1000), 9000, 100, false);
        assert!(paces.is_well(TABLET, now, &TIMING));
    }

    #[test]
    fn none_is_slow_where_all_take_as_long() {
        let (mut paces, mut now) = (Paces::default(), Millis(1000));
        for offset in 1..100 {
            let entry = (key(), Offset(offset));
            for tablet in [TabletId(3), TABLET] {
                paces.stored(tablet, entry, (Offset(offset - 1), true), now, &TIMING);
            }
            now = now.plus(ms(90));
            paces.acked(TabletId(3), entry, now, &TIMING);
            now = now.plus(ms(30));
            paces.acked(TABLET, entry, now, &TIMING);
        }
        assert!(paces.is_well(TABLET, now, &TIMING) && paces.is_well(TabletId(3), now, &TIMING));
    }

    #[test]
    fn a_sync_of_several_seconds_is_noticed() {
        let mut paces = Paces::default();
        let mut now = Millis(1000);
        for offset in 1..200 {
            let entry = (key(), Offset(offset));
            paces.stored(TABLET, entry, (Offset(0), true), now, &TIMING);
            now = now.plus(ms(100));
        }
        assert!(paces.should_go(TABLET, now, &TIMING));
    }

    #[test]
    fn what_is_not_measured_is_forgotten() {
        let mut paces = Paces::default();
        let now = write(&mut paces, Millis(1000), 9000, 100, true);
        assert!(!paces.is_well(TABLET, now.plus(ms(9_000)), &TIMING));
        assert!(paces.is_well(TABLET, now.plus(ms(10_000)), &TIMING));
        paces.dropped(TABLET);
        assert!(paces.is_well(TABLET, now, &TIMING));
    }

    /// The entry would be timed for ever.
    #[test]
    fn an_entry_that_is_never_acknowledged_does_not_end_the_measurements() {
        let mut paces = Paces::default();
        paces.stored(TABLET, (key(), Offset(9)), (Offset(1), true), Millis(10), &TIMING);
        let now = write(&mut paces, Millis(2000), 9000, 100, true);
        assert!(paces.should_go(TABLET, now, &TIMING));
    }
}
