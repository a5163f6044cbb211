//! Tests of what a tablet knows after a restart or a rebuild.

use stela_engine::format::RUNS_LEVEL;

use super::runs::start_at;
use super::*;
use crate::directory::files::{Fences, Identity};

/// Puts a row unless it exists, and returns the offset of the entry.
async fn put_if_absent(running: &Running, key: &str) -> Offset {
    let target = Some(pb::Target {
        tid: KEY.tid.0,
        pid: KEY.pid.0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    let rows = vec![row(key, 1, b"value")];
    let put = pb::PutRequest { target, rows, if_absent: true, ..Default::default() };
    running.submit(Request::Put(put)).await;
    running.node.shard(KEY).partitions[&KEY].last()
}

/// A watch reports a conditional put only if it stored its rows, which the rows that remain do not show.
#[tokio::test]
async fn the_outcomes_of_conditional_puts_survive_every_restart() {
    for (is_clean, is_flushed) in [(true, false), (true, true), (false, false), (false, true)] {
        let dir = tempfile::tempdir().unwrap();
        let running = start_at(RUNS_LEVEL, Disk::real(), config(dir.path()));
        running.lead(KEY, 1).await;
        let stored = put_if_absent(&running, "a").await;
        let skipped = put_if_absent(&running, "a").await;
        if is_flushed {
            running.maintenance.make_snapshot(KEY).await.unwrap();
        }
        let deleted_later = put_if_absent(&running, "b").await;
        running.delete("b").await;

        if is_clean {
            running.stop().await;
        } else {
            running.kill().await;
        }
        let running = start_at(RUNS_LEVEL, Disk::real(), config(dir.path()));
        running.lead(KEY, 2).await;

        let shard = running.node.shard(KEY);
        let outcomes = &shard.partitions[&KEY].skipped_puts;
        let were_skipped = [stored, skipped, deleted_later].map(|at| outcomes.was_skipped(at));
        assert_eq!(were_skipped, [Some(false), Some(true), Some(false)], "{is_clean} {is_flushed}");
    }
}

#[tokio::test]
async fn the_outcomes_of_conditional_puts_survive_a_truncation_of_later_entries() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    let stored = put_if_absent(&running, "a").await;
    let skipped = put_if_absent(&running, "a").await;
    running.put("b", 1, b"value").await;
    let node = running.node.clone();
    drop(running);

    let mut shard = node.shard(KEY);
    let replica = shard.partitions.get_mut(&KEY).unwrap();
    replica.truncated(&node.log, KEY, skipped, node.log.end());

    let were_skipped = [stored, skipped].map(|at| replica.skipped_puts.was_skipped(at));
    assert_eq!(were_skipped, [Some(false), Some(true)]);
}

#[tokio::test]
async fn the_index_checkpoint_of_an_earlier_version_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    running.put("a", 1, b"value").await;
    running.stop().await;
    let checkpoint = dir.path().join("index.checkpoint");
    stela_common::fs::write(&checkpoint, b"STELACKP").unwrap();

    let node = open_on(Disk::real(), config(dir.path())).node;

    assert_eq!(observe_all(&node, &["a"]).rows.len(), 1);
    assert!(!stela_common::fs::exists(checkpoint));
}

/// Every start appends to the log, so a stale disk would otherwise look current after a few starts without a nameserver
/// (R14b).
#[test]
fn fences_keep_log_end_of_first_unregistered_start() {
    let dir = tempfile::tempdir().unwrap();
    let files = Files::new(Disk::real(), dir.path().to_owned());
    let identity = Identity {
        format: 3,
        cluster: "test".into(),
        endpoint: "127.0.0.1:1".into(),
        dir_uuid: "u".into(),
    };
    files.create(&identity).unwrap();
    let start = || {
        let node = open_on(Disk::real(), config(dir.path())).node;
        let log_end = node.control().fences.log_end;
        (log_end, node.log.synced())
    };

    let (first, synced) = start();
    assert!(first.0 > 0 && first <= synced);

    let (again, longer) = start();
    assert!(again == first && longer > synced);

    // It registers.
    let fences = Fences { log_end: Position(0), ..files.fences().unwrap() };
    files.set_fences(&fences).unwrap();
    let (after, _) = start();
    assert!(after >= longer, "{after} after {longer}");
}
