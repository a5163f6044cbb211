//! Translates the string codes of a run's blocks into the strings of a batch.

use stela_query::{BatchColumn, is_uniform};
use stela_runs::{DecodedColumn, RunError, RunReader};

/// The number of codes that are remembered. A collision only stores a string twice.
const CACHE_SLOTS: usize = 512;
/// A batch keeps the strings of earlier blocks until it has more than this many.
const MAX_KEPT_STRINGS: usize = 1024;

/// A code, and the number of its string in the batch. It is valid only in the generation in which it was stored.
#[derive(Clone, Copy, Default)]
struct Slot {
    code: u64,
    generation: u32,
    string: u32,
}

/// The codes of one column of one run whose strings are in the batch. Dictionary codes stay valid from block to block,
/// so a frequent string is read, verified and grouped only once.
#[derive(Default)]
pub(super) struct StringCodes {
    slots: Option<Box<[Slot; CACHE_SLOTS]>>,
    generation: u32,
    has_dictionary_codes: bool,
}

impl StringCodes {
    /// Gives `column`, which has no rows yet, the strings of a block. Returns `false` if one is not valid UTF-8.
    pub(super) fn translate<'a>(
        &mut self,
        reader: &RunReader<'a>,
        decoded: &DecodedColumn<'a>,
        column: &mut BatchColumn,
    ) -> Result<bool, RunError> {
        // A new generation invalidates all cached codes.
        let keeps_codes = self.has_dictionary_codes && decoded.uses_dictionary();
        if !keeps_codes || column.string_count() > MAX_KEPT_STRINGS {
            column.clear_strings();
            self.generation += 1;
        }
        self.has_dictionary_codes = decoded.uses_dictionary();

        let codes = decoded.values();
        let generation = self.generation;
        let slots = self.slots.get_or_insert_with(|| Box::new([Slot::default(); CACHE_SLOTS]));
        let has_nulls = decoded.has_nulls();
        let mut strings = std::mem::take(&mut column.values);

        // If all rows have the same code, only the first is translated.
        let distinct = if !has_nulls && is_uniform(codes) { 1 } else { codes.len() };
        strings.resize(distinct, 0);
        for (row, (string, &code)) in strings.iter_mut().zip(codes).enumerate() {
            let slot = &mut slots[code as usize % CACHE_SLOTS];
            if slot.code != code || slot.generation != generation {
                if has_nulls && decoded.is_null(row) {
                    continue;
                }
                let Ok(text) = std::str::from_utf8(reader.string(decoded, code)?) else {
                    return Ok(false);
                };
                *slot = Slot { code, generation, string: column.add_string(text) as u32 };
            }
            *string = slot.string.into();
        }

        strings.resize(codes.len(), strings.first().copied().unwrap_or(0));
        column.values = strings;
        Ok(true)
    }
}
