//! The same work on one thread and on two, each with partitions of its own in a shared log, as the shards of a tablet
//! have them. Beside it two threads that share nothing: what the machine itself gives, since two processors share caches,
//! memory and disk.

use std::path::Path;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use stela_common::log::Log;
use stela_proto::tablet as pb;
use stela_tablet::store::query::Get;
use stela_types::route::partition_of;

use super::parts::{BATCH, Costs, PARTITIONS, Parts, Shape, open, table};
use super::scattered;

/// The most rows; the requests of all are made before.
const ROWS: u64 = 1_000_000;
/// How often each comparison is made. The best run counts, since the machine may have other work.
const RUNS: usize = 3;

/// The rates of one run, in operations per second.
#[derive(Clone, Copy, Default)]
struct Rates {
    put: f64,
    get: f64,
    /// The share of the time of puts in which a thread is the only one that can append.
    alone: f64,
}

impl Rates {
    fn best(self, other: Self) -> Self {
        let alone = if other.put > self.put { other.alone } else { self.alone };
        Self { put: self.put.max(other.put), get: self.get.max(other.get), alone }
    }
}

/// What the threads have in common.
#[derive(Clone, Copy, PartialEq)]
enum Common {
    Log,
    Nothing,
}

/// What one thread has to do.
struct Work {
    log: Log,
    parts: Parts,
    requests: Vec<(usize, pb::PutRequest)>,
    keys: Vec<String>,
}

/// Spreads the rows over threads, by their partitions.
fn work(dir: &Path, shape: Shape, threads: u32, common: Common) -> Vec<Work> {
    let (table, of) = (table(), |key: &[u8]| partition_of(key, PARTITIONS).0 % threads);
    let shared = open(&dir.join("log")).0;
    let log = |thread: u32| match common {
        Common::Log => shared.clone(),
        Common::Nothing => open(&dir.join(thread.to_string())).0,
    };
    let new = |n| Work { log: log(n), parts: Parts::new(), requests: vec![], keys: vec![] };
    let mut work: Vec<Work> = (0..threads).map(new).collect();
    for n in 0..shape.rows().min(ROWS) {
        let row = shape.row(&table, n);
        let mine = &mut work[of(&row.dimensions[0].key) as usize];
        let request = mine.parts.request(row);
        mine.requests.push(request);
        let key = format!("key-{:012}", scattered(n) % shape.keys);
        work[of(key.as_bytes()) as usize].keys.push(key);
    }
    work
}

/// Runs `each` for all of the work at once. Returns how long that took.
fn at_once(work: &mut [Work], each: impl Fn(&mut Work) + Sync) -> Duration {
    let (start, each) = (&Barrier::new(work.len() + 1), &each);
    let mut begun = Instant::now();
    std::thread::scope(|scope| {
        for mine in work {
            scope.spawn(move || {
                start.wait();
                each(mine);
            });
        }
        start.wait();
        begun = Instant::now();
    });
    begun.elapsed()
}

fn get(work: &Work) {
    for key in &work.keys {
        let store = &work.parts.stores[partition_of(key.as_bytes(), PARTITIONS).0 as usize];
        let found = store.find(&work.log, 0, key.as_bytes(), &Get::at(0), 0).unwrap();
        std::hint::black_box(found.read().unwrap());
    }
}

fn run(shape: Shape, threads: u32, common: Common) -> Rates {
    let dir = tempfile::tempdir().unwrap();
    let mut work = work(dir.path(), shape, threads, common);
    let rows = shape.rows().min(ROWS) as f64;
    let put = at_once(&mut work, |mine| {
        for requests in mine.requests.chunks(BATCH) {
            mine.parts.put(&mine.log, requests, &mut Costs::default());
        }
    });
    let appending = work[0].log.appending();
    while work.iter().any(|mine| mine.log.synced() < mine.log.end()) {
        std::thread::sleep(Duration::from_millis(1));
    }
    let got = at_once(&mut work, |mine| get(mine));
    Rates {
        put: rows / put.as_secs_f64(),
        get: rows / got.as_secs_f64(),
        alone: appending.as_secs_f64() / put.as_secs_f64() / f64::from(threads),
    }
}

/// Prints how much faster two threads are than one, and what that means for more.
pub(crate) fn compare(shape: Shape) {
    let (mut one, mut two, mut apart) = (Rates::default(), Rates::default(), Rates::default());
    for _ in 0..RUNS {
        one = one.best(run(shape, 1, Common::Log));
        two = two.best(run(shape, 2, Common::Log));
        apart = apart.best(run(shape, 2, Common::Nothing));
    }
    for (rates, what) in [(two, "2 threads"), (apart, "2 threads that share nothing")] {
        println!(
            "{what}: put {:.2} times, get {:.2} times as fast as 1",
            rates.put / one.put,
            rates.get / one.get,
        );
    }
    println!(
        "of the time of a put, {:.1} % are in the lock of the log: at most {:.0} threads can put at a time",
        two.alone * 100.0,
        1.0 / two.alone,
    );
}
