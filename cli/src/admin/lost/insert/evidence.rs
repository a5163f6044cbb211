//! Tells from the table's logs whether an absent row may have been deleted, and whether a present row is the saved one.

use std::collections::HashMap;

use anyhow::{Context as _, Result};

use super::mapping::MappedRow;
use super::target::Target;
use crate::admin::lost::file::SavedFile;
use crate::admin::lost::replay::IndexEntry;
use crate::admin::row_history::{self, Divergence, Entry, History};

/// The histories of some saved rows in the table. The default has no evidence about any row.
#[derive(Default)]
pub(super) struct Evidence {
    /// The histories that start at the divergence, which is known only for the keys of the file's own partition.
    since_divergence: HashMap<Entry, History>,
    /// The other histories, which span the whole retained log.
    others: HashMap<Entry, History>,
    /// The cluster time before which no saved row was written, or 0 if it is unknown.
    first_time: u64,
}

impl Evidence {
    pub(super) async fn read(
        file: &SavedFile,
        target: &Target,
        rows: impl Iterator<Item = MappedRow>,
    ) -> Result<Self> {
        let mut entries = Vec::new();
        for row in rows {
            entries.extend(row.entries.iter().map(|(entry, _)| with_value(entry, &row)));
            entries.extend(row.dropped_entries.iter().map(|entry| with_value(entry, &row)));
        }

        let divergence =
            file.divergence().map(|offset| Divergence { pid: file.listing.pid, offset });
        let histories =
            row_history::read(&target.client, &target.handle, entries, divergence).await;
        let histories = histories.context("the table's log cannot be read")?;

        let (since_divergence, others) =
            histories.into_iter().partition(|(_, history)| history.starts_at_divergence);
        Ok(Self { since_divergence, others, first_time: file.listing.first_time })
    }

    /// Returns whether a delete that may be newer than the row selects this entry.
    pub(super) fn has_delete(&self, entry: &IndexEntry, row: &MappedRow) -> bool {
        let entry = with_value(entry, row);
        let other =
            self.others.get(&entry).filter(|history| history.delete_time >= self.first_time);
        self.since_divergence.get(&entry).or(other).is_some_and(|history| history.has_delete)
    }

    /// Returns whether another partition has trimmed entries that may be newer than the row. A deletion through its
    /// index found no such row, and so has left no trace in the file's own partition.
    pub(super) fn may_lack_delete(&self, entry: &IndexEntry, row: &MappedRow) -> bool {
        let history = self.others.get(&with_value(entry, row));
        self.first_time > 0
            && history.is_some_and(|history| history.trimmed_until >= self.first_time)
    }

    /// Returns whether the log fails to reach back to the divergence, and has no put of the row either.
    pub(super) fn is_inconclusive(&self, row: &MappedRow) -> bool {
        row.entries.iter().any(|(entry, copies)| {
            let history = self.since_divergence.get(&with_value(entry, row));
            history.is_some_and(|history| !history.is_complete && history.puts < *copies)
        })
    }

    /// Returns how often the entry has been written since the divergence, if that is known.
    pub(super) fn new_copies(&self, entry: &IndexEntry, row: &MappedRow) -> Option<u64> {
        let history = self.since_divergence.get(&with_value(entry, row))?;
        history.is_complete.then_some(history.puts)
    }

    pub(super) fn record_put(&mut self, entry: &IndexEntry, row: &MappedRow) {
        if let Some(history) = self.since_divergence.get_mut(&with_value(entry, row)) {
            history.puts += 1;
        }
    }
}

fn with_value(entry: &IndexEntry, row: &MappedRow) -> Entry {
    Entry {
        index: entry.index,
        key: entry.key.clone(),
        time: Some(entry.ts),
        value: row.value.clone(),
    }
}
