//! The clusters, their clients and the scheduler of one run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use stela_standby::generation::{ClusterId, Generation};
use stela_standby::leader::{Consent, LeaderView};
use stela_standby::role::{Mode, Role};
use stela_types::ids::{Epoch, Offset};

use super::mistake::Mistake;
use super::operator::FailoverPreview;
use super::oracle::{Acknowledgement, Oracle, Verdict};
use super::partition::{Entry, Partition, WriteId};
use super::report::{Coverage, Event};
use super::stream::Message;
use crate::random::Random;

pub(super) const NOT_CONVERGED: &str = "the clusters did not converge after the faults had stopped";

const STEPS_WITH_FAULTS: u64 = 4000;
/// The number of rounds, in each of which every server acts, within which the clusters must converge.
const MAX_RECOVERY_ROUNDS: u64 = 200;
/// A client retries one of this many most recent writes.
const RETRIED_WRITES: usize = 12;

pub(super) struct Cluster {
    /// The role in the cluster's metadata.
    pub role: Role,
    pub partitions: Vec<Partition>,
    /// The seals that standbys have reported, by cluster and partition. The leading nameserver keeps them in memory.
    pub seals: BTreeMap<(usize, usize), Generation>,
    /// The failover that the operator has previewed but not confirmed.
    pub preview: Option<FailoverPreview>,
}

/// The state of one run. A cluster's index is its ID.
pub(super) struct World {
    pub random: Random,
    /// The simulated time, which advances by one for each step.
    pub time_ms: u64,
    pub clusters: Vec<Cluster>,
    pub partitions: usize,
    pub in_flight: Vec<Message>,
    /// The directions in which messages are lost, as sender and receiver.
    pub cuts: BTreeSet<(usize, usize)>,
    /// A cluster whose leaders currently hear nothing from their nameservers.
    pub stalled: Option<usize>,
    pub oracle: Oracle,
    /// Half of the runs have no failover, so that they must lose nothing.
    pub allows_failovers: bool,
    allows_unclean_elections: bool,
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
        let (clusters, partitions) = (random.between(2, 3), 1 + random.index(3));
        let first = Generation::first(ClusterId(random.below(clusters)));
        let earlier_writes = random.index(4);
        let cluster = |id| {
            let role = Role::new(ClusterId(id), first);
            // The primary has entries from before its first standby was added.
            let writes = if role.mode() == Mode::Primary { earlier_writes } else { 0 };
            let partition = |at| {
                let log = (0..writes).map(|n| Entry::Write(n * partitions + at)).collect();
                Partition::new(
                    LeaderView { role, epoch: Epoch(1), nonce: None, consent: Consent::Implied },
                    log,
                )
            };
            let partitions = (0..partitions).map(partition).collect();
            Cluster { role, partitions, seals: BTreeMap::new(), preview: None }
        };
        Self {
            time_ms: 0,
            clusters: (0..clusters).map(cluster).collect(),
            partitions,
            in_flight: Vec::new(),
            cuts: BTreeSet::new(),
            stalled: None,
            oracle: Oracle::default(),
            allows_failovers: random.chance(500),
            allows_unclean_elections: random.chance(300),
            next_write: earlier_writes,
            mistake,
            coverage: Coverage::new(),
            is_traced: false,
            random,
        }
    }

    pub fn makes(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    /// Counts an event, and prints it in a traced run.
    pub fn record(&mut self, event: Event, cluster: usize, details: fmt::Arguments<'_>) {
        *self.coverage.entry(event).or_default() += 1;
        if self.is_traced {
            println!("{:>5} cluster {cluster}: {event:?}, {details}", self.time_ms);
        }
    }

    fn run(&mut self) -> Verdict {
        (0..STEPS_WITH_FAULTS).try_for_each(|_| self.step())?;
        self.recover()?;
        let lineage = self.clusters[0].role.generation().lineage;
        (0..self.partitions).try_for_each(|partition| {
            let copies: Vec<_> = self.clusters.iter().map(|c| &c.partitions[partition]).collect();
            self.oracle.check_final_state(lineage, partition, &copies)
        })
    }

    fn step(&mut self) -> Verdict {
        self.time_ms += 1;
        let cluster = self.random.index(self.clusters.len());
        let partition = self.random.index(self.partitions);
        match self.random.below(1000) {
            0..100 => return self.write(cluster, partition),
            100..230 => return self.commit(cluster, partition),
            230..380 => self.act_as_leader(cluster, partition),
            380..440 if self.stalled != Some(cluster) => self.update_view(cluster, partition),
            440..460 => self.announce_generation(cluster),
            460..500 => self.act_as_nameserver(cluster),
            500..525 => self.act_as_operator(cluster),
            525..540 if self.stalled != Some(cluster) => self.elect(cluster, partition),
            550..560 => self.trim(cluster, partition),
            560..564 => self.change_network(cluster),
            // A new leading nameserver has received no reports.
            564..566 => self.clusters[cluster].seals.clear(),
            566 => self.stalled = None,
            _ => self.deliver_unreliably(),
        }
        Ok(())
    }

    /// Stops all faults and the operator, and lets every server act until the clusters have converged.
    fn recover(&mut self) -> Verdict {
        self.cuts.clear();
        for _ in 0..MAX_RECOVERY_ROUNDS {
            for cluster in 0..self.clusters.len() {
                self.time_ms += 1;
                self.act_as_nameserver(cluster);
                self.announce_generation(cluster);
                for partition in 0..self.partitions {
                    self.clusters[cluster].partitions[partition].deposed = None;
                    self.update_view(cluster, partition);
                    self.act_as_leader(cluster, partition);
                    self.commit(cluster, partition)?;
                }
            }
            while let Some(message) = self.in_flight.pop() {
                self.deliver(message);
            }
            if self.has_converged() {
                return Ok(());
            }
        }
        Err(NOT_CONVERGED.into())
    }

    /// Returns whether the primary is writable, and all clusters have committed logs with its history.
    fn has_converged(&self) -> bool {
        let generation = self.clusters[0].role.generation();
        let primary = &self.clusters[generation.primary.0 as usize];
        let has_primarys_log = |(copy, original): (&Partition, &Partition)| {
            let history = original.leader.history();
            original.leader.view.is_writable(history.last_marker())
                && original.leader.view.role == primary.role
                && copy.leader.committed == copy.leader.log.len()
                && copy.leader.history() == history
        };
        self.clusters.iter().all(|cluster| {
            cluster.role.generation() == generation
                && cluster.partitions.iter().zip(&primary.partitions).all(has_primarys_log)
        })
    }

    /// Sends a new write to a cluster, or retries an earlier one there.
    fn write(&mut self, cluster: usize, partition: usize) -> Verdict {
        let leader = &self.clusters[cluster].partitions[partition].leader;
        let history = leader.history();
        let ignores_seal =
            self.makes(Mistake::WriteAfterSeal) && leader.view.role.mode() != Mode::Standby;
        if !(leader.view.is_writable(history.last_marker())
            || ignores_seal && history.seal().is_some())
        {
            return Ok(());
        }
        let age = if self.random.chance(300) { self.random.index(RETRIED_WRITES) } else { 0 };
        self.next_write += usize::from(age == 0);
        let write = self.next_write.saturating_sub(age) * self.partitions + partition;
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
                    let (lineage, log) = (marker.generation.lineage, &state.leader.log[..position]);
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

    fn update_view(&mut self, cluster: usize, partition: usize) {
        let cluster = &mut self.clusters[cluster];
        cluster.partitions[partition].leader.view.role = cluster.role;
    }

    fn elect(&mut self, cluster: usize, partition: usize) {
        let is_unclean = self.allows_unclean_elections && self.random.chance(100);
        let has_new_epoch = is_unclean || !self.makes(Mistake::NoMarkerAfterCleanElection);
        let role = self.clusters[cluster].role;
        let state = &mut self.clusters[cluster].partitions[partition];
        let offline = state.offline.take_if(|_| is_unclean && self.random.chance(500));
        let mut leader = offline.unwrap_or_else(|| {
            let mut follower = state.leader.clone();
            follower.truncate(if is_unclean {
                follower.committed.saturating_sub(self.random.index(6))
            } else {
                follower.committed + self.random.index(follower.log.len() - follower.committed + 1)
            });
            follower
        });
        let epoch = Epoch(state.leader.view.epoch.0 + u64::from(has_new_epoch));
        leader.view = LeaderView { role, epoch, ..leader.view };
        // After an unclean election, the leader is the only member of the in-sync set.
        if is_unclean {
            leader.committed = leader.log.len();
        }
        if self.random.chance(300) {
            state.offline = Some(state.leader.clone());
        }
        let removed = state.elect(leader);
        if is_unclean {
            self.oracle.on_unclean_election(&removed, self.time_ms);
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
