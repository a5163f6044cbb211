//! Feeds [`Lags`] as a leader with two followers would.

use super::*;
use crate::mutations::NoMutations;

const TICK_MS: u64 = 25;
const ME: TabletId = TabletId(1);
const STEADY: TabletId = TabletId(2);
const SUSPECT: TabletId = TabletId(3);
const BOTH: &[TabletId] = &[STEADY, SUSPECT];

struct Leader {
    lags: Lags,
    timing: Timing,
    now: Millis,
}

impl Leader {
    fn new() -> Self {
        Self::with_timing(Timing::REAL)
    }

    fn with_timing(timing: Timing) -> Self {
        let mut leader = Self { lags: Lags::default(), timing, now: Millis(0) };
        for tablet in BOTH {
            leader.lags.on_connected(*tablet, Incarnation(1));
        }
        leader.run(1000, BOTH);
        leader
    }

    /// Runs for `length_ms` while `granting` grant a permit every 100 ms. Returns the followers that have worsened.
    fn run(&mut self, length_ms: u64, granting: &[TabletId]) -> Vec<TabletId> {
        let mut worsened = Vec::new();
        for _ in 0..length_ms {
            self.now = self.now.plus(ms(1));
            if self.now.0.is_multiple_of(TICK_MS) {
                worsened.extend(self.lags.tick::<NoMutations>(self.now, ms(TICK_MS), &self.timing));
            }
            if self.now.0.is_multiple_of(100) {
                granting.iter().for_each(|tablet| self.lags.on_granted(*tablet, self.now));
            }
        }
        worsened
    }

    /// Stalls the suspect for 0.7 s of 2 s.
    fn stall_suspect(&mut self) {
        self.run(700, &[STEADY]);
        self.run(1300, BOTH);
    }

    /// Stalls this process.
    fn stall(&mut self, length_ms: u64) {
        self.now = self.now.plus(ms(length_ms));
    }

    /// Writes for `length_ms`, one entry at a time. `server` stores each entry `lag_ms` after the other replicas.
    fn write(&mut self, length_ms: u64, server: Server, lag_ms: u64) {
        let key = PartitionKey::new(1, 0);
        for _ in 0..length_ms.div_ceil(lag_ms) {
            let offset = Offset(self.now.0);
            self.lags.record_progress(server, key, (Offset(0), offset), self.now);
            self.run(lag_ms, BOTH);
            self.lags.record_progress(server, key, (offset, offset), self.now);
        }
    }

    fn slow(&self) -> Vec<(TabletId, Verdict)> {
        self.lags.verdicts(ME).filter(|(_, verdict)| *verdict != Verdict::Steady).collect()
    }
}

#[test]
fn a_follower_is_late_before_its_last_permit_expires() {
    let mut leader = Leader::new();
    assert_eq!(leader.run(175, &[STEADY]), []);
    assert_eq!(leader.run(50, &[STEADY]), [SUSPECT]);

    leader.run(200, BOTH);
    assert_eq!(leader.lags.standing(SUSPECT), Standing::Prompt);
}

#[test]
fn the_only_follower_is_judged_too() {
    let mut leader = Leader::new();
    leader.lags.on_disconnected(STEADY, &Timing::REAL);
    for _ in 0..3 {
        leader.run(700, &[]);
        leader.run(1300, &[SUSPECT]);
    }
    assert_eq!(leader.slow(), [(SUSPECT, Verdict::Flapping)]);
}

#[test]
fn a_stall_of_all_followers_or_of_the_leader_makes_no_follower_late() {
    let mut leader = Leader::new();
    assert_eq!(leader.run(5000, &[]), []);
    assert_eq!(leader.run(1000, BOTH), []);

    // After its own stall, the leader happens to read one follower's reply first.
    let offsets = (Offset(0), Offset(1));
    let key = PartitionKey::new(1, 0);
    leader.lags.record_progress(Server::Follower(SUSPECT), key, offsets, leader.now);
    leader.stall(5000);
    leader.lags.on_granted(STEADY, leader.now);
    assert_eq!(leader.run(50, &[]), []);
}

#[test]
fn the_round_trip_to_a_follower_is_not_lag() {
    for (lag_ms, is_slow) in [(185, false), (250, true)] {
        let mut leader = Leader::new();
        leader.lags.record_round_trip(SUSPECT, ms(180), &Timing::REAL);
        leader.write(12_000, Server::Follower(SUSPECT), lag_ms);
        assert_eq!(leader.lags.is_slow(SUSPECT), is_slow);
    }
}

#[test]
fn a_stall_is_not_distance() {
    for samples_ms in [[180, 1], [1, 400], [1001, 2]] {
        let mut lags = Lags::default();
        for sample_ms in samples_ms {
            lags.record_round_trip(SUSPECT, ms(sample_ms), &Timing::REAL);
        }
        assert!(lags.round_trip(SUSPECT) < ms(10), "{samples_ms:?}");
    }
}

#[test]
fn a_longer_route_is_distance_within_a_second() {
    let mut lags = Lags::default();
    for sample_ms in [0].into_iter().chain([200; 10]) {
        lags.record_round_trip(SUSPECT, ms(sample_ms), &Timing::REAL);
    }
    assert_eq!(lags.round_trip(SUSPECT), ms(200));
}

#[test]
fn the_third_stall_makes_a_follower_slow_until_ten_seconds_after_the_last() {
    // Operators raise `replica_lag` in order to keep followers in sync, so it must not keep them out for longer.
    let mut leader = Leader::with_timing(Timing { replica_lag: ms(60_000), ..Timing::REAL });
    leader.stall_suspect();
    leader.stall_suspect();
    assert_eq!(leader.slow(), []);

    for _ in 0..20 {
        leader.stall_suspect();
        assert_eq!(leader.slow(), [(SUSPECT, Verdict::Flapping)]);
    }
    leader.run(8000, BOTH);
    assert_eq!(leader.lags.standing(SUSPECT), Standing::Slow);
    leader.run(1000, BOTH);
    assert_eq!(leader.slow(), []);
}

#[test]
fn one_long_stall_and_rare_ones_make_nobody_slow() {
    let mut leader = Leader::new();
    leader.run(30_000, &[STEADY]);
    assert_eq!(leader.slow(), []);

    for _ in 0..20 {
        leader.run(8000, BOTH);
        leader.stall_suspect();
        assert_eq!(leader.slow(), []);
    }
}

#[test]
fn a_flapping_connection_makes_a_follower_slow_until_it_restarts() {
    let mut leader = Leader::new();
    for _ in 0..10 {
        leader.lags.on_disconnected(SUSPECT, &Timing::REAL);
        leader.lags.on_connected(SUSPECT, Incarnation(1));
        leader.run(300, BOTH);
    }
    assert_eq!(leader.slow(), [(SUSPECT, Verdict::Flapping)]);

    leader.lags.on_connected(SUSPECT, Incarnation(2));
    assert_eq!(leader.slow(), []);
}

#[test]
fn followers_that_pause_together_are_not_flapping_although_their_connections_are_closed() {
    let mut leader = Leader::new();
    for _ in 0..10 {
        leader.run(1000, &[]);
        BOTH.iter().for_each(|tablet| leader.lags.on_disconnected(*tablet, &Timing::REAL));
        leader.run(2000, BOTH);
    }
    assert_eq!(leader.slow(), []);
}

#[test]
fn a_disk_in_any_role_is_slow_after_five_seconds_above_the_limit() {
    for (server, tablet) in [(Server::Leader, ME), (Server::Follower(SUSPECT), SUSPECT)] {
        let mut leader = Leader::new();
        leader.write(60_000, server, 45);
        leader.write(4000, server, 60);
        assert_eq!(leader.slow(), []);

        leader.write(2000, server, 60);
        let [(slow, Verdict::SlowDisk(lag))] = leader.slow()[..] else {
            panic!("{:?}", leader.slow());
        };
        assert_eq!((slow, lag.as_millis().abs_diff(60) <= 1), (tablet, true));

        leader.write(12_000, server, 2);
        assert_eq!(leader.slow(), []);
    }
}

#[test]
fn a_disk_whose_syncs_take_seconds_is_slow() {
    let mut leader = Leader::new();
    leader.write(12_000, Server::Follower(SUSPECT), 3000);
    assert!(matches!(leader.slow()[..], [(SUSPECT, Verdict::SlowDisk(_))]));
}

#[test]
fn a_leader_that_keeps_stalling_reports_itself() {
    let mut leader = Leader::new();
    for _ in 0..6 {
        leader.run(400, BOTH);
        leader.stall(300);
    }
    assert_eq!(leader.slow(), [(ME, Verdict::Flapping)]);
}

#[test]
fn a_follower_may_stall_as_much_as_the_leader_for_a_few_seconds() {
    let mut leader = Leader::new();
    leader.stall(200);
    assert_eq!(leader.run(500, &[STEADY]), []);

    leader.run(4000, BOTH);
    assert_eq!(leader.run(250, &[STEADY]), [SUSPECT]);
}

#[test]
fn a_limit_of_zero_disables_the_rule() {
    let mut leader = Leader::with_timing(Timing { slow_follower: Duration::ZERO, ..Timing::REAL });
    for _ in 0..10 {
        leader.stall_suspect();
        leader.lags.on_disconnected(SUSPECT, &Timing::REAL);
    }
    assert_eq!((leader.lags.standing(SUSPECT), leader.slow()), (Standing::Prompt, vec![]));
}
