//! Tests rebuilding a replica from the leader's snapshot when it cannot catch up from the log (R29, R30).

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng};
use stela_common::fs::{self, Disk};
use stela_proto::replication as repl;
use stela_proto::replication::replication_client::ReplicationClient;
use stela_proto::tablet as pb;
use stela_tablet::Config;
use stela_tablet::config::Snapshots;
use stela_test_support::Poller;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;

/// Returns a configuration with short log retention, and frequent snapshots so that segments can be deleted.
fn short_log_config(home: &TabletHome) -> Config {
    let interval = Duration::from_millis(20);
    Config {
        segment_bytes: 256 << 10,
        log_keep: 512 << 10,
        snapshots: Snapshots {
            min_growth_bytes: u64::MAX,
            entry_threshold: 100,
            hour: 24,
            check_interval: interval,
        },
        ..home.config()
    }
}

/// Returns a configuration that never creates snapshots, so any snapshot on the tablet came from its leader.
fn follower_config(home: &TabletHome) -> Config {
    let interval = Duration::from_millis(20);
    Config {
        snapshots: Snapshots {
            min_growth_bytes: u64::MAX,
            entry_threshold: 0,
            hour: 24,
            check_interval: interval,
        },
        ..short_log_config(home)
    }
}

/// Starts two tablets, with the first as leader.
async fn start_pair() -> (FakeNameserver, [TabletHome; 2], [RunningTablet; 2]) {
    let nameserver = FakeNameserver::start().await;
    let homes = [TabletHome::new(&nameserver), TabletHome::new(&nameserver)];
    let first = homes[0].start_with(short_log_config(&homes[0])).await;
    let second = homes[1].start_with(follower_config(&homes[1])).await;
    nameserver.create(table(1, 2), &[1, 2]);
    nameserver.elect(TID, 1, &[1, 2]);
    until("the leader serves", || nameserver.report(1, TID, 0).serving).await;
    (nameserver, homes, [first, second])
}

fn is_fully_replicated(nameserver: &FakeNameserver) -> bool {
    let leader = nameserver.report(1, TID, 0);
    let follower = nameserver.report(2, TID, 0);
    let mut in_sync = nameserver.in_sync(TID, 0);
    in_sync.sort_unstable();
    in_sync == [1, 2]
        && leader.serving
        && !follower.quarantined
        && leader.offset == leader.commit
        && (follower.offset, follower.commit) == (leader.offset, leader.commit)
}

/// Writes until the leader has deleted its oldest log segment, which the follower needs. Returns the next unused
/// timestamp.
async fn write_past_retention(
    home: &TabletHome,
    leader: &mut Client,
    from: u64,
    value: &str,
) -> u64 {
    let first = fs::read_dir(home.path().join("log")).unwrap().into_iter().min().unwrap();
    let mut n = from;
    while fs::exists(&first) {
        leader.store("k", n, value).await;
        n += 1;
    }
    n
}

fn incoming_files(home: &TabletHome) -> Vec<PathBuf> {
    files(&home.path().join("incoming"))
}

fn installed_snapshot_count(home: &TabletHome) -> usize {
    let paths = files(&home.path().join("snapshots").join(format!("{TID}_0")));
    paths.iter().filter(|path| path.extension().is_some_and(|e| e == "installed")).count()
}

/// Compares the rows once the follower has learned of the last commit. Reports cannot show that, because those of both
/// replicas may agree and still precede the last write.
async fn assert_same_rows(leader: &mut Client, second: &RunningTablet) {
    let rows = leader.rows("k", pb::ReadFrom::Leader).await;
    let commit = leader.scan("k", 0, 0, 1, pb::ReadFrom::Leader).await.commit;

    let mut follower = second.client().await;
    let poller = Poller::start(Duration::from_secs(20), Duration::from_millis(5));
    while follower.scan("k", 0, 0, 1, pb::ReadFrom::Any).await.commit < commit {
        assert!(poller.next_attempt_async().await, "the follower does not reach commit {commit}");
    }
    assert_eq!(follower.rows("k", pb::ReadFrom::Any).await, rows);
}

#[tokio::test]
async fn lagging_follower_catches_up_from_snapshot_during_writes() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    leader.store("k", 1, "before").await;
    until("both replicas have the data", || is_fully_replicated(&nameserver)).await;
    second.kill().await;
    let n = write_past_retention(&homes[0], &mut leader, 2, &"x".repeat(4000)).await;

    let mut writer = first.client().await;
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let writing = tokio::spawn(async move {
        let mut n = n;
        while stopped.try_recv().is_err() {
            writer.store("k", n, "meanwhile").await;
            n += 1;
        }
    });

    let second = homes[1].start_with(follower_config(&homes[1])).await;
    until("the follower is in sync again", || nameserver.in_sync(TID, 0).len() == 2).await;
    assert_eq!(
        installed_snapshot_count(&homes[1]),
        1,
        "the follower must catch up from a snapshot"
    );

    stop.send(()).unwrap();
    writing.await.unwrap();
    until("the follower catches up", || is_fully_replicated(&nameserver)).await;
    assert_same_rows(&mut leader, &second).await;
    assert!(homes[1].lost_and_found().is_empty(), "no entries may be discarded");
    assert!(incoming_files(&homes[1]).is_empty());

    // The rebuilt replica survives a restart and can become leader. Its last report must not count for the new process.
    second.kill().await;
    nameserver.change(|state| state.reports.retain(|(tablet, ..), _| *tablet != 2));
    let second = homes[1].start_with(follower_config(&homes[1])).await;
    until("the restarted follower catches up", || is_fully_replicated(&nameserver)).await;
    first.kill().await;
    nameserver.elect(TID, 2, &[2]);
    let mut leader = second.client().await;
    leader.store("k", 1_000_000, "after").await;
}

/// Waits until the tablet reports that it has received `at_least` bytes of a snapshot, and returns the reported count.
async fn wait_for_received_bytes(client: &mut Client, at_least: u64) -> u64 {
    let poller = Poller::start(Duration::from_secs(20), Duration::from_millis(5));
    loop {
        let row = client.status().await;
        if row.rebuilding && row.rebuilt_bytes >= at_least {
            assert!(row.rebuilt_bytes <= row.rebuild_bytes, "{row:?}");
            return row.rebuilt_bytes;
        }
        assert!(poller.next_attempt_async().await, "{row:?}");
    }
}

#[tokio::test]
async fn interrupted_snapshot_transfer_resumes() {
    check_that_transfer_resumes(3).await;
}

#[tokio::test]
async fn interrupted_run_transfer_resumes() {
    check_that_transfer_resumes(4).await;
}

/// Returns text with six random bits in each character. Sampling each one would take seconds in a debug build.
fn random_text(random: &mut StdRng, length: usize) -> String {
    let mut bytes = vec![0; length];
    random.fill_bytes(&mut bytes);
    for byte in &mut bytes {
        *byte = b'0' + *byte % 64;
    }
    String::from_utf8(bytes).unwrap()
}

/// Bytes that were already received are not sent again, whether the follower or the leader crashes.
async fn check_that_transfer_resumes(level: u32) {
    const MIB: u64 = 1 << 20;
    let (nameserver, homes, [first, second]) = start_pair().await;
    nameserver.change(|state| state.level = level);
    let slow = || {
        let mut config = short_log_config(&homes[0]);
        // Throttle the transfer to about three chunks per second.
        config.transfer_bytes_s = 3 * MIB;
        // Each flush leaves a single run, so no background merge replaces a run that is being sent.
        config.runs.flush_merge_bytes = u64::MAX;
        config
    };

    first.stop().await;
    let first = homes[0].start_with(slow()).await;
    nameserver.elect(TID, 1, &[1, 2]);
    let mut leader = first.client().await;
    leader.store("k", 1, "before").await;
    second.kill().await;

    // Random values keep the snapshot large in spite of compression.
    let mut random = StdRng::seed_from_u64(1);
    for n in 2..=2000 {
        leader.store("k", n, &random_text(&mut random, 6000)).await;
    }

    // A restarted leader has only its newest snapshot, so the transfer must begin with that one.
    let request = pb::MakeSnapshotRequest { tid: TID, pid: 0 };
    let reply = leader.0.make_snapshot(request).await.unwrap().into_inner();
    assert_eq!(code_and_text(&reply.status), OK);

    let second = homes[1].start_with(follower_config(&homes[1])).await;
    let received_bytes = wait_for_received_bytes(&mut second.client().await, 2 * MIB).await;
    second.kill().await;

    let second = homes[1].start_with(follower_config(&homes[1])).await;
    let mut follower = second.client().await;
    assert!(
        wait_for_received_bytes(&mut follower, 1).await >= received_bytes,
        "the transfer must resume after a follower restart"
    );

    let received_bytes = wait_for_received_bytes(&mut follower, received_bytes + MIB).await;
    first.kill().await;
    let first = homes[0].start_with(slow()).await;
    nameserver.elect(TID, 1, &[1]);
    until("the leader serves", || nameserver.report(1, TID, 0).serving).await;
    assert!(
        wait_for_received_bytes(&mut follower, 1).await >= received_bytes,
        "the transfer must resume after a leader restart"
    );

    first.stop().await;
    let first = homes[0].start_with(short_log_config(&homes[0])).await;
    nameserver.elect(TID, 1, &[1]);
    until("the follower is in sync again", || is_fully_replicated(&nameserver)).await;
    assert_same_rows(&mut first.client().await, &second).await;
    let received = files(&homes[1].path().join("snapshots").join(format!("{TID}_0")));
    let has_runs = received.iter().any(|path| path.extension().is_some_and(|e| e == "run"));
    assert_eq!(has_runs, level >= 4, "{received:?}");
}

#[tokio::test]
async fn removed_replica_frees_the_partial_file_of_an_aborted_transfer() {
    let (nameserver, homes, [_first, _second]) = start_pair().await;
    let incoming = homes[1].path().join("incoming");
    let created = nameserver.state.lock().tables[&TID].created_index;
    fs::create_dir_all(&Disk::real(), &incoming).unwrap();
    fs::write(incoming.join(format!("{TID}_0_{created}_{:016x}_100.part", 1)), b"part").unwrap();

    nameserver.remove_replicas(2, TID);
    until("the replica is removed", || nameserver.state.lock().removed.contains(&(2, TID, 0)))
        .await;
    assert!(incoming_files(&homes[1]).is_empty());
}

/// Corrupts one byte of `value` in the log of a stopped tablet.
fn corrupt(home: &TabletHome, value: &[u8]) {
    let (path, at) = files(&home.path().join("log"))
        .into_iter()
        .find_map(|path| {
            let bytes = fs::read(&path).ok()?;
            let at = bytes.windows(value.len()).position(|w| w == value)?;
            Some((path, at as u64))
        })
        .expect("the value is in the log");
    Disk::real().open_write(&path).unwrap().write_at(b"?", at).unwrap();
}

#[tokio::test]
async fn corrupt_replica_is_rebuilt_automatically() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    let mut leader = first.client().await;
    leader.store("k", 1, "a value that is damaged").await;
    for n in 2..50 {
        leader.store("k", n, "v").await;
    }
    until("both replicas have the data", || is_fully_replicated(&nameserver)).await;

    second.stop().await;
    corrupt(&homes[1], b"a value that is damaged");
    let second = homes[1].start_with(follower_config(&homes[1])).await;
    until("the corrupt replica leaves the in-sync set", || nameserver.in_sync(TID, 0) == [1]).await;
    until("the follower is in sync again", || is_fully_replicated(&nameserver)).await;
    assert_same_rows(&mut leader, &second).await;
    assert_eq!(installed_snapshot_count(&homes[1]), 1);

    // The old corruption has no effect after the rebuild, even across a restart.
    leader.store("k", 100, "after").await;
    second.stop().await;
    let second = homes[1].start_with(follower_config(&homes[1])).await;
    until("the partition is fully replicated", || is_fully_replicated(&nameserver)).await;
    assert_same_rows(&mut leader, &second).await;
    assert_eq!(installed_snapshot_count(&homes[1]), 1, "no second snapshot should be needed");
}

/// The follower rejects an intact snapshot of another table, and keeps its own data until the right snapshot arrives.
#[tokio::test]
async fn snapshot_of_another_table_is_rejected() {
    let (nameserver, homes, [first, second]) = start_pair().await;
    let other = stela_proto::common::Table { tid: TID + 1, name: "u".into(), ..table(1, 1) };
    nameserver.create(other, &[1]);
    nameserver.elect(TID + 1, 1, &[1]);
    until("the other table is served", || nameserver.report(1, TID + 1, 0).serving).await;

    let mut leader = first.client().await;
    let target = Some(pb::Target {
        tid: TID + 1,
        pid: 0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    for n in 1..=150 {
        let foreign = put(vec![row("k", n, "foreign")], (0, 0));
        let foreign = pb::PutRequest { target, ..foreign };
        assert_eq!(code_and_text(&leader.put(foreign).await.status), OK);
    }

    // Write two rows, because a restarted tablet does not know that its last entry was committed.
    leader.store("k", 1, "before").await;
    leader.store("k", 2, "before").await;
    until("both replicas have the data", || is_fully_replicated(&nameserver)).await;
    second.stop().await;
    write_past_retention(&homes[0], &mut leader, 3, &"x".repeat(4000)).await;

    // Plant the other table's snapshot on the follower, named like a transfer of this table.
    let foreign = || files(&homes[0].path().join("snapshots").join(format!("{}_0", TID + 1)));
    until("there is a snapshot of the other table", || !foreign().is_empty()).await;
    let bytes = fs::read(&foreign()[0]).unwrap();
    let created = nameserver.state.lock().tables[&TID].created_index;
    let dir = homes[1].path().join("incoming");
    fs::create_dir_all(&Disk::real(), &dir).unwrap();
    let planted = dir.join(format!("{TID}_0_{created}_{:016x}_{}.part", 77, bytes.len()));
    fs::write(&planted, &bytes).unwrap();

    let second = homes[1].start_with(follower_config(&homes[1])).await;
    until("the foreign snapshot is discarded", || !fs::exists(&planted)).await;
    let mut follower = second.client().await;
    let rows = follower.rows("k", pb::ReadFrom::Any).await;
    assert!(rows.iter().all(|(_, v)| v != "foreign") && rows.iter().any(|(_, v)| v == "before"));
    until("the follower is in sync again", || is_fully_replicated(&nameserver)).await;
    assert_same_rows(&mut leader, &second).await;
}

/// A tablet sends a snapshot only while it leads, and only to a follower of the same table in the same cluster. A table
/// with the same id but a different creation index does not count.
#[tokio::test]
async fn snapshot_is_sent_only_to_followers_of_the_same_table() {
    let (nameserver, _homes, [first, _second]) = start_pair().await;
    let mut leader = first.client().await;
    leader.store("k", 1, "v").await;

    let (created, incarnations) = {
        let state = nameserver.state.lock();
        let incarnation_of = |id| state.tablets[&id].incarnation;
        (state.tables[&TID].created_index, (incarnation_of(1), incarnation_of(2)))
    };
    let valid = repl::FetchRequest {
        run_id: 0,
        cluster: crate::nameserver::CLUSTER.into(),
        tid: TID,
        pid: 0,
        created_index: created,
        tablet: 2,
        incarnation: incarnations.1,
        to_tablet: 1,
        to_incarnation: incarnations.0,
        snapshot_id: 0,
        offset: 0,
        history: None,
    };
    let mut client =
        ReplicationClient::connect(format!("http://{}", first.endpoint)).await.unwrap();

    let invalid = [
        repl::FetchRequest { cluster: "another".into(), ..valid.clone() },
        repl::FetchRequest { created_index: created + 1, ..valid.clone() },
        repl::FetchRequest { tid: TID + 1, ..valid.clone() },
        repl::FetchRequest { tablet: 3, ..valid.clone() },
        repl::FetchRequest { to_incarnation: 9, ..valid.clone() },
    ];
    for request in invalid {
        let refused =
            client.fetch(request.clone()).await.expect_err("the request should be rejected");
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition, "{request:?}");
    }

    let mut chunks = client.fetch(valid).await.unwrap().into_inner();
    let chunk = chunks.message().await.unwrap().unwrap();
    assert_eq!((chunk.offset, chunk.data.len() as u64), (0, chunk.total));
    assert_ne!(chunk.data, Bytes::new());
    assert!(chunks.message().await.unwrap().is_none());
}
