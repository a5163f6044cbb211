//! How each partition is, and where its replicas are: the squares of the map.
//!
//! **Invariants**
//! * Whether a partition is served is what its leader has reported to the leading nameserver. Only without such a
//!   report is it concluded from the metadata.
//! * At most [`SQUARES`] partitions and [`REASONS`] reasons are described, tables with trouble first. All are counted.

use std::collections::BTreeMap;

use serde::Serialize;
use stela_meta_state::state::{Partition, State};
use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::schema::Table;

use super::live::{Figures, Live};

/// The most partitions that are described.
const SQUARES: usize = 4_000;
/// The most reasons that are sent.
const REASONS: usize = 100;

/// How a partition is. The number is its character in [`Map::states`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Condition {
    /// It is served, and all its replicas are in sync.
    Whole = 0,
    /// It is served, and a replica is missing or not in sync.
    Short = 1,
    /// Its leader does not serve yet: it loads, or waits for other replicas.
    Starting = 2,
    /// No replica leads.
    Leaderless = 3,
}

impl Condition {
    /// Its name among the figures.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Whole => "whole",
            Self::Short => "under_replicated",
            Self::Starting => "starting",
            Self::Leaderless => "leaderless",
        }
    }

    /// How a partition is by the metadata alone.
    pub(crate) fn of(state: &State, partition: &Partition) -> Self {
        match state.leader_runs(partition) && !partition.copies_unknown {
            false => Self::Leaderless,
            true if partition.replicas.iter().all(|r| is_in_sync(state, partition, r.tablet)) => {
                Self::Whole
            }
            true => Self::Short,
        }
    }
}

/// The number of partitions in each [`Condition`].
pub(super) type Counts = [u32; 4];

/// The partitions of a table, in their order. The lists end early if there are too many.
#[derive(Serialize, PartialEq, Eq, Debug, Default)]
pub(super) struct Map {
    /// A digit for each partition: its [`Condition`].
    pub states: String,
    /// Its tablets by their place in the list of tablets, the leader first. `-1 - n` is tablet `n` without a copy in
    /// sync.
    pub replicas: Vec<Vec<i64>>,
    /// The entries in its log; `null`: not known.
    pub offsets: Vec<Option<u64>>,
    /// Reasons that the rest does not show: the partition, and a text.
    pub reasons: Vec<(u32, String)>,
}

/// How a partition is.
pub(super) fn condition(
    state: &State,
    partition: &Partition,
    figures: Option<&Figures>,
) -> Condition {
    let runs = state.leader_runs(partition) && !partition.copies_unknown;
    let waits = figures.is_some_and(|f| !f.waits.is_empty());
    if !figures.map_or(runs, |f| f.serving) {
        return if runs && !waits { Condition::Starting } else { Condition::Leaderless };
    }
    let whole = partition.replicas.iter().all(|r| is_in_sync(state, partition, r.tablet));
    if whole { Condition::Whole } else { Condition::Short }
}

/// Whether that replica is in the in-sync set as the run that its tablet has now, and nothing speaks against its copy.
fn is_in_sync(state: &State, partition: &Partition, tablet: TabletId) -> bool {
    let run = state.tablets.get(&tablet).map(|t| t.incarnation);
    state.is_alive(partition, tablet)
        && partition.member(tablet).is_some_and(|m| !m.untrusted && Some(m.incarnation) == run)
}

/// Counts the partitions of a table.
pub(super) fn count(state: &State, live: &Live, tid: TableId) -> Counts {
    let mut counts = Counts::default();
    for (pid, partition) in state.partitions_of(tid) {
        let figures = live.partitions.get(&PartitionKey { tid, pid });
        counts[condition(state, partition, figures) as usize] += 1;
    }
    counts
}

/// Describes partitions until there are too many.
pub(super) struct Mapper<'a> {
    state: &'a State,
    live: &'a Live,
    /// The place of each tablet in the list of tablets.
    tablets: BTreeMap<TabletId, i64>,
    squares: usize,
    reasons: usize,
}

impl<'a> Mapper<'a> {
    /// `tablets`: those that are sent, in their order.
    pub fn new(state: &'a State, live: &'a Live, tablets: &[TabletId]) -> Self {
        let tablets = tablets.iter().copied().zip(0..).collect();
        Self { state, live, tablets, squares: SQUARES, reasons: REASONS }
    }

    /// The partitions of the next table.
    pub fn map(&mut self, table: &Table) -> Map {
        let mut map = Map::default();
        let tid = table.tid;
        for (pid, partition) in self.state.partitions_of(tid).take(self.squares) {
            let figures = self.live.partitions.get(&PartitionKey { tid, pid });
            let condition = condition(self.state, partition, figures);
            map.states.push(char::from(b'0' + condition as u8));
            map.replicas.push(self.replicas(partition));
            map.offsets.push(figures.and_then(|f| f.offset));
            let reason = self.reason(partition, figures);
            if condition != Condition::Whole && !reason.is_empty() && self.reasons > 0 {
                self.reasons -= 1;
                map.reasons.push((pid.0, reason));
            }
        }
        self.squares -= map.replicas.len();
        map
    }

    fn replicas(&self, partition: &Partition) -> Vec<i64> {
        // A tablet that is not sent has the place behind the last one.
        let unknown = i64::try_from(self.tablets.len()).unwrap_or(i64::MAX - 1);
        let place = |tablet| {
            let place = self.tablets.get(&tablet).copied().unwrap_or(unknown);
            if is_in_sync(self.state, partition, tablet) { place } else { -1 - place }
        };
        let others = partition.replicas.iter().map(|r| r.tablet).filter(|t| *t != partition.leader);
        std::iter::once(partition.leader).chain(others).map(place).collect()
    }

    fn reason(&self, partition: &Partition, figures: Option<&Figures>) -> String {
        let waits = figures.map(|f| f.waits.clone()).filter(|waits| !waits.is_empty());
        let doubts = partition.replicas.iter().filter_map(|r| {
            let why = match partition.doubt(r.tablet) {
                Some(doubt) => doubt.text(),
                None if r.held => "it is held back",
                None => return None,
            };
            Some(format!("{}: {why}", self.state.endpoint(r.tablet)))
        });
        waits.into_iter().chain(doubts).collect::<Vec<_>>().join("; ")
    }
}
