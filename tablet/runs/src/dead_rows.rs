//! The rows of a run that have been deleted, replaced or removed by expiry.
//!
//! ```text
//! dead rows:  for each range, in ascending order: the distance from the previous range, its length (varints)
//! ```
//!
//! A run that a split has [`shared`] has further encodings.

mod shared;

use std::ops::Range;
use std::sync::Arc;

use self::shared::{BITMAP_PREFIX, RANGES_PREFIX};
use crate::codec::input::{Input, put_varint};

const PAGE_WORDS: usize = 256;
const PAGE_ROWS: u64 = PAGE_WORDS as u64 * 64;

/// The state of `PAGE_ROWS` consecutive rows.
#[derive(Clone, Debug)]
struct Page {
    /// The number of dead rows.
    dead: u64,
    /// The bitmap, or `None` if no row or every row is dead.
    words: Option<Arc<[u64; PAGE_WORDS]>>,
}

impl Page {
    const LIVE: Self = Self { dead: 0, words: None };

    #[inline]
    fn word(&self, index: usize) -> u64 {
        match &self.words {
            Some(words) => words[index],
            None if self.dead == 0 => 0,
            None => u64::MAX,
        }
    }
}

/// Splits a range at the multiples of `size`. Yields the number of each part, and the range within it.
fn split(rows: Range<u64>, size: u64) -> impl Iterator<Item = (usize, Range<u64>)> {
    let parts = if rows.is_empty() { 0..0 } else { rows.start / size..rows.end.div_ceil(size) };
    parts.map(move |part| {
        let base = part * size;
        (part as usize, rows.start.saturating_sub(base)..(rows.end - base).min(size))
    })
}

/// Yields the index of each word that a range of a page overlaps, and the mask of the range in it.
fn masks(rows: Range<u64>) -> impl Iterator<Item = (usize, u64)> {
    split(rows, 64)
        .map(|(word, bits)| (word, u64::MAX >> (64 - (bits.end - bits.start)) << bits.start))
}

/// A set of row numbers. It takes at most about one bit per row, and a clone shares its pages until they change.
#[derive(Clone, Debug, Default)]
pub struct DeadRows {
    pages: Vec<Page>,
    len: u64,
    /// The number of pages that have a bitmap.
    bitmaps: usize,
    /// Whether a split has given some of the rows to another partition.
    is_shared: bool,
}

impl DeadRows {
    /// Returns the number of dead rows.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether no row is dead.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the heap usage in bytes.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        self.pages.capacity() * size_of::<Page>() + self.bitmaps * PAGE_WORDS * size_of::<u64>()
    }

    /// Marks rows as dead, and returns how many of them were live.
    pub fn insert(&mut self, rows: Range<u64>) -> u64 {
        let previous_len = self.len;
        for (number, rows) in split(rows, PAGE_ROWS) {
            if self.pages.len() <= number {
                self.pages.resize(number + 1, Page::LIVE);
            }
            let page = &mut self.pages[number];
            let was_dead = page.dead;
            let had_bitmap = page.words.is_some();

            if rows == (0..PAGE_ROWS) {
                page.dead = PAGE_ROWS;
            } else if page.dead < PAGE_ROWS {
                let words =
                    Arc::make_mut(page.words.get_or_insert_with(|| Arc::new([0; PAGE_WORDS])));
                for (word, mask) in masks(rows) {
                    page.dead += u64::from((mask & !words[word]).count_ones());
                    words[word] |= mask;
                }
            }

            // A page that is entirely dead needs no bitmap.
            if page.dead == PAGE_ROWS {
                page.words = None;
            }
            self.len += page.dead - was_dead;
            self.bitmaps =
                self.bitmaps + usize::from(page.words.is_some()) - usize::from(had_bitmap);
        }

        self.len - previous_len
    }

    /// Returns the number of live rows in a range.
    #[inline]
    #[must_use]
    pub fn count_live(&self, rows: Range<u64>) -> u64 {
        let total = rows.end.saturating_sub(rows.start);
        if self.is_empty() {
            return total;
        }

        let dead_in = |(number, rows): (usize, Range<u64>)| match self.pages.get(number) {
            Some(page) if rows == (0..PAGE_ROWS) => page.dead,
            Some(page) if page.dead > 0 => masks(rows)
                .map(|(word, mask)| u64::from((page.word(word) & mask).count_ones()))
                .sum(),
            _ => 0,
        };
        total - split(rows, PAGE_ROWS).map(dead_in).sum::<u64>()
    }

    /// Returns the first live row of a range, or its end if there is none.
    #[inline]
    #[must_use]
    pub fn first_live(&self, rows: Range<u64>) -> u64 {
        if self.is_empty() { rows.start.min(rows.end) } else { self.find(rows, false) }
    }

    /// Returns the first dead row of a range, or its end if there is none.
    #[inline]
    #[must_use]
    pub fn first_dead(&self, rows: Range<u64>) -> u64 {
        if self.is_empty() { rows.end } else { self.find(rows, true) }
    }

    /// Returns the first row of a range that is dead, or live if `dead` is false. Defaults to the end of the range.
    fn find(&self, rows: Range<u64>, dead: bool) -> u64 {
        for (number, page_rows) in split(rows.clone(), PAGE_ROWS) {
            let page = self.pages.get(number).unwrap_or(&Page::LIVE);
            let has_match = if dead { page.dead != 0 } else { page.dead != PAGE_ROWS };
            if !has_match {
                continue;
            }

            for (word, mask) in masks(page_rows) {
                let matching = if dead { page.word(word) } else { !page.word(word) };
                let bits = matching & mask;
                if bits != 0 {
                    let base = number as u64 * PAGE_ROWS + word as u64 * 64;
                    return base + u64::from(bits.trailing_zeros());
                }
            }
        }
        rows.end
    }

    /// Skips `count` live rows of a range. Returns the next live row, or the end of the range if there is none.
    #[must_use]
    pub fn skip_live(&self, rows: Range<u64>, count: u64) -> u64 {
        let mut start = rows.start;
        let mut remaining = count;
        while remaining > 0 && start < rows.end {
            // These rows cannot contain more live rows than are left to skip.
            let end = rows.end.min(start.saturating_add(remaining));
            remaining -= self.count_live(start..end);
            start = self.first_live(end..rows.end);
        }
        self.first_live(start..rows.end)
    }

    /// Iterates over the maximal ranges of dead rows.
    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        let mut next = 0;
        let end = self.pages.len() as u64 * PAGE_ROWS;
        std::iter::from_fn(move || {
            let start = self.first_dead(next..end);
            next = self.first_live(start..end);
            (start < end).then_some(start..next)
        })
    }

    /// Returns the encoded set.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        if self.is_shared { self.encode_shared() } else { self.encode_ranges() }
    }

    fn encode_ranges(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut previous_end = 0;
        for range in self.ranges() {
            put_varint(&mut out, range.start - previous_end);
            put_varint(&mut out, range.end - range.start);
            previous_end = range.end;
        }
        out
    }

    /// Decodes the set of a run that has `rows` rows. Returns `None` if the input is malformed.
    #[must_use]
    pub fn decode(bytes: &[u8], rows: u64) -> Option<Self> {
        if let Some(bitmap) = bytes.strip_prefix(BITMAP_PREFIX) {
            return Self::decode_bitmap(bitmap, rows);
        }

        let shared_ranges = bytes.strip_prefix(RANGES_PREFIX);
        let mut input = Input(shared_ranges.unwrap_or(bytes));
        let mut dead = Self { is_shared: shared_ranges.is_some(), ..Self::default() };
        let mut end = 0u64;
        while !input.0.is_empty() {
            let start = end.checked_add(input.varint()?)?;
            end = start.checked_add(input.varint()?).filter(|end| *end <= rows)?;
            dead.insert(start..end);
        }
        Some(dead)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ROWS: u64 = 4 * PAGE_ROWS + 77;

    fn range() -> impl Strategy<Value = Range<u64>> {
        (0..ROWS, prop_oneof![0..3u64, 0..200u64, 0..3 * PAGE_ROWS])
            .prop_map(|(start, len)| start..ROWS.min(start + len))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn agrees_with_a_flag_per_row(steps in prop::collection::vec((range(), range(), 0..9000u64), 1..12)) {
            let mut dead = DeadRows::default();
            let mut flags = vec![false; ROWS as usize];
            for (killed, probe, skipped) in steps {
                let shared = dead.clone();
                let shared_len = dead.len();
                let newly_dead = killed.clone().filter(|row| !std::mem::replace(&mut flags[*row as usize], true)).count();
                prop_assert_eq!(dead.insert(killed), newly_dead as u64);
                prop_assert_eq!(shared.count_live(0..ROWS), ROWS - shared_len);

                let live = || probe.clone().filter(|row| !flags[*row as usize]);
                prop_assert_eq!(dead.count_live(probe.clone()), live().count() as u64);
                prop_assert_eq!(dead.first_live(probe.clone()), live().next().unwrap_or(probe.end));
                prop_assert_eq!(dead.skip_live(probe.clone(), skipped), live().nth(skipped as usize).unwrap_or(probe.end));
                let first_dead = probe.clone().find(|row| flags[*row as usize]);
                prop_assert_eq!(dead.first_dead(probe.clone()), first_dead.unwrap_or(probe.end));
            }

            let decoded = DeadRows::decode(&dead.encode(), ROWS).unwrap();
            prop_assert!(decoded.ranges().flatten().eq((0..ROWS).filter(|row| flags[*row as usize])));
        }
    }

    #[test]
    fn a_long_range_needs_bitmaps_only_at_its_ends() {
        let mut dead = DeadRows::default();
        dead.insert(5..100_000_000);
        assert!(dead.heap_bytes() < 200_000, "{}", dead.heap_bytes());
        assert!(DeadRows::decode(&dead.encode(), 99_999_999).is_none());
    }
}
