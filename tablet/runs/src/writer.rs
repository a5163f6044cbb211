//! Writes a run sequentially.

use std::io::{self, Write};

use stela_types::level::Level;
use stela_types::schema::ColumnType;

use crate::block::{Block, BlockEncoder, MAX_BLOCK_ROWS, RowBuffer, StagedRows};
use crate::codec::packed::PADDING_BYTES;
use crate::codec::strings::StoredStrings;
use crate::fence::Fence;
use crate::filter::put_filter;
use crate::footer::{Footer, SECTION_BLOCKS, Section};
use crate::key_hash;
use crate::source::seal;

/// The limit on the uncompressed size of a block with more than one row.
const MAX_BLOCK_BYTES: usize = 64 << 10;
/// Targets for the strings inside a block. Reading one row decompresses all of them, or at least verifies them.
const COMPRESSED_STRINGS_BYTES: usize = 4 << 10;
const UNCOMPRESSED_STRINGS_BYTES: usize = 8 << 10;
const TIME_BYTES: usize = 8;
/// The format level from which blocks store summaries.
pub const SUMMARIES_LEVEL: Level = Level(5);

/// Writes a run to `W`. Its memory is bounded, however many rows the run has.
///
/// A key whose rows do not fit into the current block starts a new block. If it needs several, it shares none of them.
pub struct RunWriter<W> {
    sink: W,
    written: usize,
    footer: Footer,
    encoder: BlockEncoder,
    staged: StagedRows,
    /// An empty buffer, which takes the last key of a full block.
    spare: StagedRows,
    /// The uncompressed size at which the staged block is full. It adapts after each block.
    block_limit: usize,
    /// The current key, its hash, and the number of its first row.
    key: Vec<u8>,
    hash: u64,
    key_row: u64,
    /// The time of the current key's last row, or `None` if it has no rows yet.
    last_time: Option<u64>,
    /// The first row of the first staged key.
    staged_key_row: u64,
    /// The fences of the current section, and the hashes of the keys that start in it.
    fences: Vec<Fence>,
    hashes: Vec<u64>,
    /// The encoded bytes that have not been passed to `sink` yet.
    out: Vec<u8>,
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

impl<W: Write> RunWriter<W> {
    /// Starts a run in the format of `level`. The column types are empty if the table has no schema.
    ///
    /// # Errors
    /// Fails if the compressor cannot be created.
    pub fn new(sink: W, types: Vec<ColumnType>, level: Level) -> io::Result<Self> {
        Ok(Self {
            sink,
            written: 0,
            encoder: BlockEncoder::new(types.clone(), level >= SUMMARIES_LEVEL)?,
            block_limit: if types.is_empty() { COMPRESSED_STRINGS_BYTES } else { MAX_BLOCK_BYTES },
            footer: Footer { types, oldest: u64::MAX, ..Footer::default() },
            staged: StagedRows::default(),
            spare: StagedRows::default(),
            key: Vec::new(),
            hash: 0,
            key_row: 0,
            last_time: None,
            staged_key_row: 0,
            fences: Vec::new(),
            hashes: Vec::new(),
            out: Vec::new(),
        })
    }

    /// Starts the next key. A key that gets no rows is omitted.
    ///
    /// # Errors
    /// Fails if the key does not follow the previous one in key order.
    pub fn start_key(&mut self, key: &[u8]) -> io::Result<()> {
        let hash = key_hash(key);
        if self.footer.rows > 0 && (hash, key) <= (self.hash, &self.key[..]) {
            return Err(invalid("the keys of a run must be in ascending order"));
        }

        key.clone_into(&mut self.key);
        self.hash = hash;
        self.key_row = self.footer.rows;
        self.last_time = None;
        Ok(())
    }

    /// Adds a row to the current key.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the row is newer than the key's previous row.
    pub fn push(&mut self, time: u64, value: &[u8]) -> io::Result<()> {
        let previous = self.last_time.replace(time);
        if previous.is_some_and(|previous| time > previous) {
            return Err(invalid("the rows of a key must be ordered newest first"));
        }

        let is_new_key = previous.is_none();
        let added_bytes = value.len() + if is_new_key { self.key.len() } else { 0 };
        let is_full = |writer: &Self| {
            writer.staged.rows() == MAX_BLOCK_ROWS
                || writer.staged.bytes() + added_bytes > writer.block_limit
        };

        // A key that overflows a shared block moves to the start of a new one.
        if !is_new_key && self.staged.keys() > 1 && is_full(self) {
            self.staged.move_last_key(&mut self.spare);
            self.write_block(self.key_row)?;
            std::mem::swap(&mut self.staged, &mut self.spare);
            self.staged_key_row = self.key_row;
        }

        // A block that continues a key takes no other keys.
        let is_continuation = self.staged_key_row + self.staged.rows() as u64 != self.footer.rows;
        let ends_continuation = is_new_key && is_continuation;
        if self.staged.rows() > 0 && (is_full(self) || ends_continuation) {
            self.write_block(self.footer.rows)?;
        }

        if self.staged.rows() == 0 {
            self.staged_key_row = self.key_row;
        }
        if is_new_key || self.staged.rows() == 0 {
            self.staged.push_key(self.hash, &self.key);
        }
        self.staged.push_row(time, value);

        let footer = &mut self.footer;
        footer.rows += 1;
        footer.keys += u64::from(is_new_key);
        footer.row_bytes += (self.key.len() + TIME_BYTES + value.len()) as u64;
        footer.oldest = footer.oldest.min(time);
        footer.newest = footer.newest.max(time);
        Ok(())
    }

    /// Returns the number of rows that have been added.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.footer.rows
    }

    /// Writes the staged rows, which end before the row number `end`.
    fn write_block(&mut self, end: u64) -> io::Result<()> {
        let row = end - self.staged.rows() as u64;
        let key_row = self.staged_key_row;
        let hash = self.staged.key_hashes[0];
        let time = self.staged.times[0];
        self.fences.push(Fence { hash, time, offset: self.written as u64, row, key_row });

        // A key belongs only to the filter of the section in which it starts.
        if key_row == row {
            self.hashes.extend_from_slice(&self.staged.key_hashes);
        }

        let strings = self.encoder.put(&mut self.out, &self.staged)?;
        self.verify_block()?;
        seal(&mut self.out, 0, self.written);
        self.flush_out()?;

        self.block_limit = next_block_limit(self.staged.bytes(), strings);
        self.staged.truncate(0);
        self.footer.blocks += 1;
        if self.fences.len() == SECTION_BLOCKS { self.finish_section() } else { Ok(()) }
    }

    /// Decodes the block in `out`, and compares it with the staged rows.
    fn verify_block(&mut self) -> io::Result<()> {
        // The decoder reads past the end of the block, where a complete run has other items.
        let len = self.out.len();
        self.out.resize(len + PADDING_BYTES, 0);

        let staged = &self.staged;
        let types = &self.footer.types;
        let dictionaries = &self.encoder.dictionaries;
        let mut block = Block::default();
        let mut values = RowBuffer::default();

        let is_same_key = |block: &Block<'_>, index: usize| {
            block.key(index) == staged.key(index)
                && block.rows_of_key(index).end == staged.row_ends[index]
        };
        let is_equal = block.parse(&self.out).is_some()
            && block.times() == staged.times
            && block.key_count() == staged.keys()
            && (0..staged.keys()).all(|index| is_same_key(&block, index))
            && values.decode(&block, types, dictionaries, 0..staged.rows()).is_ok()
            && (0..staged.rows()).all(|row| values.get(row as u64) == Some(staged.value(row)));

        self.out.truncate(len);
        if is_equal { Ok(()) } else { Err(invalid("an encoded block does not decode to its rows")) }
    }

    /// Writes the fences and the filter of the current section, if it has any blocks.
    fn finish_section(&mut self) -> io::Result<()> {
        let Some(&first) = self.fences.first() else { return Ok(()) };
        for fence in self.fences.drain(..) {
            let start = self.out.len();
            fence.put(&mut self.out);
            seal(&mut self.out, start, self.written + start);
        }

        let filter_lines = put_filter(&mut self.out, self.written, &self.hashes);
        self.hashes.clear();
        self.footer.sections.push(Section { first, fences: self.written, filter_lines });
        self.flush_out()
    }

    fn flush_out(&mut self) -> io::Result<()> {
        self.sink.write_all(&self.out)?;
        self.written += self.out.len();
        self.out.clear();
        Ok(())
    }

    /// Writes the remaining rows and the footer, and returns the sink.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(mut self) -> io::Result<W> {
        if self.staged.rows() > 0 {
            self.write_block(self.footer.rows)?;
        }
        self.finish_section()?;

        self.footer.dictionaries = self.encoder.dictionaries.put(&mut self.out, self.written);
        self.footer.put(&mut self.out, self.written);
        self.flush_out()?;
        Ok(self.sink)
    }
}

/// Chooses the size of the next block, assuming that it has the same share of inline strings as the last one.
fn next_block_limit(block_bytes: usize, strings: StoredStrings) -> usize {
    let target =
        if strings.is_compressed { COMPRESSED_STRINGS_BYTES } else { UNCOMPRESSED_STRINGS_BYTES };
    let limit = (target * block_bytes).checked_div(strings.bytes).unwrap_or(MAX_BLOCK_BYTES);
    limit.clamp(target, MAX_BLOCK_BYTES)
}
