//! A partition on a fake tablet: its log, and the progress of each replica.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::binlog::binlog;
use stela_openmldb::PartitionId;
use stela_openmldb::entry::{DELETE, Entry};
use stela_openmldb::push::messages::AppendEntries;

/// The file name of the newest snapshot.
pub(crate) const SNAPSHOT_FILE_NAME: &str = "202601020304.sdb";
/// The maximum number of entries in one `AppendEntries` call.
const MAX_BATCH_ENTRIES: usize = 32;

#[derive(Default)]
pub(crate) struct Partition {
    pub(crate) term: u64,
    pub(crate) is_leader: bool,
    /// All entries ever appended. The entry with log index *n* is at position *n* - 1.
    pub(crate) log: Vec<Entry>,
    /// The number of entries that are no longer in the binlogs.
    pub(crate) trimmed: usize,
    /// The number of entries that the snapshot covers.
    pub(crate) snapshot: usize,
    /// The number of entries that `TRUNCATE` has invalidated.
    pub(crate) truncated: usize,
    /// The term in `table_meta.txt`, which a restart restores.
    pub(crate) meta_term: u64,
    pub(crate) is_loading: bool,
    /// The deleted rows that still count until a garbage collection.
    pub(crate) garbage: u64,
    pub(crate) counts_garbage: bool,
    pub(crate) replicas: Vec<Replica>,
    /// The contents of `table_meta.txt`.
    pub(crate) meta: String,
    /// Whether snapshots are paused.
    pub(crate) paused: bool,
    /// Whether a snapshot is being sent.
    pub(crate) sending: bool,
}

pub(crate) struct Replica {
    pub(crate) address: String,
    /// The replica's last log index, known once it has answered the initial probe.
    pub(crate) acked_index: Arc<Mutex<Option<u64>>>,
    pub(crate) task: AbortHandle,
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Partition {
    /// Adds an entry to the log. Returns its log index.
    pub(crate) fn append(&mut self, mut entry: Entry) -> u64 {
        entry.term = self.term;
        entry.log_index = self.log.len() as u64 + 1;
        let index = entry.log_index;

        let is_deletion = entry.method == Some(DELETE) && self.counts_garbage;
        let before = if is_deletion { self.rows().len() } else { 0 };
        self.log.push(entry);
        if is_deletion {
            self.garbage += (before - self.rows().len()) as u64;
        }
        index
    }

    /// Returns the request with the entries after log index `acked`, or `None` if there is nothing to send. It also
    /// returns `None`, and no error, if the next entry is no longer in the binlogs. A tablet keeps the file with the
    /// last trimmed entry.
    pub(crate) fn entries_after(
        &self,
        PartitionId { tid, pid }: PartitionId,
        acked: u64,
    ) -> Option<AppendEntries> {
        let from = usize::try_from(acked)
            .ok()
            .filter(|from| *from + 1 >= self.trimmed && !self.is_loading)?;

        let entries = self.log.get(from..)?;
        let entries = entries[..entries.len().min(MAX_BATCH_ENTRIES)].to_vec();
        let request = AppendEntries { pre_log_index: acked, entries, tid, pid, term: self.term };
        (!request.entries.is_empty()).then_some(request)
    }

    /// Returns the puts among the first `count` entries that have not been deleted.
    pub(crate) fn live_puts(&self, count: usize) -> Vec<Entry> {
        let mut live: Vec<Entry> = Vec::new();
        let mut deleted_later: HashSet<Vec<(u32, &[u8])>> = HashSet::new();

        for entry in self.log[self.truncated.min(count)..count].iter().rev() {
            let keys = entry.dimensions.iter().map(|dimension| (dimension.index, &*dimension.key));
            let keys: Vec<(u32, &[u8])> = keys.collect();
            if entry.method == Some(DELETE) {
                deleted_later.insert(keys);
            } else if !deleted_later.contains(&keys) {
                live.push(entry.clone());
            }
        }

        live.reverse();
        live
    }

    /// Returns the rows of the first index.
    pub(crate) fn rows(&self) -> Vec<Entry> {
        let mut rows = self.live_puts(self.log.len());
        rows.retain(|put| put.dimensions.iter().any(|dimension| dimension.index == 0));
        rows
    }

    /// Returns the last log index, as the tablet reports it.
    pub(crate) fn offset(&self) -> u64 {
        if self.is_loading { 0 } else { self.log.len() as u64 }
    }

    /// Returns the files of the newest snapshot in the order in which they are sent. The snapshot covers the entries
    /// that are no longer in the binlogs.
    pub(crate) fn snapshot_files(&self) -> Vec<(&'static str, Vec<u8>)> {
        let mut files = vec![("table_meta.txt", self.meta.clone().into_bytes())];
        if self.snapshot > 0 {
            let live = self.live_puts(self.snapshot);
            let manifest = format!(
                "offset: {}\nname: \"{SNAPSHOT_FILE_NAME}\"\ncount: {}\nterm: {}\n",
                self.snapshot,
                live.len(),
                self.log[self.snapshot - 1].term
            );
            files.push((SNAPSHOT_FILE_NAME, binlog(&live)));
            files.push(("MANIFEST", manifest.into_bytes()));
        }
        files
    }

    /// Takes a snapshot, and drops the binlogs that it replaces and that no replica needs.
    pub(crate) fn trim(&mut self) {
        let needed = self.replicas.iter().map(|replica| replica.acked_index.lock().unwrap_or(0));
        let needed = needed.min().and_then(|acked| usize::try_from(acked).ok());
        let log_len = self.log.len();
        self.snapshot = log_len;
        self.trimmed = self.trimmed.max(needed.unwrap_or(log_len).min(log_len));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_gets_nothing_if_the_next_entry_is_not_in_the_binlogs() {
        let mut partition = Partition { term: 3, ..Partition::default() };
        for index in 1..=40 {
            assert_eq!(partition.append(Entry::default()), index);
        }
        let first = partition.entries_after(PartitionId::new(1, 0), 0).unwrap();
        assert_eq!((first.pre_log_index, first.entries.len(), first.term), (0, 32, 3));
        partition.trim();
        assert_eq!(partition.append(Entry::default()), 41);
        assert_eq!(partition.entries_after(PartitionId::new(1, 0), 38), None);
        let last = partition.entries_after(PartitionId::new(1, 0), 40).unwrap();
        assert_eq!((last.pre_log_index, last.entries[0].log_index), (40, 41));
        assert_eq!(partition.entries_after(PartitionId::new(1, 0), 41), None);
        assert_eq!(partition.entries_after(PartitionId::new(1, 0), 50), None);
    }
}
