//! Tests how a starting tablet handles complete and incomplete partition assignments from the nameserver.

use stela_common::fs::Disk;
use tokio::sync::oneshot::error::TryRecvError;

use crate::cluster::*;
use crate::nameserver::{FakeNameserver, UpdateFormat};

const PARTITIONS: u32 = 4;

/// Runs a tablet that leads all partitions of a table, and then stops it.
async fn stopped_leader() -> (FakeNameserver, TabletHome) {
    let nameserver = FakeNameserver::start().await;
    let home = TabletHome::new(&nameserver);
    let running = home.start().await;
    nameserver.create(table(PARTITIONS, 1), &[1]);
    elect_and_wait(&nameserver).await;
    running.stop().await;
    (nameserver, home)
}

/// Elects the tablet for all partitions and waits until it serves them.
async fn elect_and_wait(nameserver: &FakeNameserver) {
    nameserver.elect(TID, 1, &[1]);
    let epoch = nameserver.state.lock().partitions[&(TID, 0)].1.epoch;
    let serves = |pid| {
        let report = nameserver.report(1, TID, pid);
        report.serving && report.epoch == epoch
    };
    until("the leader serves all partitions", || (0..PARTITIONS).all(serves)).await;
}

/// Starts a tablet against a nameserver that sends incomplete assignments. Asserts that the tablet keeps reconnecting,
/// and becomes ready only once it receives complete assignments.
async fn assert_ready_only_after_complete_update(initial_format: UpdateFormat) {
    let (nameserver, home) = stopped_leader().await;
    let before = nameserver.change(|s| {
        s.update_format = initial_format;
        s.stream_start_indexes.len()
    });

    let (running, mut ready) = home.launch(Disk::real(), home.config());
    until("the tablet reconnects repeatedly", || {
        nameserver.state.lock().stream_start_indexes.len() >= before + 3
    })
    .await;
    assert_eq!(ready.try_recv(), Err(TryRecvError::Empty));
    assert!(nameserver.state.lock().stream_start_indexes[before..].iter().all(|index| *index == 0));

    nameserver.change(|s| s.update_format = UpdateFormat::Split);
    ready.await.unwrap();
    elect_and_wait(&nameserver).await;
    running.stop().await;
}

#[tokio::test]
async fn interrupted_update_does_not_advance_known_index() {
    assert_ready_only_after_complete_update(UpdateFormat::FirstMessageOnly).await;
}

#[tokio::test]
async fn partition_without_table_definition_closes_stream_but_not_tablet() {
    assert_ready_only_after_complete_update(UpdateFormat::WithoutTables).await;
}
