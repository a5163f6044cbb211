//! The dead rows of a run that partitions share after a split. They require format level 5.
//!
//! The keys of these partitions are interleaved, so all operations work on entire words instead of ranges.
//!
//! ```text
//! shared run:  0, 0, 0 | ranges, as for any other run
//!         or:  0, 0, 1 | one bit for each row, in words of 64 bits
//! ```
//!
//! The two leading zeros would be an empty range, with which no other set begins.

use std::sync::Arc;

use super::{DeadRows, PAGE_ROWS, PAGE_WORDS, Page};

pub(super) const RANGES_PREFIX: &[u8] = &[0, 0, 0];
pub(super) const BITMAP_PREFIX: &[u8] = &[0, 0, 1];

/// Returns the bits of a word that stand for rows of a run with `rows` rows.
fn existing_rows(word: usize, rows: u64) -> u64 {
    match rows.saturating_sub(word as u64 * 64) {
        remaining @ ..64 => (1 << remaining) - 1,
        _ => u64::MAX,
    }
}

impl DeadRows {
    /// Builds the set of a shared run with `rows` rows from the words of its bitmap.
    fn from_words(rows: u64, word_at: impl Fn(usize) -> u64) -> Self {
        let mut set = Self { is_shared: true, ..Self::default() };
        for page in 0..rows.div_ceil(PAGE_ROWS) as usize {
            let mut words = [0; PAGE_WORDS];
            let mut dead = 0;
            for (number, word) in (page * PAGE_WORDS..).zip(&mut words) {
                *word = word_at(number) & existing_rows(number, rows);
                dead += u64::from(word.count_ones());
            }

            let has_bitmap = (1..PAGE_ROWS).contains(&dead);
            set.pages.push(Page { dead, words: has_bitmap.then(|| Arc::new(words)) });
            set.len += dead;
            set.bitmaps += usize::from(has_bitmap);
        }
        set
    }

    #[inline]
    fn word(&self, number: usize) -> u64 {
        self.pages.get(number / PAGE_WORDS).map_or(0, |page| page.word(number % PAGE_WORDS))
    }

    /// Returns whether a split has given some of these rows to another partition.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Returns the dead rows of a run with `rows` rows after a split has given those in `mask` to another partition.
    #[must_use]
    pub fn giving_away(&self, mask: &Self, rows: u64) -> Self {
        Self::from_words(rows, |number| self.word(number) | mask.word(number))
    }

    /// Like [`giving_away`](Self::giving_away), for all rows that are not in `mask`.
    #[must_use]
    pub fn keeping_only(&self, mask: &Self, rows: u64) -> Self {
        Self::from_words(rows, |number| self.word(number) | !mask.word(number))
    }

    /// Encodes the set as ranges if there are fewer of them than words, and otherwise as a bitmap.
    pub(super) fn encode_shared(&self) -> Vec<u8> {
        let mut all_words = 0..self.pages.len() * PAGE_WORDS;
        let words = all_words.rfind(|number| self.word(*number) != 0).map_or(0, |last| last + 1);

        let mut ranges = 0;
        let mut previous_bit = 0;
        for word in (0..words).map(|number| self.word(number)) {
            let range_starts = word & !((word << 1) | previous_bit);
            ranges += range_starts.count_ones() as usize;
            previous_bit = word >> 63;
        }
        if ranges < words {
            return [RANGES_PREFIX, &self.encode_ranges()].concat();
        }

        let mut out = BITMAP_PREFIX.to_vec();
        for number in 0..words {
            out.extend_from_slice(&self.word(number).to_le_bytes());
        }
        out
    }

    /// Returns `None` unless the bitmap consists of entire words, and lists only rows that the run has.
    pub(super) fn decode_bitmap(bytes: &[u8], rows: u64) -> Option<Self> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        let word_at = |number: usize| words.get(number).map_or(0, |word| u64::from_le_bytes(*word));

        let is_within = |number| word_at(number) & !existing_rows(number, rows) == 0;
        let listed_rows = rows.min(words.len() as u64 * 64);
        (0..words.len()).all(is_within).then(|| Self::from_words(listed_rows, word_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: u64 = 2 * PAGE_ROWS + 77;

    fn set_of(is_member: impl Fn(u64) -> bool) -> DeadRows {
        let mut set = DeadRows::default();
        for row in (0..ROWS).filter(|row| is_member(*row)) {
            set.insert(row..row + 1);
        }
        set
    }

    #[test]
    fn both_halves_of_a_split_round_trip_in_at_most_one_bit_per_row() {
        let is_deleted = |row| (100..200).contains(&row);
        let deleted = set_of(is_deleted);

        for (rows_per_key, max_bytes) in [(1, ROWS / 8 + 11), (1000, 100), (PAGE_ROWS, 20)] {
            let has_moved = |row: u64| (row / rows_per_key).is_multiple_of(2);
            let mask = set_of(has_moved);
            let parent = deleted.giving_away(&mask, ROWS);
            let child = deleted.keeping_only(&mask, ROWS);

            for (half, is_parent) in [(parent, true), (child, false)] {
                let expected = set_of(|row| is_deleted(row) || has_moved(row) == is_parent);
                let encoded = half.encode();
                assert!(encoded.len() as u64 <= max_bytes, "{} bytes", encoded.len());

                let decoded = DeadRows::decode(&encoded, ROWS).unwrap();
                assert!(decoded.is_shared() && decoded.ranges().eq(expected.ranges()));
                assert_eq!([half.len(), decoded.len()], [expected.len(); 2]);
            }
        }
    }

    #[test]
    fn a_truncated_bitmap_or_one_beyond_the_run_is_rejected() {
        let encoded = [BITMAP_PREFIX, &0b101_u64.to_le_bytes()].concat();
        assert_eq!(DeadRows::decode(&encoded, 3).map(|dead| dead.len()), Some(2));
        assert!(DeadRows::decode(&encoded, 2).is_none());
        assert!(DeadRows::decode(&encoded[..10], 3).is_none());
    }
}
