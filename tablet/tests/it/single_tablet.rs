//! Tests of a single tablet.

use std::io::Write as _;

use bytes::Bytes;
use stela_common::fs::Disk;
use stela_proto::common::Table;
use stela_proto::tablet as pb;
use stela_proto::tablet::{answer, call};
use stela_tablet::{Config, StartError};
use stela_types::code::Code;
use stela_types::level::Level;
use stela_types::schema::limits;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;

/// Starts a tablet that leads the only partition of the test table.
pub async fn start_leader() -> (FakeNameserver, TabletHome, RunningTablet, Client) {
    start_leader_with(table(1, 1), |_| {}).await
}

/// Starts a tablet that leads `table`, after `configure` has adjusted its configuration.
pub async fn start_leader_with(
    table: Table,
    configure: impl FnOnce(&mut Config),
) -> (FakeNameserver, TabletHome, RunningTablet, Client) {
    let nameserver = FakeNameserver::start().await;
    let home = TabletHome::new(&nameserver);
    let mut config = home.config();
    configure(&mut config);
    let running = home.start_with(config).await;
    nameserver.create(table, &[1]);
    nameserver.elect(TID, 1, &[1]);
    until("the leader serves", || nameserver.report(1, TID, 0).serving).await;
    let client = running.client().await;
    (nameserver, home, running, client)
}

/// Restarts the tablet and re-elects it, since a restarted tablet needs a new epoch to lead (R1).
pub async fn restart_leader(
    nameserver: &FakeNameserver,
    home: &TabletHome,
) -> (RunningTablet, Client) {
    let running = home.start().await;
    nameserver.elect(TID, 1, &[1]);
    let client = running.client().await;
    let mut observer = client.clone();
    for _ in 0..4000 {
        if observer.status().await.serving {
            return (running, client);
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    panic!("the tablet did not start serving");
}

#[tokio::test]
async fn rows_are_put_read_counted_and_deleted() {
    let (nameserver, _home, running, mut client) = start_leader().await;
    let first = client.put(put(vec![row("k", 1, "a"), row("k", 3, "c")], (0, 0))).await;
    assert_eq!((code_and_text(&first.status), first.offset, first.epoch), (OK, 1, 1));
    assert_eq!(client.put(put(vec![row("k", 2, "b"), row("l", 9, "x")], (0, 0))).await.offset, 2);

    let newest = client.get("k", 0).await;
    assert_eq!((newest.ts, &newest.value[..], newest.commit), (3, &b"c"[..], 2));
    assert_eq!(client.get("k", 2).await.value, "b");
    assert_eq!(code_and_text(&client.get("k", 7).await.status), (109, "key not found"));
    let rows = [(3, "c".to_owned()), (2, "b".into()), (1, "a".into())];
    assert_eq!(client.rows("k", pb::ReadFrom::Leader).await, rows);
    let some = client.scan("k", 3, 1, 1, pb::ReadFrom::Leader).await;
    assert_eq!((some.rows.len(), some.rows[0].ts, some.finished), (1, 3, false));
    assert_eq!(client.count("k").await, 3);

    assert_eq!(code_and_text(&client.delete("k").await.status), OK);
    assert_eq!((client.count("k").await, client.count("l").await), (0, 1));
    assert_eq!(code_and_text(&client.delete("none").await.status), OK);

    // The tablet reports its offsets to the nameserver soon after the last write.
    until("the last write is reported", || nameserver.report(1, TID, 0).commit == 4).await;
    let report = nameserver.report(1, TID, 0);
    assert_eq!((report.offset, report.record_cnt, report.epoch_start), (4, 1, Some(0)));
    assert!(report.disk > 0 && report.memory > 0);
    running.stop().await;
}

#[tokio::test]
async fn session_stream_supports_put_get_scan_count_and_delete() {
    let (_nameserver, _home, _running, mut client) = start_leader().await;
    let mut session = Session::open(&mut client).await;
    let puts = (1..=500).map(|i| {
        call::Kind::Put(put(vec![row(&format!("k{}", i % 7), i, &format!("v{i}"))], (0, 0)))
    });
    let answers = session.call_all(puts.collect()).await;
    for (i, answer) in (1..).zip(&answers) {
        let answer::Kind::Put(reply) = answer else { panic!("{answer:?}") };
        assert_eq!((code_and_text(&reply.status), reply.offset), (OK, i));
    }

    let key = Bytes::from_static(b"k3");
    let get = pb::GetRequest { target: target(0), key: key.clone(), ts: 0, ..Default::default() };
    let scan =
        pb::ScanRequest { target: target(0), key: key.clone(), limit: 2, ..Default::default() };
    let count = pb::CountRequest { target: target(0), key: key.clone(), ..Default::default() };
    let delete = pb::DeleteRequest {
        target: target(0),
        dimensions: vec![pb::Dimension { index: 0, key: key.clone() }],
        ..Default::default()
    };

    let answers = session
        .call_all(vec![
            call::Kind::Get(get),
            call::Kind::Scan(scan),
            call::Kind::Count(count.clone()),
        ])
        .await;
    let [answer::Kind::Get(get), answer::Kind::Scan(scan), answer::Kind::Count(counted)] =
        &answers[..]
    else {
        panic!("{answers:?}")
    };
    assert_eq!((get.ts, &get.value[..]), (500, &b"v500"[..]));
    assert_eq!((scan.rows.len(), scan.finished), (2, false));
    assert_eq!(counted.count, 72);

    session.call_all(vec![call::Kind::Delete(delete)]).await;
    let answers = session.call_all(vec![call::Kind::Count(count)]).await;
    assert!(matches!(&answers[..], [answer::Kind::Count(c)] if c.count == 0), "{answers:?}");
}

async fn fill(client: &mut Client) {
    let mut session = Session::open(client).await;
    for batch in 0..10u64 {
        let puts = (0..50u64).map(|i| {
            let n = batch * 50 + i;
            call::Kind::Put(put(vec![row(&format!("k{}", n % 9), n, &format!("v{n}"))], (0, 0)))
        });
        for answer in session.call_all(puts.collect()).await {
            assert!(
                matches!(&answer, answer::Kind::Put(r) if code_and_text(&r.status) == OK),
                "{answer:?}"
            );
        }
    }
}

async fn assert_filled(client: &mut Client) {
    for key in 0..9u64 {
        let expected: Vec<_> =
            (1..500).rev().filter(|n| n % 9 == key).map(|n| (n, format!("v{n}"))).collect();
        assert_eq!(client.rows(&format!("k{key}"), pb::ReadFrom::Leader).await, expected);
    }
    assert_eq!(client.status().await.offset, 500);
}

#[tokio::test]
async fn clean_restart_keeps_all_rows() {
    let (nameserver, home, running, mut client) = start_leader().await;
    fill(&mut client).await;
    assert_filled(&mut client).await;

    running.stop().await;
    let (running, mut client) = restart_leader(&nameserver, &home).await;
    assert_filled(&mut client).await;
    assert_eq!(client.store("k0", 1000, "new").await.offset, 501);
    running.stop().await;

    let registrations = nameserver.state.lock().tablets[&1].registrations.clone();
    let clean: Vec<bool> = registrations.iter().map(|registration| registration.clean).collect();
    assert_eq!(clean, [true, true]);
    // The list of starts includes the previously registered incarnation (R14).
    assert_eq!(registrations[1].starts[0], registrations[0].starts[0]);
    assert_eq!(registrations[1].inventory[0].last_offset, 500);
}

/// A tablet is trusted only if every stop since its last registration was clean (R14). An incarnation that never
/// registered must not hide the preceding crash by stopping cleanly.
#[tokio::test]
async fn clean_stop_of_unregistered_incarnation_does_not_hide_crash() {
    let (nameserver, home, running, _client) = start_leader().await;
    running.kill().await;

    // The next incarnation reaches no nameserver, so it stops cleanly without having registered.
    let mut config = home.config();
    let closed = stela_test_support::ClosedPort::reserve();
    config.nameservers = vec![closed.endpoint.clone()];
    let (unregistered, _ready) = home.launch(Disk::real(), config);
    // The port accepts connections before the log is open, but requests are answered only afterwards.
    while tokio::net::TcpStream::connect(&home.endpoint).await.is_err() {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    assert!(
        !unregistered.client().await.status().await.serving,
        "an unregistered tablet must not serve"
    );
    unregistered.stop().await;

    let (running, _client) = restart_leader(&nameserver, &home).await;
    running.stop().await;
    let (_running, _client) = restart_leader(&nameserver, &home).await;

    let registrations = nameserver.state.lock().tablets[&1].registrations.clone();
    let clean: Vec<bool> = registrations.iter().map(|registration| registration.clean).collect();
    assert_eq!(clean, [true, false, true]);
}

#[tokio::test]
async fn killed_tablet_recovers_every_acknowledged_row() {
    let (nameserver, home, running, mut client) = start_leader().await;
    fill(&mut client).await;
    running.kill().await;
    let (running, mut client) = restart_leader(&nameserver, &home).await;
    assert_filled(&mut client).await;
    assert!(!nameserver.state.lock().tablets[&1].registrations[1].clean);
    // Crash again, this time with a log that has already been recovered once.
    running.kill().await;
    let (_running, mut client) = restart_leader(&nameserver, &home).await;
    assert_filled(&mut client).await;
}

#[tokio::test]
async fn snapshot_is_created_on_request_and_loaded_after_restart() {
    let (nameserver, home, running, mut client) = start_leader().await;
    let request = stela_proto::tablet::MakeSnapshotRequest { tid: TID, pid: 0 };
    let empty = client.0.make_snapshot(request).await.unwrap().into_inner();
    assert_eq!((code_and_text(&empty.status), empty.offset), (OK, 0));

    fill(&mut client).await;
    let reply = client.0.make_snapshot(request).await.unwrap().into_inner();
    assert_eq!((code_and_text(&reply.status), reply.offset), (OK, 500));
    assert_filled(&mut client).await;
    assert_eq!(files(&home.path().join("snapshots/7_0")).len(), 1);

    let elsewhere = stela_proto::tablet::MakeSnapshotRequest { tid: TID, pid: 5 };
    let elsewhere = client.0.make_snapshot(elsewhere).await.unwrap().into_inner();
    assert_eq!(code_and_text(&elsewhere.status).0, Code::TableNotFound as i32);

    running.kill().await;
    let (running, mut client) = restart_leader(&nameserver, &home).await;
    assert_filled(&mut client).await;
    assert_eq!(client.store("k0", 1000, "new").await.offset, 501);

    running.stop().await;
    let (_running, mut client) = restart_leader(&nameserver, &home).await;
    assert_eq!(client.get("k0", 0).await.value, "new");
}

#[tokio::test]
async fn automatic_snapshots_allow_log_segments_to_be_deleted() {
    let small_log = |config: &mut Config| {
        config.segment_bytes = 64 << 10;
        config.log_keep = 256 << 10;
        config.snapshots.min_growth_bytes = 64 << 10;
        config.snapshots.check_interval = std::time::Duration::from_millis(5);
    };
    let (nameserver, home, running, mut client) = start_leader_with(table(2, 1), small_log).await;

    let key = key_in_partition(0, 2);
    for n in 1..=800 {
        client.store(&key, n, &"v".repeat(1000)).await;
    }
    let segments = || {
        let log = files(&home.path().join("log"));
        log.iter().filter(|path| path.extension().is_some_and(|e| e == "seg")).count()
    };
    until("old segments are deleted", || segments() <= 5).await;

    running.kill().await;
    let mut config = home.config();
    small_log(&mut config);
    let running = home.start_with(config).await;
    nameserver.elect(TID, 1, &[1]);
    until("the tablet leads in the new epoch", || nameserver.report(1, TID, 0).epoch == 2).await;
    let mut client = running.client().await;
    client.store(&key, 801, "v").await;
    assert_eq!(client.count(&key).await, 801);
}

#[tokio::test]
async fn retried_request_is_applied_once() {
    let (nameserver, home, running, mut client) = start_leader().await;
    let request = |seq, value| put(vec![row("k", 1, value)], (77, seq));
    let first = client.put(request(1, "a")).await;
    assert_eq!((code_and_text(&first.status), first.offset), (OK, 1));
    assert_eq!(client.put(request(1, "a")).await.offset, 1);
    assert_eq!(client.put(request(2, "b")).await.offset, 2);

    // Retries that arrive in the same frame as the original are deduplicated too.
    let mut session = Session::open(&mut client).await;
    let answers =
        session.call_all((0..5).map(|_| call::Kind::Put(request(3, "c"))).collect()).await;
    for answer in &answers {
        assert!(
            matches!(answer, answer::Kind::Put(reply) if reply.offset == 3 && code_and_text(&reply.status) == OK),
            "{answer:?}"
        );
    }
    assert_eq!(client.count("k").await, 3);

    // The outcome is unknown for a sequence number above 1 in an unknown session.
    let unknown = client.put(put(vec![row("k", 1, "x")], (78, 2))).await;
    assert_eq!(code_and_text(&unknown.status).0, Code::UnknownOutcome as i32);

    running.kill().await;
    let (_running, mut client) = restart_leader(&nameserver, &home).await;
    for (seq, value) in [(1, "a"), (2, "b"), (3, "c")] {
        let retried = client.put(request(seq, value)).await;
        assert_eq!((code_and_text(&retried.status), retried.offset), (OK, seq));
    }
    assert_eq!(client.put(request(4, "d")).await.offset, 4);
    assert_eq!(client.count("k").await, 4);

    // After a jump in the sequence numbers, the outcome of a much older request is no longer known.
    assert_eq!(client.put(request(100, "e")).await.offset, 5);
    assert_eq!(
        code_and_text(&client.put(request(4, "d")).await.status).0,
        Code::UnknownOutcome as i32
    );
}

#[tokio::test]
async fn errors_have_the_codes_and_messages_clients_expect() {
    let (_nameserver, _home, _running, mut client) = start_leader().await;
    let good = || put(vec![row("k", 1, "v")], (0, 0));
    let at = |tid, pid, epoch| pb::PutRequest {
        target: Some(pb::Target { tid, pid, epoch, partition_num: 0, created: 0, signature: 0 }),
        ..good()
    };
    let text = |code: Code| (code as i32, code.text());

    assert_eq!(code_and_text(&client.put(at(8, 0, 0)).await.status), (100, "table does not exist"));
    assert_eq!(
        code_and_text(&client.put(at(TID, 1, 0)).await.status),
        (100, "table does not exist")
    );
    assert_eq!(code_and_text(&client.put(at(TID, 0, 9)).await.status), text(Code::StaleEpoch));
    assert_eq!(code_and_text(&client.put(at(TID, 0, 1)).await.status), OK);
    assert_eq!(
        code_and_text(&client.put(pb::PutRequest { target: None, ..good() }).await.status).0,
        100
    );

    let no_key = put(vec![row("", 1, "v")], (0, 0));
    assert_eq!(
        code_and_text(&client.put(no_key).await.status),
        (115, "invalid dimension parameter")
    );
    let mut no_index = good();
    no_index.rows[0].dimensions[0].index = 3;
    assert_eq!(
        code_and_text(&client.put(no_index).await.status),
        (115, "invalid dimension parameter")
    );
    assert_eq!(
        code_and_text(&client.put(put(vec![], (0, 0))).await.status).0,
        Code::Malformed as i32
    );

    let mut large = good();
    large.rows[0].value = vec![0; (8 << 20) + 1].into();
    let large = client.put(large).await;
    assert_eq!(
        code_and_text(&large.status),
        (177, "a value of 8388609 bytes is too large: at most 8388608")
    );

    // A record that does not fit into this log's small segments.
    let mut long = good();
    long.rows[0].value = vec![0; 5 << 20].into();
    let long = client.put(long).await;
    assert_eq!(code_and_text(&long.status).0, 177, "{long:?}");

    let get = pb::GetRequest { target: target(0), key: "k".into(), index: 1, ..Default::default() };
    assert_eq!(
        code_and_text(&client.0.get(get).await.unwrap().into_inner().status),
        (108, "idx name not found")
    );
    let scan = client.scan("k", 1, 2, 0, pb::ReadFrom::Leader).await;
    assert_eq!(code_and_text(&scan.status), (117, "starttime less than endtime"));
    let elsewhere = pb::CountRequest {
        target: Some(pb::Target {
            tid: 9,
            pid: 0,
            epoch: 0,
            partition_num: 0,
            created: 0,
            signature: 0,
        }),
        ..Default::default()
    };
    assert_eq!(
        code_and_text(&client.0.count(elsewhere).await.unwrap().into_inner().status),
        (100, "table does not exist")
    );
    assert_eq!(client.count("k").await, 1);
}

#[tokio::test]
async fn malformed_messages_affect_only_their_sender() {
    let (_nameserver, _home, running, mut client) = start_leader().await;
    client.store("k", 1, "v").await;

    // Bytes that are not HTTP.
    let mut raw = std::net::TcpStream::connect(&running.endpoint).unwrap();
    raw.write_all(&[0xff; 4096]).unwrap();
    drop(raw);

    // A message of the wrong type for the method.
    let channel =
        tonic::transport::Endpoint::from_shared(format!("http://{}", running.endpoint)).unwrap();
    let mut grpc = tonic::client::Grpc::new(channel.connect().await.unwrap());
    grpc.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<pb::GetTableStatusRequest, pb::PutReply>::default();
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/stela.tablet.Tablet/Put");
    let request = tonic::Request::new(pb::GetTableStatusRequest { tid: Some(5), pid: Some(6) });
    let refused = grpc.unary(request, path, codec).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Internal, "{refused}");

    // A request that exceeds the size limit.
    let huge = row("k", 1, &"x".repeat(limits::REQUEST + (6 << 20)));
    let refused = client.0.put(put(vec![huge], (0, 0))).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::OutOfRange, "{refused}");

    // A call without a kind.
    let mut session = Session::open(&mut client).await;
    session.send_calls(vec![pb::Call { id: 9, kind: None, max_reply_bytes: 0 }]).await;
    let answer = session.receive_answers(1).await.remove(0);
    let Some(answer::Kind::Put(reply)) = answer.kind else { panic!("{answer:?}") };
    assert_eq!((answer.id, code_and_text(&reply.status).0), (9, Code::Malformed as i32));

    // A replication stream from a tablet of another cluster.
    let endpoint = format!("http://{}", running.endpoint);
    let mut peer =
        stela_proto::replication::replication_client::ReplicationClient::connect(endpoint)
            .await
            .unwrap();
    let open = stela_proto::replication::Open { cluster: "other".into(), ..Default::default() };
    let hello = stela_proto::replication::ToFollower { open: Some(open), ..Default::default() };
    let refused = peer.stream(futures::stream::iter([hello])).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition, "{refused}");

    assert_eq!(client.get("k", 0).await.value, "v");
    assert_eq!(code_and_text(&client.put(put(vec![row("k", 2, "w")], (0, 0))).await.status), OK);
}

#[tokio::test]
async fn forgotten_incarnation_registers_again_and_resumes() {
    let (nameserver, _home, _running, mut client) = start_leader().await;
    client.store("k", 1, "v").await;
    nameserver.change(|s| {
        let incarnation = s.tablets[&1].incarnation;
        s.forgotten_incarnations.push(incarnation);
    });
    until("the tablet registers again", || nameserver.registration_count(1) == 2).await;
    let registrations = nameserver.state.lock().tablets[&1].registrations.clone();
    assert_eq!(
        registrations[0].starts.last(),
        registrations[1].starts.last(),
        "the incarnation must not change"
    );
    assert_eq!(client.store("k", 2, "w").await.offset, 2);
    assert_eq!(client.count("k").await, 2);
}

/// The nameservers were recreated, but the tablet still remembers an index that their predecessors committed. It must
/// not keep reporting that index, which would tell them forever that they lack entries (O20).
#[tokio::test]
async fn index_from_earlier_cluster_is_reported_only_once() {
    let (nameserver, home, running, _client) = start_leader().await;
    nameserver.change(|s| (s.index, s.level) = (1000, Level::KNOWN.0));
    nameserver.elect(TID, 1, &[1]);
    until("the tablet learns the index", || {
        nameserver.state.lock().known_indexes.get(&1) >= Some(&1001)
    })
    .await;

    running.stop().await;
    let running = home.start().await;
    let claims = || {
        let registrations = nameserver.state.lock().tablets[&1].registrations.clone();
        registrations.iter().map(|registration| registration.known_index).collect::<Vec<_>>()
    };
    assert!(claims()[1] >= 1001, "{:?}", claims());
    let term = || nameserver.state.lock().terms[&1];
    until("the tablet learns the term", || term() == 7).await;

    // The nameserver now acts as a new cluster, which has a lower index and does not know this incarnation.
    nameserver.change(|s| {
        s.index = 5;
        s.partitions.clear();
        let incarnation = s.tablets[&1].incarnation;
        s.forgotten_incarnations.push(incarnation);
    });
    until("the tablet registers again", || nameserver.registration_count(1) == 3).await;
    until("the tablet resets its known term", || term() == 0).await;

    running.stop().await;
    home.start().await.stop().await;
    assert!(claims()[2] >= 1001 && claims()[3] == 0, "{:?}", claims());
}

#[tokio::test]
async fn dropped_table_is_deleted_permanently_and_confirmed() {
    let (nameserver, home, running, mut client) = start_leader().await;
    client.store("k", 1, "v").await;
    nameserver.drop_table(TID);
    until("the drop is confirmed", || nameserver.state.lock().confirmed_drops.contains(&TID)).await;
    let gone = client.put(put(vec![row("k", 2, "w")], (0, 0))).await;
    assert_eq!(code_and_text(&gone.status), (100, "table does not exist"));
    assert!(files(&home.path().join("tables")).is_empty());
    running.kill().await;
    let running = home.start().await;
    assert!(nameserver.state.lock().tablets[&1].registrations[1].inventory.is_empty());
    running.stop().await;
}

#[tokio::test]
async fn sole_leader_without_lease_neither_reads_nor_acknowledges() {
    let (nameserver, _home, _running, mut client) = start_leader().await;
    nameserver.change(|s| s.lease_ms = 0);
    // Once the last lease expires, writes are either rejected or appended without being acknowledged.
    let mut seq = 0;
    loop {
        seq += 1;
        let reply = client.put(put(vec![row("k", 1, "v")], (5, seq))).await;
        if code_and_text(&reply.status) != OK {
            assert_eq!(code_and_text(&reply.status).0, Code::LeaseExpired as i32, "{reply:?}");
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert_eq!(code_and_text(&client.get("k", 0).await.status).0, Code::LeaseExpired as i32);

    nameserver.change(|s| s.lease_ms = 2000);
    // Retrying the failed request applies it exactly once.
    while code_and_text(&client.put(put(vec![row("k", 1, "v")], (5, seq))).await.status) != OK {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    assert_eq!(client.count("k").await, seq);
}

#[tokio::test]
async fn tablet_refuses_to_start_with_wrong_cluster_name() {
    let (_nameserver, home, running, _client) = start_leader().await;
    running.stop().await;

    let mut config = home.config();
    config.cluster = "other".into();
    let (running, _) = home.launch(Disk::real(), config);
    assert!(matches!(running.wait_for_exit().await, Err(StartError::Foreign { .. })));

    // With a new directory, a cluster name that differs from the nameservers' is rejected, and no files are left
    // behind.
    let mut config = home.config();
    config.cluster = "other".into();
    config.dir = home.path().join("../fresh");
    let (running, _) = home.launch(Disk::real(), config.clone());
    let refused = running.wait_for_exit().await.unwrap_err();
    assert!(refused.to_string().contains("is of cluster test"), "{refused}");
    assert!(!stela_common::fs::exists(&config.dir));
}
