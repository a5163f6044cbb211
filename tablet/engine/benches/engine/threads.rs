//! Compares the same workload on one thread and on two. Each thread has its own partitions in a shared log, like the
//! shards of a tablet. Two threads with separate logs show the speedup that the hardware allows, since two cores still
//! share caches, memory and disk.

use std::path::Path;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use stela_engine::read::query::Get;
use stela_engine::read::row_cache::RowCache;
use stela_proto::tablet as pb;
use stela_storage::log::Log;
use stela_types::route::partition_of;

use super::scramble;
use super::workload::{BATCH_RECORDS, PARTITIONS, Partitions, PutCosts, Shape, open, table};

/// The maximum number of rows. It is capped because all requests are built before the measurement starts.
const MAX_ROWS: u64 = 1_000_000;
/// The number of trials per configuration. The best one counts, since the machine may be busy with other work.
const TRIALS: usize = 3;

/// The rates of one trial, in operations per second.
#[derive(Clone, Copy, Default)]
struct Rates {
    put: f64,
    get: f64,
    /// The fraction of put time during which a thread holds the log's append lock.
    lock_share: f64,
}

impl Rates {
    fn best(self, other: Self) -> Self {
        let share = if other.put > self.put { other.lock_share } else { self.lock_share };
        Self { put: self.put.max(other.put), get: self.get.max(other.get), lock_share: share }
    }
}

/// The state that the threads share.
#[derive(Clone, Copy, PartialEq)]
enum Sharing {
    Log,
    Nothing,
}

/// The workload of one thread.
struct Workload {
    log: Log,
    partitions: Partitions,
    requests: Vec<(usize, pb::PutRequest)>,
    keys: Vec<String>,
}

/// Distributes the rows over the threads by partition.
fn build_workloads(dir: &Path, shape: Shape, threads: u32, sharing: Sharing) -> Vec<Workload> {
    let table = table();
    let thread_of = |key: &[u8]| partition_of(key, PARTITIONS).0 % threads;
    let shared = open(&dir.join("log")).0;
    let log = |thread: u32| match sharing {
        Sharing::Log => shared.clone(),
        Sharing::Nothing => open(&dir.join(thread.to_string())).0,
    };
    let new_workload =
        |n| Workload { log: log(n), partitions: Partitions::new(), requests: vec![], keys: vec![] };
    let mut work: Vec<Workload> = (0..threads).map(new_workload).collect();

    for n in 0..shape.rows().min(MAX_ROWS) {
        let row = shape.row(&table, n);
        let workload = &mut work[thread_of(&row.dimensions[0].key) as usize];
        let request = workload.partitions.next_request(row);
        workload.requests.push(request);

        let key = format!("key-{:012}", scramble(n) % shape.keys);
        work[thread_of(key.as_bytes()) as usize].keys.push(key);
    }
    work
}

/// Runs `task` on all workloads concurrently, one thread per workload, and returns the elapsed time.
fn run_concurrently(work: &mut [Workload], task: impl Fn(&mut Workload) + Sync) -> Duration {
    let start = &Barrier::new(work.len() + 1);
    let task = &task;
    let mut started_at = Instant::now();

    std::thread::scope(|scope| {
        for workload in work {
            scope.spawn(move || {
                start.wait();
                task(workload);
            });
        }
        start.wait();
        started_at = Instant::now();
    });
    started_at.elapsed()
}

fn read_keys(work: &Workload) {
    let cache = RowCache::new(0);
    for key in &work.keys {
        let store = &work.partitions.stores[partition_of(key.as_bytes(), PARTITIONS).0 as usize];
        let view = store.view_for_get(0, key.as_bytes(), &Get::at(0), 0).unwrap();
        std::hint::black_box(view.get(&work.log, &Get::at(0), &cache, |_| Ok(())).unwrap());
    }
}

fn run_trial(shape: Shape, threads: u32, sharing: Sharing) -> Rates {
    let dir = tempfile::tempdir().unwrap();
    let mut work = build_workloads(dir.path(), shape, threads, sharing);
    let rows = shape.rows().min(MAX_ROWS) as f64;

    let put_time = run_concurrently(&mut work, |workload| {
        for requests in workload.requests.chunks(BATCH_RECORDS) {
            workload.partitions.put(&workload.log, requests, &mut PutCosts::default());
        }
    });
    let appending = work[0].log.append_lock_time();

    // The reads start once the log is synced, so that they do not compete with its writes.
    while work.iter().any(|workload| workload.log.synced() < workload.log.end()) {
        std::thread::sleep(Duration::from_millis(1));
    }
    let get_time = run_concurrently(&mut work, |workload| read_keys(workload));

    Rates {
        put: rows / put_time.as_secs_f64(),
        get: rows / get_time.as_secs_f64(),
        lock_share: appending.as_secs_f64() / put_time.as_secs_f64() / f64::from(threads),
    }
}

/// Prints the speedup of two threads over one, and the number of threads at which the log's lock would saturate.
pub(crate) fn compare(shape: Shape) {
    let mut one_thread = Rates::default();
    let mut two_threads = Rates::default();
    let mut unshared = Rates::default();
    for _ in 0..TRIALS {
        one_thread = one_thread.best(run_trial(shape, 1, Sharing::Log));
        two_threads = two_threads.best(run_trial(shape, 2, Sharing::Log));
        unshared = unshared.best(run_trial(shape, 2, Sharing::Nothing));
    }

    for (rates, label) in [(two_threads, "2 threads"), (unshared, "2 threads that share nothing")] {
        println!(
            "{label}: put {:.2} times, get {:.2} times as fast as 1",
            rates.put / one_thread.put,
            rates.get / one_thread.get,
        );
    }
    println!(
        "of the time of a put, {:.1} % are in the lock of the log: at most {:.0} threads can put at a time",
        two_threads.lock_share * 100.0,
        1.0 / two_threads.lock_share,
    );
}
