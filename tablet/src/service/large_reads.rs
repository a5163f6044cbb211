//! Tells small reads, which run on the threads of requests, from large ones, which run on the bulk threads.
//!
//! A read is taken for small until it exceeds its [allowance](SmallRead). The size of a value is known only once it has
//! been decompressed, so the keys that have large values are remembered.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use stela_common::clock::Millis;
use stela_engine::rows::error::{ReadFailure, ReadMemory};
use stela_proto::tablet::Target;
use stela_runs::key_hash;

use super::requests::REPLY_COPIES;

/// The maximum size of a small read's reply.
pub(super) const MAX_SMALL_REPLY_BYTES: usize = 1 << 20;
/// The memory that such a reply takes.
const MAX_SMALL_READ_BYTES: usize = REPLY_COPIES * MAX_SMALL_REPLY_BYTES;
/// How long the reads of a key count as large after one has found a large value.
const RETENTION: Duration = Duration::from_secs(1);

/// The allowance of a read on the threads of requests.
pub(super) struct SmallRead {
    max_bytes: usize,
    bytes: Cell<usize>,
    has_found_large_value: Cell<bool>,
}

impl SmallRead {
    /// Returns the allowance for a reply of at most this size, which must be small.
    pub(super) fn new(max_reply_bytes: usize) -> Self {
        Self {
            max_bytes: REPLY_COPIES * max_reply_bytes,
            bytes: Cell::new(0),
            has_found_large_value: Cell::new(false),
        }
    }

    pub(super) fn has_found_large_value(&self) -> bool {
        self.has_found_large_value.get()
    }
}

impl ReadMemory for SmallRead {
    #[inline]
    fn ensure(&self, bytes: usize) -> Result<(), ReadFailure> {
        // `bytes` is a running total, so its growth since the previous call is the memory of the latest value.
        let before = self.bytes.replace(bytes);
        self.expect(bytes).inspect_err(|_| {
            self.has_found_large_value.set(bytes.saturating_sub(before) > MAX_SMALL_READ_BYTES);
        })
    }

    #[inline]
    fn expect(&self, bytes: usize) -> Result<(), ReadFailure> {
        if bytes <= self.max_bytes { Ok(()) } else { Err(ReadFailure::NeedsMemory(bytes)) }
    }
}

/// The keys in which reads have recently found a large value. Each entry has cost the reading of a MiB, so there are
/// few.
#[derive(Default)]
pub(crate) struct LargeKeys {
    /// When each entry expires, by the table's ID and the key's hash.
    entries: Mutex<HashMap<(u32, u64), Millis>>,
    /// When the last entry expires, in ms. After that time, lookups need not lock `entries`.
    last_expiry: AtomicU64,
}

impl LargeKeys {
    pub(super) fn insert(&self, target: Target, key: &[u8], now: Millis) {
        let expiry = now.plus(RETENTION);
        let mut entries = self.entries.lock();
        entries.retain(|_, expiry| *expiry > now);
        entries.insert((target.tid, key_hash(key)), expiry);
        self.last_expiry.fetch_max(expiry.0, Relaxed);
    }

    pub(super) fn contains(&self, target: Target, key: &[u8], now: Millis) -> bool {
        if now.0 >= self.last_expiry.load(Relaxed) {
            return false;
        }
        let entry = (target.tid, key_hash(key));
        self.entries.lock().get(&entry).is_some_and(|expiry| *expiry > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_values_exceed_the_allowance_but_are_no_large_value() {
        let read = SmallRead::new(MAX_SMALL_REPLY_BYTES);
        let last_allowed = (1..).take_while(|rows| read.ensure(rows << 10).is_ok()).last();
        assert_eq!(last_allowed, Some(MAX_SMALL_READ_BYTES >> 10));
        assert!(!read.has_found_large_value());

        let read = SmallRead::new(MAX_SMALL_REPLY_BYTES);
        assert!(read.ensure(MAX_SMALL_READ_BYTES + 1).is_err());
        assert!(read.has_found_large_value());
    }

    #[test]
    fn a_key_is_large_only_in_its_table_and_only_for_a_while() {
        let keys = LargeKeys::default();
        let table = |tid| Target { tid, ..Target::default() };
        keys.insert(table(1), b"early", Millis(0));
        keys.insert(table(1), b"late", Millis(500));

        assert!(keys.contains(table(1), b"early", Millis(999)));
        assert!(!keys.contains(table(2), b"early", Millis(999)));
        assert!(!keys.contains(table(1), b"early", Millis(1000)));
        assert!(keys.contains(table(1), b"late", Millis(1000)));
    }
}
