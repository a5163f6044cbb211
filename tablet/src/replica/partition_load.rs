//! Attributes the tablet's load to its partitions, so that the nameserver knows which leaders are worth moving.
//!
//! Work is counted in bytes read, and requests and rows are converted to the bytes that cost about as much CPU time.

use std::cell::Cell;
use std::cmp::Reverse;

use stela_proto::heartbeat::PartitionLoad;
use stela_types::ids::PartitionKey;

const REQUEST_COST: u64 = 1024;
/// The cost of a row that a read examines, apart from returning it.
const ROW_COST: u64 = 32;
/// A write is also logged, replicated and indexed, so it costs this many times as much as a read of the same size.
const WRITE_COST_FACTOR: u64 = 3;
const MAX_REPORTED_PARTITIONS: usize = 16;

/// The work that one replica has done for clients. The shard's lock protects it.
#[derive(Debug, Default)]
pub(crate) struct WorkCounter(Cell<u64>);

impl WorkCounter {
    pub(crate) fn add_request(&self) {
        self.add(REQUEST_COST);
    }

    pub(crate) fn add_reply(&self, examined_rows: usize, bytes: usize) {
        self.add(ROW_COST * examined_rows as u64 + bytes as u64);
    }

    pub(crate) fn add_write(&self, bytes: usize) {
        self.add(WRITE_COST_FACTOR * (REQUEST_COST + bytes as u64));
    }

    /// Returns the work since the previous call.
    pub(crate) fn take(&self) -> u64 {
        self.0.take()
    }

    fn add(&self, work: u64) {
        self.0.set(self.0.get().saturating_add(work));
    }
}

/// Returns the partitions with the largest shares of the total work, in descending order.
pub(crate) fn busiest(mut work: Vec<(PartitionKey, u64)>) -> Vec<PartitionLoad> {
    let total: u128 = work.iter().map(|(_, work)| u128::from(*work)).sum();
    work.sort_unstable_by_key(|(key, work)| (Reverse(*work), *key));

    let shares = work.into_iter().take(MAX_REPORTED_PARTITIONS).map(|(key, work)| PartitionLoad {
        tid: key.tid.0,
        pid: key.pid.0,
        share_per_mille: (u128::from(work) * 1000 / total.max(1)) as u32,
    });
    shares.filter(|load| load.share_per_mille > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(work: impl IntoIterator<Item = u64>) -> Vec<(u32, u32)> {
        let work = (0..).zip(work).map(|(pid, work)| (PartitionKey::new(1, pid), work));
        busiest(work.collect()).iter().map(|load| (load.pid, load.share_per_mille)).collect()
    }

    #[test]
    fn shares_are_sorted_and_omit_idle_partitions() {
        assert_eq!(shares([10, 0, 30]), [(2, 750), (0, 250)]);
        assert_eq!(shares([0, 0]), []);
    }

    #[test]
    fn shares_refer_to_all_partitions_even_if_some_are_not_reported() {
        assert_eq!(shares([7; 100]), (0..16).map(|pid| (pid, 10)).collect::<Vec<_>>());
    }

    #[test]
    fn requests_and_bytes_both_count() {
        let work = WorkCounter::default();
        work.add_request();
        let read = work.take();
        work.add_write(0);
        let write = work.take();
        work.add_write(1 << 20);
        assert!(0 < read && read < write && write * 100 < work.take());
        assert_eq!(work.take(), 0);
    }
}
