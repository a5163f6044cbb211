//! Tests of expiry from format level 5: which rules a leader logs, and how replicas free their rows.

use std::ops::Range;

use stela_client::metering::Pacer;
use stela_engine::format::EXPIRY_RULES_LEVEL;
use stela_types::code::Code;
use stela_types::schema::TtlKind;

use super::runs::{run_files, start_at};
use super::*;
use crate::background::merge_scheduler::{LANES, next_merge};
use crate::write::expiry_rules::sweep;

pub(super) const MINUTE_MS: u64 = 60_000;
/// The cluster time at which each test begins.
pub(super) const START: u64 = 1_800_000_000_000;
/// A pass over the runs takes several flushes on a busy machine.
const MAX_FLUSHES: usize = 100;

pub(super) fn minutes(abs: u64) -> Ttl {
    Ttl { kind: TtlKind::Absolute, abs, lat: 0 }
}

fn latest(lat: u64) -> Ttl {
    Ttl { kind: TtlKind::Latest, abs: 0, lat }
}

fn table(ttl: Ttl) -> Table {
    let mut table = schemaless_table();
    table.indexes[0].ttl = ttl;
    table
}

pub(super) async fn leader(config: Config, epoch: u64, ttl: Ttl) -> Running {
    let running = start_at(EXPIRY_RULES_LEVEL, Disk::real(), config);
    running.node.time.learn(START);
    running.lead_table(KEY, epoch, table(ttl)).await;
    running
}

impl Running {
    fn with_replica<R>(&self, read: impl FnOnce(&LocalReplica) -> R) -> R {
        read(&self.node.shard(KEY).partitions[&KEY])
    }

    pub(super) fn stored_rows(&self) -> u64 {
        self.with_replica(|replica| replica.store.records())
    }

    /// Changes the TTL, and waits until reads are served.
    pub(super) async fn set_ttl(&self, ttl: Ttl) {
        self.redefine(table(ttl)).await;
    }

    async fn redefine(&self, table: Table) {
        let table = Table { partition_num: 0, ..table };
        let update = NameserverUpdate { tables: vec![Arc::new(table)], ..Default::default() };
        assignments::apply(&self.applier, update).unwrap();
        until("reads are served", || !self.with_replica(LocalReplica::are_reads_blocked)).await;
    }

    /// Puts one row for each of these numbered keys.
    pub(super) async fn put_keys(&self, keys: Range<u64>, ts_of: impl Fn(u64) -> u64) {
        let rows: Vec<_> = keys.map(|n| row(&format!("k{n}"), ts_of(n), b"value")).collect();
        for batch in rows.chunks(500) {
            self.request(KEY, (0, 0), batch.to_vec()).await;
        }
    }

    pub(super) async fn flush(&self) {
        self.maintenance.make_snapshot(KEY).await.unwrap();
    }

    /// Sweeps, and waits until the rules that this has logged are applied.
    pub(super) async fn sweep(&self) {
        sweep(&self.node, KEY, &mut Pacer::default()).await;
        let is_applied = |replica: &LocalReplica| replica.applied == replica.last();
        until("the rules are applied", || self.with_replica(is_applied)).await;
    }

    /// Performs the background work that is due: two sweeps, the flushes and the merges.
    async fn maintain(&self) {
        self.sweep().await;
        self.sweep().await;
        for _ in 0..MAX_FLUSHES {
            self.maintenance.compact_log(&mut |_| true).await;
            if !self.with_replica(|replica| replica.store.needs_trimming(0)) {
                break;
            }
        }
        while let Some((_, plan)) = next_merge(&self.maintenance, LANES[1], &BTreeMap::new()) {
            self.maintenance.merge(plan).await.unwrap();
        }
    }

    /// Returns the timestamps that a read of a key finds now.
    pub(super) fn times(&self, key: &str) -> Vec<u64> {
        let range = stela_engine::read::query::Range { bytes: 1 << 20, ..Default::default() };
        let now = self.node.time.now();
        let scan = |replica: &LocalReplica| {
            replica.store.scan(&self.node.log, 0, key.as_bytes(), range, now).unwrap()
        };
        self.with_replica(scan).rows.iter().map(|(ts, _)| *ts).collect()
    }

    /// Returns what changes whenever the replica logs an entry or makes a snapshot.
    fn activity(&self) -> (Offset, Option<u64>) {
        self.with_replica(|replica| {
            (replica.last(), replica.store.snapshot().map(|snapshot| snapshot.header().id))
        })
    }
}

#[tokio::test]
async fn one_entry_removes_all_expired_keys_and_their_run() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, minutes(60)).await;
    running.put_keys(0..3000, |_| START - 50 * MINUTE_MS).await;
    running.flush().await;
    let old_runs = run_files(dir.path());
    running.put_keys(2900..3100, |_| START).await;
    running.flush().await;
    let (last, _) = running.activity();

    running.node.time.learn(START + 20 * MINUTE_MS);
    running.maintain().await;

    assert_eq!(running.activity().0, last.next());
    assert_eq!(
        running.with_replica(|replica| (replica.store.records(), replica.store.keys())),
        (200, 200)
    );
    assert!(!run_files(dir.path()).contains(&old_runs[0]));
}

#[tokio::test]
async fn a_run_is_searched_only_once_an_eighth_of_its_rows_have_expired() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, minutes(1000)).await;
    // The one row in the far future makes the time range of the run useless for an estimate.
    running.put_keys(0..1000, |n| START - n * MINUTE_MS / 2).await;
    running.put("future", 2 * START, b"value").await;
    running.flush().await;

    running.node.time.learn(START + 505 * MINUTE_MS);
    running.maintain().await;
    assert_eq!(running.stored_rows(), 1001);
    assert_eq!(running.times("k999"), [0; 0]);

    running.node.time.learn(START + 750 * MINUTE_MS + 10_000);
    running.maintain().await;
    assert_eq!(
        running.with_replica(|replica| (replica.store.records(), replica.store.keys())),
        (501, 501)
    );
    assert_eq!(
        running.with_replica(|replica| replica.store.runs()[0].layers()[0].run().rows()),
        501
    );
}

#[tokio::test]
async fn deleted_and_expired_rows_count_as_reclaimable_until_they_are_freed() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, minutes(0)).await;
    running.put_keys(0..4, |n| START - n * 100 * MINUTE_MS).await;
    running.flush().await;
    let run_bytes = stela_common::fs::read(&run_files(dir.path())[0]).unwrap().len() as u64;
    let reclaimable = || running.with_replica(|replica| replica.store.reclaimable_bytes());
    assert_eq!(reclaimable(), 0);

    running.delete("k1").await;
    assert_eq!(reclaimable(), run_bytes / 4);
    running.set_ttl(minutes(250)).await;
    running.sweep().await;
    assert_eq!(reclaimable(), run_bytes / 2);

    running.maintain().await;
    assert_eq!(reclaimable(), 0);
}

#[tokio::test]
async fn overwritten_rows_are_removed_by_the_flush_that_follows() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, latest(1)).await;

    for round in 1..=6 {
        running.put_keys(0..1000, |_| round).await;
        running.flush().await;
        if round <= 2 {
            running.maintain().await;
        }
        assert_eq!(running.stored_rows(), 1000, "round {round}");
    }

    assert_eq!(running.times("k7"), [6]);
    assert_eq!(run_files(dir.path()).len(), 1);
}

#[tokio::test]
async fn an_idle_table_causes_no_entries_and_no_snapshots() {
    let both = Ttl { kind: TtlKind::AbsAndLat, abs: 60, lat: 2 };
    for ttl in [minutes(60), latest(2), both] {
        let dir = tempfile::tempdir().unwrap();
        let running = leader(config(dir.path()), 1, ttl).await;
        for age in [0, 100, 200, 300] {
            running.put_keys(0..200, |_| START - age * MINUTE_MS).await;
        }
        running.flush().await;
        running.maintain().await;
        assert_eq!(running.stored_rows(), if ttl.lat == 0 { 200 } else { 400 }, "{ttl}");
        let settled = running.activity();

        for minute in 1..10 {
            running.node.time.learn(START + minute * MINUTE_MS);
            running.maintain().await;
        }

        assert_eq!(running.activity(), settled, "{ttl}");
    }
}

#[tokio::test]
async fn a_table_without_expired_rows_has_only_the_entries_of_its_clients() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, Ttl::either(60, 5)).await;
    running.put_keys(0..100, |_| START).await;

    running.maintain().await;
    running.set_ttl(minutes(0)).await;
    running.maintain().await;

    assert_eq!(running.activity().0, Offset(1));
}

#[tokio::test]
async fn a_longer_ttl_brings_no_row_back_and_keeps_the_rows_that_follow() {
    let old = |age: u64| START - age * MINUTE_MS;
    for short in [minutes(15), latest(1), Ttl { kind: TtlKind::AbsAndLat, abs: 15, lat: 1 }] {
        for (is_flushed, is_swept) in [(false, false), (true, false), (true, true)] {
            let context = format!("{short}, flushed: {is_flushed}, swept: {is_swept}");
            let dir = tempfile::tempdir().unwrap();
            let running = leader(config(dir.path()), 1, minutes(0)).await;
            for age in [10, 20, 30] {
                running.put_keys(0..300, |_| old(age)).await;
            }
            if is_flushed {
                running.flush().await;
            }

            running.set_ttl(short).await;
            if is_swept {
                running.sweep().await;
            }
            running.set_ttl(minutes(0)).await;
            assert_eq!(running.times("k7"), [old(10)], "{context}");

            running.put("k7", old(25), b"imported later").await;
            assert_eq!(running.times("k7"), [old(10), old(25)], "{context}");

            running.kill().await;
            let running = leader(config(dir.path()), 2, minutes(0)).await;
            running.flush().await;
            assert_eq!(running.times("k7"), [old(10), old(25)], "{context}");
            assert_eq!(running.stored_rows(), 301, "{context}");
        }
    }
}

#[tokio::test]
async fn a_new_leader_lifts_the_rules_of_a_ttl_that_was_lengthened_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, latest(1)).await;
    running.put("k", 1, b"value").await;
    running.put("k", 2, b"value").await;
    running.sweep().await;
    running.kill().await;

    let running = leader(config(dir.path()), 2, latest(5)).await;
    running.put("k", 3, b"value").await;

    assert_eq!(running.times("k"), [3, 2]);
}

#[tokio::test]
async fn a_leader_knows_the_rules_that_it_has_not_applied_yet() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, latest(1)).await;
    running.put("k", 1, b"value").await;
    running.put("k", 2, b"value").await;
    // The other member never connects, so the rules stay uncommitted.
    running.assign_in_sync(KEY, (1, 2), &[ME, TabletId(2)], table(latest(1)));
    sweep(&running.node, KEY, &mut Pacer::default()).await;

    running.assign_in_sync(KEY, (2, 3), &[ME, TabletId(2)], table(latest(1)));

    let mut shard = running.node.shard(KEY);
    let replica = shard.partitions.get_mut(&KEY).unwrap();
    replica.load_appended_rules(&running.node.log).unwrap();
    assert!(replica.store.expiry()[0].in_force().is_empty());
    assert_eq!(replica.appended_rules(), [replica.store.ttl_rules(0, START)]);
}

#[tokio::test]
async fn rows_are_kept_after_a_clock_is_corrected_or_expiry_is_disabled() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, minutes(60)).await;
    running.put("k", START, b"expires by the wrong clock").await;
    running.node.time.learn(START + 1000 * MINUTE_MS);
    running.sweep().await;

    running.node.time.learn(START);
    running.put("k", START + 1, b"value").await;
    assert_eq!(running.times("k"), [START + 1]);

    running.node.shard(KEY).partitions.get_mut(&KEY).unwrap().store.set_expires(false);
    running.put("k", 5, b"value").await;
    running.maintain().await;
    assert_eq!(running.times("k"), [START + 1, 5]);
}

#[tokio::test]
async fn a_hot_key_is_trimmed_without_a_sweep() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, latest(2)).await;
    let put_burst = async |first: u64| {
        let rows = (first..first + 100).map(|ts| row("hot", ts, b"value")).collect();
        running.request(KEY, (0, 0), rows).await;
    };

    put_burst(1).await;
    let has_rules = |replica: &LocalReplica| !replica.store.expiry()[0].in_force().is_empty();
    until("the limit is logged", || running.with_replica(has_rules)).await;
    running.sweep().await;
    put_burst(101).await;

    until("the key is trimmed", || running.stored_rows() == 2).await;
    assert_eq!(running.times("hot"), [200, 199]);
}

#[tokio::test]
async fn the_runs_of_a_dropped_index_are_deleted_although_the_table_is_idle() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, minutes(0)).await;
    running.put_keys(0..100, |_| START).await;
    running.flush().await;

    let mut dropped = table(minutes(0));
    dropped.indexes[0].deleted = true;
    running.redefine(dropped).await;
    running.node.with_shard(KEY, crate::write::clear_dropped_indexes);
    running.maintain().await;

    assert!(run_files(dir.path()).is_empty());
}

#[tokio::test]
async fn a_few_expired_rows_are_freed_if_they_have_most_of_the_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, minutes(0)).await;
    running.put_keys(0..1000, |_| START).await;
    for n in 0..10 {
        let noise: Vec<u8> = (0..20_000).map(|_| rand::random()).collect();
        running.put(&format!("large{n}"), START - 100 * MINUTE_MS, &noise).await;
    }
    running.flush().await;
    let run_bytes = || running.maintenance.run_totals(KEY).bytes;
    let before = run_bytes();

    running.set_ttl(minutes(60)).await;
    running.sweep().await;
    assert!(running.with_replica(|replica| replica.store.reclaimable_bytes()) > before / 2);
    running.maintain().await;

    assert_eq!(running.stored_rows(), 1000);
    assert!(run_bytes() < before / 4, "{} of {before}", run_bytes());
}

#[tokio::test]
async fn a_longer_ttl_brings_no_rows_back_while_the_leader_cannot_write() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, latest(2)).await;
    for ts in 1..=5 {
        running.put("k", ts, b"value").await;
    }
    let unwritable = |ttl: Ttl| {
        let mut table = table(ttl);
        table.options.min_insync = 2;
        table
    };
    running.redefine(unwritable(latest(2))).await;
    let (last, _) = running.activity();

    running.redefine(unwritable(latest(10))).await;
    assert_eq!(running.activity().0, last);
    assert_eq!(running.times("k"), [5, 4]);
    running.flush().await;
    assert_eq!(running.times("k"), [5, 4]);

    running.set_ttl(latest(10)).await;
    running.put("k", 6, b"value").await;
    assert_eq!(running.times("k"), [6, 5, 4]);
}

#[tokio::test]
async fn a_write_that_was_encoded_in_advance_is_not_used_for_another_ttl() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, latest(2)).await;
    let target = Some(pb::Target {
        tid: KEY.tid.0,
        pid: KEY.pid.0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    let put = pb::PutRequest { target, rows: vec![row("k", 1, b"value")], ..Default::default() };
    let encoded = write::encode_in_advance(&running.node, &mut put.into());
    let encoded = encoded.unwrap();
    let body =
        || running.with_replica(|replica| encoded.body_for(&replica.store, EXPIRY_RULES_LEVEL));
    assert!(body().is_ok());

    running.set_ttl(latest(10)).await;

    assert_eq!(body().unwrap_err().code, Code::NotServing);
}
