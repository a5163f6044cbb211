//! Manual operations on one replica.

use stela_proto::common::Status;
use stela_proto::tablet::tablet_server::Tablet as _;
use stela_types::schema::TtlKind;
use tonic::Request as Call;

use super::*;
use crate::node::Address;
use crate::service::Service;

const OK: (i32, &str) = (0, "ok");
const ONE: pb::ReplicaRequest = pb::ReplicaRequest { tid: 7, pid: 1 };
const OTHER: pb::ReplicaRequest = pb::ReplicaRequest { tid: 7, pid: 0 };

fn code_and_message(status: &Option<Status>) -> (i32, String) {
    status.as_ref().map_or((-1, String::new()), |s| (s.code, s.msg.clone()))
}

fn is(code: i32, text: &str) -> (i32, String) {
    (code, text.to_owned())
}

/// A client that returns the status code and message of each command.
struct AdminClient(Service);

macro_rules! ask {
    ($($name:ident($request:ident);)*) => {
        impl AdminClient {
            fn of(running: &Running) -> Self {
                Self(running.service())
            }

            $(async fn $name(&self, request: pb::$request) -> (i32, String) {
                code_and_message(&self.0.$name(Call::new(request)).await.unwrap().into_inner().status)
            })*

            async fn state(&self) -> pb::TableStatusRow {
                let all = pb::GetTableStatusRequest { tid: None, pid: None };
                let mut reply = self.0.get_table_status(Call::new(all)).await.unwrap().into_inner();
                reply.rows.pop().unwrap()
            }
        }
    };
}

ask! {
    table_schema(TableSchemaRequest);
    load_table(LoadTableRequest);
    drop_replica(ReplicaRequest);
    make_snapshot(MakeSnapshotRequest);
    pause_snapshot(ReplicaRequest);
    recover_snapshot(ReplicaRequest);
    send_snapshot(SendSnapshotRequest);
    set_expire(SetExpireRequest);
    traverse(TraverseRequest);
}

fn load(pid: u32, name: &str) -> pb::LoadTableRequest {
    pb::LoadTableRequest { tid: 7, pid, name: name.into(), leader: true }
}

fn send(endpoint: &str) -> pb::SendSnapshotRequest {
    pb::SendSnapshotRequest { tid: 7, pid: 1, endpoint: endpoint.into(), wait_ms: 50 }
}

#[tokio::test]
async fn load_table_accepts_only_existing_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let desk = AdminClient::of(&running);
    assert_eq!(desk.load_table(load(1, "t")).await, is(138, "fail to get table db root path"));
    let unknown = pb::TableSchemaRequest { tid: 7, pid: 1 };
    assert_eq!(desk.table_schema(unknown).await, is(100, "table does not exist"));
    assert_eq!(desk.drop_replica(ONE).await, is(0, "ok"), "there is none");

    running.lead(KEY, 1).await;
    for _ in 0..2 {
        assert_eq!(desk.load_table(load(1, "t")).await, is(OK.0, OK.1));
    }
    assert_eq!(
        desk.load_table(load(1, "u")).await,
        is(307, "table name does not match: 7 is table t")
    );
    assert_eq!(desk.load_table(load(0, "t")).await.0, 138);
    let schema = desk.0.table_schema(Call::new(unknown)).await.unwrap().into_inner();
    let stored = Table { partition_num: 0, ..schemaless_table() };
    assert_eq!(Table::try_from(&schema.table.unwrap()), Ok(stored));
    assert_eq!(
        desk.drop_replica(ONE).await,
        is(307, "the catalog has this replica: use delreplica, or drop the table")
    );
    assert_eq!(desk.drop_replica(OTHER).await.0, 0);

    running.node.with_shard(KEY, |context| quarantine(context, KEY, "a test says so".into()));
    assert_eq!(
        desk.load_table(load(1, "t")).await,
        is(176, "replica is quarantined: its copy cannot be proven whole: a test says so")
    );
    assert_eq!(desk.state().await.state, "kTableUndefined");
}

#[tokio::test]
async fn a_copy_that_the_catalog_does_not_know_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running
        .node
        .shard(KEY)
        .orphans
        .insert(KEY, stela_engine::recovery::log_scan::RecoveredReplica::default());
    let desk = AdminClient::of(&running);
    let (code, text) = desk.load_table(load(1, "t")).await;
    assert_eq!(code, 100);
    assert!(text.contains("the catalog does not know the table"), "{text}");
    let (code, text) = desk.drop_replica(ONE).await;
    assert_eq!(code, 307);
    assert!(text.ends_with(&format!("it is kept in {}", dir.path().display())), "{text}");
    assert_eq!(running.node.shard(KEY).orphans.len(), 1);
}

#[tokio::test]
async fn no_snapshot_is_made_while_they_are_paused() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.snapshots.entry_threshold = 5;
    let running = Running::new(open_on(Disk::real(), config));
    let admin = AdminClient::of(&running);
    assert_eq!(admin.pause_snapshot(ONE).await, is(100, "table does not exist"));
    assert_eq!(admin.recover_snapshot(ONE).await, is(100, "table does not exist"));

    running.lead(KEY, 1).await;
    for n in 1..=10 {
        running.put("k", n, b"v").await;
    }

    for _ in 0..2 {
        assert_eq!(admin.pause_snapshot(ONE).await, is(OK.0, OK.1));
        assert_eq!(admin.state().await.state, "kSnapshotPaused");
    }
    let make = pb::MakeSnapshotRequest { tid: 7, pid: 1 };
    assert_eq!(
        admin.make_snapshot(make).await,
        is(105, "snapshots of the table are paused: use recoversnapshot")
    );
    running.maintenance.compact_log(&mut |_| true).await;
    assert!(snapshots(dir.path()).is_empty());

    for _ in 0..2 {
        assert_eq!(admin.recover_snapshot(ONE).await, is(OK.0, OK.1));
        assert_eq!(admin.state().await.state, "kTableNormal");
    }
    running.maintenance.compact_log(&mut |_| true).await;
    assert_eq!(snapshots(dir.path()).len(), 1);

    running.node.shard(KEY).partitions.get_mut(&KEY).unwrap().snapshots.begin(Offset(0));
    assert_eq!(admin.state().await.state, "kMakingSnapshot");
    assert_eq!(admin.pause_snapshot(ONE).await, is(106, "table status is kMakingSnapshot"));
}

#[tokio::test]
async fn a_snapshot_is_sent_to_a_follower_when_it_has_all_of_it() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let admin = AdminClient::of(&running);
    assert_eq!(admin.send_snapshot(send("b:1")).await, is(100, "table does not exist"));

    let address =
        Address { endpoint: "b:1".into(), incarnation: Incarnation(9), is_offline: false };
    running.node.cluster.addresses.write().insert(TabletId(2), address);
    running.assign_in_sync(KEY, (1, 1), &[TabletId(2)], schemaless_table());
    assert_eq!(admin.send_snapshot(send("b:1")).await, is(103, "table is follower"));

    running.lead(KEY, 2).await;
    assert_eq!(admin.send_snapshot(send("b:1")).await, is(107, "snapshot is not paused"));

    running.put("k", 1, b"v").await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    assert_eq!(admin.pause_snapshot(ONE).await, is(OK.0, OK.1));
    for stranger in ["b:1", "c:1", "127.0.0.1:1"] {
        let (code, text) = admin.send_snapshot(send(stranger)).await;
        assert_eq!(code, 307);
        assert!(text.contains("add it with addreplica first"), "{text}");
    }
}

#[tokio::test]
async fn expired_rows_come_back_while_expiry_is_off() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let admin = AdminClient::of(&running);
    let expire = |on| pb::SetExpireRequest { tid: 7, pid: 1, on };
    assert_eq!(admin.set_expire(expire(false)).await, is(100, "table does not exist"));

    let mut table = schemaless_table();
    table.indexes[0].ttl = Ttl { kind: TtlKind::AbsOrLat, abs: 0, lat: 2 };
    running.lead_table(KEY, 1, table).await;
    for ts in 1..=5 {
        running.put("k", ts, b"v").await;
    }
    let rows = || observe(&running.node, KEY, &["k"]).rows.len();
    let state = admin.state().await;
    assert_eq!((rows(), state.enable_expire, state.ttl.as_str()), (2, true, "0min||2"));

    assert_eq!(admin.set_expire(expire(false)).await, is(OK.0, OK.1));
    assert_eq!((rows(), admin.state().await.enable_expire), (5, false));

    // The setting also survives a snapshot, which replaces the live store.
    running.maintenance.make_snapshot(KEY).await.unwrap();
    assert_eq!((rows(), admin.state().await.enable_expire), (5, false));

    assert_eq!(admin.set_expire(expire(true)).await, is(OK.0, OK.1));
    assert_eq!(rows(), 2);
}

#[tokio::test]
async fn only_the_leader_is_traversed() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let admin = AdminClient::of(&running);
    let target =
        Some(pb::Target { tid: 7, pid: 1, epoch: 0, partition_num: 0, created: 0, signature: 0 });
    let page = pb::TraverseRequest { target, limit: 2, ..Default::default() };
    assert_eq!(admin.traverse(page.clone()).await, is(100, "table does not exist"));

    running.assign_in_sync(KEY, (1, 1), &[TabletId(2)], schemaless_table());
    assert_eq!(admin.traverse(page.clone()).await, is(103, "table is follower"));

    running.lead(KEY, 2).await;
    for ts in 1..=3 {
        running.put("k", ts, b"v").await;
    }

    let first = admin.0.traverse(Call::new(page.clone())).await.unwrap().into_inner();
    assert_eq!(
        (code_and_message(&first.status), first.rows.len(), first.finished),
        (is(0, "ok"), 2, false)
    );
    let next = pb::TraverseRequest { cursor: first.cursor, ..page.clone() };
    let last = admin.0.traverse(Call::new(next)).await.unwrap().into_inner();
    assert_eq!((last.rows[0].ts, last.rows.len(), last.finished), (1, 1, true));

    // An unknown index, a stale epoch and a malformed cursor are each rejected.
    let unknown_index = pb::TraverseRequest { index: 1, ..page.clone() };
    assert_eq!(admin.traverse(unknown_index).await, is(108, "idx name not found"));
    let stale =
        Some(pb::Target { tid: 7, pid: 1, epoch: 1, partition_num: 0, created: 0, signature: 0 });
    let stale = pb::TraverseRequest { target: stale, ..page.clone() };
    assert_eq!(admin.traverse(stale).await.0, 170);
    let invalid = pb::TraverseRequest { cursor: Bytes::from_static(b"x"), ..page };
    assert_eq!(admin.traverse(invalid).await.0, 180);
}
