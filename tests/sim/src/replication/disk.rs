//! A simulated disk, which holds one log of records with a synced prefix.
//!
//! A killed process loses nothing that it has written, because the page cache survives. A power cut loses unsynced
//! records: all of them, a suffix, or some in the middle, which invalidates the records after the gap. On restart, the
//! process rewrites and syncs the records that it recovers before it sends anything (R24). If a synced record is
//! corrupt, the later records of the same partition are lost too (R30).
//!
//! The disk also holds `lost+found`, where entries are saved and synced before they are truncated. The entire disk can
//! be snapshotted, like the disk of a virtual machine.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use stela_replica::epochs::Epochs;
use stela_replica::message::Stored;
use stela_types::ids::{Epoch, Offset, PartitionId, PartitionKey};
use stela_types::split::KeySpace;

use crate::random::Random;

/// Identifies a client's write by session and sequence number, so that retries can be deduplicated (R32). The id also
/// serves as the written value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WriteId {
    /// The client's session.
    pub session: u64,
    /// The sequence number of the write within the session.
    pub seq: u64,
}

/// A row of a table that splits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Row {
    /// The key, which determines the partition.
    pub key: [u8; 1],
    /// A unique value, which the row keeps when it is rerouted under another request id.
    pub value: u64,
}

/// The effect of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// A write without a key.
    Keyless,
    /// A write of a row.
    Row(Row),
    /// The split of this key space (S4).
    Split(KeySpace),
}

/// An immutable log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The epoch in which the entry was written.
    pub epoch: Epoch,
    /// The id of the write, which is also its value.
    pub id: WriteId,
    /// The leader's commit offset when it wrote the entry.
    pub commit: Offset,
    /// The effect of the entry.
    pub change: Change,
}

/// A record of the shared log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Record {
    /// The next entry of a partition.
    Entry(PartitionKey, Offset, Entry),
    /// The start of an epoch, which a replica must store before it sends any message in that epoch (R2).
    EpochStart(PartitionKey, Epoch),
    /// A truncation, which discards the entries after this offset.
    Truncate(PartitionKey, Offset),
    /// The deletion of all data of the partition.
    Purge(PartitionKey),
}

/// The state of one partition after some prefix of the records.
#[derive(Clone, Default, Debug)]
pub struct Log {
    entries: Vec<Entry>,
    /// The split entries among them, including those that a child has inherited.
    splits: Vec<(Offset, KeySpace)>,
    /// The last entry that came with a seed, and therefore counts as committed.
    seeded: Offset,
    /// The highest epoch in which the replica has participated.
    pub epoch: Epoch,
}

/// The log of a partition without records.
static EMPTY_LOG: Log =
    Log { entries: Vec::new(), splits: Vec::new(), seeded: Offset(0), epoch: Epoch(0) };

impl Log {
    /// Returns the offset of the last entry, or 0 if the log is empty.
    pub fn last(&self) -> Offset {
        Offset(self.entries.len() as u64)
    }

    /// Returns the entry at an offset. Offsets start at 1.
    pub fn entry(&self, offset: Offset) -> Option<&Entry> {
        self.entries.get(usize::try_from(offset.0.checked_sub(1)?).ok()?)
    }

    /// Returns the epoch of the entry at an offset, or 0 if there is no such entry.
    pub fn epoch_at(&self, offset: Offset) -> Epoch {
        self.entry(offset).map_or(Epoch(0), |entry| entry.epoch)
    }

    /// Iterates over the entries from `first` on, with their offsets.
    pub fn entries_from(&self, first: Offset) -> impl Iterator<Item = (Offset, Entry)> {
        let skipped = usize::try_from(first.0.max(1) - 1).unwrap_or(usize::MAX);
        self.entries
            .iter()
            .enumerate()
            .skip(skipped)
            .map(|(index, entry)| (Offset(index as u64 + 1), *entry))
    }

    /// Returns the epoch history of the log.
    pub fn epochs(&self) -> Epochs {
        let mut epochs = Epochs::default();
        let mut previous = Epoch(0);
        for (offset, entry) in self.entries_from(Offset(1)) {
            if entry.epoch != previous {
                epochs.push(entry.epoch, offset);
                previous = entry.epoch;
            }
        }
        epochs
    }

    /// Returns the keys that a partition which began with `first` has after the entry at `offset`.
    pub fn key_space_at(&self, first: KeySpace, offset: Offset) -> KeySpace {
        let applied =
            self.splits.iter().filter(|(at, parent)| *at <= offset && parent.pid == first.pid);
        applied.map(|(_, parent)| parent.kept_half()).fold(first, KeySpace::max)
    }

    /// Returns the last offset before the partition's first split entry, or the end of the log if it has none.
    pub fn last_before_split(&self, pid: PartitionId) -> Offset {
        let split = self.splits.iter().find(|(_, parent)| parent.pid == pid);
        split.map_or(self.last(), |(offset, _)| Offset(offset.0 - 1))
    }

    /// Returns the recovered state from which a replica core starts.
    pub fn stored(&self) -> Stored {
        let commit = self
            .entries
            .iter()
            .map(|entry| entry.commit)
            .fold(self.seeded, Offset::max)
            .min(self.last());
        Stored {
            epoch: self.epoch,
            epochs: self.epochs(),
            last: self.last(),
            commit,
            ..Stored::default()
        }
    }

    fn apply(&mut self, record: Record) {
        match record {
            Record::Entry(_, offset, entry) => {
                debug_assert_eq!(offset, self.last().next());
                if let Change::Split(parent) = entry.change {
                    self.splits.push((offset, parent));
                }
                self.entries.push(entry);
                self.epoch = self.epoch.max(entry.epoch);
            }
            Record::EpochStart(_, epoch) => self.epoch = self.epoch.max(epoch),
            Record::Truncate(_, to) => {
                self.splits.retain(|(offset, _)| *offset <= to);
                self.seeded = self.seeded.min(to);
                self.entries.truncate(usize::try_from(to.0).unwrap_or(usize::MAX))
            }
            Record::Purge(_) => *self = Self::default(),
        }
    }
}

impl Record {
    fn key(&self) -> PartitionKey {
        match self {
            Self::Entry(key, ..)
            | Self::EpochStart(key, _)
            | Self::Truncate(key, _)
            | Self::Purge(key) => *key,
        }
    }
}

/// The state of all partitions after some prefix of the records.
pub type Contents = BTreeMap<PartitionKey, Log>;

/// The number of records that a power cut lost.
#[derive(Clone, Copy, Default, Debug)]
pub struct PowerCutLoss {
    /// The total number of lost records.
    pub lost: u64,
    /// The number of lost records that had reached the disk, but followed a record that had not.
    pub after_gap: u64,
}

/// The disk of one machine.
#[derive(Clone, Default)]
pub struct Disk {
    /// The number of synced records, all of which have been applied to `durable`.
    synced: usize,
    /// The unsynced records.
    tail: VecDeque<Record>,
    written: Contents,
    durable: Contents,
    /// The ids of the writes that were saved to `lost+found`.
    lost_found: BTreeSet<(PartitionKey, WriteId)>,
    /// The partitions with corrupt synced records, which the next process detects at startup.
    corrupt: BTreeSet<PartitionKey>,
    /// The logs of the replicas that were deleted since the last check.
    deleted: Vec<(PartitionKey, Log)>,
    /// Whether an entry was truncated without being saved to `lost+found`.
    pub truncated_unsaved: bool,
    /// Whether the disk is full and rejects writes.
    pub full: bool,
}

impl Disk {
    /// Appends one batch. Returns the new end of the log, or `None` if the disk is full.
    pub fn append(&mut self, batch: &[Record]) -> Option<usize> {
        if self.full {
            return None;
        }

        for record in batch {
            if let Record::Truncate(key, to) = record {
                self.truncated_unsaved |= !self.is_tail_saved(*key, *to);
            }
            if let Record::Purge(key) = record {
                self.deleted.extend(self.written.remove(key).map(|log| (*key, log)));
            }
            self.written.entry(record.key()).or_default().apply(*record);
            self.tail.push_back(*record);
        }
        Some(self.end())
    }

    /// Returns the position after the last written record.
    pub fn end(&self) -> usize {
        self.synced + self.tail.len()
    }

    /// Returns the position after the last synced record.
    pub fn synced(&self) -> usize {
        self.synced
    }

    /// Makes the records up to position `to` durable.
    pub fn sync(&mut self, to: usize) {
        while self.synced < to
            && let Some(record) = self.tail.pop_front()
        {
            self.durable.entry(record.key()).or_default().apply(record);
            self.synced += 1;
        }
    }

    /// Returns the log of a partition, including its unsynced records.
    pub fn written(&self, key: PartitionKey) -> &Log {
        self.written.get(&key).unwrap_or(&EMPTY_LOG)
    }

    /// Returns the log of a partition as it would be after losing all unsynced records.
    pub fn durable(&self, key: PartitionKey) -> &Log {
        self.durable.get(&key).unwrap_or(&EMPTY_LOG)
    }

    /// Durably saves the entries after `to` to `lost+found`, as required before a truncation (R4). Does nothing if the
    /// disk is full.
    pub fn save_tail(&mut self, key: PartitionKey, to: Offset) {
        if !self.full {
            let tail: Vec<_> = self
                .written(key)
                .entries_from(to.next())
                .map(|(_, entry)| (key, entry.id))
                .collect();
            self.lost_found.extend(tail);
        }
    }

    fn is_tail_saved(&self, key: PartitionKey, to: Offset) -> bool {
        self.written(key).entries_from(to.next()).all(|(_, entry)| self.has_saved(key, entry.id))
    }

    /// Returns whether the write is in `lost+found`.
    pub fn has_saved(&self, key: PartitionKey, id: WriteId) -> bool {
        self.lost_found.contains(&(key, id))
    }

    /// Returns whether the write is in the log or in `lost+found`.
    pub fn contains_write(&self, key: PartitionKey, id: WriteId) -> bool {
        self.has_saved(key, id)
            || self.written(key).entries_from(Offset(1)).any(|(_, entry)| entry.id == id)
    }

    /// Takes the logs of the replicas that were deleted since the last call.
    pub fn take_deleted(&mut self) -> Vec<(PartitionKey, Log)> {
        std::mem::take(&mut self.deleted)
    }

    /// Simulates a power cut, which loses a random portion of the unsynced records.
    pub fn power_cut(&mut self, random: &mut Random) -> PowerCutLoss {
        let unsynced = self.tail.len();
        let (kept, after_gap) = match random.below(10) {
            0..=5 => (0, 0),
            6 | 7 => (random.index(unsynced + 1), 0),
            _ => {
                let on_disk: Vec<bool> = (0..unsynced).map(|_| random.chance(600)).collect();
                let kept = on_disk.iter().position(|on_disk| !on_disk).unwrap_or(unsynced);
                (kept, on_disk[kept..].iter().filter(|on_disk| **on_disk).count())
            }
        };

        self.tail.truncate(kept);
        self.recover();
        self.written = self.durable.clone();
        PowerCutLoss { lost: (unsynced - kept) as u64, after_gap: after_gap as u64 }
    }

    /// Syncs all written records, as a starting process does before it sends anything (R24).
    pub fn recover(&mut self) {
        self.sync(self.end());
    }

    /// Corrupts a random synced entry, which also loses the later entries of its partition. Returns the partition, or
    /// `None` if no entry is synced.
    pub fn corrupt_random_entry(&mut self, random: &mut Random) -> Option<PartitionKey> {
        let logs: Vec<_> = self.durable.iter().filter(|(_, log)| log.last().0 > 0).collect();
        let (key, log) = random.pick(&logs)?;
        let key = **key;
        let kept = random.below(log.last().0);

        for contents in [&mut self.durable, &mut self.written] {
            contents.entry(key).or_default().apply(Record::Truncate(key, Offset(kept)));
        }
        self.corrupt.insert(key);
        Some(key)
    }

    /// Marks a partition as corrupt, as when a running process finds a bad record.
    pub fn mark_corrupt(&mut self, key: PartitionKey) {
        self.corrupt.insert(key);
    }

    /// Returns whether the partition is known to be corrupt.
    pub fn is_corrupt(&self, key: PartitionKey) -> bool {
        self.corrupt.contains(&key)
    }

    /// Returns the partitions that are known to be corrupt.
    pub fn corrupt_partitions(&self) -> Vec<PartitionKey> {
        self.corrupt.iter().copied().collect()
    }

    /// Replaces a corrupt replica with an empty one. The readable entries are saved to `lost+found` first, because the
    /// leader may lack some of them. Returns the new end of the log, or `None` if the disk is full.
    pub fn rebuild(&mut self, key: PartitionKey) -> Option<usize> {
        self.save_tail(key, Offset(0));
        let end = self.append(&[Record::Purge(key)])?;
        self.corrupt.remove(&key);
        Some(end)
    }

    /// Durably starts the log of `child` with the entries of `parent` up to `base`. Returns `false` if the disk is
    /// full, or if the deletion of an earlier replica is not synced yet.
    pub fn seed(&mut self, child: PartitionKey, parent: PartitionKey, base: Offset) -> bool {
        if self.full || self.tail.iter().any(|record| record.key() == child) {
            return false;
        }

        let mut log = self.written(parent).clone();
        log.apply(Record::Truncate(child, base));
        log.seeded = base;
        log.epoch = log.epoch_at(base);

        self.durable.insert(child, log.clone());
        self.written.insert(child, log);
        true
    }

    /// Returns a snapshot of the disk that contains only the synced records.
    pub fn snapshot(&self) -> Self {
        Self {
            synced: self.synced,
            tail: VecDeque::new(),
            written: self.durable.clone(),
            full: false,
            deleted: Vec::new(),
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: PartitionKey =
        PartitionKey { tid: stela_types::ids::TableId(1), pid: PartitionId(0) };

    fn entry(epoch: u64, seq: u64) -> Entry {
        Entry {
            epoch: Epoch(epoch),
            id: WriteId { session: 1, seq },
            commit: Offset(0),
            change: Change::Keyless,
        }
    }

    #[test]
    fn power_cut_loses_only_unsynced_records() {
        for seed in 0..50 {
            let mut disk = Disk::default();
            disk.append(&[
                Record::EpochStart(KEY, Epoch(1)),
                Record::Entry(KEY, Offset(1), entry(1, 1)),
            ])
            .unwrap();
            disk.sync(disk.end());
            disk.append(&[
                Record::Entry(KEY, Offset(2), entry(1, 2)),
                Record::Truncate(KEY, Offset(1)),
            ])
            .unwrap();
            assert_eq!(disk.written(KEY).last(), Offset(1));
            assert!(disk.truncated_unsaved, "the truncated entry was not saved to lost+found");
            let loss = disk.power_cut(&mut Random::new(seed));
            assert!(loss.after_gap < loss.lost.max(1), "{loss:?}");
            assert_eq!(disk.written(KEY).last(), Offset(if loss.lost == 1 { 2 } else { 1 }));
            assert_eq!(disk.durable(KEY).last(), disk.written(KEY).last());
            assert_eq!(disk.synced(), disk.end());
        }
    }

    #[test]
    fn snapshot_holds_synced_records_and_corruption_loses_later_entries() {
        let mut disk = Disk::default();
        let batch: Vec<_> = (1..=5).map(|n| Record::Entry(KEY, Offset(n), entry(1, n))).collect();
        disk.append(&batch[..4]).unwrap();
        disk.sync(4);
        disk.append(&batch[4..]).unwrap();

        let mut snapshot = disk.snapshot();
        assert_eq!((snapshot.written(KEY).last(), snapshot.end()), (Offset(4), 4));

        assert_eq!(snapshot.corrupt_random_entry(&mut Random::new(1)), Some(KEY));
        assert!(snapshot.is_corrupt(KEY) && snapshot.written(KEY).last() < Offset(4));
        assert_eq!(disk.written(KEY).last(), Offset(5));

        snapshot.rebuild(KEY).unwrap();
        assert!(!snapshot.is_corrupt(KEY) && snapshot.written(KEY).last() == Offset(0));
    }

    #[test]
    fn full_disk_rejects_appends() {
        let mut disk = Disk { full: true, ..Default::default() };
        assert_eq!(disk.append(&[Record::EpochStart(KEY, Epoch(1))]), None);
        assert_eq!(disk.end(), 0);
    }
}
