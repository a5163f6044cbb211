//! Tests that runs whose rows have all been removed are deleted although no flush fits on the disk.

use stela_engine::entry::{Expected, hash};
use stela_types::code::Code;

use super::expiry_rules::{MINUTE_MS, START, leader, minutes};
use super::runs::run_files;
use super::*;

const OLD: u64 = START - 600 * MINUTE_MS;

/// Returns a configuration in which no run fits on the disk.
fn without_space(dir: &Path) -> Config {
    Config { disk_reserve: u64::MAX / 2, ..config(dir) }
}

/// Starts a leader on a full disk. It has a run of old rows, a run of recent ones, and recent rows in its memtable.
async fn leader_on_full_disk(dir: &Path) -> Running {
    let running = leader(config(dir), 1, minutes(0)).await;
    for ts in [OLD, START] {
        running.put_keys(0..100, |_| ts).await;
        running.flush().await;
    }
    running.kill().await;

    let running = leader(without_space(dir), 2, minutes(0)).await;
    running.put_keys(0..100, |_| START + 1).await;
    assert_eq!(running.maintenance.make_snapshot(KEY).await.unwrap_err().code, Code::DiskFull);
    running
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

async fn expire_old_rows(running: &Running) {
    running.set_ttl(minutes(60)).await;
    running.sweep().await;
}

#[tokio::test]
async fn the_run_of_expired_or_deleted_rows_is_deleted_without_a_flush() {
    for is_deleted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let running = leader_on_full_disk(dir.path()).await;
        // A search among recent rows does not depend on the old run.
        let rows = vec![row("k7", START, b"value")];
        let put = pb::PutRequest { target: target(), rows, if_absent: true, ..Default::default() };
        running.submit(Request::Put(put)).await;

        if is_deleted {
            let old_rows =
                pb::DeleteRequest { target: target(), ts: Some(OLD), ..Default::default() };
            assert_eq!(running.submit(Request::Delete(old_rows)).await.status.unwrap().code, 0);
        } else {
            expire_old_rows(&running).await;
        }
        running.maintenance.compact_log(&mut |_| true).await;

        assert_eq!(run_files(dir.path()).len(), 1, "deleted: {is_deleted}");
        assert_eq!(running.times("k7"), [START + 1, START]);
        running.kill().await;
        let running = leader(config(dir.path()), 3, minutes(0)).await;
        running.flush().await;
        assert_eq!(running.times("k7"), [START + 1, START]);
        assert_eq!(running.stored_rows(), 200);
        assert_eq!(running.node.shard(KEY).partitions[&KEY].store.keys(), 100);
    }
}

#[tokio::test]
async fn a_run_stays_while_the_replay_of_a_conditional_put_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader(config(dir.path()), 1, minutes(0)).await;
    running.put("k", OLD, b"expected").await;
    running.flush().await;
    running.kill().await;
    let running = leader(without_space(dir.path()), 2, minutes(0)).await;
    let put = pb::PutRequest {
        target: target(),
        rows: vec![row("k", START, b"new")],
        ..Default::default()
    };
    let expected = Expected::Row { ts: OLD, hash: hash(b"expected") };
    assert_eq!(running.submit(Request::PutIfNewest(put, expected)).await.status.unwrap().code, 0);
    running.maintenance.make_snapshot(KEY).await.unwrap_err();

    expire_old_rows(&running).await;
    running.maintenance.compact_log(&mut |_| true).await;
    running.kill().await;

    let running = leader(config(dir.path()), 3, minutes(0)).await;
    assert_eq!(running.times("k"), [START]);
}
