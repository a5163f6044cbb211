//! Benchmarks the storage engine of one tablet, without network or replication. It measures the cost of puts, gets and
//! scans, the speedup from a second thread, and the recovery time after a restart.
//!
//! ```text
//! cargo bench -p stela-engine --bench engine [-- RECORDS]
//! ```
//!
//! The benchmark writes `RECORDS` rows (default 1 million) of 100 bytes to 8 partitions that share one log.

#![allow(clippy::unwrap_used)] // any failure should abort the benchmark

mod threads;
mod workload;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_engine::format::Format;
use stela_engine::read::query::{Get, Range};
use stela_engine::read::row_cache::RowCache;
use stela_engine::recovery::loading::{self, PendingLoad};
use stela_engine::recovery::log_scan::replay;
use stela_engine::snapshot::files::FoundSnapshots;
use stela_engine::snapshot::write::Writer;
use stela_engine::snapshot::{Header, Snapshot};
use stela_engine::store::Store;
use stela_shard::dedup::Dedup;
use stela_storage::fs::Disk;
use stela_storage::log::Log;
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::route::partition_of;

use workload::{PARTITIONS, ROW_BYTES, Shape, fill, open, partition_key, table};

fn nanos_per_op(total: Duration, count: u64) -> f64 {
    total.as_nanos() as f64 / count as f64
}

/// Maps `n` to a pseudo-random number that is the same in every execution.
fn scramble(n: u64) -> u64 {
    n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20
}

/// Measures point reads and 100-row scans of random keys.
fn bench_reads(log: &Log, stores: &[Store], shape: Shape) {
    let count = 1_000_000.min(shape.rows());
    let key = |n: u64| format!("key-{:012}", scramble(n) % shape.keys);
    let store = |key: &str| {
        let pid = partition_of(key.as_bytes(), PARTITIONS);
        &stores[pid.0 as usize]
    };
    let keys: Vec<String> = (0..count).map(key).collect();
    let cache = RowCache::new(0);

    let start = Instant::now();
    for key in &keys {
        let view = store(key).view_for_get(0, key.as_bytes(), &Get::at(0), 0).unwrap();
        std::hint::black_box(view.get(log, &Get::at(0), &cache, |_| Ok(())).unwrap());
    }
    let get_time = start.elapsed();

    let scans = count / 20;
    let start = Instant::now();
    let mut rows = 0;
    for key in &keys[..usize::try_from(scans).unwrap()] {
        let range = Range { limit: 100, bytes: 1 << 20, ..Range::default() };
        let located =
            store(key).view_key(0, key.as_bytes(), 0).unwrap().find_range(log, range).unwrap();
        rows += located.read().unwrap().rows.len();
    }
    let scan_time = start.elapsed();

    println!(
        "get latest {:.0} ns; scan 100 {:.1} us, {:.0} ns per row",
        nanos_per_op(get_time, count),
        nanos_per_op(scan_time, scans) / 1000.0,
        nanos_per_op(scan_time, rows as u64),
    );
}

fn write_snapshot(log: &Log, store: &Store, pid: u32, dir: &Path, offset: Offset) {
    let path = dir.join(format!("{pid}.snap"));
    let mut writer = Writer::create(&Disk::real(), &path, Format::Summed).unwrap();
    store.save(log, &mut writer, &|| true).unwrap();

    let mut dedup = Dedup::default();
    dedup.committed(offset);
    let header = Header {
        id: 1,
        key: partition_key(pid),
        created_index: 3,
        offset,
        last_epoch: Epoch(1),
        epoch: Epoch(1),
        epochs: [(Epoch(1), Offset(1))].into_iter().collect(),
        dedup: dedup.to_snapshot(),
        replay_from: log.end(),
        ..Default::default()
    };
    writer.finish(header).unwrap();
}

/// Applies `work` to the items on all cores. The results are in no particular order.
fn parallel_map<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let queue = std::sync::Mutex::new(items);
    let work = &work;
    let queue = &queue;

    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..cores)
            .map(|_| {
                scope.spawn(move || {
                    let mut results = Vec::new();
                    loop {
                        let item = queue.lock().unwrap().pop();
                        match item {
                            Some(item) => results.push(work(item)),
                            None => return results,
                        }
                    }
                })
            })
            .collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

/// Measures recovery time, first from snapshots and then from the log alone.
fn bench_restart(log: Log, dir: &Path, stores: Vec<Store>, rows: u64) {
    let snapshot_dir = dir.join("snapshots");
    stela_storage::fs::create_dir_all(&Disk::real(), &snapshot_dir).unwrap();

    let start = Instant::now();
    parallel_map((0u32..).zip(&stores).collect(), |(pid, store)| {
        write_snapshot(&log, store, pid, &snapshot_dir, Offset(store.records()));
    });
    println!("snapshots written in {:.2?}", start.elapsed());

    drop(stores);
    log.close().unwrap();

    let start = Instant::now();
    let loaded_rows: u64 = parallel_map((0..PARTITIONS).collect(), |pid| {
        let snapshot =
            Snapshot::open(&Disk::real(), &snapshot_dir.join(format!("{pid}.snap"))).unwrap();
        Store::load(table(), Arc::new(snapshot)).unwrap().records()
    })
    .iter()
    .sum();
    println!("ready from snapshots after {:.2?}", start.elapsed());
    assert_eq!(loaded_rows, rows);

    let start = Instant::now();
    let (log, recovery) = open(&dir.join("log"));
    let opened = start.elapsed();
    let recovered = replay(&log, &recovery, &BTreeMap::<PartitionKey, FoundSnapshots>::new());
    let walked = start.elapsed();

    let mut pending: Vec<PendingLoad> = recovered
        .into_iter()
        .map(|(key, mut recovered)| {
            recovered.commit = recovered.last;
            PendingLoad::new(key, table(), &mut recovered)
        })
        .collect();
    let half = pending.split_off(PARTITIONS as usize / 2);
    let ready = parallel_map(vec![pending, half], |batch| {
        let mut stores = Vec::new();
        loading::load_group(batch, &log, || true, |_, _, ready| stores.push(ready));
        stores
    });
    let elapsed = start.elapsed();

    let loaded_rows: u64 = ready.iter().flatten().map(|ready| ready.store.records()).sum();
    println!(
        "ready from the log alone after {:.2?} (opened {opened:.2?}, walked {:.2?})",
        elapsed,
        walked - opened
    );
    assert_eq!(loaded_rows, rows);
}

fn main() {
    let number = std::env::args().skip(1).find_map(|arg| arg.parse().ok());
    let records: u64 = number.unwrap_or(1_000_000);
    let shape = Shape { keys: (records / 100).max(1), per_key: 100.min(records) };
    println!(
        "{} rows of {ROW_BYTES} bytes, {} keys, {PARTITIONS} partitions",
        shape.rows(),
        shape.keys
    );

    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir.path().join("log"));
    let start = Instant::now();
    let (stores, costs) = fill(&log, shape);
    let rows = shape.rows();
    println!(
        "put {:.0} ns of CPU: check {:.0}, request ids {:.0}, append {:.0}, index {:.0} ({:.1?} in all)",
        nanos_per_op(costs.check + costs.dedup + costs.append + costs.apply, rows),
        nanos_per_op(costs.check, rows),
        nanos_per_op(costs.dedup, rows),
        nanos_per_op(costs.append, rows),
        nanos_per_op(costs.apply, rows),
        start.elapsed(),
    );

    bench_reads(&log, &stores, shape);
    threads::compare(shape);
    println!(
        "index: {:.1} B per row by its own account",
        stores.iter().map(Store::memory).sum::<u64>() as f64 / rows as f64
    );
    bench_restart(log, dir.path(), stores, rows);
}
