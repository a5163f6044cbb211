//! Collects the deletes that affect the first index.
//!
//! * A put is deleted if a later delete covers its key and time. Deletes of the same key can therefore be merged,
//!   keeping only the latest for each time.
//! * Keys are stored as 96-bit hashes, so a delete takes 40 bytes.

use std::collections::BinaryHeap;
use std::hash::{DefaultHasher, Hasher};

/// The number of deletes held in memory; more are applied in several passes. This many take 80 MB, and up to three
/// times that while they are merged.
pub(crate) const MAX_DELETES: usize = 2 << 20;

/// The latest delete of a key for an inclusive time range.
#[derive(Clone, Copy, Debug, PartialEq)]
struct DeletedSpan {
    key: KeyHash,
    from: u64,
    until: u64,
    log_index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeyHash(u64, u32);

impl KeyHash {
    /// The key of deletes that apply to all keys.
    const ANY: Self = Self(0, 0);

    fn from_key(key: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        Self(hasher.finish(), crc32c::crc32c(key))
    }
}

pub(crate) struct DeleteSet {
    capacity: usize,
    /// After merging, the spans are sorted by key and time, and those of one key do not overlap.
    spans: Vec<DeletedSpan>,
    /// The number of spans that the last merge left.
    merged: usize,
    /// The start of each hash bucket in the spans.
    bucket_starts: Vec<u32>,
    /// Whether some delete applies to all keys.
    has_keyless: bool,
}

impl DeleteSet {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            spans: Vec::new(),
            merged: 0,
            bucket_starts: Vec::new(),
            has_keyless: false,
        }
    }

    /// Adds a delete of the times `from..=until`. A `key` of `None` means all keys.
    ///
    /// Returns `false` if the set is full and must be applied before more deletes are added.
    pub(crate) fn add(
        &mut self,
        key: Option<&[u8]>,
        from: u64,
        until: u64,
        log_index: u64,
    ) -> bool {
        self.has_keyless |= key.is_none();
        let key = key.map_or(KeyHash::ANY, KeyHash::from_key);
        if from <= until {
            self.spans.push(DeletedSpan { key, from, until, log_index });
        }

        // Merging only once the set has doubled amortizes the cost of sorting.
        if self.spans.len() >= (2 * self.merged).max(1 << 16).min(self.capacity) {
            self.merge();
        }
        self.merged < self.capacity / 2
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Merges and indexes the deletes for [`is_deleted`](Self::is_deleted).
    pub(crate) fn finish(&mut self) {
        self.merge();

        // The prefix sums of the bucket sizes are the starts of the buckets.
        let bits = self.spans.len().checked_ilog2().unwrap_or(0);
        self.bucket_starts = vec![0; (1 << bits) + 1];
        for span in &self.spans {
            self.bucket_starts[bucket(span.key, bits) + 1] += 1;
        }
        for i in 1..self.bucket_starts.len() {
            self.bucket_starts[i] += self.bucket_starts[i - 1];
        }
    }

    /// Whether the row put by entry `log_index` was deleted by a later entry.
    pub(crate) fn is_deleted(
        &self,
        key: &[u8],
        time: impl FnOnce() -> u64,
        log_index: u64,
    ) -> bool {
        if self.is_empty() {
            return false;
        }

        let time = time();
        if self.covers(KeyHash::from_key(key), time, log_index) {
            return true;
        }
        self.has_keyless && self.covers(KeyHash::ANY, time, log_index)
    }

    /// Whether a delete of `key` that is later than entry `log_index` covers `time`.
    fn covers(&self, key: KeyHash, time: u64, log_index: u64) -> bool {
        let bucket = bucket(key, (self.bucket_starts.len() - 1).ilog2());
        let range = self.bucket_starts[bucket] as usize..self.bucket_starts[bucket + 1] as usize;
        let spans = &self.spans[range];

        let i = spans.partition_point(|span| (span.key, span.until) < (key, time));
        spans
            .get(i)
            .is_some_and(|span| span.key == key && span.from <= time && span.log_index > log_index)
    }

    /// Sorts the spans and removes their overlaps.
    fn merge(&mut self) {
        self.spans.sort_unstable_by_key(|span| (span.key, span.from));
        let mut merged: Vec<DeletedSpan> = Vec::with_capacity(self.spans.len());
        for spans in self.spans.chunk_by(|a, b| a.key == b.key) {
            merge_key(spans, &mut merged);
        }
        self.merged = merged.len();
        self.spans = merged;
    }
}

/// Appends the spans of one key to `merged` without overlaps. Where they overlap, the latest delete wins.
fn merge_key(spans: &[DeletedSpan], merged: &mut Vec<DeletedSpan>) {
    let key = spans[0].key;
    let mut time = spans[0].from;
    let begin = merged.len();

    // The spans that have started, with the latest delete on top.
    let mut open = BinaryHeap::new();
    let mut rest = spans.iter().peekable();
    loop {
        while let Some(span) = rest.next_if(|span| span.from <= time) {
            open.push((span.log_index, span.until));
        }
        while open.peek().is_some_and(|&(_, until)| until < time) {
            open.pop();
        }

        // If no span covers this time, the sweep jumps to the start of the next one.
        let next = rest.peek().map(|span| span.from);
        let Some(&(log_index, until)) = open.peek() else {
            let Some(next) = next else { return };
            time = next;
            continue;
        };

        // The latest delete holds until it ends or another span starts.
        let until = next.map_or(until, |next| until.min(next - 1));
        match merged[begin..].last_mut() {
            Some(last) if last.log_index == log_index && last.until + 1 == time => {
                last.until = until
            }
            _ => merged.push(DeletedSpan { key, from: time, until, log_index }),
        }

        let Some(next) = until.checked_add(1) else { return };
        time = next;
    }
}

/// Returns the top `bits` bits of the key hash.
fn bucket(key: KeyHash, bits: u32) -> usize {
    // The shift takes two steps, because a single one by 64 would overflow if `bits` is 0.
    (key.0 >> 1 >> (63 - bits)) as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn merged_deletes_hit_what_each_of_them_hits(
            deletes in proptest::collection::vec((0u8..4, 0u64..20, 0u64..20), 0..60),
        ) {
            let mut merged = DeleteSet::new(MAX_DELETES);
            for (at, &(key, from, until)) in deletes.iter().enumerate() {
                let key = [key];
                merged.add((key != [3]).then_some(&key), from, until, 10 * at as u64);
                if at == 30 {
                    merged.merge();
                }
            }
            merged.finish();
            let puts = || (5..600).step_by(70);
            let times = || (0..21).flat_map(|time| puts().map(move |put| (time, put)));
            for (key, (time, put)) in (0..3).flat_map(|key| times().map(move |at| (key, at))) {
                let hit = deletes.iter().enumerate().any(|(at, &(k, from, until))| {
                    (k == key || k == 3) && (from..=until).contains(&time) && 10 * at as u64 > put
                });
                prop_assert_eq!(merged.is_deleted(&[key], || time, put), hit);
            }
        }
    }

    #[test]
    fn deletes_of_one_key_merge_into_one_span() {
        let mut deletes = DeleteSet::new(MAX_DELETES);
        for at in 0..200_000 {
            assert!(deletes.add(Some(b"k"), 0, u64::MAX, at));
        }
        deletes.finish();
        assert_eq!(deletes.spans.len(), 1);
        assert!(
            deletes.is_deleted(b"k", || 5, 199_998) && !deletes.is_deleted(b"k", || 5, 199_999)
        );
    }
}
