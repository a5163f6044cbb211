//! Reads the rows of a file one [`ReplayBuffer`] at a time, and replays the table's later saved entries over each buffer.
//!
//! The replay follows the file's partition to the end of its longest save, and then each child that split off on the
//! way. The keys of these partitions are disjoint after a split, so their order does not matter. The saves of later
//! failures come last.

use std::collections::{HashMap, VecDeque};

use anyhow::Result;
use stela_engine::entry::hash;
use stela_proto::tablet::{LostEntry, LostFile, LostKind, LostRow, LostSplit};
use stela_types::ids::PartitionId;
use stela_types::split::KeySpace;

use super::file::{Pages, SavedFile};
use super::replay::{IndexEntry, ReplayBuffer, SavedRow};
use super::saves::{Save, is_same_table};

/// The size of a buffer. In a snapshot, it also takes all further rows with the key and time of its last one.
const BUFFER_BYTES: usize = 128 << 20;

/// A split, and the file of the parent that has it.
type Split<'a> = (&'a LostFile, LostSplit);

/// A reader of the rows of one file.
pub(super) struct RowReader<'a> {
    file: &'a SavedFile,
    pages: Pages<'a>,
    unread: VecDeque<LostRow>,
    /// The number of rows in the previous buffers.
    rows_before: usize,
    /// Whether a compare-and-put with an unknown outcome counts as successful.
    assumes_success: bool,
}

impl<'a> RowReader<'a> {
    pub(super) fn new(file: &'a SavedFile, assumes_success: bool) -> Result<Self> {
        let pages = file.pages()?;
        Ok(Self { file, pages, unread: VecDeque::new(), rows_before: 0, assumes_success })
    }

    /// Returns a note if some of the rows so far were unreadable.
    pub(super) fn damage_note(&self) -> Option<String> {
        (!self.pages.damage.is_empty()).then(|| self.file.damage_note(&self.pages.damage))
    }

    /// Returns the next rows, or `None` at the end of the file.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<SavedRow>>> {
        let mut buffer = self.fill_buffer().await?;
        if buffer.len() == 0 {
            return Ok(None);
        }

        // The rows of a snapshot or a run were stored before any tail begins.
        if !self.file.is_tail() {
            for position in 0..buffer.len() {
                buffer.store(position);
            }
        }

        let mut replayed = Vec::new();
        let mut children = self.replay_own_partition(&mut replayed, &mut buffer).await?;
        while let Some((parent, split)) = children.pop() {
            children.extend(self.replay_child(parent, split, &mut replayed, &mut buffer).await?);
        }
        self.replay_later_saves(&replayed, &mut buffer).await?;

        self.rows_before += buffer.len();
        Ok(Some(buffer.finish()))
    }

    async fn fill_buffer(&mut self) -> Result<ReplayBuffer<'a>> {
        let mut buffer = ReplayBuffer::new(&self.file.table);
        let mut previous = Vec::new();
        loop {
            let Some(row) = self.unread.pop_front() else {
                let Some(entries) = self.pages.next().await? else { return Ok(buffer) };
                self.unread.extend(entries.into_iter().flat_map(|entry| entry.rows));
                continue;
            };

            // A snapshot is not replayed, so its identical rows can be counted only within one buffer.
            let may_end = self.file.is_tail() || row.dimensions != previous;
            if buffer.bytes >= BUFFER_BYTES && may_end {
                self.unread.push_front(row);
                return Ok(buffer);
            }
            buffer.push(&row);
            previous = row.dimensions;
        }
    }

    /// Replays the rest of the file's partition. Returns the splits on the way.
    async fn replay_own_partition(
        &self,
        replayed: &mut Vec<&'a Save>,
        buffer: &mut ReplayBuffer<'_>,
    ) -> Result<Vec<Split<'a>>> {
        let SavedFile { save, saves, listing, .. } = self.file;
        let snapshot_end = if self.file.is_tail() { 0 } else { listing.last };
        let mut splits = self.replay_tails(save, snapshot_end, buffer).await?;

        let longer = saves.continuation(save);
        if let Some(longer) = longer {
            splits.extend(self.replay_tails(longer, save.last_file().last, buffer).await?);
        }
        replayed.push(longer.unwrap_or(save));
        if longer.unwrap_or(save).lacks_end() {
            buffer.mark_log_missing();
        }
        Ok(splits)
    }

    /// Replays the save of a child over the rows whose keys have moved to it. Returns the child's own splits.
    async fn replay_child(
        &self,
        parent: &LostFile,
        split: LostSplit,
        replayed: &mut Vec<&'a Save>,
        buffer: &mut ReplayBuffer<'_>,
    ) -> Result<Vec<Split<'a>>> {
        buffer.key_space = Some(self.keys_of_child(split));
        if buffer.owned_entries().next().is_none() {
            return Ok(Vec::new());
        }
        let save = self.file.saves.of_child(parent, split).filter(|save| save.is_intact());
        let Some(save) = save else {
            buffer.mark_log_missing();
            return Ok(Vec::new());
        };

        replayed.push(save);

        let mut splits = Vec::new();
        let mut after = split.offset.saturating_sub(1);

        // A seed adds nothing to the entries that were replayed, unless the parent's snapshot has absorbed some of them.
        let hides_entries = |snapshot: &&LostFile| {
            snapshot.last >= split.offset || parent.kind() == LostKind::Snapshot
        };
        if let Some(snapshot) = save.snapshot().filter(hides_entries) {
            // The snapshot lacks the keys that the child had passed on by then.
            for own_split in snapshot.splits.iter().filter(|own| own.child > split.child) {
                splits.push((snapshot, *own_split));
                self.pass_split(snapshot, *own_split, buffer);
            }
            self.apply_snapshot(save, snapshot, buffer).await?;
            after = snapshot.last;
        }

        splits.extend(self.replay_tails(save, after, buffer).await?);
        if save.lacks_end() {
            buffer.mark_log_missing();
        }
        Ok(splits)
    }

    /// Replays the entries that the table has lost in later failures. Epochs only rise within a cluster, and a child
    /// continues those of its parent, so they order the saves of one lineage. Other partitions are ordered by time.
    async fn replay_later_saves(
        &self,
        replayed: &[&Save],
        buffer: &mut ReplayBuffer<'_>,
    ) -> Result<()> {
        let SavedFile { saves, listing, table, .. } = self.file;
        let partitioning = table.partitioning();
        let mut later = saves.distinct(|file| is_same_table(file, listing));
        later.retain(|save| !replayed.iter().any(|done| done.covers(save) || save.covers(done)));
        later.sort_by_key(|save| save.last_file().last_epoch);

        for save in later {
            let pid = PartitionId(save.first_file().pid);
            let lineage: Vec<PartitionId> =
                std::iter::successors(Some(pid), |pid| partitioning.parent_of(*pid)).collect();
            let files = replayed.iter().map(|done| done.last_file());
            let earlier = files.filter(|file| lineage.contains(&PartitionId(file.pid)));

            buffer.key_space = Some(partitioning.first_key_space(pid));
            match earlier.map(|file| file.last_epoch).max() {
                // A tablet before version 0.6 reports no epochs.
                Some(0) => {}
                Some(epoch) => {
                    for tail in save.tails().filter(|tail| tail.last_epoch > epoch) {
                        self.replay(save, tail, |entry| entry.epoch > epoch, buffer).await?;
                    }
                }
                // A later deletion through another index has found no row, so only its own partition has logged it.
                None => {
                    for tail in save
                        .tails()
                        .filter(|tail| tail.deletes > 0 && tail.first_time > listing.saved)
                    {
                        self.replay(save, tail, |entry| entry.rows.is_empty(), buffer).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Removes the rows that a child's snapshot no longer has. The entries that removed them were not saved.
    async fn apply_snapshot(
        &self,
        save: &Save,
        snapshot: &LostFile,
        buffer: &mut ReplayBuffer<'_>,
    ) -> Result<()> {
        let mut copies: HashMap<IndexEntry, u64> =
            buffer.owned_entries().map(|entry| (entry.clone(), 0)).collect();

        let mut pages = self.file.pages_of(save, snapshot)?;
        while let Some(entries) = pages.next().await? {
            for row in entries.iter().flat_map(|entry| &entry.rows) {
                let value_hash = hash(&row.value);
                for dimension in &row.dimensions {
                    let entry = IndexEntry::new(dimension, value_hash);
                    copies.entry(entry).and_modify(|count| *count += 1);
                }
            }
        }

        if pages.damage.is_empty() {
            buffer.apply_snapshot(copies);
        } else {
            buffer.mark_log_missing();
        }
        Ok(())
    }

    /// Replays the entries of a save after an offset. Returns the splits among them.
    async fn replay_tails(
        &self,
        save: &'a Save,
        after: u64,
        buffer: &mut ReplayBuffer<'_>,
    ) -> Result<Vec<Split<'a>>> {
        let times = buffer.times();
        let mut splits = Vec::new();
        for tail in save.tails().filter(|tail| tail.last > after) {
            // A tail with rows of other times cannot affect the buffer, unless it has deletions.
            let overlaps = tail.oldest.is_none_or(|oldest| oldest <= *times.end())
                && tail.newest.is_none_or(|newest| newest >= *times.start());
            if tail.deletes > 0 || (tail.rows > 0 && overlaps) {
                self.replay(save, tail, |entry| entry.offset > after, buffer).await?;
            }

            for split in tail.splits.iter().filter(|split| split.offset > after) {
                splits.push((tail, *split));
                self.pass_split(tail, *split, buffer);
            }
        }
        Ok(splits)
    }

    /// Replays a tail over the buffer. Only rows of the file itself can have a position in the buffer.
    async fn replay(
        &self,
        save: &Save,
        tail: &LostFile,
        is_later: impl Fn(&LostEntry) -> bool,
        buffer: &mut ReplayBuffer<'_>,
    ) -> Result<()> {
        let is_own =
            save.endpoint == self.file.save.endpoint && tail.name == self.file.listing.name;
        let own_rows = if is_own { buffer.len() } else { 0 };
        let mut positions =
            std::iter::repeat_n(None, self.rows_before).chain((0..own_rows).map(Some));
        let mut splits = tail.splits.iter().peekable();

        let mut pages = self.file.pages_of(save, tail)?;
        while let Some(entries) = pages.next().await? {
            for mut entry in entries.into_iter().filter(&is_later) {
                while let Some(split) = splits.next_if(|split| split.offset <= entry.offset) {
                    self.pass_split(tail, *split, buffer);
                }
                entry.if_newest &= !self.assumes_success;
                buffer.replay(&entry, || positions.next().flatten());
            }
        }
        Ok(())
    }

    /// Narrows the replay to the keys that the partition of a file keeps in a split.
    fn pass_split(&self, parent: &LostFile, split: LostSplit, buffer: &mut ReplayBuffer<'_>) {
        let modulus = self.keys_of_child(split).modulus;
        buffer.key_space = Some(KeySpace { pid: PartitionId(parent.pid), modulus });
    }

    fn keys_of_child(&self, split: LostSplit) -> KeySpace {
        self.file.table.partitioning().first_key_space(PartitionId(split.child))
    }
}
