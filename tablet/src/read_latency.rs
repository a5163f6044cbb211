//! Latency histograms of reads, one for each kind of read.

use std::time::Duration;

use parking_lot::Mutex;
use stela_common::metrics::Histogram;

/// A kind of reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadKind {
    Get,
    Scan,
    Count,
    Traverse,
    Changes,
    Aggregate,
}

/// How many kinds there are.
pub(crate) const KINDS: usize = 6;

pub(crate) const NAMES: [&str; KINDS] =
    ["get", "scan", "count", "traverse", "changes", "aggregate"];

/// How long reads took. Each kind has a lock of its own, as reads are short.
#[derive(Default)]
pub struct Reads(pub(crate) [Mutex<Histogram>; KINDS]);

impl Reads {
    /// Adds reads that took as long each.
    pub(crate) fn add(&self, kind: ReadKind, took: Duration, times: u32) {
        self.0[kind as usize].lock().add_many(took, times);
    }

    /// Adds reads of several kinds, by their numbers, which took as long each.
    pub(crate) fn add_all(&self, counts: [u32; KINDS], took: Duration) {
        for (kind, count) in self.0.iter().zip(counts).filter(|(_, count)| *count > 0) {
            kind.lock().add_many(took, count);
        }
    }
}
