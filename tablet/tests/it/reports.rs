//! Tests what a tablet reports for placement and quotas: its locality, resources, sync time, load and data size.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use stela_common::fs::{Disk, Op, Recorder};
use stela_proto::tablet as pb;
use stela_tablet::Config;
use stela_types::code::Code;
use stela_types::locality::Locality;
use stela_types::schema::{Ttl, TtlKind};

use crate::cluster::*;
use crate::nameserver::FakeNameserver;
use crate::single_tablet::{restart_leader, start_leader_with};

#[tokio::test]
async fn the_first_heartbeat_has_locality_and_resources() {
    let nameserver = FakeNameserver::start().await;
    let home = TabletHome::new(&nameserver);
    let locality = Locality::new("eu-1a", "node-7").unwrap();
    let max_memory = 5 << 20;
    let disk_reserve = u64::MAX / 2;

    let _running =
        home.start_with(Config { locality, max_memory, disk_reserve, ..home.config() }).await;

    let first = nameserver.state.lock().first_heartbeats[&1].clone();
    let locality = first.locality.unwrap();
    let resources = first.resources.unwrap();
    assert_eq!((locality.zone.as_str(), locality.host.as_str()), ("eu-1a", "node-7"));
    assert_eq!((resources.memory_limit, resources.disk_reserve), (max_memory, disk_reserve));
    assert!(resources.disk_free > 0 && first.short, "{resources:?}");
}

#[tokio::test]
async fn a_write_that_finds_the_disk_full_is_reported() {
    let recorder = Arc::new(Recorder::new());
    let nameserver = FakeNameserver::start().await;
    let home = TabletHome::new(&nameserver);
    let running = home.start_on(Disk::recording(recorder.clone())).await;
    nameserver.create(table(1, 1), &[1]);
    nameserver.elect(TID, 1, &[1]);
    let mut client = running.client().await;
    client.store("k", 1, "v").await;
    assert!(!nameserver.last_heartbeat(1).short);

    recorder.inject(|op| matches!(op, Op::Write { .. }).then(|| io::ErrorKind::StorageFull.into()));
    let reply = client.put(put(vec![row("k", 2, "v")], (0, 0))).await;
    assert_eq!(Code::from_number(code_and_text(&reply.status).0), Some(Code::DiskFull));
    until("the tablet is low on space", || nameserver.last_heartbeat(1).short).await;
}

#[tokio::test]
async fn the_busiest_partitions_are_reported() {
    let (nameserver, _home, _running, mut client) = start_leader_with(table(3, 1), |_| {}).await;
    until("all partitions serve", || (0..3).all(|pid| nameserver.report(1, TID, pid).serving))
        .await;
    let rows = vec![row(&key_in_partition(2, 3), 1, &"x".repeat(20_000))];
    let written = client.put(pb::PutRequest { target: target(2), ..put(rows, (0, 0)) }).await;
    assert_eq!(code_and_text(&written.status), OK);
    client.count(&key_in_partition(0, 3)).await;

    until("a load window has ended", || !nameserver.last_heartbeat(1).busiest.is_empty()).await;
    let busiest = nameserver.last_heartbeat(1).busiest;
    assert_eq!(busiest.iter().map(|load| load.pid).collect::<Vec<_>>(), [2, 0]);
    assert!(busiest[0].share_per_mille > 900, "{busiest:?}");
}

/// Stores `count` rows that count as `bytes` each, under a key of one byte.
async fn store_rows(client: &mut Client, key: &str, count: u64, bytes: usize) {
    let value = "x".repeat(bytes - 9);
    let rows = (1..=count).map(|time| row(key, time, &value)).collect();
    assert_eq!(code_and_text(&client.put(put(rows, (0, 0))).await.status), OK);
}

#[tokio::test]
async fn the_data_size_follows_deletions_and_survives_restarts() {
    let (nameserver, home, mut running, mut client) = start_leader_with(table(1, 1), |_| {}).await;
    let data_bytes = || nameserver.report(1, TID, 0).data_bytes;
    store_rows(&mut client, "a", 1000, 20).await;
    store_rows(&mut client, "b", 10, 50_000).await;
    until("all rows are counted", || data_bytes() == 520_000).await;
    assert_eq!(code_and_text(&client.delete("b").await.status), OK);
    until("only the small rows are counted", || data_bytes() == 20_000).await;

    // The tablet starts from its log after a clean stop and after a kill, and then from a snapshot.
    for (is_clean, has_snapshot) in [(true, false), (false, false), (false, true)] {
        if has_snapshot {
            client.0.make_snapshot(pb::MakeSnapshotRequest { tid: TID, pid: 0 }).await.unwrap();
        }
        if is_clean {
            running.stop().await;
        } else {
            running.kill().await;
        }
        nameserver.state.lock().reports.clear();
        (running, client) = restart_leader(&nameserver, &home).await;
        until("the size is the same", || data_bytes() == 20_000).await;
    }
}

#[tokio::test]
async fn the_data_size_follows_expiry() {
    let mut table = plain_table(1, 1);
    table.indexes[0].ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: 5 };
    let often = |config: &mut Config| config.sweep = Duration::from_millis(50);
    let (nameserver, _home, _running, mut client) = start_leader_with((&table).into(), often).await;
    store_rows(&mut client, "a", 1000, 100).await;
    until("only five rows are counted", || nameserver.report(1, TID, 0).data_bytes == 500).await;
}
