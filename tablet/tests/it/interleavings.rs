//! Tests the interleavings that make other systems lose data or stall, where the tablet is responsible for preventing
//! that. The prefixes (`h9`, `h12`, ...) refer to docs/internals/interleavings.md. Interleavings that the tests of a rule already
//! cover are not repeated here.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use stela_proto::common::Table;
use stela_proto::tablet as pb;
use stela_test_support::Poller;
use stela_types::code::Code;
use stela_types::schema::{Index, Ttl, TtlKind};

use crate::cluster::*;
use crate::nameserver::FakeNameserver;
use crate::replication::{is_fully_replicated, start_pair, start_pair_for};

/// Makes the first tablet truncate a divergent entry. As leader, it appends a write that is neither replicated nor
/// acknowledged, and then crashes. The second tablet becomes leader and writes a different entry at that offset.
/// Finally, the first tablet returns as a follower.
async fn diverge_and_truncate(
    nameserver: &FakeNameserver,
    homes: &[TabletHome; 2],
    [first, second]: [RunningTablet; 2],
) -> [RunningTablet; 2] {
    let mut leader = first.client().await;
    leader.store("k", 1, "both").await;
    until("both replicas have the data", || is_fully_replicated(nameserver, 1, 2)).await;
    nameserver.state.lock().ignore_proposals = true;
    second.kill().await;
    append_unacknowledged(&first, row("k", 2, "cut")).await;
    first.kill().await;
    nameserver.state.lock().ignore_proposals = false;
    let second = homes[1].start().await;
    nameserver.elect(TID, 2, &[2]);
    second.client().await.store("k", 3, "kept").await;
    let first = homes[0].start().await;
    until("the partition is fully replicated", || is_fully_replicated(nameserver, 2, 1)).await;
    [first, second]
}

/// Appends a write to the leader's log without getting it acknowledged. The leader's follower must be down and
/// impossible to remove from the in-sync set.
async fn append_unacknowledged(leader: &RunningTablet, row: pb::Row) {
    let mut writer = leader.client().await;
    let mut observer = leader.client().await;
    let before = observer.status().await.offset;
    tokio::spawn(async move { writer.0.put(put(vec![row], (0, 0))).await });
    while observer.status().await.offset == before {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The first tablet's log contains an entry, the record that truncates it, and the entry that replaces it. A follower
/// that replicates this log from the start must receive only the live entries (H9).
#[tokio::test]
async fn h9_truncated_entries_are_never_replicated() {
    let (nameserver, homes, running) = start_pair().await;
    let [first, second] = diverge_and_truncate(&nameserver, &homes, running).await;

    // The second tablet loses its data, so it must receive everything from the first.
    second.kill().await;
    stela_common::fs::remove_dir_all(homes[1].path()).unwrap();
    nameserver.elect(TID, 1, &[1]);
    let mut leader = first.client().await;
    leader.store("k", 4, "later").await;
    let second = homes[1].start().await;
    until("the new replica catches up", || is_fully_replicated(&nameserver, 1, 2)).await;

    let rows = [(4, "later".to_owned()), (3, "kept".into()), (1, "both".into())];
    assert_eq!(second.client().await.rows("k", pb::ReadFrom::Any).await, rows);
    assert_eq!(leader.rows("k", pb::ReadFrom::Leader).await, rows);
    assert!(
        homes[1].lost_and_found().is_empty(),
        "the new replica must never receive the truncated entry"
    );
}

/// Returns a table that keeps only the latest row of each key.
fn latest_only_table() -> Table {
    let ttl = Ttl { kind: TtlKind::Latest, lat: 1, ..Ttl::default() };
    let index = Index { ttl, ..Index::new("key", &[]) };
    Table { indexes: vec![(&index).into()], ..table(1, 2) }
}

/// An uncommitted entry must not evict another row or be included in a snapshot. After it is truncated, the row that it
/// would have replaced is still present (H12).
#[tokio::test]
async fn h12_uncommitted_entry_neither_evicts_rows_nor_enters_snapshot() {
    let (nameserver, homes, [first, second]) = start_pair_for(latest_only_table()).await;
    let mut leader = first.client().await;
    leader.store("k", 1, "acknowledged").await;
    until("both replicas have the data", || is_fully_replicated(&nameserver, 1, 2)).await;

    nameserver.state.lock().ignore_proposals = true;
    second.kill().await;
    append_unacknowledged(&first, row("k", 2, "not acknowledged")).await;

    let request = pb::MakeSnapshotRequest { tid: TID, pid: 0 };
    let reply = leader.0.make_snapshot(request).await.unwrap().into_inner();
    assert_eq!((code_and_text(&reply.status), reply.offset), (OK, 1));
    let rows = [(1, "acknowledged".to_owned())];
    assert_eq!(leader.rows("k", pb::ReadFrom::Any).await, rows);
    first.kill().await;

    nameserver.state.lock().ignore_proposals = false;
    let second = homes[1].start().await;
    nameserver.elect(TID, 2, &[2]);
    let first = homes[0].start().await;
    until("the old leader is in sync without the uncommitted entry", || {
        is_fully_replicated(&nameserver, 2, 1) && nameserver.report(1, TID, 0).offset == 1
    })
    .await;
    for tablet in [&first, &second] {
        assert_eq!(tablet.client().await.rows("k", pb::ReadFrom::Any).await, rows);
    }
}

/// A catalog that is new or restored from a backup may not know the replicas on a tablet. The tablet must keep and
/// report them (H26).
#[tokio::test]
async fn h26_replica_unknown_to_catalog_is_kept_and_reported() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    first.client().await.store("k", 1, "v").await;
    second.kill().await;
    first.stop().await;
    nameserver.change(|s| {
        s.tables.clear();
        s.partitions.clear();
    });
    for stop_cleanly in [true, false] {
        let first = homes[0].start().await;
        assert_eq!(registered_offsets(&nameserver), [1]);
        if stop_cleanly { first.stop().await } else { first.kill().await }
    }
}

/// A replica must not follow the leader of a different table with the same id, whichever table is newer (H26).
#[tokio::test]
async fn h26_replica_ignores_leader_of_other_table_with_same_id() {
    use stela_proto::replication as rp;
    use stela_proto::replication::replication_client::ReplicationClient;

    let (nameserver, _homes, [_first, second]) = start_pair().await;
    let (created, [leader, follower]) = {
        let state = nameserver.state.lock();
        let incarnation_of = |tablet| state.tablets[&tablet].incarnation;
        (state.tables[&TID].created_index, [incarnation_of(1), incarnation_of(2)])
    };

    let open = rp::Open {
        cluster: crate::nameserver::CLUSTER.into(),
        tablet: 1,
        incarnation: leader,
        to_tablet: 2,
        to_incarnation: follower,
    };
    let lead = |epoch, created_index| rp::Lead { tid: TID, pid: 0, epoch, created_index };
    // If the follower accepted any of the first three messages, it would ignore the last one for its stale epoch.
    let leads = [lead(99, created + 1), lead(98, created - 1), lead(97, 0), lead(9, created)];
    let greeting = rp::ToFollower { open: Some(open), ..Default::default() };
    let lead_frames = leads.map(|lead| rp::ToFollower { leads: vec![lead], ..Default::default() });
    let frames: Vec<_> = std::iter::once(greeting).chain(lead_frames).collect();
    let frames = futures::stream::iter(frames).chain(futures::stream::pending());

    let endpoint = format!("http://{}", second.endpoint);
    let mut client = ReplicationClient::connect(endpoint).await.unwrap();
    let mut answers = client.stream(frames).await.unwrap().into_inner();
    let hello = loop {
        let answer = answers.message().await.unwrap().expect("the stream should stay open");
        if let Some(hello) = answer.hellos.into_iter().next() {
            break hello;
        }
    };
    assert_eq!(hello.epoch, 9);
}

/// The catalog reuses a table id. The old table's rows must be kept, but must not appear in the new table, even if the
/// old table's definition is lost (H26).
#[tokio::test]
async fn h26_reused_table_id_does_not_expose_old_rows() {
    for lose_definition in [false, true] {
        let nameserver = FakeNameserver::start().await;
        let home = TabletHome::new(&nameserver);
        let running = home.start().await;
        nameserver.create(table(1, 1), &[1]);
        nameserver.elect(TID, 1, &[1]);
        running.client().await.store("k", 1, "of the table before").await;
        running.kill().await;

        if lose_definition {
            let tables = files(&home.path().join("tables"));
            assert_eq!(tables.len(), 1);
            stela_common::fs::remove_file(&tables[0]).unwrap();
        }
        nameserver.change(|s| s.partitions.clear());
        let running = home.start().await;

        // The old table was never dropped; the catalog was lost.
        nameserver.create(table(1, 1), &[1]);
        nameserver.create(Table { tid: OTHER_TID, ..table(1, 1) }, &[1]);
        for _ in 0..5 {
            advance_epochs(&nameserver).await;
        }

        // The old replica is quarantined or, if its definition is lost, not visible at all.
        let expected = if lose_definition { Code::TableNotFound } else { Code::Quarantined } as i32;
        assert_rejects_requests(&running, expected).await;

        // After a restart, the replica still rejects requests and still has its data.
        running.kill().await;
        let running = home.start().await;
        advance_epochs(&nameserver).await;
        assert_rejects_requests(&running, expected).await;
        assert_eq!(registered_offsets(&nameserver), [1]);

        if !lose_definition {
            // Dropping the new table must not delete the old table's replica.
            nameserver.drop_table(TID);
            until("the drop is confirmed", || {
                nameserver.state.lock().confirmed_drops.contains(&TID)
            })
            .await;
            running.kill().await;
            let _running = home.start().await;
            assert_eq!(registered_offsets(&nameserver), [1]);
        }
    }
}

/// The id of a second table, which shows when the tablet has processed an update.
const OTHER_TID: u32 = 8;

/// Starts a new epoch for both tables and waits until the tablet has received it.
async fn advance_epochs(nameserver: &FakeNameserver) {
    nameserver.change(|s| s.reports.remove(&(1, OTHER_TID, 0)));
    nameserver.elect(TID, 1, &[1]);
    nameserver.elect(OTHER_TID, 1, &[1]);
    until("the other table is served", || nameserver.report(1, OTHER_TID, 0).serving).await;
}

/// Waits until the tablet rejects reads with `code`, then asserts that it also rejects writes.
async fn assert_rejects_requests(running: &RunningTablet, code: i32) {
    let mut client = running.client().await;
    let poller = Poller::start(Duration::from_secs(20), Duration::from_millis(5));
    while code_and_text(&client.get("k", 0).await.status).0 != code {
        assert!(poller.next_attempt_async().await, "{:?}", client.get("k", 0).await);
    }
    let refused = client.put(put(vec![row("k", 2, "w")], (0, 0))).await;
    assert_ne!(code_and_text(&refused.status), OK);
}

/// Returns the last offset of each replica of the test table that tablet 1 reported in its latest registration.
fn registered_offsets(nameserver: &FakeNameserver) -> Vec<u64> {
    let state = nameserver.state.lock();
    let inventory = &state.tablets[&1].registrations.last().unwrap().inventory;
    inventory.iter().filter(|i| i.tid == TID).map(|i| i.last_offset).collect()
}

/// Read-your-writes at a follower: given the token of a write, the follower either waits until that write is visible or
/// rejects the read (H33, R35).
#[tokio::test]
async fn h33_follower_provides_read_your_writes_or_rejects() {
    let (nameserver, _homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    let mut follower = second.client().await;
    let read = |at_least, at_least_uncleans| pb::GetRequest {
        target: target(0),
        key: Bytes::from_static(b"k"),
        from: pb::ReadFrom::Any.into(),
        at_least,
        at_least_uncleans,
        ..Default::default()
    };

    for n in 1..=100 {
        let written = leader.store("k", n, &format!("v{n}")).await;
        let reply =
            follower.0.get(read(written.offset, written.uncleans)).await.unwrap().into_inner();
        assert_eq!((code_and_text(&reply.status), reply.ts), (OK, n));
    }

    let refused = follower.0.get(read(101, 0)).await.unwrap().into_inner();
    assert_eq!(
        code_and_text(&refused.status).0,
        Code::Behind as i32,
        "this offset was never written: {refused:?}"
    );

    // After an unclean election, the write that the token refers to may be lost.
    nameserver.change(|s| {
        let index = s.index;
        let (changed, partition) = s.partitions.get_mut(&(TID, 0)).unwrap();
        *changed = index;
        partition.version = index;
        partition.uncleans = 1;
    });

    let mut refused = follower.0.get(read(100, 0)).await.unwrap().into_inner();
    while code_and_text(&refused.status) == OK {
        tokio::time::sleep(Duration::from_millis(5)).await;
        refused = follower.0.get(read(100, 0)).await.unwrap().into_inner();
    }
    assert_eq!(code_and_text(&refused.status).0, Code::Behind as i32, "{refused:?}");
    assert!(code_and_text(&refused.status).1.contains("uncleanly"), "{refused:?}");
}
