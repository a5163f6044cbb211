//! Separates a follower's backlog, which is throttled, from the entries that are appended while it catches up.
//!
//! If all entries of a lagging follower were throttled, it would never catch up with a partition that is written faster
//! than the limit. Each entry that the leader appends therefore allows one entry to be shipped outside the limit, as it
//! would be to an in-sync follower. The throttled entries then shrink the lag at the full rate of the limit.

/// Exempt entries are shipped in batches of at least this size, because each batch needs a lookup in the log.
const MIN_EXEMPT_BATCH_BYTES: usize = 32 << 10;

/// The part of a follower's lag that may only be shipped within the bandwidth limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Backlog {
    entries: u64,
    /// The mean size of the entries in the last batch, or 0 before the first batch.
    entry_bytes: usize,
}

impl Backlog {
    /// Creates the backlog of a follower that lacks `entries` entries.
    #[must_use]
    pub fn new(entries: u64) -> Self {
        Self { entries, entry_bytes: 0 }
    }

    /// Returns whether no entry is throttled.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    /// Returns about how many bytes may be shipped outside the limit while `unshipped` entries remain.
    #[must_use]
    pub fn exempt_bytes(&self, unshipped: u64) -> usize {
        if self.is_empty() {
            return usize::MAX;
        }

        let entries = usize::try_from(unshipped.saturating_sub(self.entries));
        let bytes = entries.unwrap_or(usize::MAX).saturating_mul(self.entry_bytes);
        if bytes < MIN_EXEMPT_BATCH_BYTES { 0 } else { bytes }
    }

    /// Records a batch that was shipped outside the limit, after which `unshipped` entries remain.
    pub fn on_exempt_batch(&mut self, entries: usize, bytes: usize, unshipped: u64) {
        self.entries = self.entries.min(unshipped);
        self.entry_bytes = bytes.checked_div(entries).unwrap_or(self.entry_bytes);
    }

    /// Records a batch that was shipped within the limit.
    pub fn on_throttled_batch(&mut self, entries: usize, bytes: usize) {
        self.entries = self.entries.saturating_sub(entries as u64);
        self.entry_bytes = bytes.checked_div(entries).unwrap_or(self.entry_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY_BYTES: usize = 1000;

    #[test]
    fn an_idle_partition_has_no_exempt_entries() {
        let mut backlog = Backlog::new(1000);
        assert_eq!(backlog.exempt_bytes(1000), 0);
        backlog.on_throttled_batch(100, 100 * ENTRY_BYTES);
        assert_eq!(backlog.exempt_bytes(900), 0);
    }

    #[test]
    fn a_follower_catches_up_although_writes_exceed_the_limit() {
        const APPENDED_PER_ROUND: u64 = 500;
        const LIMIT_PER_ROUND: usize = 100;

        let mut backlog = Backlog::new(1000);
        let mut unshipped = 1000;
        let mut rounds = 0;
        while !backlog.is_empty() {
            backlog.on_throttled_batch(LIMIT_PER_ROUND, LIMIT_PER_ROUND * ENTRY_BYTES);
            unshipped = unshipped + APPENDED_PER_ROUND - LIMIT_PER_ROUND as u64;

            let exempt = (backlog.exempt_bytes(unshipped) / ENTRY_BYTES).min(unshipped as usize);
            assert_eq!(exempt as u64, APPENDED_PER_ROUND);
            unshipped -= exempt as u64;
            backlog.on_exempt_batch(exempt, exempt * ENTRY_BYTES, unshipped);
            rounds += 1;
        }

        assert_eq!((rounds, unshipped), (10, 0));
    }
}
