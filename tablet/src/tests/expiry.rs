//! Tests of which replica removes expired rows, and of the resulting log.

use std::time::Duration;

use stela_types::level::Level;
use stela_types::schema::TtlKind;

use super::*;
use crate::background::expiry;
use crate::directory::files::Identity;

fn latest(rows: u64) -> Table {
    let mut table = schemaless_table();
    table.indexes[0].ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: rows };
    table
}

/// Puts ten rows of one key, of which the TTL keeps three. Returns the last offset once the others have been removed.
async fn removed(level: Level, dir: &Path) -> (Running, Offset) {
    let mut config = config(dir);
    config.sweep = Duration::from_millis(1);
    let identity = Identity {
        format: Level::FIRST.0,
        cluster: config.cluster.clone(),
        endpoint: config.endpoint.clone(),
        dir_uuid: "1".into(),
    };
    Files::new(Disk::real(), dir.to_owned()).create(&identity).unwrap();
    let running = Running::new(open_on(Disk::real(), config));
    running.node.raise_level(level).unwrap();
    running.lead_table(KEY, 1, latest(3)).await;
    for ts in 1..=10 {
        running.put("k", ts, b"v").await;
    }
    tokio::spawn(expiry::run_expiry_scans(running.node.clone()));
    until("expired rows are removed", || records(&running.node) == 3).await;
    let last = running.node.shard(KEY).partitions[&KEY].last();
    (running, last)
}

fn records(node: &Node) -> u64 {
    node.shard(KEY).partitions[&KEY].store.records()
}

#[tokio::test]
async fn the_leader_removes_expired_rows_through_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (running, last) = removed(Level(2), dir.path()).await;
    assert!(last > Offset(10), "an entry removes them");
    running.kill().await;
    // A replica that reads the log has the same rows, whatever time to live it knows.
    let node = open_on(Disk::real(), config(dir.path())).node;
    node.shard(KEY).partitions.get_mut(&KEY).unwrap().store.set_table(Arc::new(schemaless_table()));
    assert_eq!(observe_all(&node, &["k"]).rows.len(), 3);
}

#[tokio::test]
async fn replicas_expire_rows_locally_below_format_level_2() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, last) = removed(Level::FIRST, dir.path()).await;
    assert_eq!(last, Offset(10), "the first release could not read such an entry");
}

#[tokio::test]
async fn a_follower_keeps_what_its_leader_has_not_removed() {
    let dir = tempfile::tempdir().unwrap();
    let (running, _) = removed(Level(2), dir.path()).await;
    running.assign(KEY, 2, TabletId(2), latest(1));
    until("it follows", || !running.node.shard(KEY).partitions[&KEY].core.leads()).await;
    for _ in 0..3 {
        assert_eq!(expiry::scan_step(&running.node, KEY, Default::default()).await, None);
        running.node.with_shard(KEY, expiry::remove_surplus);
    }
    assert_eq!(records(&running.node), 3);
}
