//! The memtable of one index: a hash table from keys to rows, which grows one bucket at a time.
//!
//! The table uses extendible hashing (Fagin et al., *ACM TODS* 4(3), 1979). A directory indexed by the leading bits of
//! the key's hash points to buckets of at most `BUCKET_CAPACITY` keys, and a full bucket is split in two. No operation
//! takes long: there is no global rehash, and expired rows are removed bucket by bucket.
//!
//! Keys can be iterated in hash order, which is the same on every replica and is stable under inserts and removals. The
//! index holds only committed rows (R28), so it needs no rollback.
//!
//! **Invariants**: the directory has `2^depth` entries, of which `2^(depth - bucket.depth)` point to each bucket. Every
//! key is in the bucket of its hash. A bucket's `tags` and `slots` are parallel arrays.

use std::ops::RangeInclusive;

use smallvec::SmallVec;
use stela_runs::key_hash as hash;

use super::list::{List, RowPointer};
use crate::expiry::ttl::{self, ExpiryRules};
use crate::reaper;

/// The maximum number of keys in a bucket.
const BUCKET_CAPACITY: usize = 128;
/// The maximum number of hash bits that the directory uses. Keys that share more bits must have been chosen to collide,
/// and stay in one oversized bucket.
const MAX_DEPTH: u32 = 28;
/// The number of surplus rows that a key may accumulate, so that it is not trimmed on every insert.
const SURPLUS_ROWS: usize = 8;
/// Allocations above this size are freed in the background.
const BACKGROUND_FREE_BYTES: usize = 1 << 20;

/// A key. Short keys are stored inline.
pub(crate) type Key = SmallVec<[u8; 16]>;

/// A hash table from keys to their rows.
#[derive(Debug, Default)]
pub(crate) struct Memtable {
    /// Maps hash prefixes to buckets. It is empty until the first insert.
    directory: Vec<u32>,
    /// The number of leading hash bits that index the directory.
    depth: u32,
    buckets: Vec<Bucket>,
    keys: u64,
    rows: u64,
    /// The oldest timestamp that was ever inserted.
    oldest: Option<u64>,
    /// The heap bytes owned by the buckets.
    heap: usize,
}

impl Drop for Memtable {
    fn drop(&mut self) {
        if self.heap > BACKGROUND_FREE_BYTES {
            reaper::free(std::mem::take(&mut self.buckets));
        }
    }
}

#[derive(Debug, Default)]
struct Bucket {
    /// The number of leading hash bits that all keys of the bucket share.
    depth: u32,
    /// The low 32 bits of each key's hash.
    tags: Vec<u32>,
    slots: Vec<Slot>,
}

#[derive(Debug)]
struct Slot {
    key: Key,
    list: List,
}

/// A row that is waiting for a batched insert.
#[derive(Debug)]
pub(crate) struct PendingRow {
    hash: u64,
    key: Key,
    pointer: RowPointer,
}

impl PendingRow {
    /// Creates a pending row and hashes its key.
    #[must_use]
    pub(crate) fn new(key: &[u8], pointer: RowPointer) -> Self {
        Self { hash: hash(key), key: Key::from_slice(key), pointer }
    }

    /// Returns the hash of the row's key.
    #[must_use]
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }
}

#[allow(clippy::cast_possible_truncation)] // the truncation is intended
fn tag(hash: u64) -> u32 {
    hash as u32
}

/// Reserves capacity for one more item, growing by an eighth to limit unused memory.
fn grow<T>(items: &mut Vec<T>) {
    if items.len() == items.capacity() {
        items.reserve_exact((items.len() / 8).max(2));
    }
}

impl Slot {
    fn heap(&self) -> usize {
        self.list.heap() + if self.key.spilled() { self.key.capacity() } else { 0 }
    }
}

impl Bucket {
    /// Returns the number of the slot that holds a key.
    fn find(&self, tag: u32, key: &[u8]) -> Option<usize> {
        const LANES: usize = 8;
        for (chunk, tags) in self.tags.chunks(LANES).enumerate() {
            // Without an early exit, the compiler can vectorize this comparison.
            if !tags.iter().fold(false, |any, other| any | (*other == tag)) {
                continue;
            }

            let start = chunk * LANES;
            let slot = (start..start + tags.len())
                .find(|i| self.tags[*i] == tag && self.slots[*i].key.as_slice() == key);
            if slot.is_some() {
                return slot;
            }
        }
        None
    }

    /// Returns the heap size of the bucket's arrays.
    fn heap(&self) -> usize {
        self.tags.capacity() * size_of::<u32>() + self.slots.capacity() * size_of::<Slot>()
    }

    fn push(&mut self, tag: u32, slot: Slot) {
        grow(&mut self.tags);
        grow(&mut self.slots);
        self.tags.push(tag);
        self.slots.push(slot);
    }

    fn remove(&mut self, slot_number: usize) -> Slot {
        self.tags.swap_remove(slot_number);
        let slot = self.slots.swap_remove(slot_number);

        // Shrink only at half capacity, to amortize the reallocation.
        if self.slots.len() < self.slots.capacity() / 2 {
            self.tags.shrink_to_fit();
            self.slots.shrink_to_fit();
        }
        slot
    }

    /// Returns the slots in key order, with their hashes.
    fn ordered(&self) -> Vec<(u64, &Slot)> {
        let mut slots: Vec<(u64, &Slot)> =
            self.slots.iter().map(|slot| (hash(&slot.key), slot)).collect();
        slots.sort_unstable_by(|(a, x), (b, y)| a.cmp(b).then_with(|| x.key.cmp(&y.key)));
        slots
    }
}

impl Memtable {
    /// The directory entry of a hash.
    fn entry(&self, hash: u64) -> usize {
        // The result is below `2^MAX_DEPTH`, so the cast is lossless.
        hash.checked_shr(u64::BITS - self.depth).unwrap_or(0) as usize
    }

    fn bucket(&self, hash: u64) -> Option<&Bucket> {
        self.directory.get(self.entry(hash)).and_then(|number| self.buckets.get(*number as usize))
    }

    /// Returns the bucket of a hash for modification. Its arrays are subtracted from `heap`, so the caller must add
    /// them back.
    fn open_bucket(&mut self, hash: u64) -> Option<&mut Bucket> {
        let number = *self.directory.get(self.entry(hash))?;
        let bucket = self.buckets.get_mut(number as usize)?;
        self.heap -= bucket.heap();
        Some(bucket)
    }

    /// Inserts a row of a batch.
    pub(crate) fn insert_pending(&mut self, row: &PendingRow) {
        self.insert_hashed(row.hash, &row.key, row.pointer);
    }

    /// Inserts a row. Returns the key's hash if the key now has clearly more than `row_limit` rows, and should be
    /// trimmed before the next periodic sweep.
    pub(crate) fn insert(
        &mut self,
        key: &[u8],
        pointer: RowPointer,
        row_limit: usize,
    ) -> Option<u64> {
        let hash = hash(key);
        let rows = self.insert_hashed(hash, key, pointer);

        // Testing for equality reports a key once as it crosses the threshold, and not on every further insert.
        (rows == row_limit.saturating_add(row_limit / 8 + SURPLUS_ROWS)).then_some(hash)
    }

    /// Inserts a row and returns the key's new row count.
    fn insert_hashed(&mut self, hash: u64, key: &[u8], pointer: RowPointer) -> usize {
        self.rows += 1;
        self.note_timestamp(pointer.ts);

        let Some(slot) = self.bucket(hash).and_then(|bucket| bucket.find(tag(hash), key)) else {
            self.add(hash, Slot { key: Key::from_slice(key), list: List::new(pointer) });
            return 1;
        };

        let entry = self.entry(hash);
        let list = &mut self.buckets[self.directory[entry] as usize].slots[slot].list;
        let heap_before = list.heap();
        list.insert(pointer);
        self.heap = self.heap + list.heap() - heap_before;
        list.len()
    }

    /// Adds a key with all its rows. The key must not exist yet.
    pub(crate) fn load(&mut self, key: &[u8], list: List) {
        self.rows += list.len() as u64;
        self.note_timestamp(list.iter_from(list.len() - 1).next().map_or(0, |oldest| oldest.ts));
        self.add(hash(key), Slot { key: Key::from_slice(key), list });
    }

    fn note_timestamp(&mut self, ts: u64) {
        self.oldest = Some(self.oldest.map_or(ts, |oldest| oldest.min(ts)));
    }

    /// Returns a lower bound of all timestamps, or `None` if the index is empty.
    #[must_use]
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.oldest
    }

    /// Returns `false` if the oldest timestamp and the number of rows prove that none has expired.
    #[must_use]
    pub(crate) fn may_have_expired_rows(&self, rules: &ExpiryRules) -> bool {
        // The longest possible list has all rows except one for each other key.
        let last_position = self.rows - self.keys;
        self.oldest.is_some_and(|oldest| rules.is_expired(oldest, last_position))
    }

    /// Adds a key that does not exist.
    fn add(&mut self, hash: u64, slot: Slot) {
        if self.buckets.is_empty() {
            self.buckets.push(Bucket::default());
            self.directory.push(0);
        }

        // One split is not enough if all keys fall into the same half.
        while self
            .bucket(hash)
            .is_some_and(|bucket| bucket.slots.len() >= BUCKET_CAPACITY && bucket.depth < MAX_DEPTH)
        {
            self.split(hash);
        }

        self.keys += 1;
        let number = self.directory[self.entry(hash)] as usize;
        let slot_heap = slot.heap();
        let bucket = &mut self.buckets[number];
        let heap_before = bucket.heap();
        bucket.push(tag(hash), slot);
        self.heap = self.heap + slot_heap + bucket.heap() - heap_before;
    }

    /// Splits the bucket of a hash in two.
    fn split(&mut self, hash: u64) {
        assert_eq!(self.directory.len(), 1 << self.depth, "each hash prefix must have a bucket");

        let new_number = self.buckets.len() as u32;
        let Some(bucket) = self.open_bucket(hash) else { return };
        bucket.depth += 1;
        let depth = bucket.depth;

        // The next bit of its hash decides to which half a key belongs.
        let goes_right = |key: &[u8]| self::hash(key) >> (u64::BITS - depth) & 1 == 1;
        let mut right = Bucket { depth, ..Bucket::default() };
        let mut left = Bucket { depth, ..Bucket::default() };
        let old = std::mem::take(bucket);
        let right_keys = old.slots.iter().filter(|slot| goes_right(&slot.key)).count();
        for (half, len) in [(&mut right, right_keys), (&mut left, old.slots.len() - right_keys)] {
            half.tags.reserve_exact(len + len / 8);
            half.slots.reserve_exact(len + len / 8);
        }
        for (tag, slot) in old.tags.into_iter().zip(old.slots) {
            if goes_right(&slot.key) { right.push(tag, slot) } else { left.push(tag, slot) }
        }

        let halves_heap = right.heap() + left.heap();
        *bucket = left;
        self.heap += halves_heap;

        // The directory doubles if it does not use that bit yet.
        if self.depth < depth {
            self.depth = depth;
            self.directory = self.directory.iter().flat_map(|number| [*number, *number]).collect();
        }

        grow(&mut self.buckets);
        self.buckets.push(right);
        // The upper half of the old bucket's directory entries now points to the new bucket.
        let span = 1usize << (self.depth - depth);
        let begin = ((hash >> (u64::BITS - depth)) as usize | 1) * span;
        self.directory[begin..begin + span].fill(new_number);
    }

    /// The rows of a key.
    #[must_use]
    pub(crate) fn get(&self, key: &[u8]) -> Option<&List> {
        let hash = hash(key);
        let bucket = self.bucket(hash)?;
        bucket.find(tag(hash), key).map(|slot| &bucket.slots[slot].list)
    }

    /// Changes the rows of a key. If `change` returns `false`, the key is removed.
    pub(crate) fn change(&mut self, key: &[u8], change: impl FnOnce(&mut List) -> bool) {
        let hash = hash(key);
        let Some(slot) = self.bucket(hash).and_then(|bucket| bucket.find(tag(hash), key)) else {
            return;
        };
        let entry = self.entry(hash);
        let bucket = self.directory[entry];
        self.edit(bucket as usize, slot, change);
    }

    /// Removes a key with all its rows.
    #[cfg(test)]
    fn remove(&mut self, key: &[u8]) {
        self.change(key, |_| false);
    }

    /// Changes the rows of one slot. Returns whether its key still exists.
    fn edit(&mut self, bucket: usize, slot: usize, change: impl FnOnce(&mut List) -> bool) -> bool {
        // The totals exclude the slot while it changes.
        let bucket = &mut self.buckets[bucket];
        self.heap -= bucket.heap() + bucket.slots[slot].heap();
        self.rows -= bucket.slots[slot].list.len() as u64;

        let is_kept = change(&mut bucket.slots[slot].list);
        if is_kept {
            self.heap += bucket.slots[slot].heap();
            self.rows += bucket.slots[slot].list.len() as u64;
        } else {
            let slot = bucket.remove(slot);
            if slot.heap() > BACKGROUND_FREE_BYTES {
                reaper::free(slot);
            }
            self.keys -= 1;
        }
        self.heap += bucket.heap();
        debug_assert!(self.rows >= self.keys, "every key must have a row");

        if self.keys == 0 {
            *self = Self::default();
        }
        is_kept
    }

    /// Iterates over the keys and their rows in key order, starting at `key` or its successor. An empty `key` starts at
    /// the first key.
    pub(crate) fn iter_from(&self, key: &[u8]) -> impl Iterator<Item = (&[u8], &List)> + use<'_> {
        self.iter_from_hash(start_hash(key), key)
    }

    /// Like [`iter_from`](Self::iter_from), but starts at the first key that is not before this hash and key.
    pub(crate) fn iter_from_hash(
        &self,
        first: u64,
        key: &[u8],
    ) -> impl Iterator<Item = (&[u8], &List)> + use<'_> {
        let key = key.to_vec();

        // The directory entries of a bucket are adjacent, so skipping them leads to the next bucket.
        let mut entry = self.entry(first);
        let buckets = std::iter::from_fn(move || {
            let bucket = self.buckets.get(*self.directory.get(entry)? as usize)?;
            let span = 1usize << (self.depth - bucket.depth);
            entry = (entry / span + 1) * span;
            Some(bucket)
        });

        buckets
            .flat_map(Bucket::ordered)
            .skip_while(move |(hash, slot)| (*hash, slot.key.as_slice()) < (first, &key[..]))
            .map(|(_, slot)| (slot.key.as_slice(), &slot.list))
    }

    /// Iterates over about `count` keys and their rows, or over all keys if there are fewer. The choice depends only on
    /// the hashes of the keys.
    pub(crate) fn sample_keys(&self, count: usize) -> impl Iterator<Item = (&[u8], &List)> {
        let stride = (self.keys as usize).div_ceil(count).max(1);
        let slots = self.buckets.iter().step_by(stride).flat_map(|bucket| &bucket.slots);
        slots.map(|slot| (slot.key.as_slice(), &slot.list))
    }

    /// Returns whether `a` precedes `b` in key order.
    #[must_use]
    pub(crate) fn key_precedes(a: &[u8], b: &[u8]) -> bool {
        (hash(a), a) < (hash(b), b)
    }

    /// Returns the total number of rows.
    #[must_use]
    pub(crate) fn rows(&self) -> u64 {
        self.rows
    }

    /// Returns the number of keys.
    #[must_use]
    pub(crate) fn keys(&self) -> u64 {
        self.keys
    }

    /// Returns the heap usage of the index in bytes.
    #[must_use]
    pub(crate) fn heap(&self) -> usize {
        self.heap
            + self.directory.capacity() * size_of::<u32>()
            + self.buckets.capacity() * size_of::<Bucket>()
    }

    /// Returns the bucket of a hash, and the highest hash that maps to it.
    fn covering(&self, hash: u64) -> Option<(usize, u64)> {
        let number = *self.directory.get(self.entry(hash))? as usize;
        let unused_bits = u64::MAX.checked_shr(self.buckets.get(number)?.depth).unwrap_or(0);
        Some((number, hash | unused_bits))
    }

    /// Removes the keys that fail a predicate from `count` buckets, starting at the hash `from`. Returns the hash at
    /// which to continue, which is `None` at the end.
    pub(crate) fn retain_keys(
        &mut self,
        mut from: u64,
        count: usize,
        is_kept: impl Fn(&[u8]) -> bool,
    ) -> Option<u64> {
        for _ in 0..count {
            let (bucket, last) = self.covering(from)?;

            // Removing a key moves the last one into its slot, so the slots are visited backwards.
            for slot in (0..self.buckets[bucket].slots.len()).rev() {
                if !is_kept(&self.buckets[bucket].slots[slot].key) {
                    self.edit(bucket, slot, |_| false);
                }
            }
            from = last.checked_add(1)?;
        }
        Some(from)
    }

    /// Scans `count` buckets for expired rows, starting at the hash `from`. Returns the hash range of the buckets that
    /// have some, and the hash at which to continue, which is `None` at the end.
    #[must_use]
    pub(crate) fn find_expired(
        &self,
        from: u64,
        count: usize,
        rules: &ExpiryRules,
    ) -> (Option<RangeInclusive<u64>>, Option<u64>) {
        let mut hashes: Option<RangeInclusive<u64>> = None;
        let mut next = Some(from);
        for _ in 0..count {
            let Some(first) = next else { return (hashes, None) };
            let Some((bucket, last)) = self.covering(first) else { return (hashes, None) };

            let slots = &self.buckets[bucket].slots;
            if slots.iter().any(|slot| rows_to_keep(&slot.list, rules).is_some()) {
                let start = hashes.map_or(first, |hashes| *hashes.start());
                hashes = Some(start..=last);
            }
            next = last.checked_add(1);
        }
        (hashes, next)
    }

    /// Removes the expired rows of the keys in a hash range. The result depends only on the rows and the arguments.
    /// Readers see no change, because they skip expired rows.
    pub(crate) fn expire(&mut self, keys: &RangeInclusive<u64>, rules: &ExpiryRules) {
        let mut next = Some(*keys.start());
        while let Some(first) = next
            && keys.contains(&first)
            && let Some((bucket, last)) = self.covering(first)
        {
            let mut i = 0;
            while let Some(slot) = self.buckets.get(bucket).and_then(|bucket| bucket.slots.get(i)) {
                let is_kept = match rows_to_keep(&slot.list, rules) {
                    Some(live) if keys.contains(&hash(&slot.key)) => {
                        // A list cannot be empty, so a key without live rows is removed entirely.
                        self.edit(bucket, i, |list| live > 0 && list.keep(live) > 0)
                    }
                    _ => true,
                };

                // Removing a key moves the last one into its slot.
                if is_kept {
                    i += 1;
                }
            }
            next = last.checked_add(1);
        }
    }
}

/// Returns the hash at which an iteration from `key` starts. An empty key denotes the start of the index.
pub(crate) fn start_hash(key: &[u8]) -> u64 {
    if key.is_empty() { 0 } else { hash(key) }
}

/// Returns the number of rows that remain after removing the expired ones, or `None` if none should be removed.
fn rows_to_keep(list: &List, rules: &ExpiryRules) -> Option<usize> {
    let live = list.count_live(rules);
    ttl::should_trim(live, list.len()).then_some(live)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use stela_types::schema::{Ttl, TtlKind};
    use stela_types::time_unit::Retention;

    use super::*;

    const ALL: usize = usize::MAX;

    #[derive(Clone, Debug)]
    enum Operation {
        Insert(u16, u64),
        Remove(u16),
        Take(u16, usize, usize),
        Sweep(u64),
    }

    fn steps(keys: u16) -> impl Strategy<Value = Vec<Operation>> {
        let step = prop_oneof![
            20 => (0..keys, 0u64..30).prop_map(|(k, ts)| Operation::Insert(k, ts)),
            2 => (0..keys).prop_map(Operation::Remove),
            2 => (0..keys, 0usize..4, 0usize..9).prop_map(|(k, from, to)| Operation::Take(k, from, to)),
            1 => (0u64..30).prop_map(Operation::Sweep),
        ];
        prop::collection::vec(step, 0..400)
    }

    fn key(number: u16) -> Vec<u8> {
        // Some keys are stored in their slots, others on the heap.
        vec![b'k'; usize::from(number % 30)].into_iter().chain(number.to_le_bytes()).collect()
    }

    /// Newest first; with equal times the newest insert first.
    fn ordered(pointers: &[RowPointer]) -> Vec<RowPointer> {
        let mut pointers: Vec<RowPointer> = pointers.iter().rev().copied().collect();
        pointers.sort_by_key(|pointer| std::cmp::Reverse(pointer.ts));
        pointers
    }

    fn sweep(index: &mut Memtable, ttl: &Retention, now: u64) {
        let rules = ExpiryRules::new(ttl, now);
        let mut from = Some(0);
        while let Some(at) = from {
            let (found, next) = index.find_expired(at, 1, &rules);
            if let Some(keys) = found {
                index.expire(&keys, &rules);
            }
            from = next;
        }
        assert_eq!(index.find_expired(0, ALL, &rules), (None, None));
    }

    fn check(index: &Memtable) {
        let buckets = &index.buckets;
        let heap: usize =
            buckets.iter().map(|b| b.heap() + b.slots.iter().map(Slot::heap).sum::<usize>()).sum();
        assert_eq!(index.heap, heap);
        assert_eq!(index.keys, buckets.iter().map(|b| b.slots.len() as u64).sum::<u64>());
        assert_eq!(
            index.rows,
            buckets.iter().flat_map(|b| &b.slots).map(|s| s.list.len() as u64).sum::<u64>()
        );
        for (at, bucket) in (0u32..).zip(buckets) {
            let led = index.directory.iter().filter(|to| **to == at).count();
            assert_eq!(led, 1 << (index.depth - bucket.depth));
            assert!(bucket.slots.len() <= BUCKET_CAPACITY);
        }
        let keys: Vec<&[u8]> = index.iter_from(b"").map(|(key, _)| key).collect();
        assert!(keys.windows(2).all(|pair| Memtable::key_precedes(pair[0], pair[1])));
        assert_eq!(keys.len() as u64, index.keys);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn agrees_with_a_map_of_lists(steps in prop_oneof![steps(12), steps(2000)], lat in 1u64..6) {
            let ttl = Retention::from(Ttl { kind: TtlKind::Latest, abs: 0, lat });
            let mut index = Memtable::default();
            let mut naive: BTreeMap<Vec<u8>, Vec<RowPointer>> = BTreeMap::new();
            let mut swept = false;

            for (position, step) in (0u64..).zip(steps) {
                match step {
                    Operation::Insert(number, ts) => {
                        index.insert(&key(number), RowPointer { ts, position }, ALL);
                        naive.entry(key(number)).or_default().push(RowPointer { ts, position });
                    }
                    Operation::Remove(number) => {
                        index.remove(&key(number));
                        naive.remove(&key(number));
                    }
                    Operation::Take(number, from, to) if !swept => {
                        index.change(&key(number), |list| list.remove(from..to));
                        let pointers = naive.entry(key(number)).or_default();
                        let mut kept = ordered(pointers);
                        let to = to.min(kept.len());
                        kept.drain(from.min(to)..to);
                        pointers.retain(|pointer| kept.contains(pointer));
                        naive.retain(|_, pointers| !pointers.is_empty());
                    }
                    Operation::Take(..) => {}
                    // The sweep may leave expired rows, but must keep all others.
                    Operation::Sweep(now) => {
                        sweep(&mut index, &ttl, now);
                        swept = true;
                    }
                }
            }

            for (key, pointers) in &naive {
                let list = index.get(key).unwrap();
                let expected = ordered(pointers);
                let kept: Vec<RowPointer> = list.iter_from(0).collect();
                let live = if swept { expected.len().min(usize::try_from(lat).unwrap()) } else { expected.len() };
                prop_assert!(kept.len() >= live);
                prop_assert_eq!(&kept[..live], &expected[..live]);
            }
            prop_assert_eq!(index.keys(), naive.len() as u64);
            check(&index);
        }
    }

    #[test]
    fn key_order_is_independent_of_history() {
        let key = |i: u32| format!("key-{:06}", i * 7919 % 10_007).into_bytes();
        let mut index = Memtable::default();
        for i in 0..10_000 {
            index.insert(&key(i), RowPointer { ts: 1, position: i.into() }, ALL);
        }
        check(&index);
        assert!(index.buckets.len() > 80);

        // Another index, which had other keys in between.
        let mut other = Memtable::default();
        for i in (0..10_000u32).rev() {
            other.insert(&i.to_le_bytes(), RowPointer { ts: 1, position: 1 }, ALL);
            other.insert(&key(i), RowPointer { ts: 1, position: i.into() }, ALL);
        }
        (0..10_000u32).for_each(|i| other.remove(&i.to_le_bytes()));
        check(&other);

        let order: Vec<&[u8]> = index.iter_from(b"").map(|(key, _)| key).collect();
        assert!(other.iter_from(b"").map(|(key, _)| key).eq(order.iter().copied()));
        for at in [0, 1, 4999, 9999] {
            assert!(index.iter_from(order[at]).map(|(key, _)| key).eq(order[at..].iter().copied()));
        }

        (0..10_000).for_each(|i| other.remove(&key(i)));
        assert_eq!((other.keys(), other.rows(), other.heap()), (0, 0, 0));
    }

    #[test]
    fn a_row_costs_at_most_22_bytes_with_64_or_more_per_key_and_100_alone() {
        for (per_key, limit) in [
            (64u64, 22.0),
            (65, 22.0),
            (80, 22.0),
            (100, 22.0),
            (130, 22.0),
            (1000, 22.0),
            (1, 100.0),
        ] {
            for keys in [1000, 1500, 2000, 20_000 / per_key.min(20)] {
                // With many rows per key, the fill factor of the key table hardly matters.
                let keys = if per_key > 100 { keys / 10 } else { keys };
                let names: Vec<String> = (0..keys).map(|key| format!("key-{key:010}")).collect();
                let mut index = Memtable::default();
                for ts in 0..per_key {
                    for name in &names {
                        index.insert(name.as_bytes(), RowPointer { ts, position: ts }, ALL);
                    }
                }
                let bytes = index.heap() as f64 / index.rows() as f64;
                assert!(bytes <= limit, "{keys} keys, {per_key} per key: {bytes} bytes per row");
            }
        }
    }

    #[test]
    fn expiry_affects_only_its_hash_range() {
        let ttl = Retention::from(Ttl { kind: TtlKind::Latest, abs: 0, lat: 2 });
        let mut index = Memtable::default();
        for ts in 0..3 {
            for key in 0..3000u32 {
                index.insert(&key.to_le_bytes(), RowPointer { ts, position: ts }, ALL);
            }
        }
        let order: Vec<Vec<u8>> = index.iter_from(b"").map(|(key, _)| key.to_vec()).collect();
        let keys = hash(&order[1000])..=hash(&order[1999]);
        index.expire(&keys, &ExpiryRules::new(&ttl, 0));
        let kept: Vec<usize> = order.iter().map(|key| index.get(key).unwrap().len()).collect();
        assert!(kept[1000..2000].iter().all(|rows| *rows == 2));
        assert!(kept[..1000].iter().chain(&kept[2000..]).all(|rows| *rows == 3));
        check(&index);
    }

    #[test]
    fn a_long_list_is_copied_only_when_an_eighth_of_it_has_expired() {
        let mut index = Memtable::default();
        for ts in 0..1000 {
            index.insert(b"k", RowPointer { ts, position: ts }, ALL);
        }
        for (lat, rows) in [(900, 1000), (880, 880)] {
            let ttl = Retention::from(Ttl { kind: TtlKind::Latest, abs: 0, lat });
            index.expire(&(0..=u64::MAX), &ExpiryRules::new(&ttl, 0));
            assert_eq!(index.rows(), rows);
        }
    }

    #[test]
    fn sweep_frees_the_memory_of_expired_keys() {
        let ttl = Retention::from(Ttl { kind: TtlKind::Absolute, abs: 1, lat: 0 });
        let mut index = Memtable::default();
        for key in 0..1000u32 {
            index.insert(&key.to_le_bytes(), RowPointer { ts: 1000, position: 1 }, ALL);
            index.insert(&key.to_le_bytes(), RowPointer { ts: 500_000, position: 2 }, ALL);
        }
        sweep(&mut index, &ttl, 100_000);
        assert_eq!(index.rows(), 1000);
        assert_eq!(index.get(&7u32.to_le_bytes()).unwrap().newest().position, 2);
        check(&index);
        sweep(&mut index, &ttl, 600_000);
        assert_eq!((index.rows(), index.heap()), (0, 0));
    }
}
