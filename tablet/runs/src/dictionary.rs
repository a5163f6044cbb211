//! Dictionaries, which store the frequent strings of a column once per run.
//!
//! ```text
//! dictionary:  an entry for each code | the strings, back to back
//! entry:       end of the string u32, counted from the first string | checksum of the string, at the entry's offset
//! ```

use std::collections::HashMap;

use crate::RunError;
use crate::source::{CHECKSUM_BYTES, Source, checksum, has_checksum};

const ENTRY_BYTES: usize = 4 + CHECKSUM_BYTES;
const MAX_STRING_BYTES: usize = 256;
/// Limits on all dictionaries of a run together, which bound the memory of a writer.
const MAX_ENTRIES: usize = 1 << 17;
const MAX_BYTES: usize = 4 << 20;
/// A dictionary may have this many entries, plus `ENTRIES_PER_HIT` for each string that was found in it. A column of
/// unique strings therefore stops using its dictionary almost immediately.
const FREE_ENTRIES: usize = 300;
const ENTRIES_PER_HIT: usize = 4;

/// Resolves the codes of a run's string columns.
pub(crate) trait Dictionaries {
    fn string(&self, column: usize, code: u64) -> Result<&[u8], RunError>;
}

/// The position of a dictionary in a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DictionaryLocation {
    pub(crate) offset: usize,
    pub(crate) entries: usize,
}

impl DictionaryLocation {
    #[inline]
    pub(crate) fn read<'a>(self, source: &Source<'a>, code: u64) -> Result<&'a [u8], RunError> {
        const PART: &str = "dictionary";
        if code >= self.entries as u64 {
            return Err(RunError::corrupt(PART, self.offset));
        }

        // A string starts where that of the previous entry ends.
        let entry_offset = self.offset + code as usize * ENTRY_BYTES;
        let end_in = |entry: &[u8]| entry.first_chunk().map_or(0, |end| u32::from_le_bytes(*end));
        let start =
            if code == 0 { 0 } else { end_in(source.get(PART, entry_offset - ENTRY_BYTES, 4)?) };
        let entry = source.get(PART, entry_offset, ENTRY_BYTES)?;
        let len = end_in(entry).wrapping_sub(start) as usize;

        // The length is not verified yet, so the read is capped.
        let strings_offset = self.offset + self.entries * ENTRY_BYTES;
        let string =
            source.get(PART, strings_offset + start as usize, len.min(MAX_STRING_BYTES))?;
        if string.len() == len && has_checksum(string, entry_offset, &entry[4..]) {
            Ok(string)
        } else {
            Err(RunError::corrupt(PART, entry_offset))
        }
    }
}

#[derive(Default)]
struct ColumnDictionary {
    codes: HashMap<Box<[u8]>, u64>,
    bytes: Vec<u8>,
    ends: Vec<usize>,
    hits: usize,
}

impl ColumnDictionary {
    fn get(&self, code: usize) -> Option<&[u8]> {
        let end = *self.ends.get(code)?;
        Some(&self.bytes[code.checked_sub(1).map_or(0, |before| self.ends[before])..end])
    }
}

/// The dictionaries of a run that is being written.
pub(crate) struct DictionaryBuilder {
    columns: Vec<ColumnDictionary>,
    entries: usize,
    bytes: usize,
}

impl DictionaryBuilder {
    pub(crate) fn new(columns: usize) -> Self {
        let columns = std::iter::repeat_with(ColumnDictionary::default).take(columns).collect();
        Self { columns, entries: 0, bytes: 0 }
    }

    /// Fills `codes` with the codes of a block's strings, adding the new strings. Returns `false`, and adds nothing, if
    /// the dictionary cannot take them all.
    pub(crate) fn encode<'a>(
        &mut self,
        column: usize,
        strings: impl Iterator<Item = &'a [u8]> + Clone,
        codes: &mut Vec<u64>,
    ) -> bool {
        const MISSING: u64 = u64::MAX;
        let dictionary = &mut self.columns[column];

        // The first pass only looks strings up, so that a rejected block adds nothing.
        let mut previous = None;
        let mut missing = 0;
        let mut missing_bytes = 0;
        codes.clear();
        for string in strings.clone() {
            if string.len() > MAX_STRING_BYTES {
                return false;
            }
            let code = match previous {
                Some((previous_string, code)) if previous_string == string => code,
                _ => match dictionary.codes.get(string) {
                    Some(code) => *code,
                    None => {
                        missing += 1;
                        missing_bytes += string.len();
                        MISSING
                    }
                },
            };
            previous = Some((string, code));
            codes.push(code);
        }

        dictionary.hits += codes.len() - missing;
        let allowance = FREE_ENTRIES + ENTRIES_PER_HIT * dictionary.hits;
        if dictionary.ends.len() + missing > allowance
            || self.entries + missing > MAX_ENTRIES
            || self.bytes + missing_bytes > MAX_BYTES
        {
            return false;
        }

        // A new string may occur several times in the block, and is added only once.
        for (code, string) in codes.iter_mut().zip(strings).filter(|(code, _)| **code == MISSING) {
            *code = *dictionary.codes.entry(string.into()).or_insert_with(|| {
                dictionary.bytes.extend_from_slice(string);
                dictionary.ends.push(dictionary.bytes.len());
                self.entries += 1;
                self.bytes += string.len();
                dictionary.ends.len() as u64 - 1
            });
        }
        true
    }

    /// Appends all dictionaries to `out`, which starts at the offset `base` of the run.
    pub(crate) fn put(&self, out: &mut Vec<u8>, base: usize) -> Vec<DictionaryLocation> {
        let mut locations = Vec::with_capacity(self.columns.len());
        for dictionary in &self.columns {
            let offset = base + out.len();
            for (code, end) in dictionary.ends.iter().enumerate() {
                let string = dictionary.get(code).unwrap_or_default();
                out.extend_from_slice(&(*end as u32).to_le_bytes());
                out.extend_from_slice(&checksum(string, offset + code * ENTRY_BYTES));
            }

            out.extend_from_slice(&dictionary.bytes);
            locations.push(DictionaryLocation { offset, entries: dictionary.ends.len() });
        }
        locations
    }
}

impl Dictionaries for DictionaryBuilder {
    fn string(&self, column: usize, code: u64) -> Result<&[u8], RunError> {
        let string = self.columns.get(column).and_then(|column| column.get(code as usize));
        string.ok_or_else(|| RunError::corrupt("dictionary", 0))
    }
}
