//! Latency histograms of reads, one for each kind of read.

use std::time::Duration;

use parking_lot::Mutex;
use stela_common::metrics::Histogram;

/// The kind of a read request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadKind {
    Get,
    Scan,
    Count,
    Traverse,
    Changes,
    Aggregate,
    ScanColumns,
}

pub(crate) const READ_KIND_COUNT: usize = 7;

pub(crate) const READ_KIND_NAMES: [&str; READ_KIND_COUNT] =
    ["get", "scan", "count", "traverse", "changes", "aggregate", "scan_columns"];

/// Read latency histograms. Each kind has its own lock, because reads are short and contention would matter.
#[derive(Default)]
pub struct ReadLatencies(pub(crate) [Mutex<Histogram>; READ_KIND_COUNT]);

impl ReadLatencies {
    /// Records `count` reads that each lasted `latency`.
    pub(crate) fn add(&self, kind: ReadKind, latency: Duration, count: u32) {
        self.0[kind as usize].lock().add_many(latency, count);
    }

    /// Records `counts[kind]` reads of each kind that each lasted `latency`.
    pub(crate) fn add_all(&self, counts: [u32; READ_KIND_COUNT], latency: Duration) {
        for (kind, count) in self.0.iter().zip(counts).filter(|(_, count)| *count > 0) {
            kind.lock().add_many(latency, count);
        }
    }
}
