//! Snapshots of a partition under load, and starts from them.

use stela_engine::entry::Writer;
use stela_engine::fixtures::{expired_ranges, table_with_ts_index};
use stela_engine::recovery::replay::ReplaySource;
use stela_engine::store::Store;
use stela_shard::dedup::{Dedup, RequestStatus};
use stela_types::row::{self, Value};
use stela_types::schema::TtlKind;

use super::*;
use crate::background::log_compaction::claim_attempt;
use crate::background::merge_scheduler::{LANES, next_merge};
use crate::background::snapshot::SnapshotKind;
use crate::background::{Maintenance, backlog};
use crate::node::workers::Priority;
use crate::write::write_internal_entry;

const KEYS: [&str; 4] = ["k0", "k1", "k2", "k3"];

/// Writes rows of four keys, with equal times and some deletions among them.
async fn fill(running: &Running, from: u64, to: u64) {
    for n in from..to {
        running.put(KEYS[(n % 4) as usize], n / 8 + 1, format!("v{n}").as_bytes()).await;
        if n % 50 == 17 {
            // Not the row that was just written: callers look for it.
            running.delete(KEYS[((n + 1) % 4) as usize]).await;
        }
    }
}

fn base(node: &Node) -> u64 {
    node.shard(KEY).partitions[&KEY].store.base().0
}

#[tokio::test]
async fn an_attempt_without_new_entries_does_not_delay_the_next_flush() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    let mut attempts = std::collections::BTreeMap::new();
    let mut claim = || claim_attempt(&running.node, &mut attempts, KEY);
    assert_eq!([claim(), claim()], [true, false]);

    fill(&running, 0, 10).await;
    assert!(claim(), "the first snapshot is not delayed either");
    running.maintenance.make_snapshot(KEY).await.unwrap();
    assert_eq!([claim(), claim()], [true, false]);

    fill(&running, 10, 12).await;
    assert!(claim());
    fill(&running, 12, 14).await;
    assert!(!claim(), "that attempt has not flushed its entries");
}

#[tokio::test]
async fn restart_from_snapshot_equals_restart_from_log() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    assert_eq!(
        running.maintenance.make_snapshot(KEY).await,
        Ok(Offset(0)),
        "nothing was written yet"
    );

    fill(&running, 0, 100).await;
    assert_eq!(running.request(KEY, (5, 1), vec![row("k1", 500, b"once")]).await, 103);
    let before = observe(&running.node, KEY, &KEYS);
    assert_eq!(running.maintenance.make_snapshot(KEY).await, Ok(Offset(103)));
    assert_eq!(observe(&running.node, KEY, &KEYS), before);
    assert_eq!(base(&running.node), 103);

    // Write after the snapshot, then make a second one.
    fill(&running, 100, 200).await;
    assert_eq!(running.maintenance.make_snapshot(KEY).await, Ok(Offset(205)));
    assert_eq!(snapshots(dir.path()).len(), 1, "the one before is gone");

    fill(&running, 200, 230).await;
    let before = observe(&running.node, KEY, &KEYS);
    running.kill().await;

    for epoch in 2..5 {
        let running = Running::on(Disk::real(), dir.path());
        assert_eq!(base(&running.node), 205);
        running.lead(KEY, epoch).await;
        assert_eq!(observe(&running.node, KEY, &KEYS), before);
        let verdict = running.node.shard(KEY).partitions[&KEY].dedup.lookup(5, 1, false);
        assert_eq!(
            verdict,
            RequestStatus::Committed(Offset(103)),
            "R32: from the snapshot's header"
        );
        assert_eq!(running.request(KEY, (5, 1), vec![row("k1", 500, b"once")]).await, 103);
        running.stop().await;
    }
}

#[tokio::test]
async fn a_partition_is_written_and_read_while_its_snapshot_is_made() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    fill(&running, 0, 300).await;

    let mut n = 300;
    for _ in 0..5 {
        let began = n;
        let mut making = std::pin::pin!(running.maintenance.make_snapshot(KEY));
        loop {
            tokio::select! {
                outcome = &mut making => {
                    outcome.unwrap();
                    break;
                }
                () = fill(&running, n, n + 1) => n += 1,
            }
            let rows = observe(&running.node, KEY, &KEYS).rows;
            let last = sum(format!("v{}", n - 1).as_bytes());
            assert!(rows.iter().any(|row| row.2 == last), "{n}");
        }
        assert!(base(&running.node) >= began);
    }

    // The last call may have been cancelled, but this write is certainly ordered after it.
    running.put("k0", 1, b"last").await;
    let before = observe(&running.node, KEY, &KEYS);
    running.kill().await;
    let node = open_on(Disk::real(), config(dir.path())).node;
    assert_eq!(observe_all(&node, &KEYS), before);
}

#[tokio::test]
async fn a_partition_with_two_indexes_comes_back_from_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let table = stela_engine::fixtures::table_with_ts_index();
    let running = Running::on(Disk::real(), dir.path());
    running.lead_table(KEY, 1, table.clone()).await;

    let schema = &table.columns;
    for n in 1..40i64 {
        use stela_types::row::{Value, encode};
        let key = format!("a{}", n % 3);
        let value =
            encode(schema, &[Value::Varchar(key.clone()), Value::BigInt(n * 7 % 11)]).unwrap();
        let key = Bytes::from(key.into_bytes());
        let dimensions = (0..2).map(|index| pb::Dimension { index, key: key.clone() }).collect();
        running
            .request(KEY, (0, 0), vec![pb::Row { time: n as u64, dimensions, value: value.into() }])
            .await;
    }

    let scan_both = |node: &Node| {
        let shard = node.shard(KEY);
        let store = &shard.partitions[&KEY].store;
        let range = Range { bytes: 1 << 20, ..Range::default() };
        (0..2).map(|i| store.scan(&node.log, i, b"a1", range, 0).unwrap().rows).collect::<Vec<_>>()
    };
    let before = scan_both(&running.node);

    running.maintenance.make_snapshot(KEY).await.unwrap();
    assert_eq!(scan_both(&running.node), before);

    running.kill().await;
    let node = open_on(Disk::real(), config(dir.path())).node;
    assert_eq!((scan_both(&node), base(&node)), (before, 39));
}

#[tokio::test]
async fn expired_rows_stay_removed_after_snapshot_and_longer_ttl() {
    let dir = tempfile::tempdir().unwrap();
    let mut table = schemaless_table();
    table.indexes[0].ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: 3 };
    let running = Running::on(Disk::real(), dir.path());
    running.lead_table(KEY, 1, table).await;
    for n in 1..=10 {
        running.put("k0", n, &[b'x'; 1000]).await;
    }

    running.node.with_shard(KEY, |context| {
        let replica = context.shard.partitions.get_mut(&KEY).unwrap();
        let mut writer = Writer::expiry(0);
        writer.expiry_range(&expired_ranges(&replica.store, 0)[0]);
        write_internal_entry(&running.node, replica, KEY, &mut context.work, writer.finish());
    });
    until("expired rows are removed", || {
        running.node.shard(KEY).partitions[&KEY].store.records() == 3
    })
    .await;

    running.maintenance.make_snapshot(KEY).await.unwrap();
    running
        .node
        .shard(KEY)
        .partitions
        .get_mut(&KEY)
        .unwrap()
        .store
        .set_table(Arc::new(schemaless_table()));
    assert_eq!(observe(&running.node, KEY, &KEYS).rows.len(), 3);
    let bytes = running.node.shard(KEY).partitions[&KEY].store.disk();
    assert!((3000..5000).contains(&bytes), "{bytes}");
}

/// Guarantee 5: an unloaded partition is never served as an empty one.
#[tokio::test]
async fn corrupt_snapshot_is_not_served_as_empty() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    let running = Running::new(open_on(Disk::real(), config.clone()));
    running.lead(KEY, 1).await;
    fill(&running, 0, 100).await;
    for n in 0..30 {
        running.put("k0", 1000 + n, &[b'x'; 8000]).await;
    }
    running.maintenance.make_snapshot(KEY).await.unwrap();
    fill(&running, 100, 110).await;
    let before = observe(&running.node, KEY, &KEYS);
    running.stop().await;

    let file = snapshots(dir.path()).pop().unwrap();
    let good = stela_common::fs::read(&file).unwrap();
    let mut bad = good.clone();
    bad[40] ^= 1;
    stela_common::fs::write(&file, &bad).unwrap();
    // The log still has all entries.
    let node = open_on(Disk::real(), config.clone()).node;
    assert_eq!(observe_all(&node, &KEYS), before);
    drop(node);

    // Once the log is trimmed, the snapshot is the only copy of the first entries.
    stela_common::fs::write(&file, &good).unwrap();
    config.log_keep = 1;
    let running = Running::new(open_on(Disk::real(), config.clone()));
    let start = running.node.log.start();
    running.maintenance.compact_log(&mut |_| false).await;
    assert!(running.node.log.start() > start);
    running.stop().await;

    let quarantined = || {
        let node = open_on(Disk::real(), config.clone()).node;
        let reason = observe(&node, KEY, &[]).quarantine.unwrap();
        let may_wait = node.shard(KEY).partitions[&KEY].core.may_wait(Millis::now());
        assert_eq!(may_wait, Err(stela_replica::message::Refusal::Quarantined));
        reason
    };

    stela_common::fs::write(&file, &bad).unwrap();
    assert!(
        quarantined().ends_with("is not a complete snapshot: 65536 bytes at byte 0 are corrupt")
    );
    assert_eq!(stela_common::fs::read(&file).unwrap(), bad, "it is kept");

    stela_common::fs::remove_file(&file).unwrap();
    assert!(quarantined().starts_with("the log does not have its entries after 0"));

    stela_common::fs::write(&file, &good).unwrap();
    let node = open_on(Disk::real(), config.clone()).node;
    assert_eq!(observe_all(&node, &KEYS), before);
}

#[tokio::test]
async fn a_snapshot_of_another_creation_is_not_taken() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    fill(&running, 0, 10).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    running.stop().await;

    let files = Files::new(Disk::real(), dir.path().to_owned());
    let mut stored_table = files.tables().unwrap().remove(&KEY.tid).unwrap();
    stored_table.table.created_index += 1;
    files.set_table(&stored_table).unwrap();

    let node = open_on(Disk::real(), config(dir.path())).node;
    assert!(
        observe(&node, KEY, &[]).quarantine.unwrap().ends_with("of another creation of the table")
    );
}

/// An unclean election that rolls back committed entries also rolls back their request IDs (R32).
#[tokio::test]
async fn truncation_below_commit_offset_rebuilds_request_ids() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    running.request(KEY, (5, 1), vec![row("k0", 1, b"a")]).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    running.request(KEY, (5, 2), vec![row("k0", 2, b"b")]).await;
    running.request(KEY, (5, 3), vec![row("k0", 3, b"c")]).await;

    let node = &running.node;
    let mut shard = node.shard(KEY);
    let replica = shard.partitions.get_mut(&KEY).unwrap();
    replica.truncated(&node.log, KEY, Offset(2), node.log.end());
    assert_eq!(
        (replica.applied, replica.last(), replica.health.quarantine()),
        (Offset(2), Offset(2), None)
    );
    assert_eq!(replica.dedup.lookup(5, 1, false), RequestStatus::Committed(Offset(1)));
    assert_eq!(replica.dedup.lookup(5, 2, false), RequestStatus::Committed(Offset(2)));
    assert_eq!(replica.dedup.lookup(5, 3, false), RequestStatus::New);
    assert_eq!(replica.store.stored(0, b"k0"), Ok(2));
}

/// A large store is rebuilt without holding its shard's lock.
#[tokio::test]
async fn truncation_below_commit_offset_reloads_large_store() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    let many = (1..=1000).map(|ts| row("many", ts, b"a")).collect();
    running.request(KEY, (5, 1), many).await;
    running.request(KEY, (5, 2), vec![row("kept", 1, b"b")]).await;
    running.request(KEY, (5, 3), vec![row("void", 1, b"c")]).await;

    let node = &running.node;
    node.with_shard(KEY, |context| {
        let replica = context.shard.partitions.get_mut(&KEY).unwrap();
        replica.truncated(&node.log, KEY, Offset(2), node.log.end());
        assert!(replica.loading().is_some(), "it is not done here");
        context.shard.needs_rebuild.insert(KEY);
    });
    until("it is loaded", || node.shard(KEY).partitions[&KEY].loading().is_none()).await;

    running.lead(KEY, 2).await;
    let seen = observe(node, KEY, &["many", "kept", "void"]);
    assert_eq!((seen.rows.len(), seen.applied, seen.quarantine), (1001, Offset(2), None));
    assert_eq!(node.shard(KEY).partitions[&KEY].dedup.lookup(5, 3, false), RequestStatus::New);
}

#[tokio::test]
async fn an_error_of_the_disk_leaves_everything_as_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(stela_common::fs::Recorder::new());
    let running = Running::on(Disk::recording(recorder.clone()), dir.path());
    running.lead(KEY, 1).await;
    fill(&running, 0, 60).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    fill(&running, 60, 100).await;
    let before = observe(&running.node, KEY, &KEYS);
    let files = snapshots(dir.path());

    let mut failures = 0;
    // Each disk operation fails once.
    for nth in 0.. {
        let mut remaining_ops = nth;
        recorder.inject(move |op| {
            use stela_common::fs::Op;
            let path = match op {
                Op::Create { path, .. } | Op::Open { path, .. } | Op::Remove { path } => {
                    path.clone()
                }
                Op::Rename { to, .. } => to.clone(),
                Op::SyncDirStart { dir, .. } => dir.join("x"),
                Op::Write { bytes, .. } if bytes.starts_with(b"STELASNP") => {
                    PathBuf::from("snapshots")
                }
                _ => return None,
            };
            if !path.to_string_lossy().contains("snapshots") {
                return None;
            }
            remaining_ops -= 1;
            (remaining_ops == -1).then(|| std::io::ErrorKind::StorageFull.into())
        });

        let outcome = running.maintenance.make_snapshot(KEY).await;
        recorder.heal();
        assert_eq!(observe(&running.node, KEY, &KEYS), before);
        if base(&running.node) > 60 + 2 {
            break;
        }

        let refused = outcome.unwrap_err();
        assert_eq!(refused.code, stela_types::code::Code::DiskFull, "{refused}");
        assert_eq!(snapshots(dir.path()), files, "{nth}");
        failures += 1;
    }

    assert!(failures >= 4, "{failures}");
    running.put("k0", 999, b"goes on").await;
}

/// Corruption in the log affects only the partitions that need the corrupt entries (R30).
#[tokio::test]
async fn log_corruption_covered_by_snapshot_is_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    let other = PartitionKey::new(7, 0);
    running.lead(other, 1).await;

    running.put("k0", 1, b"in the snapshot").await;
    running.request(other, (0, 0), vec![row("k0", 1, b"in no snapshot")]).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    running.put("k0", 2, b"behind the snapshot").await;
    running.request(other, (0, 0), vec![row("k0", 2, b"whole")]).await;
    running.lead(other, 2).await;
    let rows = observe(&running.node, KEY, &KEYS).rows;
    running.kill().await;

    let segment = dir.path().join("log/0000000000000001.seg");
    let good = stela_common::fs::read(&segment).unwrap();
    let with_damage = |text: &[u8]| {
        let mut bytes = good.clone();
        let at = bytes.windows(text.len()).position(|w| w == text).unwrap();
        bytes[at] ^= 1;
        stela_common::fs::write(&segment, &bytes).unwrap();
        let node = open_on(Disk::real(), config(dir.path())).node;
        (observe_all(&node, &KEYS), observe(&node, other, &[]).quarantine.is_some())
    };

    let (mine, others) = with_damage(b"in the snapshot");
    assert!(mine.quarantine.is_none() && mine.rows == rows && others, "{mine:?}");
    let (mine, others) = with_damage(b"in no snapshot");
    assert!(mine.quarantine.is_none() && mine.rows == rows && others, "{mine:?}");
    let (mine, _) = with_damage(b"behind the snapshot");
    assert!(mine.quarantine.is_some() && mine.last == Offset(1), "{mine:?}");
}

/// With `ack=leader`, readers see uncommitted entries, but a snapshot must not contain them (H12, R28).
#[tokio::test]
async fn snapshot_excludes_uncommitted_entries() {
    let dir = tempfile::tempdir().unwrap();
    let mut table = schemaless_table();
    table.options.ack = stela_types::schema::Ack::Leader;
    let running = Running::on(Disk::real(), dir.path());
    running.lead_table(KEY, 1, table.clone()).await;
    running.request(KEY, (5, 1), vec![row("k0", 1, b"committed")]).await;
    until("it is committed", || {
        running.node.shard(KEY).partitions[&KEY].core.commit() == Offset(1)
    })
    .await;

    // Another member counts now, and is not connected.
    running.assign_in_sync(KEY, (1, 2), &[ME, TabletId(2)], table);
    running.request(KEY, (5, 2), vec![row("k0", 2, b"not committed")]).await;
    running.request(KEY, (5, 3), vec![row("k0", 3, b"not committed")]).await;
    let before = observe(&running.node, KEY, &KEYS);
    assert_eq!((before.rows.len(), before.applied), (3, Offset(3)));

    assert_eq!(running.maintenance.make_snapshot(KEY).await, Ok(Offset(1)));
    assert_eq!(observe(&running.node, KEY, &KEYS), before);

    let node = &running.node;
    {
        let mut shard = node.shard(KEY);
        let replica = shard.partitions.get_mut(&KEY).unwrap();
        let snapshot = replica.store.snapshot().unwrap().header().clone();
        assert_eq!(
            Dedup::from(&snapshot.dedup).lookup(5, 1, true),
            RequestStatus::Committed(Offset(1))
        );
        assert_eq!(Dedup::from(&snapshot.dedup).lookup(5, 2, true), RequestStatus::New);

        // Uncommitted entries can still be truncated.
        replica.truncated(&node.log, KEY, Offset(2), node.log.end());
        assert_eq!(replica.health.quarantine(), None);
    }
    assert_eq!(observe(node, KEY, &KEYS).rows, before.rows[1..]);
}

/// Rows deleted through an index stay deleted after that index is dropped, also in snapshots and after a restart.
#[tokio::test]
async fn deletion_through_dropped_index_persists() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let mut table = table_with_ts_index();
    running.lead_table(KEY, 1, table.clone()).await;
    for n in 0..10 {
        let values = [Value::Varchar(format!("a{}", n % 2)), Value::BigInt(n)];
        let value = Bytes::from(row::encode(&table.columns, &values).unwrap());
        let key = Bytes::from(format!("a{}", n % 2));
        let dimensions = (0..2).map(|index| pb::Dimension { index, key: key.clone() }).collect();
        running.request(KEY, (0, 0), vec![pb::Row { time: 1, dimensions, value }]).await;
    }

    let delete = pb::DeleteRequest {
        target: Some(pb::Target {
            tid: KEY.tid.0,
            pid: KEY.pid.0,
            epoch: 0,
            partition_num: 0,
            created: 0,
            signature: 0,
        }),
        dimensions: vec![pb::Dimension { index: 1, key: "a1".into() }],
        ..Default::default()
    };
    assert_eq!(running.submit(Request::Delete(delete)).await.status.unwrap().code, 0);

    table.indexes[1].deleted = true;
    running.assign(KEY, 1, ME, table);
    let remaining_rows = |node: &Node| {
        let shard = node.shard(KEY);
        let store = &shard.partitions[&KEY].store;
        (
            store.stored(0, b"a0").unwrap(),
            store.stored(0, b"a1").unwrap(),
            store.purge_deleted_indexes_entry(0),
        )
    };
    until("its rows are gone", || remaining_rows(&running.node) == (5, 0, None)).await;

    running.maintenance.make_snapshot(KEY).await.unwrap();
    assert_eq!(remaining_rows(&running.node), (5, 0, None));

    running.kill().await;
    let node = open_on(Disk::real(), config(dir.path())).node;
    assert_eq!(remaining_rows(&node), (5, 0, None));
}

/// Regression test: a stale backfill request ran after deletions were allowed again, and resurrected deleted rows.
#[tokio::test]
async fn backfill_put_is_rejected_unless_index_is_filling() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let mut table = table_with_ts_index();
    table.indexes[1].added = stela_types::schema::Added { version: 1, filling: true };
    running.lead_table(KEY, 1, table.clone()).await;

    let values = [Value::Varchar("a".into()), Value::BigInt(5)];
    let value = Bytes::from(row::encode(&table.columns, &values).unwrap());
    let put = async |index| {
        let dimensions = vec![pb::Dimension { index, key: "a".into() }];
        let put = pb::PutRequest {
            target: Some(pb::Target {
                tid: KEY.tid.0,
                pid: KEY.pid.0,
                epoch: 0,
                partition_num: 0,
                created: 0,
                signature: 0,
            }),
            rows: vec![pb::Row { time: 1, dimensions, value: value.clone() }],
            table_version: 1,
            if_absent: true,
            filling: true,
            ..Default::default()
        };
        running.submit(Request::Put(put)).await.status.unwrap().code
    };

    let refused = stela_types::code::Code::AddIndexFailed as i32;
    assert_eq!((put(1).await, put(0).await), (0, refused));

    table.indexes[1].added.filling = false;
    running.assign(KEY, 1, ME, table.clone());
    assert_eq!(put(1).await, refused);
}

/// Returns whether the tablet wants to snapshot the replica now.
async fn is_snapshot_due(maintenance: &Arc<Maintenance>) -> bool {
    let mut is_due = false;
    let mut decline = |_| {
        is_due = true;
        false
    };
    maintenance.make_due_snapshots(&mut decline).await;
    is_due
}

/// Starts a leader whose key `k` has so many rows in two indexes that deleting it is a long entry.
async fn leader_with_large_key(config: Config) -> Running {
    let running = runs::start_at(stela_engine::format::RUNS_LEVEL, Disk::real(), config);
    let table = table_with_ts_index();
    running.lead_table(KEY, 1, table.clone()).await;

    let row_in_both_indexes = |ts: u64| {
        let values = [Value::Varchar("k".into()), Value::BigInt(ts as i64)];
        let mut row = row("k", ts, &row::encode(&table.columns, &values).unwrap());
        row.dimensions.push(pb::Dimension { index: 1, key: "k".into() });
        row
    };
    for first in (1..40_000).step_by(500) {
        let rows = (first..first + 500).map(row_in_both_indexes).collect();
        running.request(KEY, (0, 0), rows).await;
    }
    running
}

/// Adds runs to the first index, each with a row of the key `other`.
async fn flush_other_rows(running: &Running, runs: usize) {
    let values = [Value::Varchar("other".into()), Value::BigInt(1)];
    let value = row::encode(&table_with_ts_index().columns, &values).unwrap();
    for _ in 0..runs {
        running.request(KEY, (0, 0), vec![row("other", 1, &value)]).await;
        running.maintenance.make_snapshot(KEY).await.unwrap();
    }
}

async fn await_long_entry(node: &Node) {
    let is_long = || node.shard(KEY).partitions[&KEY].store.is_applying_long_entry();
    until("the entry has taken many steps", is_long).await;
}

#[tokio::test]
async fn a_long_deletion_postpones_a_flush_unless_memory_is_short() {
    for is_memory_short in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.snapshots.entry_threshold = 1;
        if is_memory_short {
            config.runs.memtable_bytes = 512 << 10;
        }
        let running = leader_with_large_key(config).await;
        assert!(is_snapshot_due(&running.maintenance).await);

        let during_deletion = async {
            await_long_entry(&running.node).await;
            is_snapshot_due(&running.maintenance).await
        };
        let (was_due, ()) = tokio::join!(during_deletion, running.delete("k"));

        assert_eq!(was_due, is_memory_short);
        assert!(is_snapshot_due(&running.maintenance).await);
    }
}

#[tokio::test]
async fn a_long_deletion_postpones_a_merge_unless_there_are_too_many_runs() {
    for has_too_many_runs in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        if has_too_many_runs {
            config.runs.max_runs = 2;
        }
        let running = leader_with_large_key(config).await;
        let node = &running.node;
        let is_merge_due =
            || next_merge(&running.maintenance, LANES[0], &Default::default()).is_some();

        flush_other_rows(&running, 6).await;
        assert!(is_merge_due());

        let during_deletion = async {
            await_long_entry(node).await;
            is_merge_due()
        };
        let (was_due, ()) = tokio::join!(during_deletion, running.delete("k"));

        assert_eq!(was_due, has_too_many_runs);
        assert!(is_merge_due());
    }
}

#[tokio::test]
async fn a_merge_waits_for_a_long_deletion_and_flushes_it() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader_with_large_key(config(dir.path())).await;
    let node = &running.node;
    flush_other_rows(&running, 2).await;
    let plan = running.maintenance.plan_merge(KEY, 0, 0..2).unwrap();

    let during_deletion = async {
        await_long_entry(node).await;
        running.maintenance.merge(plan).await.unwrap();
    };
    tokio::join!(during_deletion, running.delete("k"));

    assert_eq!(runs::run_count(node, 0), 1);
    let shard = node.shard(KEY);
    let replica = &shard.partitions[&KEY];
    assert_eq!(replica.store.base(), replica.applied);
    assert!(!replica.store.has_applied_long_entry());
    assert_eq!(replica.store.stored(0, b"k").unwrap_or(0), 0);
    assert_eq!(replica.store.stored(0, b"other").unwrap(), 2);
}

#[tokio::test]
async fn a_flush_yields_to_requests_unless_memory_is_short() {
    for (memtable_bytes, is_urgent) in [(64 << 20, false), (512 << 10, true)] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.runs.memtable_bytes = memtable_bytes;
        let running = leader_with_large_key(config).await;
        backlog::update(&running.maintenance, &running.admission);
        assert_eq!(running.maintenance.snapshot_demand.is_urgent(), is_urgent);
    }
}

#[tokio::test]
async fn a_flush_that_a_caller_waits_for_repeats_its_runs_at_the_normal_priority() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader_with_large_key(config(dir.path())).await;
    let node = &running.node;

    // The flush locks the budget after each run, so it cannot begin the run of the second index yet.
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (report_lock, is_locked) = tokio::sync::oneshot::channel();
    let holder = running.maintenance.clone();
    std::thread::spawn(move || {
        let _budget = holder.budget.lock();
        report_lock.send(()).unwrap();
        released.recv()
    });
    is_locked.await.unwrap();

    let run_files = || runs::run_files(dir.path());
    let request_meanwhile = async {
        until("the flush has begun a run", || !run_files().is_empty()).await;
        let first_attempt = run_files();
        let release_for_caller = async {
            until("the caller waits", || running.maintenance.snapshot_demand.is_urgent()).await;
            drop(release);
        };
        tokio::join!(running.maintenance.make_snapshot(KEY), release_for_caller).0.unwrap();
        first_attempt
    };
    let automatic = running.maintenance.make_snapshot_at(KEY, Priority::Low);
    let (flushed, first_attempt) = tokio::join!(automatic, request_meanwhile);

    assert_eq!(flushed.unwrap().0, base(node));
    assert!(run_files().iter().all(|run| !first_attempt.contains(run)));
    runs::assert_no_stray_files(dir.path(), node, "after the repeated flush");
    let stored = |index| node.shard(KEY).partitions[&KEY].store.stored(index, b"k").unwrap();
    assert_eq!([stored(0), stored(1)], [40_000; 2]);
    assert!(!running.maintenance.snapshot_demand.is_urgent());
}

#[tokio::test]
async fn a_replay_stops_within_a_long_entry_and_resumes_it() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader_with_large_key(config(dir.path())).await;
    running.delete("k").await;
    let (table, offset_index, last) = {
        let shard = running.node.shard(KEY);
        let replica = &shard.partitions[&KEY];
        (replica.store.table().clone(), replica.entries.offset_index.clone(), replica.applied)
    };
    let source = ReplaySource { log: &running.node.log, offset_index: &offset_index, key: KEY };
    let mut store = Store::new(table);

    let is_between_entries = |store: &Store| !store.is_partly_applied();
    let stopped = source.replay(Offset(1), last, &mut store, None, &is_between_entries).unwrap();
    assert_eq!(stopped.next(), last);
    assert!(store.is_partly_applied());

    assert_eq!(source.replay(last, last, &mut store, None, &|_| true).unwrap(), last);
    assert_eq!([0, 1].map(|index| store.stored(index, b"k").unwrap_or(0)), [0, 0]);
}

#[tokio::test]
async fn a_flush_does_not_restart_a_long_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader_with_large_key(config(dir.path())).await;
    let node = &running.node;
    let stored = |index| node.shard(KEY).partitions[&KEY].store.stored(index, b"k").unwrap_or(0);

    let during_deletion = async {
        await_long_entry(node).await;
        // The test's only thread waits for the flush, so the live store makes no progress meanwhile.
        let flush =
            || running.maintenance.snapshot(KEY, &SnapshotKind::Committed(Priority::Low)).unwrap();
        std::thread::scope(|scope| scope.spawn(flush).join().unwrap());
        assert_eq!([stored(0), stored(1)], [0, 0]);
    };
    tokio::join!(during_deletion, running.delete("k"));

    let replica_is_idle = !node.shard(KEY).partitions[&KEY].store.is_partly_applied();
    assert!(replica_is_idle);
    assert_eq!(running.maintenance.make_snapshot(KEY).await.unwrap().0, base(node));
    assert_eq!([stored(0), stored(1)], [0, 0]);
}
