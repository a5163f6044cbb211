//! Detects followers that fall behind other followers, across all partitions that a tablet leads (R7c).
//!
//! A follower straggles while it is [`Timing::straggler_lag`] behind another one, either in granting permits or in
//! acknowledging an entry. A stall of the whole machine delays all followers alike, and a stall of the leader does not
//! count, because lag is measured on a clock that advances by at most one interval per tick.
//!
//! Each time that a follower starts to straggle is a *lapse*. One lapse costs the follower nothing once it has caught
//! up. After repeated ones, it must keep up for a backoff before it returns to the in-sync sets.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_types::backoff::Backoff;
use stela_types::clock::Millis;
use stela_types::ids::{Incarnation, Offset, PartitionKey, TabletId};
use stela_types::level::Level;

use crate::message::Timing;
use crate::slow_followers::FollowerLatencies;

/// The format level from which stragglers leave the in-sync sets.
const STRAGGLER_LEVEL: Level = Level(5);
/// The highest count of recent lapses.
const MAX_LAPSES: u32 = 5;
/// The longest backoff, as a multiple of [`Timing::backoff_unit`].
const MAX_BACKOFF_UNITS: u32 = 10;
/// The count of recent lapses from which a follower is reported as flapping.
const FLAPPING_LAPSES: u32 = 3;
/// The count of lapses falls by one whenever the follower has kept up for this many backoff units.
const DECAY_PERIODS: u32 = 10;

/// The lag and the recent lapses of a tablet's followers.
#[derive(Clone, Debug, Default)]
pub struct Stragglers {
    is_enabled: bool,
    /// The time for which this process has been running.
    clock: Duration,
    last_tick: Millis,
    followers: BTreeMap<TabletId, FollowerLag>,
}

/// All times are on the clock of [`Stragglers`].
#[derive(Clone, Debug, Default)]
struct FollowerLag {
    incarnation: Incarnation,
    /// When the last permit on the open connection arrived.
    granted_at: Option<Duration>,
    awaited: Option<AwaitedEntry>,
    is_straggling: bool,
    /// The count of recent lapses, as of the last one.
    lapses: u32,
    /// The last time at which the follower was straggling.
    straggled_at: Duration,
}

/// An entry that another follower has acknowledged and this one lacks.
#[derive(Clone, Copy, Debug)]
struct AwaitedEntry {
    key: PartitionKey,
    offset: Offset,
    /// The time at which the lag was noticed.
    since: Duration,
}

impl Stragglers {
    /// Enables the detection if the cluster's format level allows it.
    pub fn set_level(&mut self, level: Level) {
        self.is_enabled = level >= STRAGGLER_LEVEL;
    }

    /// Returns whether stragglers are detected.
    #[must_use]
    pub fn is_enabled(&self, timing: &Timing) -> bool {
        self.is_enabled && !timing.straggler_lag().is_zero()
    }

    /// Returns how long a replica stays out after any removal from an in-sync set.
    pub(crate) fn rejoin_delay(&self, timing: &Timing) -> Duration {
        if self.is_enabled { timing.backoff_unit() } else { timing.replica_lag }
    }

    /// Records a new connection. A restarted follower starts without lapses.
    pub fn on_connected(&mut self, tablet: TabletId, incarnation: Incarnation) {
        let follower = self.followers.entry(tablet).or_default();
        if follower.incarnation != incarnation {
            *follower = FollowerLag { incarnation, ..FollowerLag::default() };
        }
    }

    /// Records a closed connection. The follower keeps its lapses.
    pub fn on_disconnected(&mut self, tablet: TabletId) {
        if let Some(follower) = self.followers.get_mut(&tablet) {
            follower.granted_at = None;
            follower.awaited = None;
        }
    }

    /// Records the arrival of a permit.
    pub fn on_granted(&mut self, tablet: TabletId) {
        if let Some(follower) = self.followers.get_mut(&tablet) {
            follower.granted_at = Some(self.clock);
        }
    }

    /// Starts timing an entry that a member lacks although another follower has it. One entry at a time is timed for
    /// each follower.
    pub(crate) fn await_entry(&mut self, tablet: TabletId, key: PartitionKey, offset: Offset) {
        if let Some(follower) = self.followers.get_mut(&tablet) {
            follower.awaited.get_or_insert(AwaitedEntry { key, offset, since: self.clock });
        }
    }

    /// Stops timing the entries for which writes no longer wait.
    pub fn retain_awaited(&mut self, is_awaited: impl Fn(TabletId, PartitionKey, Offset) -> bool) {
        for (tablet, follower) in &mut self.followers {
            follower.awaited.take_if(|entry| !is_awaited(*tablet, entry.key, entry.offset));
        }
    }

    /// Advances the clock by at most one tick `interval`. Returns the followers that have started to straggle.
    pub fn tick(
        &mut self,
        now: Millis,
        interval: Duration,
        latencies: &FollowerLatencies,
        timing: &Timing,
    ) -> Vec<TabletId> {
        self.clock += now.since(self.last_tick).min(interval);
        self.last_tick = now;

        let clock = self.clock;
        let lag = timing.straggler_lag();
        let latest_grant = self.followers.values().filter_map(|follower| follower.granted_at).max();

        let mut lapsed = Vec::new();
        for (tablet, follower) in &mut self.followers {
            // A late permit counts only if another follower has granted one meanwhile.
            let owes_permit = follower.granted_at.is_some_and(|granted_at| {
                clock >= granted_at + timing.permit_interval() + lag
                    && latest_grant.is_some_and(|latest| latest >= granted_at + lag)
            });
            let max_delay = lag + latencies.round_trip(*tablet);
            let owes_entry = follower.awaited.is_some_and(|entry| clock >= entry.since + max_delay);

            let was_straggling = follower.is_straggling;
            follower.is_straggling = owes_permit || owes_entry;
            if follower.is_straggling && !was_straggling {
                follower.count_lapse(clock, timing);
                lapsed.push(*tablet);
            }
            if follower.is_straggling {
                follower.straggled_at = clock;
            }
        }
        lapsed
    }

    /// Returns whether the follower is behind another one right now.
    pub(crate) fn is_straggling(&self, tablet: TabletId) -> bool {
        self.followers.get(&tablet).is_some_and(|follower| follower.is_straggling)
    }

    /// Returns whether the follower has yet to keep up for long enough after its recent lapses.
    pub(crate) fn is_in_backoff(&self, tablet: TabletId, timing: &Timing) -> bool {
        self.followers
            .get(&tablet)
            .is_some_and(|follower| follower.is_in_backoff(self.clock, timing))
    }

    /// Returns each follower that is connected or flapping, and whether it is flapping.
    pub fn verdicts(&self, timing: &Timing) -> impl Iterator<Item = (TabletId, bool)> {
        self.followers.iter().filter_map(move |(tablet, follower)| {
            let is_flapping =
                follower.lapses >= FLAPPING_LAPSES && follower.is_in_backoff(self.clock, timing);
            (is_flapping || follower.granted_at.is_some()).then_some((*tablet, is_flapping))
        })
    }
}

impl FollowerLag {
    /// Counts a new lapse, after discounting earlier ones for the time in which the follower has kept up.
    fn count_lapse(&mut self, clock: Duration, timing: &Timing) {
        let quiet_time = clock - self.straggled_at;
        let decay_period = timing.backoff_unit() * DECAY_PERIODS;
        let decayed_lapses =
            u32::try_from(quiet_time.as_millis() / decay_period.as_millis().max(1))
                .unwrap_or(u32::MAX);

        self.lapses = (self.lapses.saturating_sub(decayed_lapses) + 1).min(MAX_LAPSES);
    }

    fn is_in_backoff(&self, clock: Duration, timing: &Timing) -> bool {
        let unit = timing.backoff_unit();
        let backoff = Backoff::new(unit, unit * MAX_BACKOFF_UNITS);
        self.lapses > 1 && clock < self.straggled_at + backoff.delay_after(self.lapses - 1)
    }
}

#[cfg(test)]
mod tests {
    use stela_types::clock::ms;

    use super::*;

    const TIMING: Timing = Timing::REAL;
    const TICK_MS: u64 = 25;
    const STEADY: TabletId = TabletId(2);
    const SUSPECT: TabletId = TabletId(3);

    /// A leader with two followers.
    struct Leader {
        stragglers: Stragglers,
        latencies: FollowerLatencies,
        now: Millis,
    }

    impl Leader {
        fn new() -> Self {
            let mut leader = Self {
                stragglers: Stragglers::default(),
                latencies: FollowerLatencies::default(),
                now: Millis(0),
            };
            for tablet in [STEADY, SUSPECT] {
                leader.stragglers.on_connected(tablet, Incarnation(1));
            }
            leader.run(1000, &[STEADY, SUSPECT]);
            leader
        }

        /// Ticks for `length_ms` while `granting` grant a permit every 100 ms. Returns the lapses.
        fn run(&mut self, length_ms: u64, granting: &[TabletId]) -> Vec<TabletId> {
            let mut lapses = Vec::new();
            for _ in 0..length_ms / TICK_MS {
                self.now = self.now.plus(ms(TICK_MS));
                lapses.extend(self.stragglers.tick(
                    self.now,
                    ms(TICK_MS),
                    &self.latencies,
                    &TIMING,
                ));
                if self.now.0.is_multiple_of(100) {
                    granting.iter().for_each(|tablet| self.stragglers.on_granted(*tablet));
                }
            }
            lapses
        }

        /// Stalls the suspect for 0.7 s of 2 s.
        fn stall_once(&mut self) {
            assert_eq!(self.run(700, &[STEADY]), [SUSPECT]);
            assert_eq!(self.run(1300, &[STEADY, SUSPECT]), []);
        }

        fn flapping(&self) -> Vec<TabletId> {
            let verdicts = self.stragglers.verdicts(&TIMING);
            verdicts.filter(|(_, is_flapping)| *is_flapping).map(|(tablet, _)| tablet).collect()
        }
    }

    #[test]
    fn a_follower_straggles_before_its_last_permit_expires() {
        let mut leader = Leader::new();
        assert_eq!(leader.run(175, &[STEADY]), []);
        assert_eq!(leader.run(25, &[STEADY]), [SUSPECT]);

        leader.run(200, &[STEADY, SUSPECT]);
        assert!(!leader.stragglers.is_straggling(SUSPECT));
    }

    #[test]
    fn a_stall_of_all_followers_or_of_the_leader_does_not_count() {
        let mut leader = Leader::new();
        assert_eq!(leader.run(5000, &[]), []);
        assert_eq!(leader.run(1000, &[STEADY, SUSPECT]), []);

        // After its own stall, the leader happens to read one follower's reply first.
        leader.stragglers.await_entry(SUSPECT, PartitionKey::new(1, 0), Offset(1));
        leader.now = leader.now.plus(ms(5000));
        leader.stragglers.on_granted(STEADY);
        assert_eq!(leader.run(50, &[]), []);
    }

    #[test]
    fn a_late_entry_counts_after_the_round_trip_to_the_follower() {
        for (round_trip_ms, lag_ms) in [(0, 100), (300, 400)] {
            let mut leader = Leader::new();
            for _ in 0..100 {
                leader.latencies.record_round_trip(SUSPECT, ms(round_trip_ms));
            }

            leader.stragglers.await_entry(SUSPECT, PartitionKey::new(1, 0), Offset(1));
            assert_eq!(leader.run(lag_ms - TICK_MS, &[STEADY, SUSPECT]), []);
            assert_eq!(leader.run(TICK_MS, &[STEADY, SUSPECT]), [SUSPECT]);
        }
    }

    #[test]
    fn repeated_lapses_keep_a_follower_out_until_they_stop() {
        let mut leader = Leader::new();
        leader.stall_once();
        assert!(!leader.stragglers.is_in_backoff(SUSPECT, &TIMING));

        leader.stall_once();
        assert!(leader.stragglers.is_in_backoff(SUSPECT, &TIMING));
        assert_eq!(leader.flapping(), []);

        (0..20).for_each(|_| leader.stall_once());
        leader.run(8000, &[STEADY, SUSPECT]);
        assert_eq!(leader.flapping(), [SUSPECT]);

        leader.run(1000, &[STEADY, SUSPECT]);
        assert!(!leader.stragglers.is_in_backoff(SUSPECT, &TIMING));
        assert_eq!(leader.flapping(), []);
    }

    #[test]
    fn a_raised_replica_lag_does_not_keep_a_follower_out_for_longer() {
        let tolerant = Timing { replica_lag: ms(60_000), ..TIMING };
        let mut leader = Leader::new();
        leader.stragglers.set_level(STRAGGLER_LEVEL);
        assert_eq!(leader.stragglers.rejoin_delay(&tolerant), ms(1000));

        (0..20).for_each(|_| leader.stall_once());
        assert!(leader.stragglers.is_in_backoff(SUSPECT, &tolerant));

        leader.run(9000, &[STEADY, SUSPECT]);
        assert!(!leader.stragglers.is_in_backoff(SUSPECT, &tolerant));
    }

    #[test]
    fn rare_lapses_and_those_before_a_restart_are_forgotten() {
        let mut leader = Leader::new();
        for _ in 0..10 {
            leader.stall_once();
            assert!(!leader.stragglers.is_in_backoff(SUSPECT, &TIMING));
            leader.run(10_000, &[STEADY, SUSPECT]);
        }

        (0..3).for_each(|_| leader.stall_once());
        leader.stragglers.on_connected(SUSPECT, Incarnation(1));
        assert_eq!(leader.flapping(), [SUSPECT]);
        leader.stragglers.on_connected(SUSPECT, Incarnation(2));
        assert_eq!(leader.flapping(), []);
    }
}
