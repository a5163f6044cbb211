//! A partition on a tablet: its log, and how far each replica is.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::binlog::binlog;
use stela_openmldb::PartitionId;
use stela_openmldb::entry::{DELETE, Entry};
use stela_openmldb::push::messages::AppendEntries;

/// The file of the newest snapshot.
pub(crate) const SNAPSHOT: &str = "202601020304.sdb";
/// The most entries in one call.
const BATCH: usize = 32;

#[derive(Default)]
pub(crate) struct Partition {
    pub(crate) term: u64,
    pub(crate) leads: bool,
    /// All entries that there ever were. Entry *n* is at *n* - 1.
    pub(crate) log: Vec<Entry>,
    /// How many of them are not in the binlogs any more.
    pub(crate) trimmed: usize,
    /// How many of them the snapshot covers.
    pub(crate) snapshot: usize,
    /// How many of them `TRUNCATE` has made void.
    pub(crate) emptied: usize,
    /// The term in `table_meta.txt`, which a restart brings back.
    pub(crate) meta_term: u64,
    pub(crate) is_loading: bool,
    /// The deleted rows that still count until a garbage collection.
    pub(crate) garbage: u64,
    pub(crate) counts_garbage: bool,
    pub(crate) replicas: Vec<Replica>,
    /// `table_meta.txt`
    pub(crate) meta: String,
    /// It makes no snapshots.
    pub(crate) paused: bool,
    /// A snapshot is on its way.
    pub(crate) sending: bool,
}

pub(crate) struct Replica {
    pub(crate) address: String,
    /// The last log index that it has, once it has answered the first question.
    pub(crate) has: Arc<Mutex<Option<u64>>>,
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
        self.garbage += if is_deletion { (before - self.rows().len()) as u64 } else { 0 };
        index
    }

    /// The entries to send to a replica that has those up to `has`; `None`: there is nothing that can be sent. That is so,
    /// without an error, if the next entry is not in the binlogs any more. A tablet keeps the file with the last trimmed entry.
    pub(crate) fn behind(
        &self,
        PartitionId { tid, pid }: PartitionId,
        has: u64,
    ) -> Option<AppendEntries> {
        let from = usize::try_from(has)
            .ok()
            .filter(|from| *from + 1 >= self.trimmed && !self.is_loading)?;
        let entries = self.log.get(from..)?;
        let entries = entries[..entries.len().min(BATCH)].to_vec();
        let request = AppendEntries { pre_log_index: has, entries, tid, pid, term: self.term };
        (!request.entries.is_empty()).then_some(request)
    }

    /// The puts among the first `count` entries that have not been deleted.
    pub(crate) fn standing(&self, count: usize) -> Vec<Entry> {
        let mut standing: Vec<Entry> = Vec::new();
        for entry in &self.log[self.emptied.min(count)..count] {
            if entry.method == Some(DELETE) {
                standing.retain(|put| put.dimensions != entry.dimensions);
            } else {
                standing.push(entry.clone());
            }
        }
        standing
    }

    /// The rows of the first index.
    pub(crate) fn rows(&self) -> Vec<Entry> {
        let mut rows = self.standing(self.log.len());
        rows.retain(|put| put.dimensions.iter().any(|dimension| dimension.index == 0));
        rows
    }

    /// The last log index, as the tablet reports it.
    pub(crate) fn offset(&self) -> u64 {
        if self.is_loading { 0 } else { self.log.len() as u64 }
    }

    /// The files of its newest snapshot, which covers what is not in the binlogs any more. The last one comes last.
    pub(crate) fn files(&self) -> Vec<(&'static str, Vec<u8>)> {
        let mut files = vec![("table_meta.txt", self.meta.clone().into_bytes())];
        if self.snapshot > 0 {
            let standing = self.standing(self.snapshot);
            let manifest = format!(
                "offset: {}\nname: \"{SNAPSHOT}\"\ncount: {}\nterm: {}\n",
                self.snapshot,
                standing.len(),
                self.log[self.snapshot - 1].term
            );
            files.push((SNAPSHOT, binlog(&standing)));
            files.push(("MANIFEST", manifest.into_bytes()));
        }
        files
    }

    /// Forgets the binlogs that a snapshot has replaced and that no replica needs.
    pub(crate) fn trim(&mut self) {
        let needed = self.replicas.iter().map(|replica| replica.has.lock().unwrap_or(0));
        let needed = needed.min().and_then(|has| usize::try_from(has).ok());
        let all = self.log.len();
        self.snapshot = all;
        self.trimmed = self.trimmed.max(needed.unwrap_or(all).min(all));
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
        let first = partition.behind(PartitionId::new(1, 0), 0).unwrap();
        assert_eq!((first.pre_log_index, first.entries.len(), first.term), (0, 32, 3));
        partition.trim();
        assert_eq!(partition.append(Entry::default()), 41);
        assert_eq!(partition.behind(PartitionId::new(1, 0), 38), None);
        let last = partition.behind(PartitionId::new(1, 0), 40).unwrap();
        assert_eq!((last.pre_log_index, last.entries[0].log_index), (40, 41));
        assert_eq!(partition.behind(PartitionId::new(1, 0), 41), None);
        assert_eq!(partition.behind(PartitionId::new(1, 0), 50), None);
    }
}
