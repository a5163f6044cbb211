//! The state that a store keeps between the steps of a partly applied entry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use stela_proto::tablet::RowCounts;
use stela_shard::replica::Applied;
use stela_types::time_unit::Retention;

use crate::entry::Bookmark;

/// The progress of an entry that is applied in several steps.
#[derive(Debug, Default)]
pub(crate) struct EntryProgress {
    /// The number of steps so far.
    pub(crate) steps: usize,
    /// The result of an entry that was [applied ahead](super::Store::apply_step_ahead), which its next step returns.
    pub(crate) outcome: Option<Applied>,
    /// Whether a put has stopped between two of its rows, to wait for the disk or to search for duplicates.
    pub(crate) is_put_interrupted: bool,
    /// The number of finished rows of a put, or items of another entry.
    pub(crate) items: usize,
    /// The first unfinished row of a put, or item of a deletion.
    pub(crate) next_item: Option<Bookmark>,
    /// The number of indexes that the entry refers to, once its body has been validated.
    pub(crate) indexes: Option<usize>,
    /// The TTLs that a deletion records for other indexes, once they have been read.
    pub(crate) recorded_ttls: Option<Vec<(usize, Retention)>>,
    /// The value that `items` has after the last step of a put, unless that step was interrupted.
    pub(crate) step_end: usize,
    /// The rows of a put-if-absent that existed already.
    pub(crate) skipped_rows: Vec<Range<u32>>,
    /// Whether one of them was skipped because its point has another version.
    pub(crate) has_conflicts: bool,
    /// What the put has done with its finished rows.
    pub(crate) row_counts: RowCounts,
    /// The last finished key of the current item.
    pub(crate) key: Option<Vec<u8>>,
    /// The hash at which a split continues in the memtable of the current index, once that has begun.
    pub(crate) next_hash: Option<u64>,
    /// The number of newest rows that the current item of a deletion has yet to search for its values.
    pub(crate) unsearched_rows: Option<usize>,
    /// The index from which a put is removing the rows of a lifted rule, before it stores its own.
    pub(crate) cleared_index: Option<usize>,
    /// The rows of the current key that are being removed from the other indexes.
    pub(crate) secondaries: SecondarySearch,
}

impl EntryProgress {
    pub(crate) fn finish_item(&mut self) {
        self.items += 1;
        self.key = None;
        self.secondaries = SecondarySearch::default();
    }
}

/// The entry of a deleted row in another index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SecondaryEntry {
    /// The position of the deleted row's value.
    pub(crate) position: u64,
    /// The row's timestamp in that index, if known.
    pub(crate) ts: Option<u64>,
    pub(crate) hash: u64,
}

/// Secondary entries by their index and key.
pub(crate) type SecondaryEntries = BTreeMap<(usize, Bytes), Vec<SecondaryEntry>>;

/// The search for secondary entries by value under one key.
#[derive(Debug)]
pub(crate) struct ValueSearch {
    /// The number of rows to find for each timestamp and value hash.
    pub(crate) targets: BTreeMap<(Option<u64>, u64), usize>,
    /// The timestamps that remain to be searched, last one first. `None` stands for all rows.
    pub(crate) times: Vec<Option<u64>>,
    /// The rows of the current timestamp that have been examined and kept.
    pub(crate) passed: usize,
}

impl ValueSearch {
    pub(crate) fn new(secondaries: &[SecondaryEntry]) -> Self {
        let mut targets = BTreeMap::new();
        for secondary in secondaries {
            *targets.entry((secondary.ts, secondary.hash)).or_default() += 1;
        }

        let times: BTreeSet<Option<u64>> =
            secondaries.iter().map(|secondary| secondary.ts).collect();
        let times = if times.contains(&None) { vec![None] } else { times.into_iter().collect() };
        Self { targets, times, passed: 0 }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.targets.is_empty() || self.times.is_empty()
    }

    /// Returns the timestamp that is searched next, unless all rows must be searched.
    pub(crate) fn next_time(&self) -> Option<u64> {
        self.times.last().copied().flatten()
    }

    /// Iterates over the value hashes to find at a timestamp, each with its number of rows.
    pub(crate) fn targets_at(&self, ts: u64) -> impl Iterator<Item = (u64, usize)> {
        let targets = self.targets.range((Some(ts), 0)..=(Some(ts), u64::MAX));
        targets.map(|((_, hash), count)| (*hash, *count))
    }
}

/// The progress of removing the secondary entries of one key's deleted rows. They are collected and removed in batches.
#[derive(Debug, Default)]
pub(crate) struct SecondarySearch {
    /// The number of deleted rows whose secondary entries have been collected, in total and in the current batch.
    pub(crate) collected: usize,
    pub(crate) in_batch: usize,
    /// The number of rows by which a batch may exceed one step.
    pub(crate) batch_growth: usize,
    pub(crate) is_batch_complete: bool,
    pub(crate) secondaries: SecondaryEntries,
    /// The search under the first key of `secondaries`.
    pub(crate) current: Option<ValueSearch>,
    /// The work of the current batch, in examined rows.
    pub(crate) batch_cost: usize,
}

impl SecondarySearch {
    pub(crate) fn collected_rows(&self) -> usize {
        self.collected
    }
}
