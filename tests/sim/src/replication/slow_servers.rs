//! The oracle for slow servers (R7b). One kind of slowness hits a healthy cluster under load, and the cluster must react
//! to it exactly where that helps.

use std::collections::BTreeMap;

use super::client::ClientEvent;
use super::clock::{MS, SimTime};
use super::context::{Event, trace};
use super::tablet::{node_of, tablet_id_of};
use super::world::World;

/// The time within which a follower must be in sync again after a pause, in milliseconds.
const RETURN_LIMIT_MS: u64 = 250;
/// A distant follower may also take this many round trips.
const RETURN_ROUND_TRIPS: u64 = 5;
/// The time after which two offenses leave no penalty, in milliseconds.
const FORGET_MS: u64 = 20_000;
/// The time within which a slow server must have left the in-sync sets, even if it has to give up its leaders first, in
/// milliseconds.
const REMOVAL_LIMIT_MS: u64 = 14_000;
/// The time for which the reaction must then hold, in milliseconds. It exceeds the time for which a server stays slow.
const OBSERVATION_MS: u64 = 12_000;
/// The time in which the servers connect to each other, or all of them notice an overload, in milliseconds.
const WARM_UP_MS: u64 = 5_000;
/// The interval at which the oracle inspects the metadata, in milliseconds.
const STEP_MS: u64 = 5;

/// A way in which servers are slow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Slowness {
    /// A follower pauses twice. It must be back in sync right after each pause.
    Hiccups,
    /// The same happens to a distant follower, which needs a few round trips more.
    DistantHiccups,
    /// A minority of the tablets, in any role, keeps stalling. They must end up outside every in-sync set.
    Stalls,
    /// A minority has slow disks, with the same consequence.
    SlowDisk,
    /// All tablets keep stalling, together or in turn. No member may leave and no leader may change, because neither
    /// would help.
    Overload,
    /// All followers pause together, twice, for long enough to fail. The healthy leader must stay.
    PausedFollowers,
}

/// The stalls of some tablets.
#[derive(Default)]
struct Stalls {
    nodes: Vec<usize>,
    /// The bounds for the length of a stall, in milliseconds.
    length_ms: (u64, u64),
    /// The bounds for the time between two stalls, in milliseconds.
    gap_ms: (u64, u64),
    /// The start of the next stall of each node.
    next: BTreeMap<usize, SimTime>,
}

impl World {
    /// Applies one of the profile's kinds of slowness, if it has any. Returns the reason if the reaction is wrong.
    pub(super) fn check_slow_servers(&mut self) -> Option<String> {
        let slowness = *self.context.random.pick(self.context.profile.slowness)?;
        self.heal();
        self.run_until(self.context.now + WARM_UP_MS * MS);
        if let Some(blocker) = self.await_recovery() {
            return Some(format!("the cluster does not start: {blocker}"));
        }

        trace!(self.context, "==== {slowness:?} begins");
        self.context.coverage.liveness_checks += 1;
        self.context.keeps_load = true;
        for client in 0..self.clients.len() {
            self.context.schedule_after(0, Event::Client(client, ClientEvent::NextRequest));
        }

        let violation = match slowness {
            Slowness::Hiccups => self.check_hiccups(0),
            Slowness::DistantHiccups => {
                let round_trip_ms = self.context.random.between(30, 180);
                self.check_hiccups(round_trip_ms)
            }
            Slowness::Stalls | Slowness::SlowDisk => self.check_slow_tablets(slowness),
            Slowness::Overload => self.check_overload(),
            Slowness::PausedFollowers => self.check_paused_followers(),
        };
        self.context.keeps_load = false;
        violation.filter(|_| self.context.oracle.violation().is_none())
    }

    fn check_hiccups(&mut self, round_trip_ms: u64) -> Option<String> {
        let victim = (self.first_leader() + 1) % self.machines.len();
        // The leader takes a sudden distance for lag at first, which must not count together with the pauses.
        self.context.distances.insert(victim, round_trip_ms * MS / 2);
        self.run_until(self.context.now + FORGET_MS * MS * u64::from(round_trip_ms > 0));

        let limit_ms = RETURN_LIMIT_MS + RETURN_ROUND_TRIPS * round_trip_ms;
        for _ in 0..2 {
            let healthy_ms = self.context.random.between(300, 3000);
            self.run_until(self.context.now + healthy_ms * MS);

            let pause_ms = self.context.random.between(100, 400);
            self.machines[victim].paused_until = self.context.now + pause_ms * MS;
            self.run_until(self.context.now + (pause_ms + limit_ms) * MS);
            if !self.is_member(victim) {
                return Some(format!(
                    "{victim} is still out of sync after a pause of {pause_ms} ms"
                ));
            }
        }
        None
    }

    fn check_slow_tablets(&mut self, slowness: Slowness) -> Option<String> {
        let count = self.machines.len();
        let first = self.context.random.index(count);
        let victims: Vec<usize> = (0..count / 2).map(|offset| (first + offset) % count).collect();

        let mut stalls = Stalls::default();
        if slowness == Slowness::Stalls {
            stalls.nodes.clone_from(&victims);
            stalls.length_ms = (200, 450);
            stalls.gap_ms = (200, 1500);
        } else {
            for victim in &victims {
                self.machines[*victim].extra_sync_ms = self.context.random.between(70, 400);
            }
        }

        // The leadership may pass through each of the victims in turn.
        self.run_with_stalls(&mut stalls, REMOVAL_LIMIT_MS * victims.len() as u64, |_| {});
        let mut member = None;
        self.run_with_stalls(&mut stalls, OBSERVATION_MS, |world| {
            member = member.or(victims.iter().find(|victim| world.is_member(**victim)));
        });
        member.map(|victim| format!("requests still wait for {victim} despite {slowness:?}"))
    }

    fn check_overload(&mut self) -> Option<String> {
        let nodes = (0..self.machines.len()).collect();
        let gap_ms = if self.context.random.chance(300) { (200, 200) } else { (100, 500) };
        let length_ms = if gap_ms.0 == gap_ms.1 { (150, 150) } else { (130, 200) };
        let mut stalls = Stalls { nodes, length_ms, gap_ms, ..Stalls::default() };
        self.run_with_stalls(&mut stalls, WARM_UP_MS, |_| {});

        let mut previous = self.nameserver.state.partitions.clone();
        let mut violation = None;
        self.run_with_stalls(&mut stalls, OBSERVATION_MS, |world| {
            for (key, partition) in &world.nameserver.state.partitions {
                let earlier = &previous[key];
                if partition.epoch != earlier.epoch {
                    violation.get_or_insert("an overload has moved a leader");
                } else if partition.in_sync.len() < earlier.in_sync.len() {
                    violation.get_or_insert("an overload has removed a follower");
                }
                if partition.version != earlier.version {
                    previous.insert(*key, partition.clone());
                }
            }
        });
        violation.map(str::to_owned)
    }

    fn check_paused_followers(&mut self) -> Option<String> {
        let leader = self.first_leader();
        let replica_lag_ms = self.context.timeouts.replica_lag_ms();

        // The first pause lengthens the nameserver's timeouts, so that it suspects no tablet during the second.
        for bounds_ms in
            [(replica_lag_ms / 2, replica_lag_ms), (replica_lag_ms, 2 * replica_lag_ms)]
        {
            let pause_ms = self.context.random.between(bounds_ms.0, bounds_ms.1);
            for node in (0..self.machines.len()).filter(|node| *node != leader) {
                self.machines[node].paused_until = self.context.now + pause_ms * MS;
            }

            self.run_until(self.context.now + (pause_ms + WARM_UP_MS) * MS);
            if self.first_leader() != leader {
                return Some(format!(
                    "a pause of all followers for {pause_ms} ms has moved the leader"
                ));
            }
        }
        None
    }

    /// Runs for `length_ms` while tablets stall, and calls `inspect` after each step.
    fn run_with_stalls(
        &mut self,
        stalls: &mut Stalls,
        length_ms: u64,
        mut inspect: impl FnMut(&Self),
    ) {
        for _ in 0..length_ms / STEP_MS {
            for node in &stalls.nodes {
                let next = stalls.next.entry(*node).or_default();
                if self.context.now >= *next {
                    let random = &mut self.context.random;
                    let stall_ms = random.between(stalls.length_ms.0, stalls.length_ms.1);
                    let gap_ms = random.between(stalls.gap_ms.0, stalls.gap_ms.1);
                    self.machines[*node].paused_until = self.context.now + stall_ms * MS;
                    *next = self.context.now + (stall_ms + gap_ms) * MS;
                }
            }

            self.run_until(self.context.now + STEP_MS * MS);
            inspect(self);
        }
    }

    fn first_leader(&self) -> usize {
        let mut partitions = self.nameserver.state.partitions.values();
        node_of(partitions.next().expect("the permanent table exists").leader)
    }

    /// Returns whether a tablet is in any in-sync set, as the leader or as a follower.
    fn is_member(&self, node: usize) -> bool {
        let mut partitions = self.nameserver.state.partitions.values();
        partitions.any(|partition| partition.member(tablet_id_of(node)).is_some())
    }
}
