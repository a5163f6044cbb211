//! Tracks conditional puts whose condition was not met, because a watch must not report their rows.
//!
//! **Invariant**: every applied entry after `since` that skipped a row is listed. Nothing is known about earlier
//! entries, which were evicted or loaded from a full snapshot.

use std::collections::VecDeque;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use stela_types::ids::Offset;

use crate::snapshot::Header;

/// The limit on the tracked entries, and separately on their ranges of rows.
const MAX_TRACKED_ENTRIES: usize = 1 << 16;

/// The entries of one replica that skipped rows. It is stored in manifests.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SkippedPuts {
    since: Offset,
    /// The entries that stored nothing.
    entries: VecDeque<Offset>,
    /// For the entries that stored only some rows, each range of skipped rows as offset, start and end.
    rows: VecDeque<(Offset, u32, u32)>,
}

impl SkippedPuts {
    /// Starts tracking after `since`, because the outcomes of earlier entries are unknown.
    #[must_use]
    pub fn after(since: Offset) -> Self {
        Self { since, ..Self::default() }
    }

    /// Returns the outcomes that a snapshot has saved, or an empty list for a replica without a snapshot.
    #[must_use]
    pub fn of_snapshot(header: Option<&Header>) -> Self {
        match header {
            Some(Header { manifest: Some(manifest), .. }) => manifest.skipped_puts.clone(),
            Some(header) => Self::after(header.offset),
            None => Self::default(),
        }
    }

    /// Records that the entry at `offset` stored nothing.
    pub(crate) fn record_entry(&mut self, offset: Offset) {
        self.entries.push_back(offset);
        self.evict_excess();
    }

    /// Records the rows that the entry at `offset` skipped while it stored others.
    pub(crate) fn record_rows(&mut self, offset: Offset, skipped: Vec<Range<u32>>) {
        self.rows.extend(skipped.into_iter().map(|rows| (offset, rows.start, rows.end)));
        self.evict_excess();
    }

    /// Forgets the oldest outcomes, until both lists are within their limit.
    fn evict_excess(&mut self) {
        let last_excess = |len: usize| len.checked_sub(MAX_TRACKED_ENTRIES + 1);
        let by_entries = last_excess(self.entries.len()).map(|last| self.entries[last]);
        let by_rows = last_excess(self.rows.len()).map(|last| self.rows[last].0);

        if let Some(evicted) = by_entries.max(by_rows) {
            self.forget_up_to(evicted);
        }
    }

    /// Forgets the outcomes of the entries up to `offset`.
    pub fn forget_up_to(&mut self, offset: Offset) {
        self.since = self.since.max(offset);
        self.entries.drain(..self.entries.partition_point(|entry| *entry <= offset));
        self.rows.drain(..self.rows.partition_point(|(entry, ..)| *entry <= offset));
    }

    /// Forgets the outcomes of the entries after `offset`, which are not applied any more.
    pub fn truncate(&mut self, offset: Offset) {
        self.since = self.since.min(offset);
        self.entries.truncate(self.entries.partition_point(|entry| *entry <= offset));
        self.rows.truncate(self.rows.partition_point(|(entry, ..)| *entry <= offset));
    }

    /// Returns whether an entry stored nothing, or `None` if its outcome is no longer known.
    #[must_use]
    pub fn was_skipped(&self, entry: Offset) -> Option<bool> {
        (entry > self.since).then(|| self.entries.binary_search(&entry).is_ok())
    }

    /// Returns the skipped rows of an entry that stored others.
    pub fn skipped_rows(&self, entry: Offset) -> impl Iterator<Item = Range<u32>> {
        let later = self.rows.range(self.rows.partition_point(|(offset, ..)| *offset < entry)..);
        later.take_while(move |(offset, ..)| *offset == entry).map(|(_, start, end)| *start..*end)
    }

    /// Returns the start and the end of each range of [`skipped_rows`](Self::skipped_rows), as a reply lists them.
    #[must_use]
    pub fn bounds_of_skipped_rows(&self, entry: Offset) -> Vec<u32> {
        self.skipped_rows(entry).flat_map(|rows| [rows.start, rows.end]).collect()
    }
}

#[cfg(test)]
mod tests {
    use stela_shard::replica::Applied;

    use super::*;
    use crate::store::Store;

    #[test]
    fn the_last_entries_are_remembered() {
        let mut refused = SkippedPuts::after(Offset(10));
        let mut store = Store::new(crate::fixtures::schemaless_table().into());
        for at in 11..11 + MAX_TRACKED_ENTRIES as u64 + 5 {
            refused.record(Offset(2 * at), Applied::Existed, &mut store);
        }
        assert_eq!(refused.was_skipped(Offset(2 * 15)), None);
        assert_eq!(refused.was_skipped(Offset(2 * 16)), Some(true));
        assert_eq!(refused.was_skipped(Offset(2 * 16 + 1)), Some(false));
        refused.forget_up_to(Offset(1 << 30));
        assert_eq!((refused.was_skipped(Offset(1 << 30)), refused.entries.len()), (None, 0));
    }
}
