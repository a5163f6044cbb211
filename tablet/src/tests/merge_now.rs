//! Tests of the merges that an operator requests.

use stela_types::code::Code;

use super::expiry_rules::{MINUTE_MS, START, leader, minutes};
use super::runs::{assert_no_stray_files, run_files};
use super::*;

const OLD: u64 = START - 600 * MINUTE_MS;

/// Starts a leader with three runs, in which one of a hundred rows is older than an hour.
async fn leader_with_few_old_rows(dir: &Path) -> Running {
    let running = leader(config(dir), 1, minutes(0)).await;
    for first in [0, 1000, 2000] {
        running.put_keys(first..first + 1000, |n| if n % 100 == 0 { OLD } else { START }).await;
        running.flush().await;
    }
    running
}

#[tokio::test]
async fn a_requested_merge_frees_rows_that_are_too_few_for_the_policies() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader_with_few_old_rows(dir.path()).await;
    running.set_ttl(minutes(60)).await;
    let before = running.maintenance.run_totals(KEY);

    running.maintenance.merge_now(KEY).await.unwrap();

    let after = running.maintenance.run_totals(KEY);
    assert!(before.runs == 3 && after.runs == 1 && after.bytes < before.bytes, "{after:?}");
    assert_eq!(running.stored_rows(), 2970);
    assert_eq!(running.node.shard(KEY).partitions[&KEY].store.reclaimable_bytes(), 0);
    assert_eq!((running.times("k100"), running.times("k101")), (vec![], vec![START]));
    assert_no_stray_files(dir.path(), &running.node, "after the merge");
}

#[tokio::test]
async fn a_second_requested_merge_rewrites_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let running = leader_with_few_old_rows(dir.path()).await;
    running.maintenance.merge_now(KEY).await.unwrap();
    let files = run_files(dir.path());

    running.maintenance.merge_now(KEY).await.unwrap();

    assert_eq!(run_files(dir.path()), files);
}

#[tokio::test]
async fn a_requested_merge_on_a_full_disk_fails_and_keeps_the_runs() {
    let dir = tempfile::tempdir().unwrap();
    leader_with_few_old_rows(dir.path()).await.kill().await;
    let full = Config { disk_reserve: u64::MAX / 2, ..config(dir.path()) };
    let running = leader(full, 2, minutes(60)).await;

    assert_eq!(running.maintenance.merge_now(KEY).await.unwrap_err().code, Code::DiskFull);

    assert_eq!(run_files(dir.path()).len(), 3);
    assert_eq!(running.times("k101"), [START]);
}
