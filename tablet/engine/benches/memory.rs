//! Measures the index memory per row in a tablet, both as the allocator counts it and as the index reports it.
//!
//! ```text
//! cargo bench -p stela-engine --bench memory
//! ```

#![allow(clippy::unwrap_used)] // any failure should abort the benchmark

#[path = "engine/workload.rs"]
#[allow(dead_code)] // the other benchmark uses the rest
mod parts;

use peak_alloc::PeakAlloc;
use stela_engine::store::Store;

use parts::{Shape, fill, open};

#[global_allocator]
static ALLOCATED: PeakAlloc = PeakAlloc;

fn main() {
    println!("heap bytes per record (what the allocator gave out; what the index says):");
    for (keys, per_key) in [(1000, 100), (1000, 65), (10_000, 10), (1_000_000, 1)] {
        let shape = Shape { keys, per_key };
        let dir = tempfile::tempdir().unwrap();
        let (log, _) = open(dir.path());
        let (stores, _) = fill(&log, shape);

        // Close the log before measuring, so that temporary allocations of its threads are not attributed to the
        // stores.
        log.close().unwrap();
        drop(log);

        let reported: u64 = stores.iter().map(Store::memory).sum();
        let bytes_with_stores = ALLOCATED.current_usage();
        drop(stores);
        let bytes_without_stores = ALLOCATED.current_usage();

        println!(
            "  {keys:>9} keys x {per_key:<3} {:6.1} B  {:6.1} B",
            (bytes_with_stores - bytes_without_stores) as f64 / shape.rows() as f64,
            reported as f64 / shape.rows() as f64,
        );
    }
}
