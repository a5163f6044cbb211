//! The health and replica placement of each partition, which the console draws as the squares of a map.
//!
//! **Invariants**
//! * Whether a partition is served is taken from its leader's report to the leading nameserver. Only without a report
//!   is it inferred from the metadata.
//! * At most [`MAX_SQUARES`] partitions and [`MAX_REASONS`] reasons are included, unhealthy tables first. All
//!   partitions are counted.

use std::collections::BTreeMap;

use serde::Serialize;
use stela_meta_state::state::{Partition, State};
use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::schema::Table;

use super::live::{LiveStatus, PartitionStats};

/// The maximum number of partitions described in a response.
const MAX_SQUARES: usize = 4_000;
/// The maximum number of reasons in a response.
const MAX_REASONS: usize = 100;

/// The health of a partition. The discriminant is its digit in [`PartitionMap::states`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PartitionHealth {
    /// The partition is served, and all replicas are in sync.
    FullyReplicated = 0,
    /// The partition is served, but a replica is missing or out of sync.
    UnderReplicated = 1,
    /// The leader is not serving yet, because it is loading or waiting for other replicas.
    Starting = 2,
    /// The partition has no leader.
    Leaderless = 3,
}

impl PartitionHealth {
    /// Returns the metric label.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::FullyReplicated => "whole",
            Self::UnderReplicated => "under_replicated",
            Self::Starting => "starting",
            Self::Leaderless => "leaderless",
        }
    }

    /// Infers the health of a partition from the metadata alone.
    pub(crate) fn from_metadata(state: &State, partition: &Partition) -> Self {
        // Clients do not use a leader that is held.
        let has_leader = state.is_leader_running(partition) && !partition.is_held(partition.leader);
        if !has_leader || partition.copies_unknown {
            return Self::Leaderless;
        }
        Self::of_served(state, partition)
    }

    /// Returns the health of a partition whose leader is serving.
    fn of_served(state: &State, partition: &Partition) -> Self {
        let all_in_sync =
            partition.replicas.iter().all(|replica| is_in_sync(state, partition, replica.tablet));
        if all_in_sync { Self::FullyReplicated } else { Self::UnderReplicated }
    }
}

/// The partitions with a leader whose missing replicas affect writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DegradedWrites {
    /// The partitions that have several replicas, but acknowledge writes that only the leader has.
    pub(crate) on_single_disk: usize,
    /// The partitions that reject writes, because too few replicas or zones are in sync.
    pub(crate) rejected: usize,
}

impl DegradedWrites {
    /// Counts the partitions of all visible tables.
    pub(crate) fn count(state: &State) -> Self {
        let mut counts = Self::default();
        for (key, partition) in &state.partitions {
            let Some(table) = state.tables.get(&key.tid).filter(|table| table.hidden.is_none())
            else {
                continue;
            };
            if !state.is_leader_running(partition) {
                continue;
            }

            let members = partition
                .in_sync
                .iter()
                .filter(|member| !member.untrusted)
                .map(|member| member.tablet);
            if !state.meets_minimums(*key, members.clone()) {
                counts.rejected += 1;
            } else if members.count() == 1 && table.replica_num > 1 && partition.replicas.len() > 1
            {
                counts.on_single_disk += 1;
            }
        }
        counts
    }
}

/// The number of partitions in each [`PartitionHealth`].
pub(super) type HealthCounts = [u32; 4];

/// The partitions of a table, in order. The lists are truncated if there are too many partitions.
#[derive(Serialize, PartialEq, Eq, Debug, Default)]
pub(super) struct PartitionMap {
    /// One digit per partition, which encodes its [`PartitionHealth`].
    pub states: String,
    /// The replicas of each partition as indexes into the tablet list, leader first. `-1 - n` means that the replica on
    /// tablet `n` is out of sync.
    pub replicas: Vec<Vec<i64>>,
    /// The number of log entries of each partition, or `null` if unknown.
    pub offsets: Vec<Option<u64>>,
    /// Explanations that the other fields do not convey, as partition ID and text.
    pub reasons: Vec<(u32, String)>,
}

/// Returns the health of a partition, preferring the reported statistics to the metadata.
pub(super) fn partition_health(
    state: &State,
    partition: &Partition,
    stats: Option<&PartitionStats>,
) -> PartitionHealth {
    if partition.is_held(partition.leader) {
        return PartitionHealth::Leaderless;
    }

    let has_leader = state.is_leader_running(partition) && !partition.copies_unknown;
    let is_blocked = stats.is_some_and(|stats| !stats.waits.is_empty());
    let is_serving = stats.map_or(has_leader, |stats| stats.serving);
    if is_serving {
        PartitionHealth::of_served(state, partition)
    } else if has_leader && !is_blocked {
        PartitionHealth::Starting
    } else {
        PartitionHealth::Leaderless
    }
}

/// Returns whether the replica is a trusted member of the in-sync set under its tablet's current incarnation.
fn is_in_sync(state: &State, partition: &Partition, tablet: TabletId) -> bool {
    let incarnation = state.tablets.get(&tablet).map(|tablet| tablet.incarnation);
    state.is_alive(partition, tablet)
        && partition
            .member(tablet)
            .is_some_and(|member| !member.untrusted && Some(member.incarnation) == incarnation)
}

/// Counts the partitions of a table by health.
pub(super) fn count(state: &State, live: &LiveStatus, tid: TableId) -> HealthCounts {
    let mut counts = HealthCounts::default();
    for (pid, partition) in state.partitions_of(tid) {
        let stats = live.partitions.get(&PartitionKey { tid, pid });
        counts[partition_health(state, partition, stats) as usize] += 1;
    }
    counts
}

/// Builds the partition maps of successive tables until the size limits are reached.
pub(super) struct Mapper<'a> {
    state: &'a State,
    live: &'a LiveStatus,
    /// The index of each tablet in the tablet list.
    tablets: BTreeMap<TabletId, i64>,
    /// The numbers of partitions and of reasons that the response may still include.
    squares: usize,
    reasons: usize,
}

impl<'a> Mapper<'a> {
    /// `tablets` lists the tablets of the response, in order.
    pub fn new(state: &'a State, live: &'a LiveStatus, tablets: &[TabletId]) -> Self {
        let tablets = tablets.iter().copied().zip(0..).collect();
        Self { state, live, tablets, squares: MAX_SQUARES, reasons: MAX_REASONS }
    }

    /// Builds the partition map of the next table.
    pub fn map(&mut self, table: &Table) -> PartitionMap {
        let mut map = PartitionMap::default();
        let tid = table.tid;
        for (pid, partition) in self.state.partitions_of(tid).take(self.squares) {
            let stats = self.live.partitions.get(&PartitionKey { tid, pid });
            let health = partition_health(self.state, partition, stats);
            map.states.push(char::from(b'0' + health as u8));
            map.replicas.push(self.replicas(partition));
            map.offsets.push(stats.and_then(|stats| stats.offset));

            let reason = self.reason(partition, stats);
            if health != PartitionHealth::FullyReplicated && !reason.is_empty() && self.reasons > 0
            {
                self.reasons -= 1;
                map.reasons.push((pid.0, reason));
            }
        }

        self.squares -= map.replicas.len();
        map
    }

    /// Encodes a partition's replicas as [`PartitionMap::replicas`] describes.
    fn replicas(&self, partition: &Partition) -> Vec<i64> {
        // A tablet that is omitted from the response gets the index after the last one.
        let unknown = i64::try_from(self.tablets.len()).unwrap_or(i64::MAX - 1);
        let encode = |tablet| {
            let index = self.tablets.get(&tablet).copied().unwrap_or(unknown);
            if is_in_sync(self.state, partition, tablet) { index } else { -1 - index }
        };

        let others = partition
            .replicas
            .iter()
            .map(|replica| replica.tablet)
            .filter(|tablet| *tablet != partition.leader);
        std::iter::once(partition.leader).chain(others).map(encode).collect()
    }

    /// Explains what blocks a partition's election, and which of its replicas are doubted or held back.
    fn reason(&self, partition: &Partition, stats: Option<&PartitionStats>) -> String {
        let waits = stats.map(|stats| stats.waits.clone()).filter(|waits| !waits.is_empty());
        let doubts = partition.replicas.iter().filter_map(|replica| {
            let reason = match partition.doubt(replica.tablet) {
                Some(doubt) => doubt.text(),
                None if replica.held => "it is held back",
                None => return None,
            };
            Some(format!("{}: {reason}", self.state.endpoint(replica.tablet)))
        });
        waits.into_iter().chain(doubts).collect::<Vec<_>>().join("; ")
    }
}
