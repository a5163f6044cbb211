//! Searches a run by key, time or row number.

use std::ops::Range;

use stela_types::schema::ColumnType;
use stela_types::summary::ColumnSummary;

use crate::block::{Block, DecodedColumn, RowBuffer};
use crate::codec::packed::PADDING_BYTES;
use crate::dictionary::Dictionaries;
use crate::fence::{FENCE_BYTES, FENCE_CONTENT_BYTES, Fence};
use crate::footer::{Footer, SECTION_BLOCKS};
use crate::source::{DiskAccess, Source, verified};
use crate::{RunBytes, RunError, filter, key_hash};

/// Read-ahead starts once this many consecutive blocks have been read.
const SEQUENTIAL_BLOCKS: usize = 4;
const READ_AHEAD_BYTES: usize = 256 << 10;
/// A block of at least this size is requested from the disk as a whole, instead of page by page.
const LARGE_BLOCK_BYTES: usize = 32 << 10;

/// A key of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyEntry<'a> {
    /// The hash of the key.
    pub hash: u64,
    /// The key.
    pub key: &'a [u8],
    /// The numbers of the key's rows, of which there is at least one.
    pub rows: Range<u64>,
    /// The time of the key's first row.
    pub newest: u64,
    /// The numbers of the blocks that hold the key's rows.
    blocks: Range<usize>,
    /// The index of the key in its first block.
    index: usize,
}

impl KeyEntry<'_> {
    /// Returns whether the key is the first one in its block.
    #[inline]
    #[must_use]
    pub fn starts_block(&self) -> bool {
        self.index == 0
    }
}

/// A cursor over a run, which keeps the block that it read last.
///
/// Every method fails with a [`RunError`] if the data that it needs is corrupt, or is not in memory and the reader must
/// not wait. The reader stays usable afterwards.
pub struct RunReader<'a> {
    footer: &'a Footer,
    source: Source<'a>,
    block: Block<'a>,
    /// The number of `block`, or `None` if it is not valid.
    current: Option<usize>,
    /// Whether the next block continues the key of `block`.
    is_continued: bool,
    consecutive_blocks: usize,
    /// The offset up to which sequential read-ahead has been requested.
    read_ahead_end: usize,
}

#[allow(clippy::missing_errors_doc, reason = "the type documents the errors")]
impl<'a> RunReader<'a> {
    pub(crate) fn new(footer: &'a Footer, storage: &'a dyn RunBytes, access: DiskAccess) -> Self {
        Self {
            footer,
            source: Source::new(storage, access),
            block: Block::default(),
            current: None,
            is_continued: false,
            consecutive_blocks: 0,
            read_ahead_end: 0,
        }
    }

    /// Looks up a key. Most absent keys are excluded by a filter, without reading a block.
    pub fn find(&mut self, hash: u64, key: &[u8]) -> Result<Option<KeyEntry<'a>>, RunError> {
        if !self.may_contain(hash)? {
            return Ok(None);
        }
        Ok(self.seek(hash, key)?.filter(|entry| entry.key == key))
    }

    /// Returns whether a key with this hash passes the filter.
    fn may_contain(&self, hash: u64) -> Result<bool, RunError> {
        let sections = &self.footer.sections;
        let next = sections.partition_point(|section| section.first.hash < hash);
        if sections.get(next).is_some_and(|section| section.first.hash == hash) {
            return Ok(true);
        }

        // No section starts with this hash, so the key can only start in the preceding one, whose filter decides.
        let Some(number) = next.checked_sub(1) else { return Ok(false) };
        let blocks = SECTION_BLOCKS.min(self.footer.blocks - number * SECTION_BLOCKS);
        let offset = sections[number].fences + blocks * FENCE_BYTES;
        filter::may_contain(&self.source, offset, sections[number].filter_lines, hash)
    }

    /// Returns the rows with this key and time. This usually reads one block, or none if the rows are in the block that
    /// was read last.
    pub fn rows_at(&mut self, hash: u64, key: &[u8], time: u64) -> Result<Range<u64>, RunError> {
        if !self.may_contain(hash)? {
            return Ok(0..0);
        }
        if let Some(rows) = self.rows_in_current_block(hash, key, time)? {
            return Ok(rows);
        }

        let starts_in_time = |fence: &Fence| fence.time >= time || fence.key_row == fence.row;
        let is_before =
            |fence: &Fence| fence.hash < hash || (fence.hash == hash && starts_in_time(fence));
        if let Some(number) = self.partition_point(0..self.footer.blocks, is_before)?.checked_sub(1)
        {
            self.open(number)?;
            if let Some(rows) = self.rows_in_current_block(hash, key, time)? {
                return Ok(rows);
            }
        }

        // The rows touch the edge of a block, the key is absent, or another key has the same hash.
        let Some(entry) = self.find(hash, key)? else { return Ok(0..0) };
        let start = self.first_row_up_to(&entry, time)?;
        match time.checked_sub(1) {
            Some(before) => Ok(start..self.first_row_up_to(&entry, before)?),
            None => Ok(start..entry.rows.end),
        }
    }

    /// Returns the rows with this key and time, if the current block has the key and no other block can have such rows.
    fn rows_in_current_block(
        &self,
        hash: u64,
        key: &[u8],
        time: u64,
    ) -> Result<Option<Range<u64>>, RunError> {
        let Some(current) = self.current else { return Ok(None) };
        let block = &self.block;
        let is_before = |other: &[u8]| (key_hash(other), other) < (hash, key);
        let index = bisect(0..block.key_count() - 1, |index| Ok(is_before(block.key(index))))?;
        if block.key(index) != key {
            return Ok(None);
        }

        let key_rows = block.rows_of_key(index);
        let times = &block.times()[key_rows.clone()];
        let start = key_rows.start + times.partition_point(|row_time| *row_time > time);
        let end = key_rows.start + times.partition_point(|row_time| *row_time >= time);

        let may_start_earlier = start == 0 && self.fence(current)?.key_row < block.first_row;
        let may_end_later = end == key_rows.end && self.is_continued;
        if may_start_earlier || may_end_later {
            return Ok(None);
        }
        Ok(Some(block.first_row + start as u64..block.first_row + end as u64))
    }

    /// Returns the first key that is not before this hash and key.
    pub fn seek(&mut self, hash: u64, key: &[u8]) -> Result<Option<KeyEntry<'a>>, RunError> {
        let blocks = self.footer.blocks;
        let next = self.partition_point(0..blocks, |fence| fence.hash < hash)?;
        if next < blocks && self.fence(next)?.hash == hash && self.open(next)?.key(0) == key {
            return self.entry(next, 0).map(Some);
        }

        // The key may be inside the last block that starts with a lower hash.
        let is_before = |other: &[u8]| (key_hash(other), other) < (hash, key);
        let mut start_block = next;
        let mut start_index = 0;
        if let Some(previous) = next.checked_sub(1) {
            let fence = self.fence(previous)?;
            // A block that continues a key has no other keys.
            if fence.key_row == fence.row {
                let block = self.open(previous)?;
                let index = bisect(0..block.key_count(), |index| Ok(is_before(block.key(index))))?;
                if index < block.key_count() {
                    start_block = previous;
                    start_index = index;
                }
            }
        }
        if start_block >= blocks {
            return Ok(None);
        }

        // Only keys with the same hash remain to be skipped.
        let mut entry = Some(self.entry(start_block, start_index)?);
        while let Some(skipped) =
            entry.as_ref().filter(|entry| (entry.hash, entry.key) < (hash, key))
        {
            entry = self.next_key(skipped)?;
        }
        Ok(entry)
    }

    /// Returns the key that has a row.
    pub fn key_of(&mut self, row: u64) -> Result<KeyEntry<'a>, RunError> {
        let block = self.block_of(row)?;
        let key = block.key_of_row((row - block.first_row) as usize);
        let entry = self.seek(key_hash(key), key)?;
        entry.filter(|entry| entry.rows.contains(&row)).ok_or_else(|| self.block.corrupt())
    }

    /// Returns the key that follows `entry`.
    pub fn next_key(&mut self, entry: &KeyEntry<'a>) -> Result<Option<KeyEntry<'a>>, RunError> {
        let Range { start: first, end: after } = entry.blocks;
        // Only a key that fits into one block can share that block with its successor.
        let next = if after - first == 1 && entry.index + 1 < self.open(first)?.key_count() {
            self.entry(first, entry.index + 1)?
        } else if after < self.footer.blocks {
            self.entry(after, 0)?
        } else {
            return Ok(None);
        };

        // This check keeps a malformed run from sending an iteration into an endless loop.
        let ascends = (next.hash, next.key) > (entry.hash, entry.key);
        if ascends && next.rows.start == entry.rows.end {
            Ok(Some(next))
        } else {
            Err(self.block.corrupt())
        }
    }

    /// Skips the keys after `entry` by their fences, without reading their blocks. Returns the last key that starts a
    /// block, has a hash below `hash_limit` and starts at or before `row_limit`, or `None` if there is no such key.
    pub fn skip_keys(
        &mut self,
        entry: &KeyEntry<'a>,
        hash_limit: u64,
        row_limit: u64,
    ) -> Result<Option<KeyEntry<'a>>, RunError> {
        let first = entry.blocks.end;
        let is_within = |fence: &Fence| fence.hash < hash_limit && fence.key_row <= row_limit;
        // In overlapping runs, the next block is usually beyond the limit, which makes the search unnecessary.
        if first >= self.footer.blocks || !is_within(&self.fence(first)?) {
            return Ok(None);
        }

        // The last block within the limits may continue a key, so a second search finds where that key starts.
        let end = self.partition_point(first + 1..self.footer.blocks, is_within)?;
        let key_row = self.fence(end - 1)?.key_row;
        let number = self.partition_point(first..end - 1, |fence| fence.row < key_row)?;
        let next = self.entry(number, 0)?;

        let ascends = (next.hash, next.key) > (entry.hash, entry.key);
        if ascends && (entry.rows.end..=row_limit).contains(&next.rows.start) {
            Ok(Some(next))
        } else {
            Err(self.block.corrupt())
        }
    }

    /// Returns the key's first row with a time of at most `time`, or the end of its rows if there is none.
    pub fn first_row_up_to(&mut self, entry: &KeyEntry<'a>, time: u64) -> Result<u64, RunError> {
        if entry.newest <= time {
            return Ok(entry.rows.start);
        }
        if time < self.footer.oldest {
            return Ok(entry.rows.end);
        }

        // The fences are searched only if the current block does not contain the boundary.
        let times = self.block.times();
        let has_boundary = || {
            times.first().is_some_and(|row_time| *row_time > time)
                && times.last().is_some_and(|row_time| *row_time <= time)
        };
        let number = match self.current {
            Some(current) if entry.blocks.contains(&current) && has_boundary() => current,
            _ => {
                let later = entry.blocks.start + 1..entry.blocks.end;
                self.partition_point(later, |fence| fence.time > time)? - 1
            }
        };

        let block = self.open(number)?;
        let start = entry.rows.start.max(block.first_row);
        let end = entry.rows.end.min(block.rows().end).saturating_sub(block.first_row);
        let times = block.times().get((start - block.first_row) as usize..end as usize);
        let times = times.ok_or_else(|| block.corrupt())?;
        Ok(start + times.partition_point(|row_time| *row_time > time) as u64)
    }

    /// Returns the block that contains a row.
    #[inline]
    pub fn block_of(&mut self, row: u64) -> Result<&Block<'a>, RunError> {
        if self.current.is_none() || !self.block.rows().contains(&row) {
            self.open_block_of(row)?;
        }
        Ok(&self.block)
    }

    fn open_block_of(&mut self, row: u64) -> Result<(), RunError> {
        // A sequential reader needs no search.
        let number = match self.current {
            Some(current) if row == self.block.rows().end => current + 1,
            _ => {
                let blocks = 0..self.footer.blocks;
                self.partition_point(blocks, |fence| fence.row <= row)?.saturating_sub(1)
            }
        };
        let block = self.open(number)?;
        if block.rows().contains(&row) { Ok(()) } else { Err(block.corrupt()) }
    }

    /// Returns the time of a row.
    #[inline]
    pub fn time_of(&mut self, row: u64) -> Result<u64, RunError> {
        let block = self.block_of(row)?;
        Ok(block.times()[(row - block.first_row) as usize])
    }

    /// Decodes the leading rows of a non-empty range that are in one block. Returns the end of these rows.
    pub fn read_rows(
        &mut self,
        rows: Range<u64>,
        out: &mut RowBuffer<'a>,
    ) -> Result<u64, RunError> {
        let Range { start: first, end } = self.block_of(rows.start)?.rows();
        let end = end.min(rows.end);

        let row_range = (rows.start - first) as usize..(end - first) as usize;
        out.decode(&self.block, &self.footer.types, self, row_range)?;
        Ok(end)
    }

    /// Returns the row that lies at a fraction, from 0 to 1, of the bytes of all rows. A large row is therefore chosen
    /// more often than a small one.
    pub fn row_at_fraction(
        &mut self,
        fraction: f64,
        values: &mut RowBuffer<'a>,
    ) -> Result<u64, RunError> {
        // The stored sizes select the block, and the decoded sizes select the row within it.
        let end = self.footer.sections.last().map_or(0, |section| section.fences);
        let offset = (fraction * end as f64) as usize;
        let is_before = |fence: &Fence| fence.offset as usize <= offset;
        let number = self.partition_point(0..self.footer.blocks, is_before)?.saturating_sub(1);
        let block = self.open(number)?;
        let within_block = offset.saturating_sub(block.offset) as f64 / block.len as f64;
        let rows = block.rows();

        if values.get(rows.start).is_none() || values.get(rows.end - 1).is_none() {
            self.read_rows(rows.clone(), values)?;
        }

        let weight = |row: u64| values.get(row).map_or(0, <[u8]>::len) + 1;
        let target = (within_block * rows.clone().map(weight).sum::<usize>() as f64) as usize;
        let mut cumulative_weight = 0;
        for row in rows.clone() {
            cumulative_weight += weight(row);
            if cumulative_weight > target {
                return Ok(row);
            }
        }
        Ok(rows.end - 1)
    }

    /// Decodes one column of the block that contains `row`, which must [have columns](Block::has_columns).
    pub fn read_column(
        &mut self,
        row: u64,
        column: usize,
        out: &mut DecodedColumn<'a>,
    ) -> Result<(), RunError> {
        // A column that the run does not know is null, whatever its type.
        let kind = self.footer.types.get(column).copied();
        let block = self.block_of(row)?;
        let kind = kind.unwrap_or(ColumnType::Bool);
        out.decode(block, column, kind, 0..block.times().len()).ok_or_else(|| block.corrupt())
    }

    /// Returns the summary of a column of the block that was read last, including its dead rows. Returns `None` if the
    /// block is opaque, or stores the column with another type.
    #[must_use]
    pub fn summary(&self, column: usize, kind: ColumnType) -> Option<ColumnSummary<'a>> {
        let has_type = self.footer.types.get(column).is_none_or(|stored| *stored == kind);
        if self.current.is_some() && has_type { self.block.summary(column, kind) } else { None }
    }

    /// Returns whether the run would gain summaries from being rewritten. This may read all of its blocks.
    pub fn lacks_summaries(&mut self) -> Result<bool, RunError> {
        if self.footer.types.is_empty() {
            return Ok(false);
        }

        for number in 0..self.footer.blocks {
            if let Some(has_summaries) = self.open(number)?.has_summaries() {
                return Ok(!has_summaries);
            }
        }
        Ok(false)
    }

    /// Returns a string of a column of the block that was read last.
    #[inline]
    pub fn string<'s>(
        &'s self,
        column: &'s DecodedColumn<'a>,
        code: u64,
    ) -> Result<&'s [u8], RunError> {
        column.string(&self.block, self, code)
    }

    /// Returns the key at `index` in block `number`.
    fn entry(&mut self, number: usize, index: usize) -> Result<KeyEntry<'a>, RunError> {
        let block = self.open(number)?;
        let key = block.key(index);
        let in_block = block.rows_of_key(index);
        let newest = block.times()[in_block.start];
        let mut rows =
            block.first_row + in_block.start as u64..block.first_row + in_block.end as u64;
        let mut blocks = number..number + 1;

        // The fences show where a key that spans several blocks ends, so those blocks need not be read.
        if self.is_continued {
            let later = number + 1..self.footer.blocks;
            blocks.end = self.partition_point(later, |fence| fence.key_row <= rows.start)?;
            let end = self.fence_or_end(blocks.end)?.row;
            if self.block.key_count() > 1 || end <= rows.end || end > self.footer.rows {
                return Err(self.block.corrupt());
            }
            rows.end = end;
        }

        Ok(KeyEntry { hash: key_hash(key), key, rows, newest, blocks, index })
    }

    #[inline]
    fn open(&mut self, number: usize) -> Result<&Block<'a>, RunError> {
        if self.current != Some(number) {
            self.read_block(number)?;
        }
        Ok(&self.block)
    }

    /// Verifies and parses a block, and makes it the current one.
    fn read_block(&mut self, number: usize) -> Result<(), RunError> {
        let fence = self.fence(number)?;
        let next = self.fence_or_end(number + 1)?;

        // A block ends where the next one starts, or at the fences of its section.
        let is_last =
            (number + 1).is_multiple_of(SECTION_BLOCKS) || number + 1 == self.footer.blocks;
        let section_end = self.footer.sections[number / SECTION_BLOCKS].fences;
        let offset = fence.offset as usize;
        let end = if is_last { section_end } else { next.offset as usize };
        let corrupt = || RunError::corrupt("block", offset);
        if end < offset || end > section_end {
            return Err(corrupt());
        }
        let len = end - offset;

        let padded = self.source.get("block", offset, len + PADDING_BYTES)?;
        self.read_ahead(number, offset..end);
        verified(&padded[..len], offset).ok_or_else(corrupt)?;

        // Parsing overwrites the previous block, so no block is current if it fails.
        self.current = None;
        self.block.parse(padded).ok_or_else(corrupt)?;
        let rows = next.row.checked_sub(fence.row);
        if next.row > self.footer.rows || rows != Some(self.block.times().len() as u64) {
            return Err(corrupt());
        }

        self.block.offset = offset;
        self.block.len = len;
        self.block.first_row = fence.row;
        self.current = Some(number);
        self.is_continued = next.key_row < next.row;
        Ok(())
    }

    /// Requests the bytes ahead of a sequential reader, or else all of a large block.
    fn read_ahead(&mut self, number: usize, block: Range<usize>) {
        let is_consecutive = self.current.is_some_and(|current| current + 1 == number);
        self.consecutive_blocks = if is_consecutive { self.consecutive_blocks + 1 } else { 0 };

        if self.consecutive_blocks >= SEQUENTIAL_BLOCKS {
            if block.end + READ_AHEAD_BYTES > self.read_ahead_end {
                let start = block.start.max(self.read_ahead_end);
                self.read_ahead_end = block.end + 2 * READ_AHEAD_BYTES;
                self.source.read_ahead(start..self.read_ahead_end);
            }
        } else if block.len() >= LARGE_BLOCK_BYTES {
            self.source.read_ahead(block);
        }
    }

    fn fence(&self, number: usize) -> Result<Fence, RunError> {
        let section = match self.footer.sections.get(number / SECTION_BLOCKS) {
            Some(section) if number < self.footer.blocks => section,
            _ => return Err(RunError::corrupt("footer", 0)),
        };

        // The footer has a copy of each section's first fence, which saves a read.
        if number.is_multiple_of(SECTION_BLOCKS) {
            return Ok(section.first);
        }
        let offset = section.fences + number % SECTION_BLOCKS * FENCE_BYTES;
        let content = self.source.get_verified("fence", offset, FENCE_CONTENT_BYTES)?;
        Fence::parse(content).ok_or_else(|| RunError::corrupt("fence", offset))
    }

    /// Like [`fence`](Self::fence), but the number after the last block yields the end of the rows.
    fn fence_or_end(&self, number: usize) -> Result<Fence, RunError> {
        let Footer { rows, blocks, .. } = *self.footer;
        if number == blocks {
            Ok(Fence { row: rows, key_row: rows, ..Fence::default() })
        } else {
            self.fence(number)
        }
    }

    /// Returns the first of `blocks` whose fence does not satisfy `is_before`. The footer narrows the search to one
    /// section, so that it touches at most two pages.
    fn partition_point(
        &self,
        blocks: Range<usize>,
        is_before: impl Fn(&Fence) -> bool,
    ) -> Result<usize, RunError> {
        // The sections that start within `blocks` are searched by their first fences, which are in the footer.
        let first = blocks.start.div_ceil(SECTION_BLOCKS);
        let end = blocks.end.div_ceil(SECTION_BLOCKS);
        let inside = &self.footer.sections[first..end];
        let next = first + inside.partition_point(|section| is_before(&section.first));

        // The result is after the start of the last section that satisfied `is_before`, and at most that of the next.
        let start = if next > first { (next - 1) * SECTION_BLOCKS + 1 } else { blocks.start };
        bisect(start..blocks.end.min(next * SECTION_BLOCKS), |number| {
            Ok(is_before(&self.fence(number)?))
        })
    }
}

impl Dictionaries for RunReader<'_> {
    #[inline]
    fn string(&self, column: usize, code: u64) -> Result<&[u8], RunError> {
        self.footer.dictionaries.get(column).copied().unwrap_or_default().read(&self.source, code)
    }
}

/// Returns the first number in a range for which `is_before` is false, or the end of the range.
fn bisect(
    mut range: Range<usize>,
    is_before: impl Fn(usize) -> Result<bool, RunError>,
) -> Result<usize, RunError> {
    while range.start < range.end {
        let middle = range.start + (range.end - range.start) / 2;
        if is_before(middle)? {
            range.start = middle + 1;
        } else {
            range.end = middle;
        }
    }
    Ok(range.start)
}
