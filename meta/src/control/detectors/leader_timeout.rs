//! Detects elected leaders that do not start serving in time (R23).
//!
//! **Invariants**
//! * The timeout runs only while the leader's tablet is alive, the leader is not waiting for other replicas, and this
//!   nameserver is observing. A silent leader is left to the failure detector, and a waiting leader is not at fault.
//! * A replica that timed out stays marked as passed over until it serves or its process exits. Its timeout doubles
//!   with each further attempt, so that if all replicas are slow, elections become rare and do not keep the partition
//!   from serving.
//! * The first leaders of a large table get more time, because busy tablets create its replicas gradually.
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::HashSet;
use stela_common::clock::Millis;
use stela_meta_state::observed::{Observed, PassedOver, Report};
use stela_meta_state::state::{Partition, State};
use stela_types::backoff::Backoff;
use stela_types::ids::{Epoch, Incarnation, PartitionKey, TabletId};

use crate::host::{Mistake, makes};

/// The time that a leader gets to start serving on its first attempt.
const INITIAL_SERVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The additional time for the first epoch of a large table.
const CREATION_ALLOWANCE: Duration = Duration::from_secs(3);
/// The number of partitions above which tablets may take longer than a second to create a table.
const GRADUAL_CREATION_PARTITIONS: u32 = 800;
/// The limit up to which the timeout doubles.
const MAX_SERVE_TIMEOUT: Duration = Duration::from_secs(32);

/// Tracks the leaders that are not serving yet.
#[derive(Debug, Default)]
pub struct LeaderTimeouts {
    attempts: BTreeMap<PartitionKey, ServeAttempt>,
    /// The number of timeouts in all partitions. It numbers the passed-over marks in the order of their creation.
    turns: u64,
}

#[derive(Clone, Copy, Debug)]
struct ServeAttempt {
    epoch: Epoch,
    /// When the timeout begins.
    since: Millis,
}

/// The progress of a leader.
enum LeaderStage {
    /// The leader is serving.
    Serving,
    /// The leader is waiting for something outside its control.
    Blocked,
    /// The leader still has work of its own to do before it can serve.
    Starting,
}

impl LeaderTimeouts {
    /// Records which leaders are serving and which have timed out. Returns the next deadline, if any.
    pub fn watch(&mut self, state: &State, observed: &mut Observed, now: Millis) -> Option<Millis> {
        observed.passed_over.retain(|(key, _), _| state.partitions.contains_key(key));
        observed.stalled.clear();

        let alive = alive_incarnations(state, observed);
        let mut serving = Vec::new();
        let mut starting = Vec::new();
        for (key, partition, report) in observed.with_leaders(state) {
            match leader_stage(&alive, partition, report) {
                // Serving leaders are collected only to clear their marks, so they are skipped if there are no marks.
                LeaderStage::Serving if observed.passed_over.is_empty() => {}
                LeaderStage::Serving => serving.push((key, partition.leader)),
                LeaderStage::Blocked => {}
                LeaderStage::Starting => starting.push((key, partition)),
            }
        }
        for replica in serving {
            observed.passed_over.remove(&replica);
        }

        // An attempt keeps its start time for as long as the leader of the same epoch is starting.
        let mut attempts = BTreeMap::new();
        let mut next_deadline: Option<Millis> = None;
        for (key, partition) in starting {
            let since = now.plus(creation_allowance(state, key, partition));
            let ongoing =
                self.attempts.get(&key).filter(|attempt| attempt.epoch == partition.epoch);
            let attempt = *ongoing.unwrap_or(&ServeAttempt { epoch: partition.epoch, since });
            attempts.insert(key, attempt);

            if let Some(deadline) = self.check_deadline(key, partition, attempt, observed, now) {
                next_deadline = Some(next_deadline.map_or(deadline, |next| next.min(deadline)));
            } else {
                observed.stalled.insert((key, partition.epoch));
            }
        }

        self.attempts = attempts;
        next_deadline
    }

    /// Returns the leader's deadline. If it has passed, marks the leader as passed over and returns `None`.
    fn check_deadline(
        &mut self,
        key: PartitionKey,
        partition: &Partition,
        attempt: ServeAttempt,
        observed: &mut Observed,
        now: Millis,
    ) -> Option<Millis> {
        let leader = (key, partition.leader);
        let incarnation = partition.leader_incarnation;
        let previous = observed
            .passed_over
            .get(&leader)
            .filter(|mark| mark.incarnation == incarnation)
            .copied();
        let previous = previous.unwrap_or_default();

        // A timeout in this same epoch does not extend the deadline.
        let has_timed_out_in_epoch = previous.epoch == attempt.epoch && previous.times > 0;
        let earlier_timeouts = previous.times - u32::from(has_timed_out_in_epoch);
        let timeout =
            Backoff::new(INITIAL_SERVE_TIMEOUT, MAX_SERVE_TIMEOUT).delay_after(earlier_timeouts);
        let deadline = attempt.since.plus(timeout);
        if now < deadline || makes(Mistake::NoLeaderTimeout) {
            return Some(deadline);
        }

        // A leader is passed over only once per epoch.
        if previous.epoch != attempt.epoch {
            self.turns += 1;
            let times = previous.times + 1;
            let turn = self.turns;
            let mark = PassedOver { incarnation, epoch: attempt.epoch, turn, times };
            observed.passed_over.insert(leader, mark);
        }
        None
    }
}

/// Returns the additional time that a leader gets if it is the first one of a large table's partition.
fn creation_allowance(state: &State, key: PartitionKey, partition: &Partition) -> Duration {
    let partitions = state.tables.get(&key.tid).map_or(0, |table| table.partition_num);
    if partition.epoch == Epoch(1) && partitions > GRADUAL_CREATION_PARTITIONS {
        CREATION_ALLOWANCE
    } else {
        Duration::ZERO
    }
}

/// Returns the incarnations that are sending heartbeats from healthy tablets.
fn alive_incarnations(state: &State, observed: &Observed) -> HashSet<(TabletId, Incarnation)> {
    let tablets = observed.tablets.iter();
    let alive = tablets.filter(|(id, liveness)| liveness.alive && state.is_healthy(**id));
    alive.map(|(id, liveness)| (*id, liveness.incarnation)).collect()
}

fn leader_stage(
    alive: &HashSet<(TabletId, Incarnation)>,
    partition: &Partition,
    report: Option<&Report>,
) -> LeaderStage {
    let incarnation = partition.leader_incarnation;
    if !alive.contains(&(partition.leader, incarnation)) {
        return LeaderStage::Blocked;
    }

    let report = report
        .filter(|report| report.incarnation == incarnation && report.epoch == partition.epoch);
    match report {
        Some(report) if report.serving => LeaderStage::Serving,
        Some(report) if report.waits_for_others || report.surrendered == partition.epoch => {
            LeaderStage::Blocked
        }
        _ => LeaderStage::Starting,
    }
}

#[cfg(test)]
mod tests {
    use stela_meta_state::observed::TabletLiveness;
    use stela_types::schema::Table;

    use super::*;
    use crate::control::volatile_state::tests::{KEY, state};

    /// Returns observations in which the first of two tablets leads epoch 1 and is alive, but has not reported yet.
    fn observed() -> Observed {
        let seen = |n| TabletLiveness {
            incarnation: Incarnation(n),
            alive: true,
            ..TabletLiveness::default()
        };
        Observed {
            tablets: [(TabletId(1), seen(1)), (TabletId(2), seen(2))].into(),
            ..Observed::default()
        }
    }

    fn report(epoch: u64) -> Report {
        Report {
            incarnation: Incarnation(1),
            epoch: Epoch(epoch),
            leading: true,
            ..Report::default()
        }
    }

    /// Returns whether the epoch counts as stalled at that time.
    fn stalled(timeouts: &mut LeaderTimeouts, state: &State, o: &mut Observed, at: u64) -> bool {
        timeouts.watch(state, o, Millis(at));
        !o.stalled.is_empty()
    }

    #[test]
    fn r23_a_leader_has_two_seconds_to_serve() {
        let state = state();
        let mut o = observed();
        let mut timeouts = LeaderTimeouts::default();

        assert_eq!(timeouts.watch(&state, &mut o, Millis(100)), Some(Millis(2100)));
        assert!(!stalled(&mut timeouts, &state, &mut o, 2099));
        assert!(stalled(&mut timeouts, &state, &mut o, 2100));
        let passed = o.passed_over[&(KEY, TabletId(1))];
        assert_eq!((passed.turn, passed.times, passed.epoch), (1, 1, Epoch(1)));

        assert!(stalled(&mut timeouts, &state, &mut o, 9999), "and it stays so");
        assert_eq!(o.passed_over[&(KEY, TabletId(1))], passed, "it is counted once");

        o.replicas.insert((KEY, TabletId(1)), Report { serving: true, ..report(1) });
        assert!(!stalled(&mut timeouts, &state, &mut o, 9999), "until it serves");
        assert!(o.passed_over.is_empty());
    }

    #[test]
    fn r23_the_first_leader_of_a_large_table_has_more_time() {
        for (partition_num, epoch, deadline) in [(801, 1, 5000), (800, 1, 2000), (801, 2, 2000)] {
            let mut state = state();
            state.tables.insert(KEY.tid, Table::new("t", partition_num, 2));
            state.partitions.get_mut(&KEY).unwrap().epoch = Epoch(epoch);
            let next = LeaderTimeouts::default().watch(&state, &mut observed(), Millis(0));
            assert_eq!(next, Some(Millis(deadline)));
        }
    }

    #[test]
    fn r23_waiting_for_others_and_silence_do_not_count() {
        let state = state();
        let mut o = observed();
        let mut timeouts = LeaderTimeouts::default();
        let leader = (KEY, TabletId(1));

        timeouts.watch(&state, &mut o, Millis(0));
        o.replicas.insert(leader, Report { waits_for_others: true, ..report(1) });
        assert!(!stalled(&mut timeouts, &state, &mut o, 60_000));

        o.replicas.insert(leader, report(1));
        assert!(
            !stalled(&mut timeouts, &state, &mut o, 61_000),
            "its time begins when it is its turn"
        );
        assert!(stalled(&mut timeouts, &state, &mut o, 63_000));

        let mut timeouts = LeaderTimeouts::default();
        o.tablets.get_mut(&TabletId(1)).unwrap().alive = false;
        timeouts.watch(&state, &mut o, Millis(0));
        assert!(
            !stalled(&mut timeouts, &state, &mut o, 60_000),
            "the failure detector handles silent tablets"
        );

        // A report about another epoch is ignored.
        o.tablets.get_mut(&TabletId(1)).unwrap().alive = true;
        o.replicas.insert(leader, Report { serving: true, ..report(0) });
        timeouts.watch(&state, &mut o, Millis(60_000));
        assert!(stalled(&mut timeouts, &state, &mut o, 62_000));
    }

    #[test]
    fn r23_timeout_doubles_with_each_attempt() {
        let mut state = state();
        let mut o = observed();
        let mut timeouts = LeaderTimeouts::default();
        let mut now = 0;

        for (turn, timeout) in [2000, 4000, 8000, 16_000, 32_000, 32_000].into_iter().enumerate() {
            state.partitions.get_mut(&KEY).unwrap().epoch = Epoch(1 + turn as u64);
            timeouts.watch(&state, &mut o, Millis(now));
            assert!(!stalled(&mut timeouts, &state, &mut o, now + timeout - 1), "turn {turn}");
            assert!(stalled(&mut timeouts, &state, &mut o, now + timeout), "turn {turn}");
            now += timeout;
        }

        // A new incarnation starts with the initial timeout.
        let next = Incarnation(9);
        state.partitions.get_mut(&KEY).unwrap().leader_incarnation = next;
        state.partitions.get_mut(&KEY).unwrap().epoch = Epoch(90);
        o.tablets.get_mut(&TabletId(1)).unwrap().incarnation = next;
        timeouts.watch(&state, &mut o, Millis(now));
        assert!(stalled(&mut timeouts, &state, &mut o, now + 2000));
    }
}
