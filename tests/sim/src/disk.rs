//! A machine's disk: one log of records, of which a prefix is synced.
//!
//! A killed process loses nothing that it has written, as the page cache survives. A power cut loses unsynced records:
//! all of them, the last ones, or some in the middle, which makes the records behind them void. At a restart the
//! process writes the records that it finds again and syncs them before it sends anything (R24), so all of them are
//! synced then. If a synced record is found damaged, the later records of its partition are lost as well (R30). Beside
//! the log there are the truncated entries (`lost+found`, synced before the truncation). An image of the whole disk can
//! be taken, as of a virtual machine.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use stela_replica::epochs::Epochs;
use stela_replica::message::Stored;
use stela_types::ids::{Epoch, Offset, PartitionKey};

use super::random::Random;

/// Identifies a client's write: session and number (R32). It also serves as the value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Id {
    /// The client.
    pub session: u64,
    /// Its write.
    pub seq: u64,
}

/// An entry of the log. It never changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The epoch in which it was written.
    pub epoch: Epoch,
    /// The value.
    pub id: Id,
    /// The leader's commit offset at that time.
    pub commit: Offset,
}

/// A record of the shared log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Record {
    /// The next entry of a partition.
    Entry(PartitionKey, Offset, Entry),
    /// A replica begins to act in an epoch (R2).
    EpochStart(PartitionKey, Epoch),
    /// Entries beyond this offset are void.
    Truncate(PartitionKey, Offset),
    /// The disk holds nothing of the partition any more.
    Purge(PartitionKey),
}

/// The state of one partition after some prefix of the records.
#[derive(Clone, Default, Debug)]
pub struct Log {
    entries: Vec<Entry>,
    /// The highest epoch in which the replica acted.
    pub epoch: Epoch,
}

impl Log {
    /// The last entry.
    pub fn last(&self) -> Offset {
        Offset(self.entries.len() as u64)
    }

    /// The entry at an offset.
    pub fn entry(&self, offset: Offset) -> Option<&Entry> {
        self.entries.get(usize::try_from(offset.0.checked_sub(1)?).ok()?)
    }

    /// The epoch of the entry at an offset; 0 before the first.
    pub fn epoch_at(&self, offset: Offset) -> Epoch {
        self.entry(offset).map_or(Epoch(0), |e| e.epoch)
    }

    /// The entries from an offset on, with their offsets.
    pub fn from(&self, first: Offset) -> impl Iterator<Item = (Offset, Entry)> {
        let skipped = usize::try_from(first.0.max(1) - 1).unwrap_or(usize::MAX);
        self.entries.iter().enumerate().skip(skipped).map(|(at, e)| (Offset(at as u64 + 1), *e))
    }

    /// Epochs of the entries.
    pub fn epochs(&self) -> Epochs {
        let mut epochs = Epochs::default();
        let mut before = Epoch(0);
        for (offset, entry) in self.from(Offset(1)) {
            if entry.epoch != before {
                epochs.push(entry.epoch, offset);
                before = entry.epoch;
            }
        }
        epochs
    }

    /// The state from which a replica starts.
    pub fn stored(&self) -> Stored {
        let commit =
            self.entries.iter().map(|e| e.commit).max().unwrap_or_default().min(self.last());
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
                self.entries.push(entry);
                self.epoch = self.epoch.max(entry.epoch);
            }
            Record::EpochStart(_, epoch) => self.epoch = self.epoch.max(epoch),
            Record::Truncate(_, to) => {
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

/// The records that a power cut lost.
#[derive(Clone, Copy, Default, Debug)]
pub struct Torn {
    /// Records that are lost.
    pub lost: u64,
    /// Those of them that had reached the disk, behind one that had not.
    pub holes: u64,
}

/// A disk.
#[derive(Clone, Default)]
pub struct Disk {
    /// The number of synced records. `durable` contains all of them.
    synced: usize,
    /// The unsynced records.
    tail: VecDeque<Record>,
    written: Contents,
    durable: Contents,
    /// Truncated entries, with the writes that they contain.
    lost_found: BTreeSet<(PartitionKey, Id)>,
    /// Partitions with damaged synced records, which the next start finds.
    damaged: BTreeSet<PartitionKey>,
    /// The logs of copies that were deleted since the last check.
    deleted: Vec<(PartitionKey, Log)>,
    /// An entry was truncated that is not in `lost+found`.
    pub unsaved: bool,
    /// The disk is full and refuses writes.
    pub full: bool,
}

impl Disk {
    /// Writes one batch. Returns the end of the log, or `None` if the disk refuses.
    pub fn append(&mut self, batch: &[Record]) -> Option<usize> {
        if self.full {
            return None;
        }
        for record in batch {
            if let Record::Truncate(key, to) = record {
                self.unsaved |= !self.is_saved(*key, *to);
            }
            if let Record::Purge(key) = record {
                self.deleted.extend(self.written.remove(key).map(|log| (*key, log)));
            }
            self.written.entry(record.key()).or_default().apply(*record);
            self.tail.push_back(*record);
        }
        Some(self.end())
    }

    /// The end of the written records.
    pub fn end(&self) -> usize {
        self.synced + self.tail.len()
    }

    /// The end of the synced records.
    pub fn synced(&self) -> usize {
        self.synced
    }

    /// A sync that covered everything up to there has ended.
    pub fn sync(&mut self, to: usize) {
        while self.synced < to
            && let Some(record) = self.tail.pop_front()
        {
            self.durable.entry(record.key()).or_default().apply(record);
            self.synced += 1;
        }
    }

    /// The state of a partition after all written records.
    pub fn written(&self, key: PartitionKey) -> &Log {
        static NONE: Log = Log { entries: Vec::new(), epoch: Epoch(0) };
        self.written.get(&key).unwrap_or(&NONE)
    }

    /// The state of a partition after a power cut that loses all unsynced records.
    pub fn durable(&self, key: PartitionKey) -> &Log {
        static NONE: Log = Log { entries: Vec::new(), epoch: Epoch(0) };
        self.durable.get(&key).unwrap_or(&NONE)
    }

    /// Saves the entries beyond `to` to `lost+found`, synced (R4). A full disk saves nothing.
    pub fn save(&mut self, key: PartitionKey, to: Offset) {
        if !self.full {
            let cut: Vec<_> = self.written(key).from(to.next()).map(|(_, e)| (key, e.id)).collect();
            self.lost_found.extend(cut);
        }
    }

    fn is_saved(&self, key: PartitionKey, to: Offset) -> bool {
        self.written(key).from(to.next()).all(|(_, e)| self.has_saved(key, e.id))
    }

    /// Returns whether the write is in `lost+found`.
    pub fn has_saved(&self, key: PartitionKey, id: Id) -> bool {
        self.lost_found.contains(&(key, id))
    }

    /// Returns whether the write is in the log or in `lost+found`.
    pub fn keeps(&self, key: PartitionKey, id: Id) -> bool {
        self.has_saved(key, id) || self.written(key).from(Offset(1)).any(|(_, e)| e.id == id)
    }

    /// The logs of copies that were deleted since the last call.
    pub fn take_deleted(&mut self) -> Vec<(PartitionKey, Log)> {
        std::mem::take(&mut self.deleted)
    }

    /// Cuts the power.
    pub fn cut(&mut self, random: &mut Random) -> Torn {
        let unsynced = self.tail.len();
        let (kept, holes) = match random.below(10) {
            0..=5 => (0, 0),
            6 | 7 => (random.index(unsynced + 1), 0),
            _ => {
                let there: Vec<bool> = (0..unsynced).map(|_| random.chance(600)).collect();
                let kept = there.iter().position(|there| !there).unwrap_or(unsynced);
                (kept, there[kept..].iter().filter(|there| **there).count())
            }
        };
        self.tail.truncate(kept);
        self.recover();
        self.written = self.durable.clone();
        Torn { lost: (unsynced - kept) as u64, holes: holes as u64 }
    }

    /// A process starts: it writes what it finds again, and syncs it before it sends anything (R24).
    pub fn recover(&mut self) {
        self.sync(self.end());
    }

    /// Damages a synced entry, which also loses the later entries of its partition. Returns the partition.
    pub fn damage(&mut self, random: &mut Random) -> Option<PartitionKey> {
        let logs: Vec<_> = self.durable.iter().filter(|(_, log)| log.last().0 > 0).collect();
        let (key, log) = random.pick(&logs)?;
        let (key, kept) = (**key, random.below(log.last().0));
        for contents in [&mut self.durable, &mut self.written] {
            contents.entry(key).or_default().apply(Record::Truncate(key, Offset(kept)));
        }
        self.damaged.insert(key);
        Some(key)
    }

    /// A record of the partition is found to be damaged while the process runs.
    pub fn find_damage(&mut self, key: PartitionKey) {
        self.damaged.insert(key);
    }

    /// Returns whether the partition is known to be damaged.
    pub fn is_damaged(&self, key: PartitionKey) -> bool {
        self.damaged.contains(&key)
    }

    /// The damaged partitions.
    pub fn damaged(&self) -> Vec<PartitionKey> {
        self.damaged.iter().copied().collect()
    }

    /// Replaces a damaged copy by an empty one. The readable entries are kept, as the leader may not have all of them.
    pub fn rebuild(&mut self, key: PartitionKey) -> Option<usize> {
        self.save(key, Offset(0));
        let end = self.append(&[Record::Purge(key)])?;
        self.damaged.remove(&key);
        Some(end)
    }

    /// The disk after a power cut that loses all unsynced records.
    pub fn image(&self) -> Self {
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
        PartitionKey { tid: stela_types::ids::TableId(1), pid: stela_types::ids::PartitionId(0) };

    fn entry(epoch: u64, seq: u64) -> Entry {
        Entry { epoch: Epoch(epoch), id: Id { session: 1, seq }, commit: Offset(0) }
    }

    #[test]
    fn a_power_cut_loses_the_unsynced_and_nothing_else() {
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
            assert!(disk.unsaved, "the cut entry is in no lost+found");
            let torn = disk.cut(&mut Random::new(seed));
            assert!(torn.holes < torn.lost.max(1), "{torn:?}");
            assert_eq!(disk.written(KEY).last(), Offset(if torn.lost == 1 { 2 } else { 1 }));
            assert_eq!(disk.durable(KEY).last(), disk.written(KEY).last());
            assert_eq!(disk.synced(), disk.end());
        }
    }

    #[test]
    fn damage_takes_the_rest_of_its_partition_and_an_image_is_the_synced_part() {
        let mut disk = Disk::default();
        let batch: Vec<_> = (1..=5).map(|n| Record::Entry(KEY, Offset(n), entry(1, n))).collect();
        disk.append(&batch[..4]).unwrap();
        disk.sync(4);
        disk.append(&batch[4..]).unwrap();
        let mut image = disk.image();
        assert_eq!((image.written(KEY).last(), image.end()), (Offset(4), 4));
        assert_eq!(image.damage(&mut Random::new(1)), Some(KEY));
        assert!(image.is_damaged(KEY) && image.written(KEY).last() < Offset(4));
        assert_eq!(disk.written(KEY).last(), Offset(5));
        image.rebuild(KEY).unwrap();
        assert!(!image.is_damaged(KEY) && image.written(KEY).last() == Offset(0));
    }

    #[test]
    fn a_full_disk_changes_nothing() {
        let mut disk = Disk { full: true, ..Default::default() };
        assert_eq!(disk.append(&[Record::EpochStart(KEY, Epoch(1))]), None);
        assert_eq!(disk.end(), 0);
    }
}
