//! Where writes may be lost: tables whose leader acknowledges alone (R34), and unclean elections (R16).

use stela_proto::tablet as pb;
use stela_types::code::Code;
use stela_types::schema::Ack;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;
use crate::two::{is_whole, pair, pair_of};

/// A table whose leader acknowledges alone, unless a write asks for more.
fn leader_alone() -> stela_proto::common::Table {
    let mut table = plain_table(1, 2);
    table.options.ack = Ack::Leader;
    (&table).into()
}

/// A read at any replica that brings the token of a write.
fn after(told: &pb::PutReply) -> pb::GetRequest {
    pb::GetRequest {
        target: target(0),
        key: bytes("k"),
        from: pb::ReadFrom::Any.into(),
        at_least: told.offset,
        at_least_uncleans: told.uncleans,
        ..Default::default()
    }
}

/// Stores a first row, and waits for the follower. Until then the reports may agree that neither has one.
async fn store_on_both(nameserver: &FakeNameserver, leader: &mut Client) {
    let stored = leader.store("k", 1, "v").await;
    let has_it = || nameserver.report(2, TID, 0).commit == stored.offset;
    until("both have it", || has_it() && is_whole(nameserver, 1, 2)).await;
}

/// The first attempt can be read at once. Its repetition asks for all, and is acknowledged when all have it.
#[tokio::test]
async fn r34_a_repetition_that_asks_for_all_is_not_acknowledged_by_the_leader_alone() {
    let (nameserver, _homes, [first, second]) = pair_of(leader_alone()).await;
    let mut leader = first.client().await;
    store_on_both(&nameserver, &mut leader).await;
    let _paused = second.pause();
    let write = put(vec![row("k", 2, "w")], (5, 1));
    assert_eq!(said(&leader.put(write.clone()).await.status), OK);
    assert_eq!(said(&leader.get("k", 2).await.status), OK);
    let again = pb::PutRequest { again: true, ack: pb::AckLevel::All.into(), ..write };
    assert_eq!(said(&leader.put(again).await.status), OK);
    assert_eq!(nameserver.in_sync(TID, 0), [1], "the other one cannot have it");
}

/// A write that its leader alone had acknowledged is gone. Who brings its token gets an answer from the next leader.
#[tokio::test]
async fn r35_the_token_of_a_lost_write_does_not_keep_a_reader_waiting_for_ever() {
    let (nameserver, homes, [first, second]) = pair_of(leader_alone()).await;
    let mut leader = first.client().await;
    store_on_both(&nameserver, &mut leader).await;
    second.kill().await;
    leader.store("k", 2, "lost").await;
    let lost = leader.store("k", 3, "lost").await;
    first.kill().await;
    let second = homes[1].start().await;
    nameserver.elect(TID, 2, &[2]);
    let mut next = second.client().await;
    assert!(next.store("other", 1, "v").await.offset < lost.offset);
    let got = next.0.get(after(&lost)).await.unwrap().into_inner();
    assert_eq!((said(&got.status), got.ts), (OK, 1));
}

/// It has more entries than the leader that was elected uncleanly, and has not met that one. Its entries are not those
/// that the reader has seen.
#[tokio::test]
async fn r35_a_copy_that_has_not_joined_a_leader_of_an_unclean_election_is_behind_its_writes() {
    let (nameserver, homes, [first, second]) = pair().await;
    let mut leader = first.client().await;
    store_on_both(&nameserver, &mut leader).await;
    second.kill().await;
    for n in 2..=20 {
        leader.store("k", n, "lost").await;
    }
    first.kill().await;
    let second = homes[1].start().await;
    nameserver.elect_unclean(TID, 2);
    let told = second.client().await.store("k", 100, "new").await;
    assert!((told.offset, told.uncleans) < (10, 2) && told.uncleans == 1, "{told:?}");
    let paused = second.pause();
    let first = homes[0].start().await;
    let mut reader = first.client().await;
    let behind = reader.0.get(after(&told)).await.unwrap().into_inner();
    assert_eq!(said(&behind.status).0, Code::Behind as i32, "{behind:?}");
    drop(paused);
    until("it has joined", || nameserver.report(1, TID, 0).offset == told.offset).await;
    let got = reader.0.get(after(&told)).await.unwrap().into_inner();
    assert_eq!((said(&got.status), got.ts), (OK, 100));
}
