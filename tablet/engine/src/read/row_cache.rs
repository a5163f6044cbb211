//! A bounded cache of the decoded newest row of a key in a run. Only reads of just that row use it.
//!
//! An entry states a fact about an immutable run, which its ID identifies, so it needs no invalidation. Each get checks
//! in its own view whether the row is dead or expired. The entries of deleted runs stay until they are evicted.
//!
//! Eviction follows the CLOCK algorithm: a *hand* cycles through the entries, and removes those that have not been hit
//! since it last passed them.

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use parking_lot::Mutex;

/// The number of independently locked parts, which share the capacity equally.
const STRIPES: usize = 16;
/// The memory of an entry besides its key and value: its share of a half-full table, and three allocations.
const ENTRY_OVERHEAD_BYTES: usize = 320;
/// A row is cached only if a stripe can hold this many of its size.
const MIN_ENTRIES_PER_STRIPE: usize = 8;

/// The key's hash and the run's ID, under which a row is cached.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct EntryId {
    pub(super) hash: u64,
    pub(super) run: u64,
}

/// A decoded row of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct DecodedRow {
    /// The number of the row in its run.
    pub(super) number: u64,
    pub(super) ts: u64,
    pub(super) value: Bytes,
}

struct Entry {
    key: Box<[u8]>,
    row: DecodedRow,
    was_hit: bool,
}

fn entry_bytes(key: &[u8], row: &DecodedRow) -> usize {
    ENTRY_OVERHEAD_BYTES + key.len() + row.value.len()
}

/// The metrics of a [`RowCache`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RowCacheStats {
    /// The memory that the entries use.
    pub bytes: usize,
    /// The number of rows that were found in the cache.
    pub hits: u64,
    /// The number of rows that had to be decoded.
    pub misses: u64,
}

#[derive(Default)]
struct Stripe {
    /// The table has a random seed, because clients choose the keys, and thus their hashes.
    entries: IndexMap<EntryId, Entry, RandomState>,
    /// The position in `entries` of the next candidate for eviction.
    hand: usize,
    stats: RowCacheStats,
}

impl Stripe {
    /// Evicts the entry at the hand, unless it has been hit, and moves the hand on. There must be an entry.
    fn advance_hand(&mut self) {
        let position = if self.hand < self.entries.len() { self.hand } else { 0 };
        self.hand = position + 1;

        // The last entry, which is usually the newest, takes the victim's place just behind the hand.
        let was_hit = std::mem::take(&mut self.entries[position].was_hit);
        if !was_hit && let Some((_, victim)) = self.entries.swap_remove_index(position) {
            self.stats.bytes -= entry_bytes(&victim.key, &victim.row);
        }

        // When a few large rows displace many small ones, the table must not keep its size.
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }
}

/// The cache that all replicas of a tablet share.
pub struct RowCache {
    stripes: Box<[Mutex<Stripe>]>,
    stripe_bytes: usize,
}

impl RowCache {
    /// Creates a cache that uses at most `capacity_bytes`. A capacity of 0 disables it.
    #[must_use]
    pub fn new(capacity_bytes: usize) -> Self {
        let stripes = (0..STRIPES).map(|_| Mutex::default()).collect();
        Self { stripes, stripe_bytes: capacity_bytes / STRIPES }
    }

    fn stripe(&self, id: EntryId) -> &Mutex<Stripe> {
        &self.stripes[id.hash as usize % STRIPES]
    }

    pub(super) fn get(&self, id: EntryId, key: &[u8]) -> Option<DecodedRow> {
        let mut stripe = self.stripe(id).lock();
        let entry = stripe.entries.get_mut(&id).filter(|entry| *entry.key == *key)?;
        entry.was_hit = true;
        let row = entry.row.clone();

        stripe.stats.hits += 1;
        Some(row)
    }

    /// Adds a row, unless it is too large. Its value must not be a slice of a larger buffer.
    pub(super) fn insert(&self, id: EntryId, key: &[u8], row: &DecodedRow) {
        let bytes = entry_bytes(key, row);
        let mut stripe = self.stripe(id).lock();
        stripe.stats.misses += 1;
        if bytes > self.stripe_bytes / MIN_ENTRIES_PER_STRIPE {
            return;
        }

        while stripe.stats.bytes + bytes > self.stripe_bytes {
            stripe.advance_hand();
        }

        // Another thread may have added the same row, or another key may have the same hash.
        let entry = Entry { key: key.into(), row: row.clone(), was_hit: false };
        stripe.stats.bytes += bytes;
        if let Some(replaced) = stripe.entries.insert(id, entry) {
            stripe.stats.bytes -= entry_bytes(&replaced.key, &replaced.row);
        }
    }

    /// Returns the current metrics.
    #[must_use]
    pub fn stats(&self) -> RowCacheStats {
        let mut total = RowCacheStats::default();
        for stripe in &self.stripes {
            let stats = stripe.lock().stats;
            total.bytes += stats.bytes;
            total.hits += stats.hits;
            total.misses += stats.misses;
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY_BYTES: usize = 256 << 10;
    const ID: EntryId = EntryId { hash: 1 << 63, run: 1 };

    fn row(value_bytes: usize) -> DecodedRow {
        DecodedRow { number: 0, ts: 1, value: vec![7u8; value_bytes].into() }
    }

    #[test]
    fn rows_that_are_read_once_neither_exceed_the_capacity_nor_evict_a_hot_row() {
        let cache = RowCache::new(CAPACITY_BYTES);
        cache.insert(ID, b"hot", &row(10));

        for number in 0..3000usize {
            let key = number.to_le_bytes();
            let id = EntryId { hash: stela_runs::key_hash(&key), ..ID };
            cache.insert(id, &key, &row(number % 500));
            assert!(cache.stats().bytes <= CAPACITY_BYTES);
            assert_eq!(cache.get(ID, b"hot"), Some(row(10)));
        }
        assert!(cache.stats().bytes > CAPACITY_BYTES * 9 / 10);
    }

    #[test]
    fn the_table_shrinks_when_large_rows_displace_small_ones() {
        let cache = RowCache::new(CAPACITY_BYTES);
        let table_capacity_after = |runs: std::ops::Range<u64>, value_bytes| {
            for run in runs {
                cache.insert(EntryId { run, ..ID }, b"a", &row(value_bytes));
            }
            cache.stripe(ID).lock().entries.capacity()
        };

        assert!(table_capacity_after(0..1000, 0) >= 50);
        assert!(table_capacity_after(1000..2000, 1500) < 40);
    }

    #[test]
    fn runs_and_keys_with_equal_hashes_stay_apart() {
        let cache = RowCache::new(CAPACITY_BYTES);
        cache.insert(ID, b"a", &row(1));
        assert_eq!(cache.get(ID, b"b"), None);
        assert_eq!(cache.get(EntryId { run: 2, ..ID }, b"a"), None);

        cache.insert(ID, b"b", &row(2));
        assert_eq!(cache.get(ID, b"b"), Some(row(2)));
        assert_eq!(cache.stats().bytes, entry_bytes(b"b", &row(2)));
    }

    #[test]
    fn a_row_that_is_large_for_the_capacity_is_not_cached() {
        for (capacity_bytes, value_bytes) in [(0, 0), (CAPACITY_BYTES, 4 << 10)] {
            let cache = RowCache::new(capacity_bytes);
            cache.insert(ID, b"a", &row(value_bytes));
            assert_eq!(cache.stats(), RowCacheStats { bytes: 0, hits: 0, misses: 1 });
        }
    }
}
