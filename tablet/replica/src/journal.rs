//! Tracks what a replica has written to its log, and how much of that is on disk.
//!
//! Invariants: offsets have no gaps. Write numbers are never reused within a process. An entry counts as synced only
//! when its write, or a later one, is reported as synced. [`Journal::is_settled`] is false until the latest epoch
//! record and truncation are synced (R2, R4), regardless of the table's `sync` option.

use std::collections::VecDeque;

use stela_types::eligibility::EntryId;
use stela_types::ids::{Epoch, Offset};
use stela_types::schema::Sync;

use crate::epochs::Epochs;
use crate::invariant::invariant;
use crate::message::{Stored, Write};
use crate::mutations::Mutations;

/// The state of one replica's log, as far as decisions depend on it.
#[derive(Clone, Debug)]
pub(crate) struct Journal {
    epoch: Epoch,
    epochs: Epochs,
    last: Offset,
    /// The number of the latest write.
    written: Write,
    /// The latest write that is known to be synced.
    synced_write: Write,
    /// The write of the latest epoch record or truncation.
    control_write: Write,
    /// The last entry that is known to be synced.
    synced: Offset,
    /// The writes that are not known to be synced, each with the offset of its last entry.
    unsynced: VecDeque<(Write, Offset)>,
}

impl Journal {
    /// Creates the journal from the state of the log on disk.
    pub(crate) fn new(stored: Stored) -> Self {
        let Stored { epoch, epochs, last, written, .. } = stored;

        // Recovery has synced the log at process start. A core that is rebuilt later must wait for the next sync.
        let (synced, unsynced) = match written {
            Write(0) => (last, VecDeque::new()),
            written => (Offset(0), VecDeque::from([(written, last)])),
        };

        Self {
            epoch,
            epochs,
            last,
            written,
            synced_write: Write(0),
            control_write: written,
            synced,
            unsynced,
        }
    }

    /// Asserts that nothing counts as synced or pending without having been written.
    pub(crate) fn check_invariants(&self) {
        invariant!(self.synced <= self.last, "the synced offset is after the end of the log");
        invariant!(self.control_write <= self.written, "the awaited record was never written");

        if let Some((write, offset)) = self.unsynced.back() {
            invariant!(*write <= self.written, "a pending write was never made");
            invariant!(*offset <= self.last, "a pending write ends after the end of the log");
            invariant!(*offset >= self.synced, "an entry is synced before an earlier write");
        }
    }

    /// The highest epoch that is stored, or is being stored.
    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The epochs of the entries.
    pub(crate) fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    /// The offset of the last entry.
    pub(crate) fn last(&self) -> Offset {
        self.last
    }

    /// Returns the ID of the entry at `offset`, which must not be after the end of the log.
    pub(crate) fn entry_at(&self, offset: Offset) -> EntryId {
        invariant!(offset <= self.last, "entry {offset} is after the end of the log");

        EntryId { epoch: self.epochs.epoch_at(offset), offset }
    }

    /// Returns whether the log contains the entry.
    pub(crate) fn contains(&self, entry: EntryId) -> bool {
        entry.offset <= self.last && self.entry_at(entry.offset) == entry
    }

    /// Returns the last offset that is as durable as the table's `sync` option requires: synced, or merely written.
    pub(crate) fn durable_offset<V: Mutations>(&self, sync: Sync) -> Offset {
        match sync {
            Sync::Commit if !V::ack_before_sync() => self.synced,
            _ => self.last,
        }
    }

    /// Whether the epoch and the last truncation are on disk, so that messages may be sent in that epoch.
    pub(crate) fn is_settled(&self) -> bool {
        self.synced_write >= self.control_write
    }

    /// Enters an epoch. Returns the write number of its record.
    pub(crate) fn store_epoch(&mut self, epoch: Epoch) -> Write {
        self.epoch = self.epoch.max(epoch);
        self.control_write = self.next_write();
        self.control_write
    }

    /// Truncates the entries after `to`. Returns the write number of the truncation record.
    pub(crate) fn truncate(&mut self, to: Offset) -> Write {
        invariant!(to <= self.last, "cannot truncate to {to}, after the end of the log");

        self.discard_after(to);
        self.control_write = self.next_write();
        self.control_write
    }

    /// Adds the next entry, in a write of its own.
    pub(crate) fn append(&mut self, epoch: Epoch) -> Write {
        self.append_all([epoch].into_iter())
    }

    /// Adds the next entries, in one write.
    pub(crate) fn append_all(&mut self, epochs: impl Iterator<Item = Epoch>) -> Write {
        for epoch in epochs {
            invariant!(
                epoch <= self.epoch,
                "an entry of epoch {epoch} precedes that epoch's record"
            );
            self.last = self.last.next();
            self.epochs.appended(epoch, self.last);
        }

        let write = self.next_write();
        self.unsynced.push_back((write, self.last));
        write
    }

    /// Removes the last entry, which the log has rejected.
    pub(crate) fn revoke(&mut self, write: Write, offset: Offset) {
        invariant!(offset == self.last, "writes are revoked from the end");
        if offset == self.last
            && self.unsynced.back().is_some_and(|(pending_write, _)| *pending_write == write)
        {
            self.unsynced.pop_back();
            self.discard_after(Offset(offset.0.saturating_sub(1)));
        }
    }

    /// Records that all writes up to `write` are synced.
    pub(crate) fn mark_synced(&mut self, write: Write) {
        self.synced_write = self.synced_write.max(write);
        while let Some(&(pending_write, offset)) = self.unsynced.front()
            && pending_write <= write
        {
            self.synced = self.synced.max(offset);
            self.unsynced.pop_front();
        }
    }

    /// Forgets the entries after `to`, so that a later sync of their writes does not count them as durable.
    fn discard_after(&mut self, to: Offset) {
        self.last = self.last.min(to);
        self.epochs.truncate(self.last);
        self.synced = self.synced.min(self.last);
        for (_, offset) in &mut self.unsynced {
            *offset = self.last.min(*offset);
        }
    }

    /// Returns the number of the latest write.
    #[cfg(test)]
    pub(crate) fn written(&self) -> Write {
        self.written
    }

    fn next_write(&mut self) -> Write {
        self.written = Write(self.written.0 + 1);
        self.written
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutations::NoMutations;

    fn journal(written: u64) -> Journal {
        let epochs = [(Epoch(1), Offset(1))].into_iter().collect();
        Journal::new(Stored {
            epoch: Epoch(2),
            epochs,
            last: Offset(3),
            written: Write(written),
            ..Stored::default()
        })
    }

    fn stable(journal: &Journal) -> (u64, u64) {
        (
            journal.durable_offset::<NoMutations>(Sync::Commit).0,
            journal.durable_offset::<NoMutations>(Sync::Interval(10)).0,
        )
    }

    #[test]
    fn entries_are_durable_once_synced() {
        let mut j = journal(0);
        assert_eq!(stable(&j), (3, 3));
        let first = j.append(Epoch(1));
        let second = j.append_all([Epoch(2), Epoch(2)].into_iter());
        assert_eq!(stable(&j), (3, 6));
        assert_eq!(j.epochs().epoch_at(Offset(5)), Epoch(2));
        j.mark_synced(first);
        assert_eq!(stable(&j), (4, 6));
        j.mark_synced(second);
        assert_eq!(stable(&j), (6, 6));
    }

    #[test]
    fn truncation_waits_for_its_sync_and_removed_entries_are_never_durable() {
        let mut journal = journal(0);
        let before = journal.append_all([Epoch(1), Epoch(1)].into_iter());
        let truncate = journal.truncate(Offset(4));
        let after = journal.append(Epoch(2));
        assert!(!journal.is_settled());

        journal.mark_synced(before);
        assert_eq!(stable(&journal), (4, 5));
        assert!(!journal.is_settled());

        journal.mark_synced(truncate);
        assert!(journal.is_settled());
        assert_eq!(stable(&journal), (4, 5));

        journal.mark_synced(after);
        assert_eq!(stable(&journal), (5, 5));
    }

    #[test]
    fn revoked_writes_leave_nothing_behind() {
        let mut j = journal(0);
        let first = j.append(Epoch(2));
        let second = j.append(Epoch(2));
        j.revoke(second, Offset(5));
        j.revoke(first, Offset(4));
        assert_eq!((j.last(), j.epochs().last()), (Offset(3), Some((Epoch(1), Offset(1)))));
        let third = j.append(Epoch(2));
        assert!(third > second, "numbers are not used again");
        j.mark_synced(third);
        assert_eq!(stable(&j), (4, 4));
    }

    /// When a core is rebuilt after a failed write, the previous core's writes may not be synced yet.
    #[test]
    fn write_numbers_continue_after_a_core_restart() {
        let mut j = journal(7);
        assert_eq!(stable(&j), (0, 3));
        assert!(!j.is_settled());
        let next = j.store_epoch(Epoch(2));
        assert_eq!(next, Write(8));
        j.mark_synced(Write(7));
        assert_eq!(stable(&j), (3, 3));
        assert!(!j.is_settled());
        j.mark_synced(next);
        assert!(j.is_settled());
    }
}
