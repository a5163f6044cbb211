//! Tests how a starting tablet handles complete and incomplete partition assignments from the nameserver.

use stela_common::fs::Disk;
use tokio::sync::oneshot::error::TryRecvError;

use crate::cluster::*;
use crate::nameserver::{FakeNameserver, Tells};

const PARTITIONS: u32 = 4;

/// Runs a tablet that leads all partitions of a table, and then stops it.
async fn held() -> (FakeNameserver, Home) {
    let nameserver = FakeNameserver::start().await;
    let home = Home::new(&nameserver);
    let running = home.start().await;
    nameserver.create(table(PARTITIONS, 1), &[1]);
    lead(&nameserver).await;
    running.stop().await;
    (nameserver, home)
}

/// Elects the tablet for all partitions and waits until it serves them.
async fn lead(nameserver: &FakeNameserver) {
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
async fn is_ready_when_it_was_told_all(initial_format: Tells) {
    let (nameserver, home) = held().await;
    let before = nameserver.change(|s| {
        s.tells = initial_format;
        s.streams.len()
    });
    let (running, mut ready) = home.launch(Disk::real(), home.config());
    until("the tablet reconnects repeatedly", || {
        nameserver.state.lock().streams.len() >= before + 3
    })
    .await;
    assert_eq!(ready.try_recv(), Err(TryRecvError::Empty));
    assert!(nameserver.state.lock().streams[before..].iter().all(|known| *known == 0));
    nameserver.change(|s| s.tells = Tells::Parts);
    ready.await.unwrap();
    lead(&nameserver).await;
    running.stop().await;
}

#[tokio::test]
async fn a_stream_that_breaks_between_two_parts_leaves_nothing_known() {
    is_ready_when_it_was_told_all(Tells::FirstPart).await;
}

#[tokio::test]
async fn a_partition_whose_table_was_not_told_ends_the_stream_and_not_the_tablet() {
    is_ready_when_it_was_told_all(Tells::Undefined).await;
}
