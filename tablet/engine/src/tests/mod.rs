//! Tests of the store with a real log.

mod points;
mod queries;
mod replace;
#[cfg(target_os = "linux")]
mod residency;
mod runs;
mod same_time;
mod splits;
mod steps;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use stela_proto::tablet as pb;
use stela_runs::DiskAccess;
use stela_shard::dedup::{Dedup, RequestStatus};
use stela_shard::replica::Applied;
use stela_storage::fs::Disk;
use stela_storage::log::{Kind, Log, NewRecord, Options, Position, Recovery};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey, TableId};
use stela_types::level::Level;
use stela_types::row::{self, Value};
use stela_types::schema::{self, Column, ColumnType, Table, Ttl, TtlKind};

use crate::entry::{self, ExpiryRange, RowSelector};
use crate::fixtures::{expired_ranges, remove_expired, schemaless_table, table_with_ts_index};
use crate::format::Format;
use crate::read::query::{CountFilter, Get, Match, Range, ScanRemainder};
use crate::read::traverse::{self, PageRequest};
use crate::recovery::loading::{LoadedStore, PendingLoad, load_group};
use crate::recovery::log_scan::{RecoveredReplica, replay};
use crate::recovery::offset_index::{self, LookupError, read_entries};
use crate::snapshot::write::Writer;
use crate::snapshot::{Header, Snapshot};
use crate::store::Store;

const KEY: PartitionKey = PartitionKey { tid: TableId(7), pid: stela_types::ids::PartitionId(1) };

thread_local! {
    /// The state of the generator that decides on page faults, or 0 if none are simulated.
    static PAGE_FAULTS: Cell<u64> = const { Cell::new(0) };
    /// The number of stored values that entries have read on this thread.
    pub(super) static VALUES_READ: Cell<usize> = const { Cell::new(0) };
    /// The number of items and dimensions of entries that have been decoded on this thread.
    pub(super) static ITEMS_READ: Cell<usize> = const { Cell::new(0) };
}

/// Returns whether a residency check on this thread must report that its data is not in memory.
pub(crate) fn simulates_page_fault() -> bool {
    let mut state = PAGE_FAULTS.get();
    state ^= state << 13;
    state ^= state >> 7;
    state ^= state << 17;
    PAGE_FAULTS.set(state);
    state % 8 == 1
}

fn open(dir: &std::path::Path) -> (Log, Recovery) {
    open_with(dir, 256 << 10)
}

fn open_with(dir: &std::path::Path, segment_bytes: u64) -> (Log, Recovery) {
    let options = Options { segment_bytes, spares: 0, mark_idle: false };
    Log::open(Disk::real(), dir, options, |e| panic!("{e}")).unwrap()
}

pub(crate) fn empty_log() -> (Log, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    (open(dir.path()).0, dir)
}

/// A log, and a model of the live entries of one partition in it.
struct LogFixture {
    log: Log,
    dir: tempfile::TempDir,
    entries: Vec<(Epoch, u64, Bytes)>,
    session: (u64, u64),
}

impl LogFixture {
    fn new() -> Self {
        let (log, dir) = empty_log();
        Self { log, dir, entries: vec![], session: (0, 0) }
    }

    fn record(
        &self,
        kind: Kind,
        partition: PartitionKey,
        offset: u64,
        epoch: u64,
        lag: u32,
        body: &[u8],
    ) -> Position {
        let offset = Offset(offset);
        let epoch = Epoch(epoch);
        let record = NewRecord { kind, partition, offset, epoch, commit_lag: lag, body: &[body] };
        self.log.append(&[record]).unwrap().positions[0]
    }

    fn put(&mut self, epoch: u64, lag: u32, key: &str, ts: u64, value: &str) -> Position {
        let mut writer = entry::Writer::put(self.session.0, self.session.1, 0);
        writer.row(1, &Ttl::default().into());
        writer.dimension(0, ts, key.as_bytes());
        writer.value(value.as_bytes());
        self.entry(epoch, lag, writer.finish())
    }

    fn entry(&mut self, epoch: u64, lag: u32, body: Bytes) -> Position {
        let offset = self.entries.len() as u64 + 1;
        let at = self.record(Kind::Entry, KEY, offset, epoch, lag, &body);
        self.entries.push((Epoch(epoch), at.0, body));
        at
    }

    fn truncate(&mut self, to: usize, epoch: u64) -> Position {
        self.entries.truncate(to);
        self.record(Kind::Truncate, KEY, to as u64, epoch, 0, &[])
    }

    /// Writes a record of another partition.
    fn noise(&self, bytes: usize) {
        self.record(Kind::Entry, PartitionKey::new(9, 9), 1, 1, 0, &vec![7; bytes]);
    }

    fn loaded(&self) -> RecoveredReplica {
        replay(&self.log, &Recovery::default(), &BTreeMap::new()).remove(&KEY).unwrap_or_default()
    }

    /// Loads the store in the same way as at startup.
    fn ready(&self) -> LoadedStore {
        let mut loaded = self.loaded();
        let pending = vec![PendingLoad::new(KEY, Arc::new(schemaless_table()), &mut loaded)];
        let mut store = None;
        load_group(pending, &self.log, || true, |_, _, ready| store = Some(ready));
        store.unwrap()
    }

    /// Returns the header of a snapshot of all entries.
    fn header(&self) -> Header {
        let offset = Offset(self.entries.len() as u64);
        let mut dedup = Dedup::default();
        dedup.committed(offset);
        Header {
            id: 1,
            key: KEY,
            created_index: 3,
            offset,
            last_epoch: Epoch(1),
            epoch: Epoch(1),
            epochs: [(Epoch(1), Offset(1))].into_iter().collect(),
            dedup: dedup.to_snapshot(),
            replay_from: self.log.end(),
            ..Default::default()
        }
    }

    fn store(&self, table: Table) -> Store {
        let mut store = Store::new(Arc::new(table));
        for (_, at, body) in &self.entries {
            let applied = store.apply(&self.log, Position(*at), body).unwrap();
            assert_ne!(applied, Applied::NotYet);
        }
        store
    }
}

fn scan(
    store: &Store,
    log: &Log,
    key: &str,
    st: u64,
    et: u64,
    limit: u32,
) -> (Vec<(u64, String)>, bool) {
    let range = Range { newest: st, oldest: et, limit, bytes: 1 << 20, ..Range::default() };
    let page = store.scan(log, 0, key.as_bytes(), range, 0).unwrap();
    let text = |v: Bytes| String::from_utf8(v.to_vec()).unwrap();
    (page.rows.into_iter().map(|(ts, v)| (ts, text(v))).collect(), page.finished)
}

fn get(store: &Store, log: &Log, key: &str, ts: u64) -> Result<(u64, String), Code> {
    let row = store.get(log, 0, key.as_bytes(), ts, 0).map_err(|refusal| refusal.code)?;
    Ok((row.0, String::from_utf8(row.1.to_vec()).unwrap()))
}

#[test]
fn rows_in_a_range_are_read_newest_first() {
    let mut scene = LogFixture::new();
    for ts in [3, 1, 5, 2, 4] {
        scene.put(1, 0, "k", ts, &format!("v{ts}"));
    }
    scene.put(1, 0, "k", 4, "again");
    let store = scene.store(schemaless_table());

    let row = |ts: u64| (ts, format!("v{ts}"));
    let all = vec![row(5), (4, "again".into()), row(4), row(3), row(2), row(1)];
    assert_eq!(scan(&store, &scene.log, "k", 0, 0, 0), (all.clone(), true));
    assert_eq!(scan(&store, &scene.log, "k", 4, 2, 0), (all[1..4].to_vec(), true));
    assert_eq!(scan(&store, &scene.log, "k", 0, 0, 2), (all[..2].to_vec(), false));
    assert_eq!(scan(&store, &scene.log, "k", 2, 0, 2), (all[4..].to_vec(), true));
    assert_eq!(scan(&store, &scene.log, "other", 0, 0, 0), (vec![], true));

    let backwards = Range { newest: 2, oldest: 5, ..Range::default() };
    assert_eq!(
        store.scan(&scene.log, 0, b"k", backwards, 0).unwrap_err().code,
        Code::StartBeforeEnd
    );
    assert_eq!(
        store.scan(&scene.log, 1, b"k", Range::default(), 0).unwrap_err().code,
        Code::IndexNotFound
    );

    assert_eq!(get(&store, &scene.log, "k", 0), Ok(row(5)));
    assert_eq!(get(&store, &scene.log, "k", 4), Ok((4, "again".into())));
    assert_eq!(get(&store, &scene.log, "k", 6), Err(Code::KeyNotFound));
    assert_eq!(get(&store, &scene.log, "none", 0), Err(Code::KeyNotFound));
    assert_eq!(store.stored(0, b"k"), Ok(6));
    assert_eq!(store.stored(0, b"none"), Ok(0));
    assert_eq!(store.records(), 6);
}

#[test]
fn size_limited_scan_resumes_below_its_last_timestamp() {
    let mut scene = LogFixture::new();
    for i in 0..300u64 {
        scene.put(1, 0, "k", 1 + i / 3, &"x".repeat(100));
    }
    let store = scene.store(schemaless_table());

    let mut newest = 0;
    let mut rows_read = 0;
    loop {
        let range = Range { newest, bytes: 2000, ..Range::default() };
        let page = store.scan(&scene.log, 0, b"k", range, 0).unwrap();
        assert!(
            page.rows.len() <= 24,
            "the page must be close to the requested size: {}",
            page.rows.len()
        );
        rows_read += page.rows.len();
        if page.finished {
            break;
        }
        newest = page.rows.last().unwrap().0 - 1;
    }
    assert_eq!(rows_read, 300);
}

#[test]
fn pages_resume_after_their_last_row_despite_inserts() {
    let mut scene = LogFixture::new();
    for (ts, value) in [(4, "a"), (5, "b"), (5, "c"), (5, "d"), (5, "e"), (6, "f")] {
        scene.put(1, 0, "k", ts, value);
    }

    let page = |scene: &LogFixture, range: Range| {
        let store = scene.store(schemaless_table());
        let mut rows = String::new();
        let selection = store.find_range(&scene.log, 0, b"k", range, 0).unwrap();
        let add = |_, value: &[u8]| rows += std::str::from_utf8(value).unwrap();
        let ScanRemainder { finished, left } = selection.visit(add).unwrap();
        (rows, finished, left)
    };

    let two = |bytes| Range { limit: 2, bytes, ..Range::default() };
    assert_eq!(page(&scene, two(1 << 20)), ("fe".into(), false, 3));

    scene.put(1, 0, "k", 5, "new");
    let next = Range { newest: 5, left: Some(3), limit: 2, bytes: 1 << 20, ..Range::default() };
    assert_eq!(page(&scene, next), ("dc".into(), false, 1));
    let next = Range { left: Some(1), limit: 0, ..next };
    assert_eq!(page(&scene, next), ("ba".into(), true, 0));

    let oldest = |range: Range| Range { oldest_first: true, ..range };
    assert_eq!(page(&scene, oldest(two(1 << 20))), ("ab".into(), false, 0));
    let next = Range { oldest: 5, skip: 1, ..two(1 << 20) };
    assert_eq!(page(&scene, oldest(next)), ("cd".into(), false, 0));
    let next = Range { oldest: 5, skip: 3, limit: 0, newest: 5, ..next };
    assert_eq!(page(&scene, oldest(next)), ("enew".into(), true, 0));
    assert_eq!(
        page(&scene, oldest(Range { oldest: 7, newest: 0, ..next })),
        (String::new(), true, 0)
    );
}

#[test]
fn a_deleted_key_is_gone_until_it_is_written_again() {
    let mut scene = LogFixture::new();
    scene.put(1, 0, "k", 1, "a");
    scene.put(1, 0, "l", 1, "b");
    let mut writer = entry::Writer::delete(0, 0, 0, true);
    writer.deletion(0, RowSelector::Key(b"k"), &Ttl::default().into());
    scene.entry(1, 0, writer.finish());
    scene.put(1, 0, "k", 2, "c");
    let store = scene.store(schemaless_table());
    assert_eq!(scan(&store, &scene.log, "k", 0, 0, 0), (vec![(2, "c".into())], true));
    assert_eq!(get(&store, &scene.log, "l", 0), Ok((1, "b".into())));
}

#[test]
fn expired_rows_are_hidden_and_ttl_changes_apply_immediately() {
    let mut scene = LogFixture::new();
    for minute in 1..=10u64 {
        scene.put(1, 0, "k", minute * 60_000, "v");
    }
    let mut table = schemaless_table();
    let mut store = scene.store(table.clone());

    let now = 11 * 60_000;
    let mut live = |kind, abs, lat| {
        table.indexes[0].ttl = Ttl { kind, abs, lat };
        store.set_table(Arc::new(table.clone()));
        let seen = store
            .scan(&scene.log, 0, b"k", Range { bytes: 1 << 20, ..Range::default() }, now)
            .unwrap()
            .rows
            .len();
        assert_eq!(store.visible(0, b"k", now), Ok(seen as u64));
        assert_eq!(store.stored(0, b"k"), Ok(10));
        let oldest = (11 - seen as u64) * 60_000;
        assert!(seen == 0 || store.get(&scene.log, 0, b"k", oldest, now).is_ok());
        assert!(seen == 10 || store.get(&scene.log, 0, b"k", oldest - 60_000, now).is_err());
        seen
    };

    assert_eq!(live(TtlKind::Absolute, 0, 0), 10);
    assert_eq!(live(TtlKind::Absolute, 4, 0), 3);
    assert_eq!(live(TtlKind::Latest, 0, 4), 4);
    assert_eq!(live(TtlKind::AbsAndLat, 4, 6), 6);
    assert_eq!(live(TtlKind::AbsOrLat, 4, 6), 3);
    assert_eq!(live(TtlKind::Absolute, 1, 0), 0);
    assert_eq!(live(TtlKind::Absolute, 0, 0), 10);
}

#[test]
fn recovery_keeps_only_live_entries() {
    let mut scene = LogFixture::new();
    scene.record(Kind::EpochStart, KEY, 1, 2, 0, &[1]);
    scene.session = (5, 1);
    scene.put(2, 1, "k", 1, "a");
    scene.session = (5, 2);
    scene.put(2, 1, "k", 2, "b");
    scene.session = (5, 3);
    scene.put(2, 2, "k", 3, "void");

    scene.truncate(2, 2);
    scene.record(Kind::EpochStart, KEY, 3, 4, 0, &[0]);
    scene.session = (6, 1);
    scene.put(4, 1, "k", 3, "c");
    scene.record(Kind::EpochStart, KEY, 4, 9, 0, &[0]);

    let loaded = scene.loaded();
    assert_eq!((loaded.epoch, loaded.last, loaded.commit), (Epoch(9), Offset(3), Offset(2)));
    assert_eq!(
        loaded.epochs.iter().collect::<Vec<_>>(),
        [(Epoch(2), Offset(1)), (Epoch(4), Offset(3))]
    );
    assert!(loaded.damage.is_none() && !loaded.purged);
    let positions: Vec<u64> = loaded.entries.iter().map(|e| e.at.0).collect();
    assert_eq!(positions, scene.entries.iter().map(|e| e.1).collect::<Vec<_>>());

    let ready = scene.ready();
    assert_eq!((ready.applied, ready.tail.len(), ready.corruption), (Offset(2), 1, None));
    assert_eq!(ready.dedup.lookup(5, 1, false), RequestStatus::Committed(Offset(1)));
    assert_eq!(ready.dedup.lookup(5, 2, false), RequestStatus::Committed(Offset(2)));
    assert_eq!(ready.dedup.lookup(5, 3, false), RequestStatus::New);
    assert_eq!(ready.dedup.lookup(6, 1, false), RequestStatus::Pending(Offset(3)));
}

#[test]
fn purged_partition_is_empty_and_can_be_recreated() {
    let mut scene = LogFixture::new();
    scene.put(1, 0, "k", 1, "a");
    scene.record(Kind::Purge, KEY, 0, 0, 0, &[]);
    let loaded = scene.loaded();
    assert!(loaded.purged && loaded.entries.is_empty() && loaded.dedup == Dedup::default());
    assert_eq!((loaded.last, loaded.epoch), (Offset(0), Epoch(0)));
    scene.entries.clear();
    scene.put(3, 0, "k", 1, "b");
    let loaded = scene.loaded();
    assert_eq!((loaded.last, loaded.purged, loaded.epoch), (Offset(1), false, Epoch(3)));
}

#[test]
fn gap_marks_the_replica_corrupt_and_keeps_earlier_entries() {
    let mut scene = LogFixture::new();
    scene.put(1, 0, "k", 1, "a");
    let body = scene.entries[0].2.clone();
    scene.record(Kind::Entry, KEY, 3, 1, 0, &body);
    let loaded = scene.loaded();
    assert_eq!((loaded.last, loaded.damage.is_some()), (Offset(1), true));
    let scene = LogFixture::new();
    scene.record(Kind::Entry, KEY, 1, 1, 0, b"no entry");
    let ready = scene.ready();
    assert_eq!((ready.applied, ready.corruption.is_some()), (Offset(0), true));
}

#[test]
fn the_log_is_the_same_after_a_restart() {
    let mut scene = LogFixture::new();
    for i in 0..500 {
        scene.put(1, 0, &format!("k{}", i % 7), i, &"v".repeat(100));
    }
    let before = scene.loaded();

    scene.log.close().unwrap();
    let (log, recovery) = open(scene.dir.path());
    assert!(recovery.clean);
    let after = replay(&log, &recovery, &BTreeMap::new()).remove(&KEY).unwrap();
    assert_eq!((after.last, after.commit, after.epoch), (before.last, before.commit, before.epoch));
    assert_eq!(
        (after.entries, after.offset_index, after.epochs),
        (before.entries, before.offset_index, before.epochs)
    );
    assert_eq!((after.dedup, after.damage), (before.dedup, None));

    let store = scene.store(schemaless_table());
    // 493 is the largest timestamp that is 3 modulo 7.
    assert_eq!(scan(&store, &log, "k3", 0, 0, 1), (vec![(493, "v".repeat(100))], false));
}

/// Writes a snapshot of a store, and loads a new store from it.
fn snapshot_round_trip(scene: &LogFixture, store: &Store) -> (tempfile::TempDir, Store) {
    snapshot_round_trip_as(Format::Summed, scene, store)
}

fn snapshot_round_trip_as(
    format: Format,
    scene: &LogFixture,
    store: &Store,
) -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a");
    let mut writer = Writer::create(&Disk::real(), &path, format).unwrap();
    store.save(&scene.log, &mut writer, &|| true).unwrap();
    writer.finish(scene.header()).unwrap();
    let snapshot = Arc::new(Snapshot::open(&Disk::real(), &path).unwrap());
    let loaded = Store::load(store.table().clone(), snapshot).unwrap();
    (dir, loaded)
}

#[test]
fn snapshot_stores_a_shared_value_once() {
    let mut scene = LogFixture::new();
    let mut writer = entry::Writer::put(0, 0, 0);
    writer.row(4, &Ttl::default().into());
    for (index, key) in [(0, "a"), (0, "b"), (1, "a"), (1, "a")] {
        writer.dimension(index, 7, key.as_bytes());
    }
    writer.value(&[b'v'; 10_000]);
    scene.entry(1, 0, writer.finish());
    scene.put(1, 0, "a", 9, "other");

    let (_dir, loaded) = snapshot_round_trip(&scene, &scene.store(table_with_ts_index()));
    let bytes = loaded.snapshot().unwrap().bytes();
    assert!((10_000..12_000).contains(&bytes), "{bytes}");

    let rows = |index, key: &[u8]| {
        let range = Range { bytes: 1 << 20, ..Range::default() };
        let rows = loaded.scan(&scene.log, index, key, range, 0).unwrap().rows;
        rows.into_iter().map(|(ts, value)| (ts, value.len())).collect::<Vec<_>>()
    };
    assert_eq!(rows(0, b"a"), [(9, 5), (7, 10_000)]);
    assert_eq!(rows(0, b"b"), [(7, 10_000)]);
    assert_eq!(rows(1, b"a"), [(7, 10_000), (7, 10_000)]);
    assert_eq!(loaded.records(), 3);
}

/// Returns the entry with which a leader removes the expired rows of the first index.
fn expiry(ttl: Ttl, now: u64) -> Bytes {
    let mut writer = entry::Writer::expiry(now);
    writer.expiry_range(&ExpiryRange { index: 0, keys: 0..=u64::MAX, ttl: ttl.into() });
    writer.finish()
}

#[test]
fn expiry_depends_only_on_the_log() {
    let mut scene = LogFixture::new();
    let absolute = Ttl { kind: TtlKind::Absolute, abs: 3, lat: 0 };
    let latest = Ttl { kind: TtlKind::Latest, abs: 0, lat: 2 };
    for minute in 1..=10 {
        scene.put(1, 0, "k", minute * 60_000, "v");
        scene.put(1, 0, &format!("k{minute}"), minute * 60_000, "v");
    }

    scene.entry(1, 0, expiry(absolute, 10 * 60_000));
    // This row is older than the removed ones, but stays because it is written after the expiry entry.
    scene.put(1, 0, "k", 30_000, "late");

    let store_with_ttl = |scene: &LogFixture, ttl: Ttl| {
        let mut table = schemaless_table();
        table.indexes[0].ttl = ttl;
        scene.store(table)
    };
    let rows = |store: &Store| (store.stored(0, b"k"), store.stored(0, b"k10"), store.records());

    // The result is the same for any TTL in the replica's table definition, and after loading a snapshot.
    for ttl in [Ttl::default(), absolute, latest] {
        let store = store_with_ttl(&scene, ttl);
        assert_eq!(rows(&store), (Ok(4), Ok(1), 7), "{ttl:?}");
        let (_dir, loaded) = snapshot_round_trip(&scene, &store);
        assert_eq!(rows(&loaded), (Ok(4), Ok(1), 7), "{ttl:?}");
    }

    scene.entry(1, 0, expiry(latest, 0));
    for ttl in [Ttl::default(), absolute, latest] {
        assert_eq!(rows(&store_with_ttl(&scene, ttl)), (Ok(2), Ok(1), 5), "{ttl:?}");
    }
}

#[test]
fn overfull_key_is_reported_once() {
    let mut scene = LogFixture::new();
    let mut table = schemaless_table();
    table.indexes[0].ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: 10 };
    for ts in 1..=100 {
        scene.put(1, 0, "hot", ts, "v");
        scene.put(1, 0, &format!("k{ts}"), ts, "v");
    }
    let mut store = scene.store(table);
    let crowded = store.take_overfull_keys();
    assert_eq!((crowded.len(), store.take_overfull_keys().len()), (1, 0));
    store.expire(&crowded[0], 0);
    assert_eq!((store.stored(0, b"hot"), store.records()), (Ok(10), 110));
}

#[test]
fn snapshot_is_cancelled_when_the_tablet_stops() {
    let mut scene = LogFixture::new();
    scene.put(1, 0, "k", 1, "v");
    let store = scene.store(schemaless_table());
    let path = scene.dir.path().join("a");
    let mut writer = Writer::create(&Disk::real(), &path, Format::Summed).unwrap();
    let error = store.save(&scene.log, &mut writer, &|| false).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::Interrupted);
}

#[derive(Clone, Debug)]
enum LogOperation {
    Append(usize),
    Truncate(usize),
    Noise(usize),
}

fn history() -> impl Strategy<Value = Vec<LogOperation>> {
    let step = prop_oneof![
        6 => (1usize..4000).prop_map(LogOperation::Append),
        2 => (0usize..12).prop_map(LogOperation::Truncate),
        2 => (1usize..40_000).prop_map(LogOperation::Noise),
    ];
    prop::collection::vec(step, 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    /// Entries are found by offset, and a truncated entry is never returned (R26, R27).
    #[test]
    fn entries_are_found_by_their_offset(steps in history(), asked in prop::collection::vec((1u64..40, 1u64..40, 1usize..9000), 8)) {
        let mut scene = LogFixture::new();
        let mut positions = offset_index::OffsetIndex::default();
        let mut epoch = 1;
        for (n, step) in (0u64..).zip(steps) {
            match step {
                LogOperation::Append(bytes) => {
                    let at = scene.put(epoch, 0, "k", n, &"x".repeat(bytes));
                    positions.push(Offset(scene.entries.len() as u64), at);
                }
                LogOperation::Truncate(back) => {
                    let to = scene.entries.len() - back.min(scene.entries.len());
                    let cut = scene.truncate(to, epoch);
                    positions.truncate(Offset(to as u64), cut);
                    epoch += 1;
                }
                LogOperation::Noise(bytes) => scene.noise(bytes),
            }
        }

        prop_assert_eq!(&scene.loaded().offset_index, &positions);
        let last = scene.entries.len() as u64;
        for (from, count, budget) in asked {
            let to = from + count - 1;
            let records = read_entries(&scene.log, &positions, KEY, Offset(from), Offset(to), budget);
            if from > last {
                prop_assert!(matches!(records, Err(LookupError::Missing(_) | LookupError::Gone(_))));
                continue;
            }
            // If more entries are requested than exist, all existing ones are returned unless the byte budget runs out
            // first.
            let Ok(records) = records else {
                prop_assert!(to > last);
                continue;
            };

            let expected = &scene.entries[usize::try_from(from).unwrap() - 1..];
            prop_assert!(!records.is_empty() && records.len() <= expected.len());
            for (record, (epoch, at, body)) in records.iter().zip(expected) {
                prop_assert_eq!((record.epoch(), record.position().0, record.body()), (*epoch, *at, &body[..]));
            }
            let bytes: usize = records.iter().map(|record| record.raw().len()).sum();
            prop_assert!(bytes <= budget || records.len() == 1);
        }
    }

    /// The store matches a naive model of the log, for timestamps in any order.
    #[test]
    fn rows_match_a_naive_model_of_the_log(rows in prop::collection::vec((0u8..4, 0u64..6, any::<u8>(), 0u8..12), 1..80)) {
        let mut scene = LogFixture::new();
        let mut naive: BTreeMap<String, Vec<(u64, String)>> = BTreeMap::new();
        for (key, ts, value, deletes) in rows {
            let key = format!("k{key}");
            let ts = ts + 1;
            let value = format!("v{value}");
            if deletes == 0 {
                let mut writer = entry::Writer::delete(0, 0, 0, true);
                writer.deletion(0, RowSelector::Key(key.as_bytes()), &Ttl::default().into());
                scene.entry(1, 0, writer.finish());
                naive.remove(&key);
            } else {
                scene.put(1, 0, &key, ts, &value);
                naive.entry(key).or_default().insert(0, (ts, value));
            }
        }

        let store = scene.store(schemaless_table());
        let (_dir, loaded) = snapshot_round_trip(&scene, &store);
        // The rows also survive a second snapshot, which is taken from the loaded store.
        let (_dir, again) = snapshot_round_trip(&scene, &loaded);
        let (_dir, plain) = snapshot_round_trip_as(Format::Plain, &scene, &again);

        for key in ["k0", "k1", "k2", "k3"] {
            let mut expected = naive.remove(key).unwrap_or_default();
            expected.sort_by_key(|(ts, _)| std::cmp::Reverse(*ts));
            prop_assert_eq!(scan(&store, &scene.log, key, 0, 0, 0), (expected.clone(), true));
            prop_assert_eq!(scan(&loaded, &scene.log, key, 0, 0, 0), (expected.clone(), true));
            prop_assert_eq!(scan(&again, &scene.log, key, 0, 0, 0), (expected.clone(), true));
            prop_assert_eq!(scan(&plain, &scene.log, key, 0, 0, 0), (expected, true));
        }
    }
}

/// Reads all rows of the first index in pages of `limit` rows, and calls `between_pages` after each page but the last.
fn pages(
    store: &mut Store,
    log: &Log,
    limit: usize,
    now: u64,
    mut between_pages: impl FnMut(&mut Store),
) -> Vec<(String, u64, String)> {
    let text = |b: &Bytes| String::from_utf8_lossy(b).into_owned();
    let mut rows = Vec::new();
    let mut cursor = Bytes::new();
    loop {
        let page = store.traverse(log, 0, limit, &cursor, now).unwrap();
        assert!(page.rows.len() <= if limit == 0 { traverse::MAX_PAGE_ROWS } else { limit });
        assert!(page.next.is_none() || !page.rows.is_empty());
        rows.extend(page.rows.iter().map(|row| (text(&row.key), row.ts, text(&row.value))));
        let Some(next) = page.next else { return rows };
        cursor = next;
        between_pages(store);
    }
}

#[test]
fn traversal_returns_each_row_once_for_any_page_size() {
    let mut scene = LogFixture::new();
    for n in 0..60u64 {
        scene.put(1, 0, &format!("k{}", n % 13), n % 4 + 1, &format!("v{n}"));
    }
    let mut store = scene.store(schemaless_table());
    let all = pages(&mut store, &scene.log, 0, 0, |_| {});
    let mut each: Vec<_> = all.iter().map(|(_, _, value)| value.clone()).collect();
    each.sort();
    each.dedup();
    assert_eq!((all.len(), each.len()), (60, 60));
    for key in all.chunk_by(|a, b| a.0 == b.0) {
        let rows: Vec<_> = key.iter().map(|(_, ts, value)| (*ts, value.clone())).collect();
        assert_eq!(rows, scan(&store, &scene.log, &key[0].0, 0, 0, 0).0);
    }
    for limit in 1..70 {
        assert_eq!(pages(&mut store, &scene.log, limit, 0, |_| {}), all, "{limit}");
    }
}

#[test]
fn inserts_during_a_traversal_cause_no_duplicates_or_omissions() {
    let mut scene = LogFixture::new();
    for n in 0..30u64 {
        scene.put(1, 0, &format!("k{}", n % 3), 5, &format!("v{n}"));
    }
    let mut store = scene.store(schemaless_table());

    let mut later = Vec::new();
    for n in 0..60u64 {
        scene.put(1, 0, &format!("k{}", n % 7), 5 + n % 2, &format!("new{n}"));
        later.push(scene.entries.last().unwrap().clone());
    }

    let mut later = later.into_iter();
    let rows = pages(&mut store, &scene.log, 2, 0, |store| {
        let (_, at, body) = later.next().unwrap();
        store.apply(&scene.log, Position(at), &body).unwrap();
    });

    let mut seen: Vec<_> = rows.iter().map(|row| row.2.clone()).collect();
    assert_eq!(seen.iter().filter(|v| v.starts_with('v')).count(), 30);
    let count = seen.len();
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), count);
}

#[test]
fn page_is_bounded_and_omits_expired_rows() {
    let mut scene = LogFixture::new();
    for minute in 1..=10u64 {
        scene.put(1, 0, &format!("k{minute}"), minute * 60_000, "v");
    }
    let mut table = schemaless_table();
    table.indexes[0].ttl = Ttl { kind: TtlKind::Absolute, abs: 3, lat: 0 };
    let mut store = scene.store(table);

    let now = 10 * 60_000;
    assert_eq!(pages(&mut store, &scene.log, 1, now, |_| {}).len(), 3);

    // While expiry is disabled, reads return all rows and none is removed.
    store.set_expires(false);
    remove_expired(&mut store, now);
    assert_eq!(pages(&mut store, &scene.log, 4, now, |_| {}).len(), 10);
    assert_eq!(store.visible(0, b"k1", now), Ok(1));
    assert!(store.get(&scene.log, 0, b"k1", 0, now).is_ok());
    let range = Range { bytes: 1 << 20, ..Range::default() };
    assert_eq!(store.scan(&scene.log, 0, b"k1", range, now).unwrap().rows.len(), 1);

    store.set_expires(true);
    remove_expired(&mut store, now);
    assert_eq!(store.records(), 3);

    // Large rows end a page before the key is exhausted.
    let mut scene = LogFixture::new();
    for ts in 1..=30 {
        scene.put(1, 0, "k", ts, &"x".repeat(100 << 10));
    }
    let page = scene.store(schemaless_table()).traverse(&scene.log, 0, 0, b"", 0).unwrap();
    assert_eq!((page.rows.len(), page.next.is_some()), (11, true));

    let store = scene.store(schemaless_table());
    assert_eq!(store.traverse(&scene.log, 1, 0, b"", 0).unwrap_err().code, Code::IndexNotFound);
    assert_eq!(store.traverse(&scene.log, 0, 0, b"x", 0).unwrap_err().code, Code::Malformed);
}

#[test]
fn deleted_index_is_purged_by_an_entry_and_keeps_its_number() {
    let mut scene = LogFixture::new();
    let two = |ts: u64| {
        let mut writer = entry::Writer::put(0, 0, 0);
        writer.row(2, &Ttl::default().into());
        writer.dimension(0, ts, b"a");
        writer.dimension(1, ts, b"b");
        writer.value(b"v");
        writer.finish()
    };

    scene.entry(1, 0, two(1));
    let mut table = table_with_ts_index();
    let mut store = scene.store(table.clone());
    assert_eq!(store.purge_deleted_indexes_entry(0), None);

    let memory = store.memory();
    table.indexes[0].deleted = true;
    store.set_table(Arc::new(table.clone()));
    let row_counts = |store: &Store| (store.stored(0, b"a"), store.stored(1, b"b"));
    let gone = Err(Code::IndexNotFound.into());

    // The index cannot be read. Entries that refer to it are still applied to it, because other replicas may not know
    // of the deletion yet.
    let at = scene.entry(1, 0, two(2));
    store.apply(&scene.log, at, &two(2)).unwrap();
    assert_eq!((row_counts(&store), store.records()), ((gone.clone(), Ok(2)), 2));
    assert!(store.memory() >= memory);

    let emptying = store.purge_deleted_indexes_entry(0).unwrap();
    let at = scene.entry(1, 0, emptying.clone());
    store.apply(&scene.log, at, &emptying).unwrap();
    assert!(store.memory() < memory, "the memory of the index must be freed");
    assert_eq!(
        (row_counts(&store), store.purge_deleted_indexes_entry(0)),
        ((gone.clone(), Ok(2)), None)
    );

    let (_dir, mut loaded) = snapshot_round_trip(&scene, &store);
    assert_eq!((row_counts(&loaded), loaded.purge_deleted_indexes_entry(0)), ((gone, Ok(2)), None));

    // Add an index and a column.
    let index = schema::Index { name: "third".into(), deleted: false, ..table.indexes[0].clone() };
    table.indexes.push(index);
    table.columns.push(Column { name: "c".into(), kind: ColumnType::Int, not_null: false });
    loaded.set_table(Arc::new(table));
    assert_eq!((row_counts(&loaded).1, loaded.stored(2, b"a")), (Ok(2), Ok(0)));
}

/// Regression test: a replica skipped the rows that arrived before it knew the definition of their index.
#[test]
fn entry_waits_for_the_definition_of_its_index() {
    let mut scene = LogFixture::new();
    scene.put(1, 0, "a", 1, "v");
    let mut writer = entry::Writer::put(0, 0, 0);
    writer.row(2, &Ttl::default().into());
    writer.dimension(0, 2, b"a");
    writer.dimension(1, 2, b"b");
    writer.value(b"v");
    let at = scene.entry(1, 0, writer.finish());
    scene.put(1, 0, "a", 3, "v");

    let mut writer = entry::Writer::delete(0, 0, 0, true);
    writer.deletion(1, RowSelector::Key(b"b"), &Ttl::default().into());
    let deletion = scene.entry(1, 0, writer.finish());

    let body = |at: usize| scene.entries[at].2.clone();
    let mut store = Store::new(Arc::new(schemaless_table()));
    for (entry, at) in [(1, at), (3, deletion)] {
        assert_eq!(store.apply(&scene.log, at, &body(entry)), Ok(Applied::NotYet));
    }
    assert_eq!((store.records(), store.bytes_since_snapshot()), (0, 0));

    // Loading at startup also stops before such an entry, and keeps the entries after it.
    let mut ready = scene.ready();
    assert_eq!((ready.applied, ready.tail.len(), ready.corruption), (Offset(1), 3, None));
    assert_eq!(ready.store.stored(0, b"a"), Ok(1));

    ready.store.set_table(Arc::new(table_with_ts_index()));
    assert_eq!(ready.store.apply(&scene.log, at, &body(1)), Ok(Applied::Done));
    assert_eq!(ready.store.stored(1, b"b"), Ok(1));

    let (_dir, reloaded) = snapshot_round_trip(&scene, &ready.store);
    let snapshot = reloaded.snapshot().unwrap().clone();
    assert!(
        Store::load(Arc::new(schemaless_table()), snapshot).is_err(),
        "a snapshot must not be loaded partially"
    );
}

/// Regression test: backfilled rows stayed in an added index when they were deleted through another index. A row has
/// the same value position in all indexes only if a single put wrote it.
#[test]
fn backfilled_row_is_deleted_from_all_indexes() {
    let named = |column: &str| schema::Index::new(column, &[column]);
    let by_time = |column: &str| schema::Index { ts: Some("t".into()), ..named(column) };
    // The second index is the added one. Each index is tested with and without a timestamp column.
    for (first, added) in [
        (by_time("a"), by_time("b")),
        (by_time("a"), named("b")),
        (named("a"), by_time("b")),
        (named("a"), named("b")),
    ] {
        let mut table = table_with_ts_index();
        table.columns.push(Column { name: "b".into(), ..table.columns[0].clone() });
        let request_time = first.ts.is_none() && added.ts.is_none();
        table.indexes = vec![
            first,
            schema::Index { added: schema::Added { version: 1, filling: false }, ..added },
        ];

        for by in 0..2 {
            let mut scene = LogFixture::new();
            let mut put = |index: u16, key: &str, ts: u64, value: &[u8]| {
                let mut writer = entry::Writer::put(0, 0, 0);
                writer.row(1, &Ttl::default().into());
                writer.dimension(index, ts, key.as_bytes());
                writer.value(value);
                scene.entry(1, 0, writer.finish());
            };
            let value = |b: &str, t: i64| {
                let text = |s: &str| Value::Varchar(s.into());
                row::encode(&table.columns, &[text("a"), Value::BigInt(t), text(b)]).unwrap()
            };

            // Put three rows with the same key, and backfill each. One of them has a different key in the added index.
            for (t, b) in [(5i64, "b"), (6, "b"), (7, "c")] {
                let time = if request_time { 100 + t } else { t };
                put(0, "a", time.unsigned_abs(), &value(b, t));
                put(1, b, time.unsigned_abs(), &value(b, t));
            }

            let mut writer = entry::Writer::delete(0, 0, 0, true);
            let key: &[u8] = if by == 0 { b"a" } else { b"b" };
            writer.deletion(by, RowSelector::Key(key), &Ttl::default().into());
            scene.entry(1, 0, writer.finish());

            let store = scene.store(table.clone());
            let row_counts = (store.stored(0, b"a"), store.stored(1, b"b"), store.stored(1, b"c"));
            let expected = if by == 0 { (Ok(0), Ok(0), Ok(0)) } else { (Ok(1), Ok(0), Ok(1)) };
            assert_eq!(row_counts, expected, "{:?}, deleted by {by}", table.indexes);
        }
    }
}

/// Regression test: after an index was deleted, replay skipped the deletions that had used it, so the rows reappeared
/// in the other indexes.
#[test]
fn deletion_is_replayed_after_its_index_is_deleted() {
    let mut table = table_with_ts_index();
    let mut scene = LogFixture::new();
    let value = row::encode(&table.columns, &[Value::Varchar("a".into()), Value::BigInt(5)]);
    let mut writer = entry::Writer::put(0, 0, 0);
    writer.row(2, &Ttl::default().into());
    writer.dimension(0, 100, b"a");
    writer.dimension(1, 5, b"a");
    writer.value(&value.unwrap());
    scene.entry(1, 0, writer.finish());
    let (_dir, before) = snapshot_round_trip(&scene, &scene.store(table.clone()));

    let mut writer = entry::Writer::delete(0, 0, 0, true);
    writer.deletion(1, RowSelector::Key(b"a"), &Ttl::default().into());
    let deletion = writer.finish();
    let at = scene.entry(1, 0, deletion.clone());

    table.indexes[1].deleted = true;
    assert_eq!(scene.store(table.clone()).stored(0, b"a"), Ok(0), "from the log");

    let snapshot = before.snapshot().unwrap().clone();
    let mut store = Store::load(Arc::new(table), snapshot).unwrap();
    assert_eq!(store.stored(0, b"a"), Ok(1));
    store.apply(&scene.log, at, &deletion).unwrap();
    assert_eq!(store.stored(0, b"a"), Ok(0), "after a snapshot");
}

/// Batched inserts, interleaved with deletions and put-if-absent entries, give the same result as applying the entries
/// one by one.
#[test]
fn batched_inserts_match_sequential_inserts() {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    let seed = rand::random();
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);

    let mut scene = LogFixture::new();
    for n in 0..5000u64 {
        let key = format!("k{}", random.random_range(0..40));
        let ts = random.random_range(0..30);
        match random.random_range(0..50) {
            0 => {
                let mut writer = entry::Writer::delete(0, 0, 0, false);
                writer.deletion(0, entry::RowSelector::Key(key.as_bytes()), &Ttl::default().into());
                scene.entry(1, 0, writer.finish());
            }
            1 => {
                let mut writer = entry::Writer::put_if_absent(0, 0, 0, 1);
                writer.row(1, &Ttl::default().into());
                writer.dimension(0, ts, key.as_bytes());
                writer.value(b"5");
                scene.entry(1, 0, writer.finish());
            }
            _ => _ = scene.put(1, 0, &key, ts, &(n % 9).to_string()),
        }
    }

    let ready = scene.ready();
    let one_by_one = scene.store(schemaless_table());
    assert_eq!((ready.applied, ready.corruption), (Offset(5000), None));
    for key in (0..40).map(|k| format!("k{k}")) {
        let rows = |store: &Store| {
            let all = Range { bytes: usize::MAX / 8, ..Range::default() };
            store.scan(&scene.log, 0, key.as_bytes(), all, 0).map(|page| page.rows)
        };
        assert_eq!(rows(&ready.store), rows(&one_by_one), "{key}");
    }
    assert_eq!(ready.store.memory() / 1000, one_by_one.memory() / 1000);
    assert_eq!(ready.store.bytes_since_snapshot(), one_by_one.bytes_since_snapshot());
}
