//! Data found on disk becomes readable while the tablet already takes part in replication.

use futures::FutureExt as _;
use stela_engine::recovery::loading::PendingLoad;
use stela_proto::common::Status;
use stela_proto::tablet::tablet_server::Tablet as _;
use stela_types::code::Code;
use tonic::Request as Call;

use super::*;
use crate::nameserver::directives::DropOrder;

const ROWS: u64 = 600;

/// Restarts a tablet that has rows, without loading its replica.
async fn waiting(dir: &Path) -> (Running, Vec<PendingLoad>) {
    let running = Running::on(Disk::real(), dir);
    running.lead(KEY, 1).await;
    for ts in 1..=ROWS {
        running.put("k", ts, b"v").await;
    }
    running.kill().await;
    let files = Files::new(Disk::real(), dir.to_owned());
    let (parts, pending) =
        start::open(config(dir), Disk::real(), files, CancellationToken::new()).unwrap();
    parts.node.set_tablet_id(ME);
    assert_eq!(pending.len(), 1, "it is not loaded at once");
    (Running::new(parts), pending)
}

fn code(status: &Option<Status>) -> Option<Code> {
    status.as_ref().and_then(|s| Code::from_number(s.code))
}

fn target() -> Option<pb::Target> {
    Some(pb::Target {
        tid: KEY.tid.0,
        pid: KEY.pid.0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    })
}

async fn put(running: &Running) -> pb::PutReply {
    let rows = vec![row("k", ROWS + 1, b"v")];
    running
        .submit(Request::Put(pb::PutRequest { target: target(), rows, ..Default::default() }))
        .await
}

#[tokio::test]
async fn until_it_is_loaded_nobody_takes_it_for_empty_and_nobody_elects_it() {
    let dir = tempfile::tempdir().unwrap();
    let (running, pending) = waiting(dir.path()).await;
    let service = running.service();
    let state = async || {
        let all = pb::GetTableStatusRequest { tid: None, pid: None };
        service.get_table_status(Call::new(all)).await.unwrap().into_inner().rows.pop().unwrap()
    };

    let status = state().await;
    assert_eq!((status.state.as_str(), status.offset), ("kTableLoading", ROWS));
    let inventory = report::inventory(&running.node);
    assert_eq!((inventory[0].last_offset, inventory[0].loading), (ROWS, true));
    assert!(!inventory[0].damaged);

    // A nameserver with stale information can still elect the replica, which then leads once it is loaded.
    running.assign(KEY, 2, ME, schemaless_table());
    running.node.shard(KEY).forget_reports();
    let report = report::take_changed_reports(&running.node).pop().unwrap();
    assert!(report.quarantined && report.loading && !report.serving && !report.leading);
    assert_eq!(code(&put(&running).await.status), Some(Code::TableLoading));
    let make = pb::MakeSnapshotRequest { tid: KEY.tid.0, pid: KEY.pid.0 };
    let reply = service.make_snapshot(Call::new(make)).await.unwrap().into_inner();
    assert_eq!(code(&reply.status), Some(Code::TableLoading));

    // A read waits a while, whether it must be answered by the leader or not.
    for from in [pb::ReadFrom::Leader, pb::ReadFrom::Any] {
        let get = pb::GetRequest {
            target: target(),
            key: "k".into(),
            from: from.into(),
            ..Default::default()
        };
        assert!(service.get(Call::new(get)).now_or_never().is_none(), "{from:?}");
    }

    running.maintenance.load(pending);
    until("it leads", || running.node.shard(KEY).partitions[&KEY].core.serving()).await;
    assert_eq!(observe(&running.node, KEY, &["k"]).rows.len() as u64, ROWS);
    assert_eq!(state().await.state, "kTableNormal");
    let report = report::take_changed_reports(&running.node).pop().unwrap();
    assert!(!report.quarantined && !report.loading && report.serving);
    assert_eq!(put(&running).await.offset, ROWS + 1);
}

#[tokio::test]
async fn definition_change_during_loading_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (running, pending) = waiting(dir.path()).await;
    let mut changed = schemaless_table();
    changed.indexes[0].ttl = Ttl { lat: 3, ..Ttl::default() };
    changed.indexes[0].ttl.kind = stela_types::schema::TtlKind::Latest;
    running.assign(KEY, 2, ME, changed);
    running.maintenance.load(pending);
    until("it leads", || running.node.shard(KEY).partitions[&KEY].core.serving()).await;
    assert_eq!(observe(&running.node, KEY, &["k"]).rows.len(), 3);
}

/// Tables with `ack=leader` make log entries visible immediately, but not while the replica is loading.
#[tokio::test]
async fn leader_ack_table_applies_nothing_while_loading() {
    let dir = tempfile::tempdir().unwrap();
    let (running, pending) = waiting(dir.path()).await;
    let mut changed = schemaless_table();
    changed.options.ack = stela_types::schema::Ack::Leader;
    running.assign(KEY, 2, ME, changed);
    let applied_and_rows = |running: &Running| {
        let shard = running.node.shard(KEY);
        let replica = &shard.partitions[&KEY];
        (replica.applied, replica.store.records())
    };
    assert_eq!(applied_and_rows(&running), (Offset(0), 0));

    running.maintenance.load(pending);
    until("it shows all", || applied_and_rows(&running) == (Offset(ROWS), ROWS)).await;
}

#[tokio::test]
async fn table_dropped_during_loading_stays_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let (running, pending) = waiting(dir.path()).await;
    let created = schemaless_table().created_index;
    assignments::apply(
        &running.applier,
        NameserverUpdate {
            drops: vec![DropOrder { tid: KEY.tid, created_index: created }],
            ..NameserverUpdate::default()
        },
    )
    .unwrap();
    running.maintenance.load(pending);
    assert!(running.node.keys().is_empty());
    until("it is confirmed", || running.node.control().dropped.contains_key(&KEY.tid)).await;
}

#[tokio::test]
async fn a_tablet_that_stops_does_not_wait_until_all_is_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let (running, pending) = waiting(dir.path()).await;
    running.node.stop.cancel();
    running.maintenance.load(pending);
    assert!(running.node.shard(KEY).partitions[&KEY].loading().is_some(), "it was given up");
}
