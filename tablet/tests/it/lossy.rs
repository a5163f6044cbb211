//! Tests the cases in which acknowledged writes may be lost: tables whose leader acknowledges without waiting for
//! followers (R34), and unclean elections (R16).

use stela_proto::tablet as pb;
use stela_types::code::Code;
use stela_types::schema::Ack;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;
use crate::replication::{is_fully_replicated, start_pair, start_pair_for};

/// Returns a table whose leader acknowledges without waiting for followers, unless a write requests a higher ack level.
fn leader_ack_table() -> stela_proto::common::Table {
    let mut table = plain_table(1, 2);
    table.options.ack = Ack::Leader;
    (&table).into()
}

/// Builds a read that any replica may serve and that carries the token of the given write.
fn read_after(write: &pb::PutReply) -> pb::GetRequest {
    pb::GetRequest {
        target: target(0),
        key: bytes("k"),
        from: pb::ReadFrom::Any.into(),
        at_least: write.offset,
        at_least_uncleans: write.uncleans,
        ..Default::default()
    }
}

/// Stores a first row and waits until the follower has committed it. Comparing the two reports is not enough, because
/// both may still show an empty log.
async fn store_on_both(nameserver: &FakeNameserver, leader: &mut Client) {
    let stored = leader.store("k", 1, "v").await;
    let has_it = || nameserver.report(2, TID, 0).commit == stored.offset;
    until("both replicas have the data", || has_it() && is_fully_replicated(nameserver, 1, 2))
        .await;
}

/// The first attempt is readable immediately. Its retry requests `ack=all`, so it is acknowledged only when every
/// in-sync replica has the write.
#[tokio::test]
async fn r34_retry_with_ack_all_waits_for_in_sync_replicas() {
    let (nameserver, _homes, [first, second]) = start_pair_for(leader_ack_table()).await;
    let mut leader = first.client().await;
    store_on_both(&nameserver, &mut leader).await;
    let _paused = second.pause();
    let write = put(vec![row("k", 2, "w")], (5, 1));
    assert_eq!(code_and_text(&leader.put(write.clone()).await.status), OK);
    assert_eq!(code_and_text(&leader.get("k", 2).await.status), OK);
    let retry = pb::PutRequest { again: true, ack: pb::AckLevel::All.into(), ..write };
    assert_eq!(code_and_text(&leader.put(retry).await.status), OK);
    assert_eq!(
        nameserver.in_sync(TID, 0),
        [1],
        "the paused follower cannot have the write, so it must have been removed"
    );
}

/// A write that only the leader acknowledged is lost in a failover. A read with its token still gets a reply from the
/// new leader.
#[tokio::test]
async fn r35_token_of_lost_write_does_not_block_reader() {
    let (nameserver, homes, [first, second]) = start_pair_for(leader_ack_table()).await;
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

    let reply = next.0.get(read_after(&lost)).await.unwrap().into_inner();
    assert_eq!((code_and_text(&reply.status), reply.ts), (OK, 1));
}

/// The old leader has more entries than the uncleanly elected leader, but has not joined it yet. Its entries differ
/// from those that the reader has seen, so it must reject the read despite its higher offset.
#[tokio::test]
async fn r35_replica_rejects_token_until_it_joins_uncleanly_elected_leader() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    store_on_both(&nameserver, &mut leader).await;

    second.kill().await;
    for n in 2..=20 {
        leader.store("k", n, "lost").await;
    }
    first.kill().await;

    let second = homes[1].start().await;
    nameserver.elect_unclean(TID, 2);
    let written = second.client().await.store("k", 100, "new").await;
    assert!((written.offset, written.uncleans) < (10, 2) && written.uncleans == 1, "{written:?}");

    // While the new leader is paused, the old one cannot join it and still has its divergent entries.
    let paused = second.pause();
    let first = homes[0].start().await;
    let mut reader = first.client().await;
    let behind = reader.0.get(read_after(&written)).await.unwrap().into_inner();
    assert_eq!(code_and_text(&behind.status).0, Code::Behind as i32, "{behind:?}");

    drop(paused);
    until("the old leader rejoins", || nameserver.report(1, TID, 0).offset == written.offset).await;
    let reply = reader.0.get(read_after(&written)).await.unwrap().into_inner();
    assert_eq!((code_and_text(&reply.status), reply.ts), (OK, 100));
}
