//! The clusters, their clients and the scheduler of one execution.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU64;

use stela_meta_state::command::Command;
use stela_meta_state::standby::StandbyChange;
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::leader::Consent;
use stela_standby::role::Mode;
use stela_types::ids::{Epoch, Offset, StreamId};

use super::cluster::{Cluster, Controller};
use super::mistake::Mistake;
use super::oracle::{Acknowledgement, Oracle, Verdict};
use super::partition::{Entry, WriteId};
use super::report::{Coverage, Event};
use super::stream::Message;
use crate::random::Random;

pub(super) const NOT_CONVERGED: &str = "the clusters did not converge after the faults had stopped";

const STEPS_WITH_FAULTS: u64 = 4000;
/// The number of rounds, in each of which every server acts, within which the clusters must converge.
const MAX_RECOVERY_ROUNDS: u64 = 200;
/// A client retries one of this many most recent writes.
const RETRIED_WRITES: usize = 12;
pub(super) const MAX_TABLES: usize = 4;
/// During the recovery, the operator intervenes once in this many rounds.
const ROUNDS_PER_INTERVENTION: u64 = 10;

/// The state of one execution. A cluster's index is its ID.
pub(super) struct World {
    pub random: Random,
    /// The simulated time, which advances by one for each step.
    pub time_ms: u64,
    pub clusters: Vec<Cluster>,
    /// The last snapshot of each cluster's disks.
    pub snapshots: BTreeMap<usize, Cluster>,
    /// The stream ID of every table that has been created. Its index is that of its partition.
    pub streams: Vec<StreamId>,
    pub in_flight: Vec<Message>,
    /// The directions in which messages are lost, as sender and receiver.
    pub cuts: BTreeSet<(usize, usize)>,
    /// A cluster whose leaders currently hear nothing from their nameservers.
    pub stalled: Option<usize>,
    pub oracle: Oracle,
    /// Half of the executions have no failover, so that they must lose nothing.
    pub allows_failovers: bool,
    allows_unclean_elections: bool,
    allows_restores: bool,
    allows_table_changes: bool,
    next_write: WriteId,
    mistake: Option<Mistake>,
    coverage: Coverage,
    is_traced: bool,
}

/// Runs one seed.
pub(super) fn run(seed: u64, mistake: Option<Mistake>) -> (Verdict, Coverage) {
    let mut world = World::new(seed, mistake);
    (world.run(), world.coverage)
}

/// Runs one seed and prints its events. Returns the violation, if there is one.
pub fn trace(seed: u64) -> Option<String> {
    World { is_traced: true, ..World::new(seed, None) }.run().err()
}

impl World {
    fn new(seed: u64, mistake: Option<Mistake>) -> Self {
        let mut random = Random::new(seed);
        let count = random.between(2, 3);
        let first = Generation::first(ClusterId(random.below(count)));
        Self {
            time_ms: 0,
            clusters: (0..count).map(|id| Cluster::new(id, count, first)).collect(),
            snapshots: BTreeMap::new(),
            streams: Vec::new(),
            in_flight: Vec::new(),
            cuts: BTreeSet::new(),
            stalled: None,
            oracle: Oracle::default(),
            allows_failovers: random.chance(500),
            allows_unclean_elections: random.chance(300),
            allows_restores: random.chance(400),
            allows_table_changes: random.chance(500),
            next_write: random.index(4),
            mistake,
            coverage: Coverage::new(),
            is_traced: false,
            random,
        }
    }

    pub fn makes(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    /// Returns the nonce of a new process.
    pub fn new_nonce(&mut self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.random.next_u64()).filter(|_| !self.makes(Mistake::RepeatMarkers))
    }

    /// Changes a cluster's metadata, and returns whether that succeeded.
    pub fn change(&mut self, cluster: usize, change: StandbyChange) -> bool {
        self.clusters[cluster].apply(Command::Replication(change), self.time_ms)
    }

    /// Returns the primary, as the first cluster knows it.
    fn primary(&self) -> usize {
        self.clusters[0].role.generation().primary.0 as usize
    }

    /// Counts an event, and prints it in a traced execution.
    pub fn record(&mut self, event: Event, cluster: usize, details: fmt::Arguments<'_>) {
        *self.coverage.entry(event).or_default() += 1;
        if self.is_traced {
            println!("{:>5} cluster {cluster}: {event:?}, {details}", self.time_ms);
        }
    }

    fn run(&mut self) -> Verdict {
        let primary = self.primary();
        for partition in 0..=self.random.index(3) {
            self.create_table(primary)?;
            // The primary has entries from before its first standby was added.
            let earlier = (0..self.next_write).map(|n| Entry::Write(n * MAX_TABLES + partition));
            self.clusters[primary].partitions[partition].leader.log.extend(earlier);
        }

        for _ in 0..STEPS_WITH_FAULTS {
            self.step()?;
        }
        self.recover()?;

        self.check_false_alarms()?;
        self.oracle.check_readable(&self.surviving_writes())?;
        let lineage = self.clusters[0].role.generation().lineage;
        self.visible_partitions().try_for_each(|partition| {
            let copies: Vec<_> =
                self.clusters.iter().map(|cluster| &cluster.partitions[partition]).collect();
            self.oracle.check_final_state(lineage, partition, &copies)
        })
    }

    /// Checks that a standby has stopped following a table only if some cluster had gone backwards.
    fn check_false_alarms(&self) -> Verdict {
        let occurred =
            |events: &[Event]| events.iter().any(|event| self.coverage.contains_key(event));
        // A switchover does not wait for the last rows of a dropped table.
        let causes = [
            Event::UncleanElection,
            Event::Rollback,
            Event::MetadataRecovery,
            Event::Failover,
            Event::Undrop,
        ];

        if occurred(&[Event::Divergence, Event::TableHeld]) && !occurred(&causes) {
            return Err("a table has diverged, although no cluster has gone backwards".into());
        }
        Ok(())
    }

    fn visible_partitions(&self) -> impl Iterator<Item = usize> {
        (0..self.streams.len()).filter(|partition| self.is_visible(self.primary(), *partition))
    }

    fn step(&mut self) -> Verdict {
        self.time_ms += 1;
        let cluster = self.random.index(self.clusters.len());
        let partition = self.random.index(self.streams.len());

        // The width of each range is the frequency of its action, per mille. All other steps deliver a message.
        match self.random.below(1000) {
            0..100 => return self.write(cluster, partition),
            100..230 => return self.commit(cluster, partition),
            230..380 => self.act_as_leader(cluster, partition),
            380..440 if self.stalled != Some(cluster) => self.update_view(cluster, partition),
            440..460 => self.announce_state(cluster),
            460..500 => self.act_as_nameserver(cluster),
            500..525 => self.act_as_operator(cluster),
            525..540 if self.stalled != Some(cluster) => {
                if self.allows_unclean_elections && self.random.chance(100) {
                    self.with_loss(|world| world.elect(cluster, partition, true));
                } else {
                    self.elect(cluster, partition, false);
                }
            }
            540..550 => return self.check_status(cluster, partition),
            550..560 => self.trim(cluster, partition),
            560..564 => self.change_network(cluster),
            // A new leading nameserver has received no reports.
            564..566 => self.clusters[cluster].controller = Controller::default(),
            566 => self.stalled = None,
            567..570 if self.allows_restores => self.snapshot_or_restore(cluster),
            570..580 if self.allows_table_changes => return self.change_table(cluster, partition),
            580..595 => {
                let keeps_standby = self.random.chance(500);
                self.order_repair(cluster, partition, keeps_standby);
            }
            _ => return self.deliver_unreliably(),
        }
        Ok(())
    }

    /// Stops all faults, and lets every server act until the clusters have converged.
    fn recover(&mut self) -> Verdict {
        self.cuts.clear();
        for round in 1..=MAX_RECOVERY_ROUNDS {
            if round % ROUNDS_PER_INTERVENTION == 0 {
                self.intervene(round == ROUNDS_PER_INTERVENTION);
            }

            for cluster in 0..self.clusters.len() {
                self.time_ms += 1;
                self.act_as_nameserver(cluster);
                self.announce_state(cluster);
                for partition in 0..self.streams.len() {
                    self.clusters[cluster].partitions[partition].deposed = None;
                    self.update_view(cluster, partition);
                    self.act_as_leader(cluster, partition);
                    self.commit(cluster, partition)?;
                }
            }

            while let Some(message) = self.in_flight.pop() {
                self.deliver(message)?;
            }
            if self.has_converged() {
                return Ok(());
            }
        }
        Err(NOT_CONVERGED.into())
    }

    /// Aborts a switchover that a diverged table stalls, and repairs such tables.
    fn intervene(&mut self, keeps_standbys: bool) {
        for cluster in 0..self.clusters.len() {
            self.change(cluster, StandbyChange::AbortSwitchover(None));
            for partition in 0..self.streams.len() {
                self.order_repair(cluster, partition, keeps_standbys);
            }
        }
    }

    /// Returns whether the primary is writable, and all clusters have its tables and committed logs with its history.
    fn has_converged(&self) -> bool {
        let role = self.clusters[self.primary()].role;
        let definition = |cluster, partition| {
            let table = self.table(cluster, partition).filter(|table| table.hidden.is_none());
            table.map(|table| (&table.columns, table.replica_num))
        };
        let has_primarys_log = |cluster: usize, partition: usize| {
            let original = &self.clusters[self.primary()].partitions[partition].leader;
            let copy = &self.clusters[cluster].partitions[partition].leader;
            let history = original.history();
            original.view.is_writable(history.last_marker())
                && original.view.role == role
                && copy.committed == copy.log.len()
                && copy.history() == history
        };

        (0..self.clusters.len()).all(|cluster| {
            self.clusters[cluster].role.generation() == role.generation()
                && (0..self.streams.len()).all(|partition| {
                    definition(cluster, partition) == definition(self.primary(), partition)
                })
                && self.visible_partitions().all(|partition| has_primarys_log(cluster, partition))
        })
    }

    /// Sends a new write to a cluster, or retries an earlier one there.
    fn write(&mut self, cluster: usize, partition: usize) -> Verdict {
        if !self.is_visible(cluster, partition) {
            return Ok(());
        }

        let leader = &self.clusters[cluster].partitions[partition].leader;
        let history = leader.history();
        let ignores_seal =
            self.makes(Mistake::WriteAfterSeal) && leader.view.role.mode() != Mode::Standby;
        if !(leader.view.is_writable(history.last_marker())
            || ignores_seal && history.seal().is_some())
        {
            return Ok(());
        }

        // An age of 0 stands for a new write. The ID includes the partition, so that it is unique across tables.
        let age = if self.random.chance(300) { self.random.index(RETRIED_WRITES) } else { 0 };
        self.next_write += usize::from(age == 0);
        let write = self.next_write.saturating_sub(age) * MAX_TABLES + partition;

        let state = &mut self.clusters[cluster].partitions[partition];
        match state.leader.log.iter().position(|entry| *entry == Entry::Write(write)) {
            None => {
                state.waiting.push(state.leader.log.len());
                state.leader.log.push(Entry::Write(write));
            }
            Some(_)
                if !state
                    .leader
                    .view
                    .is_writable(state.leader.committed_history().last_marker()) => {}
            Some(position) if position >= state.leader.committed => state.waiting.push(position),
            Some(position) => {
                let origin = history.marker_at(Offset(position as u64 + 1));
                if origin.is_some_and(|marker| marker.generation.primary.0 != cluster as u64) {
                    let event = Event::RetryRecognizedByAnotherCluster;
                    self.record(event, cluster, format_args!("write {write}"));
                }
                return self.acknowledge(cluster, partition, write);
            }
        }
        Ok(())
    }

    /// Commits some entries, and acknowledges their writes.
    fn commit(&mut self, cluster: usize, partition: usize) -> Verdict {
        for _ in 0..self.random.between(1, 8) {
            let state = &mut self.clusters[cluster].partitions[partition];
            let position = state.leader.committed;
            let Some(&entry) = state.leader.log.get(position) else { break };
            state.leader.committed += 1;

            match entry {
                Entry::Write(write) if state.waiting.contains(&position) => {
                    self.acknowledge(cluster, partition, write)?;
                }
                Entry::Write(_) => {}
                Entry::Marker(marker) => {
                    let lineage = marker.generation.lineage;
                    let log = &state.leader.log[..position];
                    self.oracle.on_marker_committed(lineage, partition, log)?;
                }
            }
        }
        Ok(())
    }

    fn acknowledge(&mut self, cluster: usize, partition: usize, write: WriteId) -> Verdict {
        let committed = self.clusters[cluster].partitions[partition].leader.committed_history();
        let marker = committed.last_marker().ok_or("a write was acknowledged before any marker")?;
        let generation = marker.generation;
        self.record(Event::AcknowledgedWrite, cluster, format_args!("write {write}"));
        let time_ms = self.time_ms;
        self.oracle.on_acknowledgement(Acknowledgement { write, partition, generation, time_ms })
    }

    /// Sends the cluster's metadata to a leader.
    pub fn update_view(&mut self, cluster: usize, partition: usize) {
        let is_dropped = self.table(cluster, partition).is_some_and(|table| table.hidden.is_some());
        let is_implied = is_dropped || self.makes(Mistake::FollowPrimaryBackwards);

        let cluster = &mut self.clusters[cluster];
        let state = &mut cluster.partitions[partition];
        state.repair = cluster.divergence.repairs.get(&self.streams[partition]).cloned();
        state.leader.view.role = cluster.role;
        state.leader.view.consent = match state.repair {
            Some(_) => Consent::Repair,
            None if is_implied => Consent::Implied,
            None => Consent::None,
        };
    }

    /// Elects a new leader, which may lack uncommitted entries or, in an unclean election, committed ones too.
    pub fn elect(&mut self, cluster: usize, partition: usize, is_unclean: bool) {
        let has_new_epoch = is_unclean || !self.makes(Mistake::NoMarkerAfterCleanElection);
        let state = &mut self.clusters[cluster].partitions[partition];

        let offline = state.offline.take_if(|_| is_unclean && self.random.chance(500));
        let mut leader = offline.unwrap_or_else(|| {
            let mut follower = state.leader.clone();
            let kept = if is_unclean && self.random.chance(200) {
                0
            } else if is_unclean {
                follower.committed.saturating_sub(self.random.index(6))
            } else {
                follower.committed + self.random.index(follower.log.len() - follower.committed + 1)
            };
            follower.truncate(kept);
            follower
        });

        let epoch = Epoch(state.leader.view.epoch.0 + u64::from(has_new_epoch));
        leader.view = state.leader.view;
        leader.view.epoch = epoch;
        // After an unclean election, the leader is the only member of the in-sync set.
        if is_unclean {
            leader.committed = leader.log.len();
        }

        if self.random.chance(300) {
            state.offline = Some(state.leader.clone());
        }
        let removed = state.elect(leader);
        self.update_view(cluster, partition);
        if is_unclean {
            self.oracle.on_removal(&removed, self.time_ms);
            let details = format_args!("partition {partition} loses {removed:?}");
            self.record(Event::UncleanElection, cluster, details);
        }
    }

    /// Replaces some committed entries with a snapshot.
    fn trim(&mut self, cluster: usize, partition: usize) {
        let leader = &mut self.clusters[cluster].partitions[partition].leader;
        leader.trimmed += self.random.index(leader.committed - leader.trimmed + 1);
    }

    /// Heals all cuts, or cuts one or both directions between two clusters.
    fn change_network(&mut self, cluster: usize) {
        let other = self.random.index(self.clusters.len());
        match self.random.below(4) {
            0 => self.cuts.extend([(cluster, other)]),
            1 => self.cuts.extend([(cluster, other), (other, cluster)]),
            _ => self.cuts.clear(),
        }
    }
}
