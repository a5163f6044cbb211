//! Tests replica removal. A removed replica is deleted only after the leader has confirmed which entries it has, and
//! after any entries that exist only on the removed replica have been saved (R44).

use stela_proto::tablet as pb;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;
use crate::replication::{is_fully_replicated, start_pair};

/// Makes the two replicas diverge, and returns the second tablet. The first tablet stores rows while the second is
/// down, and then crashes. The second is elected without those rows and stores a row of its own.
async fn diverge_replicas(
    nameserver: &FakeNameserver,
    homes: &[TabletHome; 2],
    [first, second]: [RunningTablet; 2],
    snapshot: bool,
) -> RunningTablet {
    let mut leader = first.client().await;
    leader.store("k", 1, "both").await;
    until("both replicas have the data", || is_fully_replicated(nameserver, 1, 2)).await;
    second.kill().await;
    for n in 2..=4 {
        leader.store("k", n, "alone").await;
    }
    if snapshot {
        let request = pb::MakeSnapshotRequest { tid: TID, pid: 0 };
        assert_eq!(leader.0.make_snapshot(request).await.unwrap().into_inner().offset, 4);
    }
    first.kill().await;
    let second = homes[1].start().await;
    nameserver.elect(TID, 2, &[2]);
    second.client().await.store("k", 9, "of the other one").await;
    second
}

fn is_removed(nameserver: &FakeNameserver, tablet: u32) -> bool {
    nameserver.state.lock().removed.contains(&(tablet, TID, 0))
}

/// Returns the last offset of each replica that the tablet reported in its latest registration.
fn inventory(nameserver: &FakeNameserver, tablet: u32) -> Vec<u64> {
    let state = nameserver.state.lock();
    let last = state.tablets[&tablet].registrations.last().unwrap();
    last.inventory.iter().map(|copy| copy.last_offset).collect()
}

#[tokio::test]
async fn r44_rows_unique_to_removed_replica_are_saved() {
    for snapshot in [false, true] {
        let (nameserver, homes, running) = start_pair().await;
        let _leader = diverge_replicas(&nameserver, &homes, running, snapshot).await;

        // The first tablet returns after its replica has been removed.
        nameserver.remove_replicas(1, TID);
        let first = homes[0].start().await;
        until("the removed replica is deleted", || is_removed(&nameserver, 1)).await;

        let mut client = first.client().await.0;
        let listed = client.lost_list(pb::LostListRequest::default()).await.unwrap().into_inner();
        let [file] = &listed.files[..] else { panic!("{listed:?}") };
        assert_eq!((file.tid, file.first, file.last, file.rows), (TID, 2, 4, 3));
        assert_eq!(file.damage, "");

        first.kill().await;
        let _first = homes[0].start().await;
        assert_eq!(inventory(&nameserver, 1), [0; 0], "the deleted replica must not reappear");
    }
}

#[tokio::test]
async fn r44_removed_follower_is_deleted_only_once_a_leader_serves() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    for n in 1..=20 {
        leader.store("k", n, "v").await;
    }
    until("the partition is fully replicated", || is_fully_replicated(&nameserver, 1, 2)).await;

    // While no leader is serving, the removed replica must be kept, because it may hold the only copy of the data.
    first.kill().await;
    nameserver.remove_replicas(2, TID);
    let removal_index = nameserver.state.lock().index;
    until("the tablet learns of the removal", || {
        nameserver.state.lock().known_indexes[&2] >= removal_index
    })
    .await;
    let refused = second.client().await.get("k", 0).await;
    assert_ne!(code_and_text(&refused.status), OK, "a removed replica must not serve reads");

    second.kill().await;
    let second = homes[1].start().await;
    assert_eq!(inventory(&nameserver, 2), [20]);
    assert!(!is_removed(&nameserver, 2));

    let first = homes[0].start().await;
    nameserver.elect(TID, 1, &[1]);
    until("the removed replica is deleted", || is_removed(&nameserver, 2)).await;
    assert_eq!(first.client().await.count("k").await, 20);
    assert!(homes[1].lost_and_found().is_empty());
    second.kill().await;
}

/// Simulates restoring the metadata to a point in time before the replica was removed.
#[tokio::test]
async fn replica_reassigned_before_deletion_is_kept() {
    let (nameserver, _homes, [first, second]) = start_pair().await;
    first.client().await.store("k", 1, "v").await;
    until("both replicas have the data", || is_fully_replicated(&nameserver, 1, 2)).await;

    // Without a serving leader, the removed replica is not deleted yet.
    first.kill().await;
    nameserver.remove_replicas(2, TID);
    let removal_index = nameserver.state.lock().index;
    until("the tablet learns of the removal", || {
        nameserver.state.lock().known_indexes[&2] >= removal_index
    })
    .await;

    nameserver.change(|s| {
        s.removals.clear();
        s.partitions.get_mut(&(TID, 0)).unwrap().1.replicas = vec![1, 2];
    });
    nameserver.elect(TID, 2, &[2]);
    until("the leader serves", || nameserver.report(2, TID, 0).serving).await;
    assert_eq!(second.client().await.count("k").await, 1);
}
