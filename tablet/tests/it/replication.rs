//! Tests replication between two tablets, a leader and a follower.

use std::sync::Arc;
use std::time::Duration;

use stela_common::fs::{Disk, Op, Recorder};
use stela_proto::tablet as pb;
use stela_types::code::Code;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;

/// Starts two tablets that each hold a replica of the test table's only partition. Tablet 1 leads, and both are in
/// sync.
pub async fn start_pair() -> (FakeNameserver, [TabletHome; 2], [RunningTablet; 2]) {
    start_pair_for(table(1, 2)).await
}

/// Starts a leader and a follower for the given table.
pub async fn start_pair_for(
    table: stela_proto::common::Table,
) -> (FakeNameserver, [TabletHome; 2], [RunningTablet; 2]) {
    start_pair_with(table, |_| {}).await
}

/// Starts a leader and a follower for the given table, after `configure` has adjusted the leader's configuration.
async fn start_pair_with(
    table: stela_proto::common::Table,
    configure: impl FnOnce(&mut stela_tablet::Config),
) -> (FakeNameserver, [TabletHome; 2], [RunningTablet; 2]) {
    let nameserver = FakeNameserver::start().await;
    let homes = [TabletHome::new(&nameserver), TabletHome::new(&nameserver)];
    let mut config = homes[0].config();
    configure(&mut config);
    let first = homes[0].start_with(config).await;
    let second = homes[1].start().await;
    nameserver.create(table, &[1, 2]);
    nameserver.elect(TID, 1, &[1, 2]);
    until("the leader serves", || nameserver.report(1, TID, 0).serving).await;
    (nameserver, homes, [first, second])
}

/// Returns whether the leader is serving, and both replicas are in sync and have committed its entire log.
pub fn is_fully_replicated(nameserver: &FakeNameserver, leader: u32, follower: u32) -> bool {
    let leader_report = nameserver.report(leader, TID, 0);
    let follower_report = nameserver.report(follower, TID, 0);
    let mut in_sync = nameserver.in_sync(TID, 0);
    in_sync.sort_unstable();
    in_sync == [1, 2]
        && leader_report.serving
        && leader_report.offset == leader_report.commit
        && (follower_report.offset, follower_report.commit)
            == (leader_report.offset, leader_report.commit)
}

#[tokio::test]
async fn acknowledged_row_is_on_both_replicas() {
    let (nameserver, _homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    let mut follower = second.client().await;
    for n in 1..=200 {
        assert_eq!(leader.store("k", n, &format!("v{n}")).await.offset, n);
    }
    until("the follower commits all entries", || {
        is_fully_replicated(&nameserver, 1, 2) && nameserver.report(2, TID, 0).commit == 200
    })
    .await;
    let rows = leader.rows("k", pb::ReadFrom::Leader).await;
    assert_eq!(rows.len(), 200);
    assert_eq!(follower.rows("k", pb::ReadFrom::Any).await, rows);

    // The follower rejects the request and returns the leader's address.
    let refused = follower.put(put(vec![row("k", 1, "v")], (0, 0))).await;
    assert_eq!(
        (code_and_text(&refused.status), refused.leader),
        ((103, "table is follower"), first.endpoint.clone())
    );
    let refused = follower.get("k", 0).await;
    assert_eq!((code_and_text(&refused.status).0, refused.leader), (103, first.endpoint.clone()));
    let followers = leader
        .0
        .get_follower(pb::GetFollowerRequest { tid: TID, pid: 0 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(followers.leader_offset, 200);
    assert_eq!(
        followers.followers[0],
        pb::FollowerRow { endpoint: second.endpoint.clone(), offset: 200 }
    );
}

#[tokio::test]
async fn send_snapshot_succeeds_only_when_follower_has_the_entries() {
    let (nameserver, _homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    for n in 1..=20 {
        leader.store("k", n, "v").await;
    }
    let make = pb::MakeSnapshotRequest { tid: TID, pid: 0 };
    assert_eq!(leader.0.make_snapshot(make).await.unwrap().into_inner().offset, 20);
    let replica = pb::ReplicaRequest { tid: TID, pid: 0 };
    leader.0.pause_snapshot(replica).await.unwrap();

    let endpoint = second.endpoint.clone();
    let send = pb::SendSnapshotRequest { tid: TID, pid: 0, endpoint, wait_ms: 0 };
    let sent = leader.0.send_snapshot(send.clone()).await.unwrap().into_inner();
    assert_eq!(code_and_text(&sent.status), OK);

    // Sending fails if the follower is down and lacks entries of the snapshot.
    second.kill().await;
    leader.store("k", 21, "v").await;
    assert_eq!(nameserver.in_sync(TID, 0), [1]);
    leader.0.recover_snapshot(replica).await.unwrap();
    assert_eq!(leader.0.make_snapshot(make).await.unwrap().into_inner().offset, 21);
    leader.0.pause_snapshot(replica).await.unwrap();

    let soon = pb::SendSnapshotRequest { wait_ms: 100, ..send };
    let late = leader.0.send_snapshot(soon).await.unwrap().into_inner();
    let (code, text) = code_and_text(&late.status);
    assert_eq!(code, Code::Behind as i32);
    assert!(text.contains("the snapshot holds them up to 21"), "{text}");
}

#[tokio::test]
async fn restarted_follower_catches_up() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    leader.store("k", 1, "before").await;
    second.kill().await;
    // The leader continues alone as soon as the follower's removal from the in-sync set is committed (R7).
    for n in 2..=300u64 {
        leader.store("k", n, &"x".repeat(2000)).await;
    }
    assert_eq!(nameserver.in_sync(TID, 0), [1]);
    let second = homes[1].start().await;
    until("the follower is in sync again", || is_fully_replicated(&nameserver, 1, 2)).await;
    let mut follower = second.client().await;
    assert_eq!(
        follower.rows("k", pb::ReadFrom::Any).await,
        leader.rows("k", pb::ReadFrom::Leader).await
    );
    assert!(homes[1].lost_and_found().is_empty());
}

/// A follower can receive entries for a new index before it learns about that index. It must wait before applying them,
/// or their rows would be missing from the index permanently.
#[tokio::test]
async fn follower_that_learns_of_index_late_still_indexes_its_rows() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    leader.store("k", 1, "v1").await;

    // Add an index of which only the leader learns.
    nameserver.change(|s| {
        s.withhold_updates_from.insert(2);
        let index = s.index;
        let table = s.tables.get_mut(&TID).unwrap();
        let mut added = table.indexes[0].clone();
        added.name = "added".into();
        added.version = 1;
        table.indexes.push(added);
        s.partitions.values_mut().for_each(|(changed, _)| *changed = index);
    });

    for n in 2..=3 {
        let mut row = row("k", n, &format!("v{n}"));
        row.dimensions.push(pb::Dimension { index: 1, key: "other".into() });
        let rows = pb::PutRequest { table_version: 1, ..put(vec![row], (9, n - 1)) };
        let mut reply = leader.put(rows.clone()).await;
        while code_and_text(&reply.status).0 == Code::NotServing as i32 {
            reply = leader.put(rows.clone()).await;
        }
        assert_eq!((code_and_text(&reply.status), reply.offset), (OK, n));
    }

    let offset_and_commit = |s: pb::TableStatusRow| (s.offset, s.commit);
    let mut follower = second.client().await;
    let make = pb::MakeSnapshotRequest { tid: TID, pid: 0 };
    until("the follower commits the first entry", || nameserver.report(2, TID, 0).commit == 1)
        .await;
    assert_eq!(offset_and_commit(follower.status().await), (3, 1));
    assert_eq!(follower.0.make_snapshot(make).await.unwrap().into_inner().offset, 1);

    // The follower is in the same state after a restart.
    second.stop().await;
    let second = homes[1].start().await;
    let mut follower = second.client().await;
    until("the follower rejoins", || nameserver.report(2, TID, 0).offset == 3).await;
    assert_eq!(offset_and_commit(follower.status().await), (3, 1));
    assert_eq!(follower.rows("k", pb::ReadFrom::Any).await, [(1, "v1".into())]);

    let scan = async |client: &mut Client, index, key: &'static str| {
        let scan = pb::ScanRequest {
            target: target(0),
            key: key.into(),
            index,
            from: pb::ReadFrom::Any.into(),
            ..Default::default()
        };
        client.0.scan(scan).await.unwrap().into_inner()
    };

    // Only the leader can say for certain that an index does not exist.
    let refused = scan(&mut follower, 1, "other").await;
    assert_eq!(code_and_text(&refused.status).0, Code::Behind as i32);
    assert_eq!(
        code_and_text(&scan(&mut leader, 2, "other").await.status).0,
        Code::IndexNotFound as i32
    );

    nameserver.change(|s| s.withhold_updates_from.clear());
    until("the follower commits all entries", || nameserver.report(2, TID, 0).commit == 3).await;
    let timestamps = async |client: &mut Client, index, key: &'static str| {
        let reply = scan(client, index, key).await;
        assert_eq!(code_and_text(&reply.status), OK);
        reply.rows.iter().map(|row| row.ts).collect::<Vec<_>>()
    };
    assert_eq!(timestamps(&mut follower, 0, "k").await, [3, 2, 1]);
    assert_eq!(timestamps(&mut follower, 1, "other").await, [3, 2]);
    assert_eq!(follower.0.make_snapshot(make).await.unwrap().into_inner().offset, 3);

    second.stop().await;
    let second = homes[1].start().await;
    let mut follower = second.client().await;
    until("the restarted follower commits all entries", || {
        nameserver.report(2, TID, 0).commit == 3
    })
    .await;
    assert_eq!(timestamps(&mut follower, 1, "other").await, [3, 2]);
}

#[tokio::test]
async fn follower_takes_over_after_leader_crash() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    for n in 1..=100 {
        leader.store("k", n, &format!("v{n}")).await;
    }
    let id = (9, 1);
    assert_eq!(code_and_text(&leader.put(put(vec![row("k", 500, "once")], id)).await.status), OK);

    first.kill().await;
    nameserver.elect(TID, 2, &[2]);
    let mut leader = second.client().await;

    // The new leader recognizes a retry of a write that the old leader accepted (H13).
    let mut retry = leader.put(put(vec![row("k", 500, "once")], id)).await;
    while code_and_text(&retry.status) != OK {
        assert!(
            matches!(code_and_text(&retry.status).0, c if c == Code::NotServing as i32 || c == 103),
            "{retry:?}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
        retry = leader.put(put(vec![row("k", 500, "once")], id)).await;
    }
    assert_eq!((retry.offset, retry.epoch), (101, 2));
    assert_eq!(leader.count("k").await, 101);

    leader.store("k", 600, "after").await;
    let first = homes[0].start().await;
    until("the partition is fully replicated", || is_fully_replicated(&nameserver, 2, 1)).await;
    let mut follower = first.client().await;
    assert_eq!(
        follower.rows("k", pb::ReadFrom::Any).await,
        leader.rows("k", pb::ReadFrom::Leader).await
    );
}

#[tokio::test]
async fn divergent_tail_is_saved_to_lost_and_found() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    leader.store("k", 1, "both").await;
    until("both replicas have the data", || is_fully_replicated(&nameserver, 1, 2)).await;

    // The leader cannot remove its follower from the in-sync set, so its next write is never acknowledged.
    nameserver.state.lock().ignore_proposals = true;
    second.kill().await;
    let mut writer = first.client().await;
    let tail =
        tokio::spawn(async move { writer.0.put(put(vec![row("k", 2, "lost")], (5, 1))).await });
    while leader.status().await.offset < 2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    first.kill().await;
    assert!(tail.await.unwrap().is_err(), "the write must not be acknowledged");

    nameserver.state.lock().ignore_proposals = false;
    let second = homes[1].start().await;
    nameserver.elect(TID, 2, &[2]);
    let mut leader = second.client().await;
    leader.store("k", 3, "kept").await;
    let first = homes[0].start().await;
    until("the partition is fully replicated", || is_fully_replicated(&nameserver, 2, 1)).await;
    let rows = vec![(3, "kept".to_owned()), (1, "both".into())];
    let mut follower = first.client().await;
    assert_eq!(leader.rows("k", pb::ReadFrom::Leader).await, rows);
    assert_eq!(follower.rows("k", pb::ReadFrom::Any).await, rows);

    let saved_files = homes[0].lost_and_found();
    assert_eq!(saved_files.len(), 1);
    let raw = stela_common::fs::read(&saved_files[0]).unwrap();
    let records: Vec<_> = stela_common::log::parse(&raw).map(Result::unwrap).collect();
    assert_eq!((records.len(), records[0].offset.0, records[0].epoch.0), (1, 2, 1));
    assert!(records[0].body.ends_with(b"lost"));

    // The truncated tail does not reappear, and its request id can be used again (R32).
    first.kill().await;
    second.kill().await;
    let first = homes[0].start().await;
    nameserver.elect(TID, 1, &[1]);
    let mut leader = first.client().await;
    leader.store("k", 4, "x").await;
    assert_eq!(leader.rows("k", pb::ReadFrom::Leader).await[1..], rows);
    let retry = leader.put(put(vec![row("k", 2, "lost")], (5, 1))).await;
    assert_eq!((code_and_text(&retry.status), retry.offset), (OK, 4));
}

#[tokio::test]
async fn dead_follower_blocks_reads_only_until_it_is_removed() {
    let (nameserver, _homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    leader.store("k", 1, "v").await;
    assert_eq!(leader.get("k", 0).await.value, "v");

    second.kill().await;
    // The leader needs the follower's read permit until the follower has left the in-sync set (R11). Waiting reads are
    // served at that point.
    let reply = leader.get("k", 0).await;
    assert!(
        code_and_text(&reply.status) == OK
            || code_and_text(&reply.status).0 == Code::LeaseExpired as i32,
        "{reply:?}"
    );

    until("the follower leaves the in-sync set", || nameserver.in_sync(TID, 0) == [1]).await;
    let mut reply = leader.get("k", 0).await;
    while code_and_text(&reply.status) != OK {
        tokio::time::sleep(Duration::from_millis(5)).await;
        reply = leader.get("k", 0).await;
    }
    assert_eq!(reply.value, "v");
}

/// Makes all file writes fail as they would on a full disk.
fn simulate_full_disk(recorder: &Recorder) {
    recorder.inject(|op| {
        matches!(op, Op::Write { .. }).then(|| std::io::ErrorKind::StorageFull.into())
    });
}

/// With `read=confirm`, reads do not rely on clocks: the leader requests new permits from its followers for each batch
/// of reads (R38).
#[tokio::test]
async fn r38_confirmed_reads_contact_followers_every_time() {
    let table = stela_proto::common::Table { read_confirm: true, ..table(1, 2) };
    // Keep the follower in the in-sync set, because the leader would correctly serve the read without it. By default,
    // removing a follower takes as long as a read waits.
    let (_nameserver, _homes, [first, second]) =
        start_pair_with(table, |config| config.timing.replica_lag = Duration::from_secs(60)).await;
    let mut leader = first.client().await;
    leader.store("k", 1, "v").await;
    for _ in 0..20 {
        assert_eq!(leader.rows("k", pb::ReadFrom::Leader).await.len(), 1);
    }
    // The leader holds recent permits, but they do not count, and the paused follower grants no new one.
    let paused = second.pause();
    let refused = leader.get("k", 0).await;
    assert_eq!(code_and_text(&refused.status).0, Code::LeaseExpired as i32, "{refused:?}");
    drop(paused);
    assert_eq!(leader.rows("k", pb::ReadFrom::Leader).await.len(), 1);
}

#[tokio::test]
async fn full_disk_makes_leader_read_only_until_space_is_freed() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    first.stop().await;
    let recorder = Arc::new(Recorder::new());
    let first = homes[0].start_on(Disk::recording(recorder.clone())).await;
    nameserver.elect(TID, 1, &[1, 2]);
    let mut leader = first.client().await;
    leader.store("k", 1, "v").await;

    simulate_full_disk(&recorder);
    let full = leader.put(put(vec![row("k", 2, "w")], (4, 1))).await;
    assert_eq!(code_and_text(&full.status).0, Code::DiskFull as i32, "{full:?}");
    assert!(
        code_and_text(&full.status)
            .1
            .starts_with("disk is full: the partition is read-only until space is back"),
        "{full:?}"
    );
    assert_eq!(leader.get("k", 0).await.value, "v");

    // The rejected write was not applied, so its request id can be used again.
    recorder.heal();
    let stored = leader.put(put(vec![row("k", 2, "w")], (4, 1))).await;
    assert_eq!((code_and_text(&stored.status), stored.offset), (OK, 2));
    until("the partition is fully replicated", || {
        is_fully_replicated(&nameserver, 1, 2) && nameserver.report(2, TID, 0).commit == 2
    })
    .await;
    drop(second);
}

#[tokio::test]
async fn follower_catches_up_after_full_disk() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    second.stop().await;
    let recorder = Arc::new(Recorder::new());
    let second = homes[1].start_on(Disk::recording(recorder.clone())).await;
    let mut leader = first.client().await;
    leader.store("k", 1, "v").await;
    until("both replicas have the data", || is_fully_replicated(&nameserver, 1, 2)).await;

    simulate_full_disk(&recorder);
    // The follower cannot keep up and leaves the in-sync set.
    for n in 2..=20 {
        leader.store("k", n, &format!("v{n}")).await;
    }
    assert_eq!(nameserver.in_sync(TID, 0), [1]);

    recorder.heal();
    until("the follower catches up", || {
        is_fully_replicated(&nameserver, 1, 2) && nameserver.report(2, TID, 0).commit == 20
    })
    .await;
    let mut follower = second.client().await;
    assert_eq!(
        follower.rows("k", pb::ReadFrom::Any).await,
        leader.rows("k", pb::ReadFrom::Leader).await
    );

    // Every entry that the follower acknowledged survives a crash.
    second.kill().await;
    let second = homes[1].start().await;
    let mut follower = second.client().await;
    assert_eq!(follower.status().await.offset, 20);
}

#[tokio::test]
async fn leader_activation_is_retried_after_disk_error() {
    let nameserver = FakeNameserver::start().await;
    let home = TabletHome::new(&nameserver);
    let recorder = Arc::new(Recorder::new());
    let running = home.start_on(Disk::recording(recorder.clone())).await;
    nameserver.create(table(1, 1), &[1]);
    nameserver.elect(TID, 1, &[1]);
    let mut client = running.client().await;
    client.store("k", 1, "v").await;

    // Fail only log writes, so that the tablet can still persist the nameserver's decision.
    recorder.inject(|op| {
        let to_log = matches!(op, Op::Write { bytes, .. } if bytes.starts_with(&0xBA7C_57E1u32.to_le_bytes()));
        to_log.then(|| std::io::ErrorKind::StorageFull.into())
    });
    nameserver.elect(TID, 1, &[1]);
    until("the leader stops serving", || !nameserver.report(1, TID, 0).serving).await;

    recorder.heal();
    until("the tablet leads in the new epoch", || {
        nameserver.report(1, TID, 0).serving && nameserver.report(1, TID, 0).epoch == 2
    })
    .await;
    assert_eq!(client.store("k", 2, "w").await.offset, 2);
}

/// Corrupts one byte of `value` in the log of a running tablet, as a faulty disk might.
fn corrupt(home: &TabletHome, value: &[u8]) {
    let (path, at) = files(&home.path().join("log"))
        .into_iter()
        .find_map(|path| {
            let bytes = stela_common::fs::read(&path).ok()?;
            let at = bytes.windows(value.len()).position(|w| w == value)?;
            Some((path, at as u64))
        })
        .expect("the value is in the log");
    Disk::real().open_write(&path).unwrap().write_at(b"?", at).unwrap();
}

#[tokio::test]
async fn corrupt_record_is_not_replicated_and_blocks_no_other_partition() {
    let nameserver = FakeNameserver::start().await;
    let homes = [TabletHome::new(&nameserver), TabletHome::new(&nameserver)];
    let first = homes[0].start().await;
    let second = homes[1].start().await;
    nameserver.create(table(2, 2), &[1, 2]);
    nameserver.elect(TID, 1, &[1, 2]);
    until("the leader serves", || (0..2).all(|pid| nameserver.report(1, TID, pid).serving)).await;

    second.kill().await;
    let mut leader = first.client().await;
    let [key, other] = [0, 1].map(|pid| key_in_partition(pid, 2));
    leader.store(&key, 1, "a value that is damaged").await;
    until("the follower leaves both in-sync sets", || {
        (0..2).all(|pid| nameserver.in_sync(TID, pid) == [1])
            && nameserver.report(1, TID, 1).serving
    })
    .await;
    let other = pb::PutRequest { target: target(1), ..put(vec![row(&other, 1, "v")], (0, 0)) };
    assert_eq!(code_and_text(&leader.put(other).await.status), OK);

    corrupt(&homes[0], b"a value that is damaged");
    let _second = homes[1].start().await;
    until("the replica is quarantined", || {
        let report = nameserver.report(1, TID, 0);
        report.quarantined && !report.serving && !report.leading
    })
    .await;
    until("the other partition is fully replicated", || {
        nameserver.in_sync(TID, 1).len() == 2 && nameserver.report(2, TID, 1).commit == 1
    })
    .await;
    assert_eq!(nameserver.report(2, TID, 0).offset, 0);
    assert_eq!(code_and_text(&leader.get(&key, 0).await.status).0, Code::Quarantined as i32);
}

#[tokio::test]
async fn r18b_silent_follower_is_reported_and_removed_once_it_is_offline() {
    let (nameserver, _homes, [_first, second]) =
        start_pair_with(table(1, 2), |config| config.timing.replica_lag = Duration::from_secs(600))
            .await;
    let silence_ms = |of| nameserver.last_heartbeat(of).peers.first().map(|peer| peer.silence_ms);
    until("both tablets report each other", || silence_ms(1).and(silence_ms(2)).is_some()).await;
    let _paused = second.pause();
    until("the leader reports the silence", || silence_ms(1) >= Some(500)).await;
    assert_eq!(nameserver.in_sync(TID, 0), [1, 2]);

    nameserver.change(|state| state.offline.insert(2));
    let longest = std::cell::Cell::new(None);
    until("the follower is removed", || {
        longest.set(longest.get().max(silence_ms(1)));
        nameserver.in_sync(TID, 0) == [1]
    })
    .await;
    assert!(longest.get() < Some(3500), "only the idle timeout closed the stream");
}
