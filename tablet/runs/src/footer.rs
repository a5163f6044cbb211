//! The footer, which is the only part of a run that is read when it is opened.
//!
//! ```text
//! footer:   rows, keys, blocks, uncompressed bytes, oldest time, newest time, columns (all varints)
//!           | each column | each section | checksum | length of the preceding footer bytes u32
//! column:   type u8 | offset and entries of its dictionary (varints)
//! section:  its first fence, without a checksum | offset of its fences, lines of its filter (varints)
//! ```

use stela_types::schema::ColumnType;

use crate::RunError;
use crate::codec::input::{Input, put_varint};
use crate::dictionary::DictionaryLocation;
use crate::fence::{FENCE_CONTENT_BYTES, Fence};
use crate::source::{seal, verified};

/// The number of blocks in every section but the last.
pub(crate) const SECTION_BLOCKS: usize = 64;
/// The limit on the rows of a run, which leaves bits of a row number free for flags.
pub const MAX_ROWS: u64 = 1 << 44;
/// The column types, at the positions of their codes.
const TYPES: [ColumnType; 9] = [
    ColumnType::Bool,
    ColumnType::SmallInt,
    ColumnType::Int,
    ColumnType::BigInt,
    ColumnType::Float,
    ColumnType::Double,
    ColumnType::Varchar,
    ColumnType::Date,
    ColumnType::Timestamp,
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct Section {
    pub(crate) first: Fence,
    /// The offset of the fences, which is also the end of the last block.
    pub(crate) fences: usize,
    pub(crate) filter_lines: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Footer {
    pub(crate) rows: u64,
    pub(crate) keys: u64,
    pub(crate) blocks: usize,
    /// The total size of each row's key, time and value.
    pub(crate) row_bytes: u64,
    pub(crate) oldest: u64,
    pub(crate) newest: u64,
    pub(crate) types: Vec<ColumnType>,
    /// The dictionary of each column, which is empty unless it has strings.
    pub(crate) dictionaries: Vec<DictionaryLocation>,
    pub(crate) sections: Vec<Section>,
}

impl Footer {
    /// Appends the footer to `out`, which starts at the offset `base` of the run.
    pub(crate) fn put(&self, out: &mut Vec<u8>, base: usize) {
        let start = out.len();
        let blocks = self.blocks as u64;
        let columns = self.types.len() as u64;
        let totals = [self.rows, self.keys, blocks, self.row_bytes, self.oldest, self.newest];
        for number in totals {
            put_varint(out, number);
        }

        put_varint(out, columns);
        for (kind, dictionary) in self.types.iter().zip(&self.dictionaries) {
            let code = TYPES.iter().position(|candidate| candidate == kind);
            out.push(code.map_or(u8::MAX, |code| code as u8));
            put_varint(out, dictionary.offset as u64);
            put_varint(out, dictionary.entries as u64);
        }

        for section in &self.sections {
            section.first.put(out);
            put_varint(out, section.fences as u64);
            put_varint(out, section.filter_lines as u64);
        }

        // The length comes last, so that a reader can find the footer from the end of the run.
        seal(out, start, base + start);
        let len = (out.len() - start) as u32;
        out.extend_from_slice(&len.to_le_bytes());
    }

    /// Reads the footer at the end of a run. `read_ahead` is called with its range first.
    pub(crate) fn read(
        run: &[u8],
        read_ahead: impl FnOnce(std::ops::Range<usize>),
    ) -> Result<Self, RunError> {
        let corrupt = |offset| RunError::corrupt("footer", offset);
        let (rest, len) = run.split_last_chunk().ok_or_else(|| corrupt(0))?;
        let start = rest.len().checked_sub(u32::from_le_bytes(*len) as usize);
        let start = start.ok_or_else(|| corrupt(rest.len()))?;

        read_ahead(start..rest.len());
        let content = verified(&rest[start..], start);
        content.and_then(|content| Self::parse(Input(content), start)).ok_or_else(|| corrupt(start))
    }

    /// Parses the content of a footer that starts at the offset `end`, where all other parts end.
    fn parse(mut input: Input<'_>, end: usize) -> Option<Self> {
        // No valid offset or count of stored items exceeds the bytes before the footer.
        let bounded = |input: &mut Input<'_>| input.size().filter(|size| *size <= end);
        let mut footer = Self {
            rows: input.varint().filter(|rows| *rows < MAX_ROWS)?,
            keys: input.varint()?,
            blocks: bounded(&mut input)?,
            row_bytes: input.varint()?,
            oldest: input.varint()?,
            newest: input.varint()?,
            ..Self::default()
        };

        for _ in 0..input.size()? {
            footer.types.push(*TYPES.get(usize::from(input.byte()?))?);
            let offset = bounded(&mut input)?;
            let entries = bounded(&mut input)?;
            footer.dictionaries.push(DictionaryLocation { offset, entries });
        }

        for _ in 0..footer.blocks.div_ceil(SECTION_BLOCKS) {
            let first = Fence::parse(input.take(FENCE_CONTENT_BYTES)?)?;
            let fences = bounded(&mut input)?;
            let filter_lines = bounded(&mut input)?;
            footer.sections.push(Section { first, fences, filter_lines });
        }

        // Every block and every key has at least one row.
        let max_rows = (footer.blocks * crate::block::MAX_BLOCK_ROWS) as u64;
        let is_plausible =
            (footer.blocks as u64..=max_rows).contains(&footer.rows) && footer.keys <= footer.rows;
        (is_plausible && input.0.is_empty()).then_some(footer)
    }
}
