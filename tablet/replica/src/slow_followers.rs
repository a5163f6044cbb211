//! Detects slow followers by measuring how long each one delays writes, across all partitions that a tablet leads
//! (R7b).
//!
//! One entry at a time is timed per follower: from its sync on the leader until its acknowledgement, minus the network
//! round trip. Neither distance nor a slow leader disk therefore makes a follower look slow. The moving average over
//! about eight samples is compared with that of the other followers, because all of them take longer on a busy machine.
//!
//! Only members of an in-sync set can be marked as slow, so that a follower is not penalized for catching up.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_types::clock::{Millis, ms};
use stela_types::ids::{Offset, PartitionKey, TabletId};

use crate::message::Timing;

/// Each sample replaces this fraction (1/n) of the moving average.
const SMOOTHING_DIVISOR: u32 = 8;
/// A follower is no longer considered slow after this many `slow_for` periods without a sample.
const EXPIRY_PERIODS: u32 = 2;
/// A slow follower takes more than this many times as long as the others.
const SLOWDOWN_FACTOR: u32 = 3;
/// A follower with a shorter round trip is nearby, and gets no extra time.
const MIN_DISTANCE: Duration = ms(50);
/// A longer round trip while connecting indicates a stall or a retransmission.
const MAX_DISTANCE: Duration = ms(500);
/// The round trips until a follower's first acknowledgement: one each for TCP, TLS, the link upgrade and opening the
/// stream, and up to two each for peer authentication and the partition's handshake.
const JOIN_ROUND_TRIPS: u32 = 8;

/// The write latencies of a tablet's followers.
#[derive(Clone, Debug, Default)]
pub struct FollowerLatencies {
    by_tablet: BTreeMap<TabletId, FollowerLatency>,
    /// The shortest round trip to each follower since connecting to it.
    distances: BTreeMap<TabletId, Duration>,
}

/// An entry whose acknowledgement is being timed.
#[derive(Clone, Copy, Debug)]
struct TimedEntry {
    key: PartitionKey,
    offset: Offset,
    started_at: Millis,
}

/// The measurements of one follower.
#[derive(Clone, Debug, Default)]
struct FollowerLatency {
    /// The entry that is being timed.
    timed: Option<TimedEntry>,
    /// The network round-trip time.
    round_trip: Duration,
    /// The moving average of the delay, multiplied by `SMOOTHING_DIVISOR`.
    scaled_delay: Duration,
    /// The time since which the average has exceeded the limit.
    slow: Option<Millis>,
    /// The time of the last sample.
    measured: Millis,
}

impl FollowerLatencies {
    /// Records a round trip that was measured while connecting to a follower, before it can grant permits.
    pub fn record_distance(&mut self, tablet: TabletId, round_trip: Duration) {
        if round_trip <= MAX_DISTANCE {
            self.distances.insert(tablet, round_trip);
        }
    }

    /// Returns the round-trip time to a distant follower, or 0 if the follower is nearby or has not responded.
    pub(crate) fn distance(&self, tablet: TabletId) -> Duration {
        let distance = self.distances.get(&tablet).copied();
        distance.filter(|distance| *distance >= MIN_DISTANCE).unwrap_or_default()
    }

    /// Returns the extra time that a distant follower gets to connect and join (R7d).
    #[must_use]
    pub fn join_allowance(&self, tablet: TabletId) -> Duration {
        JOIN_ROUND_TRIPS * self.distance(tablet)
    }

    /// Records the round-trip time of a message that needs no disk write. The estimate tracks the recent minimum.
    pub fn record_round_trip(&mut self, tablet: TabletId, sample: Duration) {
        if let Some(distance) = self.distances.get_mut(&tablet) {
            *distance = sample.min(*distance);
        }

        // The estimate rises slowly. If it started at 0, the distance would count as disk latency for seconds.
        let estimate = self.round_trip(tablet).max(self.distance(tablet));
        let latency = self.by_tablet.entry(tablet).or_default();
        latency.round_trip = sample.min(estimate + estimate / 16 + ms(1));
    }

    /// Returns the recent minimum of the round-trip time, or 0 if it is not known.
    pub(crate) fn round_trip(&self, tablet: TabletId) -> Duration {
        self.by_tablet.get(&tablet).map_or(Duration::ZERO, |latency| latency.round_trip)
    }

    /// Starts timing an entry that the leader has synced. The follower has acknowledged up to `acked`, and `in_sync` is
    /// whether writes wait for it.
    pub(crate) fn start_timing(
        &mut self,
        tablet: TabletId,
        (key, offset): (PartitionKey, Offset),
        (acked, in_sync): (Offset, bool),
        now: Millis,
        timing: &Timing,
    ) {
        let timed = self.by_tablet.get(&tablet).and_then(|latency| latency.timed);
        if timed.is_some_and(|entry| now.since(entry.started_at) < timing.replica_lag) {
            return;
        }

        let typical_delay = self.typical_delay(tablet);
        let latency = self.by_tablet.entry(tablet).or_default();

        // The previous entry is still unacknowledged after `replica_lag`, so record the delay so far.
        if let Some(entry) = timed
            && entry.key == key
            && entry.offset > acked
        {
            let delay = now.since(entry.started_at).saturating_sub(latency.round_trip);
            latency.measure(delay, typical_delay, now, timing);
        }

        // A follower that stored the entry before the leader did has not delayed it.
        if acked >= offset {
            latency.timed = None;
            latency.measure(Duration::ZERO, typical_delay, now, timing);
        } else {
            latency.timed = Some(TimedEntry { key, offset, started_at: now });
        }

        if in_sync && latency.scaled_delay > slow_threshold(typical_delay, timing) {
            latency.slow.get_or_insert(now);
        }
    }

    /// Records an acknowledgement, which completes the measurement if it covers the timed entry.
    pub fn acked(
        &mut self,
        tablet: TabletId,
        (key, offset): (PartitionKey, Offset),
        now: Millis,
        timing: &Timing,
    ) {
        let timed = self.by_tablet.get(&tablet).and_then(|latency| latency.timed);
        let Some(entry) = timed.filter(|entry| entry.key == key && entry.offset <= offset) else {
            return;
        };

        let typical_delay = self.typical_delay(tablet);
        let latency = self.by_tablet.entry(tablet).or_default();
        latency.timed = None;
        let delay = now.since(entry.started_at).saturating_sub(latency.round_trip);
        latency.measure(delay, typical_delay, now, timing);
    }

    /// Returns the lower median of the other followers' scaled delays.
    fn typical_delay(&self, tablet: TabletId) -> Duration {
        let others = self.by_tablet.iter().filter(|(other, _)| **other != tablet);
        let mut delays: Vec<Duration> = others.map(|(_, latency)| latency.scaled_delay).collect();
        delays.sort_unstable();
        delays.get(delays.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// Forgets a follower whose connection has closed, because its next incarnation may have another disk.
    pub fn remove_follower(&mut self, tablet: TabletId) {
        self.by_tablet.remove(&tablet);
        self.distances.remove(&tablet);
    }

    /// Returns whether the follower has been slow for long enough to be removed from the in-sync sets.
    pub(crate) fn should_remove(&self, tablet: TabletId, now: Millis, timing: &Timing) -> bool {
        let slow_since = self.slow_since(tablet, now, timing);
        !timing.slow_follower.is_zero()
            && slow_since.is_some_and(|since| now.since(since) >= timing.slow_for)
    }

    /// Returns whether the follower has been slow since `time` or earlier, and for longer than a single stall would
    /// make it.
    pub(crate) fn is_slow_since(
        &self,
        tablet: TabletId,
        time: Millis,
        now: Millis,
        timing: &Timing,
    ) -> bool {
        let slow_since = self.slow_since(tablet, now, timing);
        let has_lasted = |since: Millis| now.since(since) >= timing.replica_lag;
        !timing.slow_follower.is_zero()
            && slow_since.is_some_and(|since| since <= time && has_lasted(since))
    }

    /// Returns the followers that have been slow for long enough to be removed.
    pub fn too_slow(&self, now: Millis, timing: &Timing) -> impl Iterator<Item = TabletId> {
        self.by_tablet
            .keys()
            .copied()
            .filter(move |tablet| self.should_remove(*tablet, now, timing))
    }

    /// Returns whether the follower is not known to be slow.
    pub(crate) fn is_fast(&self, tablet: TabletId, now: Millis, timing: &Timing) -> bool {
        timing.slow_follower.is_zero() || self.slow_since(tablet, now, timing).is_none()
    }

    /// Returns the time since which the follower has been slow, unless its last sample is too old to count.
    fn slow_since(&self, tablet: TabletId, now: Millis, timing: &Timing) -> Option<Millis> {
        let latency = self.by_tablet.get(&tablet)?;
        let since = latency.slow?;
        let is_recent = now.since(latency.measured) < EXPIRY_PERIODS * timing.slow_for;
        is_recent.then_some(since)
    }

    /// Returns the slow followers with their average write delay.
    pub fn slow(&self, now: Millis, timing: &Timing) -> impl Iterator<Item = (TabletId, Duration)> {
        let slow =
            self.by_tablet.iter().filter(move |(tablet, _)| !self.is_fast(**tablet, now, timing));
        slow.map(|(tablet, latency)| (*tablet, latency.scaled_delay / SMOOTHING_DIVISOR))
    }
}

impl FollowerLatency {
    /// Adds a sample to the moving average.
    fn measure(&mut self, delay: Duration, typical_delay: Duration, now: Millis, timing: &Timing) {
        self.scaled_delay = self.scaled_delay - self.scaled_delay / SMOOTHING_DIVISOR + delay;
        self.measured = now;

        // Recovery requires half the threshold, so that a follower near it does not flap.
        if self.scaled_delay < slow_threshold(typical_delay, timing) / 2 {
            self.slow = None;
        }
    }
}

/// Returns the scaled delay above which a follower is slow, given the typical scaled delay of the others.
fn slow_threshold(typical_delay: Duration, timing: &Timing) -> Duration {
    (SMOOTHING_DIVISOR * timing.slow_follower).max(SLOWDOWN_FACTOR * typical_delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLET: TabletId = TabletId(2);
    const TIMING: Timing = Timing::REAL;

    fn key() -> PartitionKey {
        PartitionKey::new(1, 0)
    }

    /// Simulates writes for `length` ms, each of which the follower delays by `waits` ms. Returns the end time.
    fn write(
        paces: &mut FollowerLatencies,
        from: Millis,
        length: u64,
        waits: u64,
        counts: bool,
    ) -> Millis {
        let mut now = from;
        let mut offset = from.0;
        while now.since(from) < ms(length) {
            offset += 1;
            let entry = (key(), Offset(offset));
            paces.start_timing(TABLET, entry, (Offset(offset - 1), counts), now, &TIMING);
            now = now.plus(ms(waits.max(1)));
            paces.acked(TABLET, entry, now, &TIMING);
        }
        now
    }

    #[test]
    fn slow_member_is_removed_after_a_delay_and_recovers() {
        let mut paces = FollowerLatencies::default();
        let now = write(&mut paces, Millis(1000), 3000, 100, true);
        assert!(!paces.should_remove(TABLET, now, &TIMING) && !paces.is_fast(TABLET, now, &TIMING));
        let now = write(&mut paces, now, 4000, 100, true);
        assert!(paces.should_remove(TABLET, now, &TIMING));
        let [(TABLET, waits)] = paces.slow(now, &TIMING).collect::<Vec<_>>()[..] else {
            panic!("{paces:?}");
        };
        assert!((ms(95)..=ms(100)).contains(&waits), "{waits:?}");
        let now = write(&mut paces, now, 100, 2, false);
        assert!(paces.is_fast(TABLET, now, &TIMING) && !paces.should_remove(TABLET, now, &TIMING));
    }

    #[test]
    fn distant_or_catching_up_follower_is_not_slow() {
        let mut paces = FollowerLatencies::default();
        (0..200).for_each(|_| paces.record_round_trip(TABLET, ms(80)));
        let now = write(&mut paces, Millis(1000), 9000, 100, true);
        assert!(paces.is_fast(TABLET, now, &TIMING));
        let mut paces = FollowerLatencies::default();
        let now = write(&mut paces, Millis(1000), 9000, 100, false);
        assert!(paces.is_fast(TABLET, now, &TIMING));
    }

    #[test]
    fn distance_is_not_disk_latency_on_a_new_connection() {
        for (delay_ms, is_fast) in [(185, true), (280, false)] {
            let mut paces = FollowerLatencies::default();
            paces.record_distance(TABLET, ms(180));
            paces.record_round_trip(TABLET, ms(181));
            let now = write(&mut paces, Millis(1000), 9000, delay_ms, true);
            assert_eq!(paces.is_fast(TABLET, now, &TIMING), is_fast);
        }
    }

    #[test]
    fn a_stall_while_connecting_is_not_distance() {
        let mut paces = FollowerLatencies::default();
        paces.record_distance(TABLET, ms(180));
        paces.record_round_trip(TABLET, ms(1));
        assert_eq!(paces.join_allowance(TABLET), Duration::ZERO);
    }

    #[test]
    fn equally_slow_followers_are_not_marked() {
        let mut paces = FollowerLatencies::default();
        let mut now = Millis(1000);
        for offset in 1..100 {
            let entry = (key(), Offset(offset));
            for tablet in [TabletId(3), TABLET] {
                paces.start_timing(tablet, entry, (Offset(offset - 1), true), now, &TIMING);
            }
            now = now.plus(ms(90));
            paces.acked(TabletId(3), entry, now, &TIMING);
            now = now.plus(ms(30));
            paces.acked(TABLET, entry, now, &TIMING);
        }
        assert!(paces.is_fast(TABLET, now, &TIMING) && paces.is_fast(TabletId(3), now, &TIMING));
    }

    #[test]
    fn a_sync_of_several_seconds_is_noticed() {
        let mut paces = FollowerLatencies::default();
        let mut now = Millis(1000);
        for offset in 1..200 {
            let entry = (key(), Offset(offset));
            paces.start_timing(TABLET, entry, (Offset(0), true), now, &TIMING);
            now = now.plus(ms(100));
        }
        assert!(paces.should_remove(TABLET, now, &TIMING));
    }

    #[test]
    fn slow_mark_expires_without_samples() {
        let mut paces = FollowerLatencies::default();
        let now = write(&mut paces, Millis(1000), 9000, 100, true);
        assert!(!paces.is_fast(TABLET, now.plus(ms(9_000)), &TIMING));
        assert!(paces.is_fast(TABLET, now.plus(ms(10_000)), &TIMING));
        paces.remove_follower(TABLET);
        assert!(paces.is_fast(TABLET, now, &TIMING));
    }

    /// Without a timeout, such an entry would be timed forever.
    #[test]
    fn an_entry_that_is_never_acknowledged_does_not_end_the_measurements() {
        let mut paces = FollowerLatencies::default();
        paces.start_timing(TABLET, (key(), Offset(9)), (Offset(1), true), Millis(10), &TIMING);
        let now = write(&mut paces, Millis(2000), 9000, 100, true);
        assert!(paces.should_remove(TABLET, now, &TIMING));
    }
}
