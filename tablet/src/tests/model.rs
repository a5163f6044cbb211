//! Tests a replica against a simple model: a list of rows.
//!
//! Random puts, deletions of all kinds, reads of all kinds, snapshots or flushes and merges, sweeps, clean restarts and
//! crashes. The seed is printed; `STELA_SEED` and `STELA_STEPS` set another seed and another length.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stela_client::metering::Pacer;
use stela_engine::fixtures::remove_expired;
use stela_engine::format::{EXPIRY_RULES_LEVEL, RUNS_LEVEL};
use stela_engine::read::query::{CountFilter, Get, Match};
use stela_engine::read::traverse::{PageRequest, PageRow};
use stela_types::level::Level;
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType, Index, Options, Replace, TtlKind};

use super::runs::{run_count, start_at};
use super::*;
use crate::background::{expiry, snapshot};
use crate::write::expiry_rules;

/// Some of these keys collide if they are joined without escaping.
const KEYS: [&str; 12] =
    ["k1", "k2", "k3", "k4", "k5", "k6", "-", r"\-", "|", "k1|", "|k1", r"k1\"];
const TIMES: u64 = 40;
/// The number of rows per key that the third index keeps.
const LATEST: usize = 5;
/// The maximum number of concurrent requests.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// The indexes: `a`, with the time of the request; `b`, with the time in `t`; both, with only the newest few rows. Where
/// rows replace each other, all have the time of the request.
fn table(replace: Replace) -> Table {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: true };
    let index = |name: &str, columns: &[&str], ts: Option<&str>, lat| Index {
        ts: ts.map(Into::into),
        ttl: Ttl { kind: TtlKind::Latest, abs: 0, lat },
        escaped: true,
        ..Index::new(name, columns)
    };
    let columns = vec![
        column("a", ColumnType::Varchar),
        column("b", ColumnType::Varchar),
        column("t", ColumnType::BigInt),
        column("n", ColumnType::BigInt),
    ];
    let indexes = vec![
        index("a", &["a"], None, 0),
        index("b", &["b"], replace.is_nothing().then_some("t"), 0),
        index("ab", &["a", "b"], None, LATEST as u64),
    ];
    let options = Options { replace, ..Options::default() };
    // Rows that replace others have all of their entries here.
    let partition_num = if replace.is_nothing() { schemaless_table().partition_num } else { 1 };
    Table { columns, indexes, options, partition_num, ..schemaless_table() }
}

/// The keys of a row that begins with these values.
fn keys(values: &[Value]) -> [String; 3] {
    let table = table(Replace::Nothing);
    let key = |index: &Index| String::from_utf8(table.key(index, values).to_vec()).unwrap();
    [0, 1, 2].map(|at| key(&table.indexes[at]))
}

#[derive(Clone, Debug)]
struct Row {
    id: usize,
    /// Its key and time in each index.
    keys: [(String, u64); 3],
    value: Bytes,
    /// Whether the row still exists in each index.
    present: [bool; 3],
}

/// The rows in the order of their insertion.
#[derive(Default)]
struct Model {
    rows: Vec<Row>,
    made: usize,
    replace: Replace,
}

impl Model {
    /// The rows of a key, newest first; with equal times the newest insert first.
    fn rows(&self, index: usize, key: &str) -> Vec<&Row> {
        let of_key = |row: &&Row| row.present[index] && row.keys[index].0 == key;
        let mut rows: Vec<&Row> = self.rows.iter().rev().filter(of_key).collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row.keys[index].1));
        rows
    }

    fn put(&mut self, keys: [(String, u64); 3], value: Bytes) {
        let key = keys[2].0.clone();
        if self.replace == Replace::Time {
            self.rows.retain(|row| !row.present[0] || row.keys[0] != keys[0]);
        }

        self.made += 1;
        self.rows.push(Row { id: self.made, keys, value, present: [true; 3] });
        let evicted_ids: Vec<usize> =
            self.rows(2, &key).iter().skip(LATEST).map(|row| row.id).collect();
        for row in self.rows.iter_mut().filter(|row| evicted_ids.contains(&row.id)) {
            row.present[2] = false;
        }
    }

    fn is_there(&self, keys: &[(String, u64); 3], value: &Bytes) -> bool {
        let (key, ts) = &keys[0];
        self.rows(0, key).iter().any(|row| row.keys[0].1 == *ts && row.value == *value)
    }

    fn delete(
        &mut self,
        index: usize,
        key: Option<&str>,
        newest: u64,
        oldest: Option<u64>,
        everywhere: bool,
    ) {
        for row in &mut self.rows {
            let (of, ts) = &row.keys[index];
            let hit = row.present[index]
                && key.is_none_or(|key| key == of)
                && *ts <= newest
                && oldest.is_none_or(|oldest| *ts > oldest);
            if hit {
                row.present[index] = false;
                if everywhere {
                    row.present = [false; 3];
                }
            }
        }
        self.rows.retain(|row| row.present.contains(&true));
    }
}

struct Scenario {
    rng: StdRng,
    dir: tempfile::TempDir,
    running: Running,
    model: Model,
    epoch: u64,
    made: i64,
    rows_read: u64,
}

fn target() -> Option<pb::Target> {
    Some(pb::Target {
        tid: KEY.tid.0,
        pid: KEY.pid.0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    })
}

impl Scenario {
    fn key(&mut self) -> String {
        KEYS[self.rng.random_range(0..KEYS.len())].to_owned()
    }

    fn time(&mut self) -> u64 {
        self.rng.random_range(1..TIMES)
    }

    fn put(&mut self) -> Request {
        let mut rows = Vec::new();
        for _ in 0..self.rng.random_range(1..4) {
            let a = self.key();
            let b = self.key();
            let mut t = self.time();
            let time = self.time();
            if self.model.replace == Replace::Time {
                t = time;
            }

            self.made += 1;
            #[allow(clippy::cast_possible_wrap)]
            let values = [
                Value::Varchar(a),
                Value::Varchar(b),
                Value::BigInt(t as i64),
                Value::BigInt(self.made),
            ];
            let value = Bytes::from(encode(&table(self.model.replace).columns, &values).unwrap());
            let [a, b, both] = keys(&values);
            let keys = [(a, time), (b, t), (both, time)];

            let dimension = |(at, (key, _)): (u32, &(String, u64))| pb::Dimension {
                index: at,
                key: key.clone().into(),
            };
            let dimensions = (0..).zip(&keys).map(dimension).collect();
            rows.push(pb::Row { time, dimensions, value: value.clone() });
            self.model.put(keys, value);
        }

        Request::Put(pb::PutRequest { target: target(), rows, ..Default::default() })
    }

    /// Builds a put-if-absent of a row that existed once and may still exist.
    fn put_again(&mut self) -> Option<Request> {
        let at = self.rng.random_range(0..self.model.rows.len().max(1));
        let Row { keys, value, .. } = self.model.rows.get(at)?.clone();
        let dimension = |(at, (key, _)): (u32, &(String, u64))| pb::Dimension {
            index: at,
            key: key.clone().into(),
        };
        let dimensions = (0..).zip(&keys).map(dimension).collect();
        let rows = vec![pb::Row { time: keys[0].1, dimensions, value: value.clone() }];
        if !self.model.is_there(&keys, &value) {
            self.model.put(keys, value);
        }
        let target = target();
        Some(Request::Put(pb::PutRequest { target, rows, if_absent: true, ..Default::default() }))
    }

    fn index_key(&mut self, index: usize) -> String {
        let [a, b] = [self.key(), self.key()].map(Value::Varchar);
        keys(&[a, b])[index].clone()
    }

    fn delete(&mut self) -> Request {
        let index = self.rng.random_range(0..3);
        let only_there = self.rng.random_ratio(1, 4);
        let mut ts = None;
        let mut end_ts = None;
        let all_keys = self.rng.random_ratio(1, 20);
        if all_keys || self.rng.random_ratio(1, 2) {
            let one = self.time();
            let other = self.time();
            ts = Some(one.max(other));
            end_ts = self.rng.random_bool(0.7).then_some(one.min(other));
        }

        let newest = ts.unwrap_or(u64::MAX);
        let mut request =
            pb::DeleteRequest { target: target(), ts, end_ts, only_there, ..Default::default() };
        if all_keys {
            // An index without a ts column has the time of the request.
            let (indexes, ts_name): (&[usize], _) = match (self.model.replace, index) {
                (Replace::Time, _) => (&[0, 1, 2], ""),
                (Replace::Nothing, 1) => (&[1], "t"),
                (Replace::Nothing, _) => (&[0, 2], ""),
            };
            request.ts_name = ts_name.into();
            for index in indexes {
                self.model.delete(*index, None, newest, end_ts, !only_there);
            }
        } else {
            let key = self.index_key(index);
            self.model.delete(index, Some(&key), newest, end_ts, !only_there);
            let dimension = pb::Dimension { index: u32::try_from(index).unwrap(), key: key.into() };
            request.dimensions = vec![dimension];
        }

        Request::Delete(request)
    }

    async fn write(&mut self, limit: usize) {
        let mut requests = Vec::new();
        for _ in 0..limit {
            let request = match self.rng.random_range(0..16) {
                0..2 => Some(self.delete()),
                2..4 => self.put_again(),
                _ => Some(self.put()),
            };
            requests.extend(request);
        }
        let running = &self.running;
        let replies = requests.into_iter().map(|request| running.submit(request));
        for reply in futures::future::join_all(replies).await {
            assert_eq!(reply.status.unwrap().code, 0);
        }
    }

    fn read(&mut self) {
        let index = self.rng.random_range(0..3);
        let at = u32::try_from(index).unwrap();
        let key = self.index_key(index);
        let one = self.rng.random_range(0..TIMES);
        let other = self.rng.random_range(0..TIMES);
        let et = one.min(other);
        let st = one.max(other);
        let limit = self.rng.random_range(0..9);
        let at_least = self.rng.random_range(0..4);
        let skip = self.rng.random_range(0..3);
        let distinct = self.rng.random_bool(0.3);
        let kinds = [Match::Eq, Match::Le, Match::Lt, Match::Gt, Match::Ge];
        let kind = kinds[self.rng.random_range(0..kinds.len())];

        let rows = self.model.rows(index, &key);
        let time = |row: &Row| row.keys[index].1;
        let shard = self.running.node.shard(KEY);
        let store = &shard.partitions[&KEY].store;
        let log = &self.running.node.log;

        let get = Get { ts: st, kind, oldest: et, oldest_kind: Match::Ge };
        let fits = |ts: u64| match kind {
            _ if st == 0 => true,
            Match::Eq => ts == st,
            Match::Le => ts <= st,
            Match::Lt => ts < st,
            Match::Gt => ts > st,
            Match::Ge => ts >= st,
        };
        // The first that matches, if it is within the bound.
        let expected = rows.iter().find(|row| fits(time(row))).filter(|row| time(row) >= et);
        let actual = store.find(log, at, key.as_bytes(), &get, 0).ok();
        assert_eq!(actual, expected.map(|row| (time(row), row.value.clone())), "{key} {get:?}");

        let limit = if limit != 0 && at_least > limit { at_least } else { limit };
        let range = Range {
            newest: st,
            oldest: et,
            limit,
            at_least,
            skip,
            distinct,
            bytes: usize::MAX / 8,
            ..Range::default()
        };

        let mut expected = Vec::new();
        let mut rows_to_skip = skip;
        for (n, row) in rows.iter().enumerate() {
            let ts = time(row);
            let doubled = distinct && expected.last().is_some_and(|(last, _)| *last == ts);
            if st != 0 && ts > st || doubled {
                continue;
            }
            if ts <= et && expected.len() >= at_least as usize {
                break;
            }
            if limit != 0 && expected.len() >= limit as usize {
                break;
            }
            if st != 0 && ts == st && rows_to_skip > 0 {
                rows_to_skip -= 1;
                continue;
            }
            let _ = n;
            expected.push((ts, row.value.clone()));
        }

        let scanned = store.scan(log, at, key.as_bytes(), range, 0).unwrap();
        assert_eq!(scanned.rows, expected, "{key} {range:?}");
        self.rows_read += scanned.rows.len() as u64;

        let filter = CountFilter {
            newest: st,
            newest_kind: Match::Le,
            oldest: et,
            oldest_kind: Match::Gt,
            distinct,
        };
        let mut times: Vec<u64> = rows
            .iter()
            .map(|row| time(row))
            .filter(|ts| *ts > et && (st == 0 || *ts <= st))
            .collect();
        if distinct {
            times.dedup();
        }
        let count = store.count(at, key.as_bytes(), Some(&filter), 0);
        assert_eq!(count, Ok(times.len() as u64), "{key} {filter:?}");
    }

    /// Reads all rows, page by page.
    fn read_all(&mut self) {
        let shard = self.running.node.shard(KEY);
        let store = &shard.partitions[&KEY].store;
        let log = &self.running.node.log;

        for (index, at) in (0..3).zip(0u32..) {
            let mut seen = BTreeMap::<String, Vec<(u64, Bytes)>>::new();
            let mut cursor = Bytes::new();
            loop {
                let pages = PageRequest { limit: 97, cursor: &cursor, ..PageRequest::default() };
                let page = store.page(log, at, pages, 0).unwrap();
                for PageRow { key, ts, value } in page.rows {
                    let key = String::from_utf8(key.to_vec()).unwrap();
                    seen.entry(key).or_default().push((ts, value));
                }
                match page.next {
                    Some(next) => cursor = next,
                    None => break,
                }
            }

            let keys: std::collections::BTreeSet<&String> = self
                .model
                .rows
                .iter()
                .filter(|row| row.present[index])
                .map(|row| &row.keys[index].0)
                .collect();
            assert!(seen.keys().eq(keys.iter().copied()), "keys of index {index}");
            for (key, actual) in &seen {
                let rows = self.model.rows(index, key);
                let expected: Vec<_> =
                    rows.iter().map(|row| (row.keys[index].1, row.value.clone())).collect();
                assert_eq!(*actual, expected, "{key} of index {index}");
            }
            self.rows_read += seen.values().map(|rows| rows.len() as u64).sum::<u64>();
        }
    }

    /// Merges random neighboring runs while rows are written. Returns whether the merge took effect.
    async fn merge(&mut self) -> bool {
        let node = self.running.node.clone();
        let index = self.rng.random_range(0..3);
        let runs = run_count(&node, index);
        if runs == 0 {
            return false;
        }
        let start = self.rng.random_range(0..runs);
        let maintenance = self.running.maintenance.clone();
        let plan =
            maintenance.plan_merge(KEY, index, start..self.rng.random_range(start + 1..=runs));
        let Some(plan) = plan else { return false };
        let (merged, ()) =
            tokio::join!(maintenance.merge(plan), self.write(MAX_CONCURRENT_REQUESTS));
        match merged {
            // The concurrent deletions can remove an entire input.
            Err(snapshot::SnapshotError::Aborted(_)) => false,
            merged => merged.map(|()| true).unwrap(),
        }
    }

    /// Removes expired rows through the log, as a leader with runs must.
    async fn sweep(&self) {
        if self.running.node.level() >= EXPIRY_RULES_LEVEL {
            expiry_rules::sweep(&self.running.node, KEY, &mut Pacer::default()).await;
            return;
        }
        let mut from = Some(Default::default());
        while let Some(at) = from {
            from = expiry::scan_step(&self.running.node, KEY, at).await;
        }
    }

    async fn restart(self, clean: bool) -> Self {
        let Self { rng, dir, running, model, epoch, made, rows_read } = self;
        let level = running.node.level();
        if clean {
            running.stop().await;
        } else {
            running.kill().await;
        }
        let running = start_at(level, Disk::real(), config(dir.path()));
        running.lead_table(KEY, epoch + 1, table(model.replace)).await;
        Self { rng, dir, running, model, epoch: epoch + 1, made, rows_read }
    }
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_steps_agree_with_a_list_of_rows() {
    agrees(Replace::Nothing, Level::FIRST, 12_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_that_replace_each_other_agree_with_a_list_of_rows() {
    agrees(Replace::Time, Level::FIRST, 8000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_in_runs_agree_with_a_list_of_rows() {
    agrees(Replace::Nothing, RUNS_LEVEL, 6000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_rows_in_runs_agree_with_a_list_of_rows() {
    agrees(Replace::Time, RUNS_LEVEL, 4000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_under_expiry_rules_agree_with_a_list_of_rows() {
    agrees(Replace::Nothing, EXPIRY_RULES_LEVEL, 4000).await;
    agrees(Replace::Time, EXPIRY_RULES_LEVEL, 4000).await;
}

async fn agrees(replace: Replace, level: Level, steps: u64) {
    let seed = number("STELA_SEED", rand::random());
    let steps = number("STELA_STEPS", steps);
    println!("seed {seed}, {steps} steps");

    let dir = tempfile::tempdir().unwrap();
    let running = start_at(level, Disk::real(), config(dir.path()));
    running.lead_table(KEY, 1, table(replace)).await;
    let rng = StdRng::seed_from_u64(seed);
    let model = Model { replace, ..Model::default() };
    let mut scene = Scenario { rng, dir, running, model, epoch: 1, made: 0, rows_read: 0 };

    let mut done = 0;
    let mut restarts = 0;
    let mut snapshots = 0;
    let has_runs = level >= RUNS_LEVEL;
    let mut merges = 0;

    // The test continues until every kind of maintenance has happened at least once.
    while done < steps || restarts == 0 || snapshots == 0 || (has_runs && merges == 0) {
        let limit = scene.rng.random_range(1..=MAX_CONCURRENT_REQUESTS);
        scene.write(limit).await;
        done += limit as u64;
        for _ in 0..limit {
            scene.read();
        }
        done += limit as u64;

        match scene.rng.random_range(0..60) {
            choice if choice == 0 || (has_runs && choice >= 50) => {
                scene.running.maintenance.make_snapshot(KEY).await.unwrap();
                snapshots += 1;
            }
            4..10 if has_runs => merges += u32::from(scene.merge().await),
            1 if has_runs => scene.sweep().await,
            1 => {
                let mut shard = scene.running.node.shard(KEY);
                let store = &mut shard.partitions.get_mut(&KEY).unwrap().store;
                remove_expired(store, 0);
            }
            2 => {
                let clean = scene.rng.random_bool(0.5);
                scene = scene.restart(clean).await;
                restarts += 1;
                scene.read_all();
            }
            3 => scene.read_all(),
            _ => {}
        }
    }

    scene.read_all();
    println!(
        "{restarts} restarts, {snapshots} snapshots, {merges} merges, {} rows read",
        scene.rows_read
    );
    assert!(scene.rows_read > done / 2, "too few rows were read");
}
