//! Splits of a table with one partition, on a tablet that has the only replica.

mod transfers;

use std::io;

use stela_common::fs::{self, Op, Recorder};
use stela_proto::tablet::tablet_server::Tablet as _;
use stela_types::code::Code;
use stela_types::eligibility::EntryId;
use stela_types::route::partition_of;
use stela_types::schema::{Index, SplitCounts};
use stela_types::split::{SPLIT_LEVEL, SplitPoint};

use super::crash::check_every_crash_point;
use super::runs::start_at;
use super::*;
use crate::nameserver::directives::DropOrder;

const PARENT: PartitionKey = PartitionKey { pid: PartitionId(0), ..KEY };
const CHILD: PartitionKey = KEY;
const ROW_KEYS: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

fn keys_after_split(partition: PartitionKey) -> Vec<&'static str> {
    ROW_KEYS.into_iter().filter(|key| partition_of(key.as_bytes(), 2) == partition.pid).collect()
}

/// Returns the key of each row in a replica's store.
fn stored_keys(node: &Node, partition: PartitionKey) -> Vec<String> {
    observe(node, partition, &ROW_KEYS).rows.into_iter().map(|(key, ..)| key).collect()
}

fn table(partition_num: u32) -> Arc<Table> {
    let split = (partition_num > 1).then_some(SplitCounts { initial: 1, target: 2 });
    Arc::new(Table { partition_num, split, ..schemaless_table() })
}

fn target(partition: PartitionKey, partition_num: u32) -> pb::Target {
    pb::Target {
        tid: partition.tid.0,
        pid: partition.pid.0,
        epoch: 0,
        partition_num,
        created: 0,
        signature: 0,
    }
}

/// Returns a put from a client that knows of no split.
fn put(partition: PartitionKey, session: u64, keys: &[&str]) -> Request {
    let rows = keys.iter().map(|key| row(key, 1, b"value")).collect();
    let target = Some(target(partition, 0));
    Request::Put(pb::PutRequest { target, session, once: true, rows, ..Default::default() })
}

fn code(status: Option<stela_proto::common::Status>) -> Code {
    Code::from_number(status.unwrap().code).unwrap()
}

fn open_tablet(disk: Disk, dir: &Path) -> Running {
    let running = start_at(SPLIT_LEVEL, disk, config(dir));
    running.node.lease.extend(Millis::now().plus(Duration::from_secs(3600)));
    tokio::spawn(crate::split::run(running.maintenance.clone()));
    tokio::spawn(crate::split::run_preparations(running.maintenance.clone()));
    running
}

/// Returns the update that elects this tablet in all partitions. A split is after the second entry of epoch 1.
fn election(node: &Node, partitions: u32, epoch: u64) -> NameserverUpdate {
    let incarnation = node.cluster.incarnation;
    let point =
        SplitPoint { child: CHILD.pid, last: EntryId { epoch: Epoch(1), offset: Offset(2) } };
    let view = |pid| View {
        key: PartitionKey { pid: PartitionId(pid), ..KEY },
        epoch: Epoch(epoch),
        version: Version(epoch),
        leader: ME,
        leader_incarnation: incarnation,
        in_sync: vec![Member { tablet: ME, incarnation, untrusted: false }],
        replicas: vec![ME],
        last_unclean: Epoch(0),
        uncleans: 0,
        surrendered: None,
        held: Vec::new(),
        zones: Vec::new(),
        eligibility: Default::default(),
        split_points: if partitions > 1 { vec![point] } else { Vec::new() },
        new_replicas: 0,
    };

    let views = (0..partitions).map(|pid| (table(partitions), view(pid))).collect();
    NameserverUpdate { views, ..NameserverUpdate::default() }
}

async fn until_replica(
    node: &Node,
    key: PartitionKey,
    what: &str,
    check: fn(&LocalReplica) -> bool,
) {
    until(what, || node.shard(key).partitions.get(&key).is_some_and(check)).await;
}

/// Starts the parent, and writes half of the keys in each of the sessions 1 and 2. `has_run` flushes the first half.
async fn filled_parent(disk: Disk, dir: &Path, has_run: bool) -> Running {
    let running = open_tablet(disk, dir);
    assignments::apply(&running.applier, election(&running.node, 1, 1)).unwrap();
    until_replica(&running.node, PARENT, "the parent serves", |parent| parent.core.serving()).await;

    assert_eq!(running.submit(put(PARENT, 1, &ROW_KEYS[..6])).await.offset, 1);
    if has_run {
        running.maintenance.make_snapshot(PARENT).await.unwrap();
    }
    assert_eq!(running.submit(put(PARENT, 2, &ROW_KEYS[6..])).await.offset, 2);
    running
}

async fn until_split(node: &Node) {
    let has_split =
        |parent: &LocalReplica| parent.core.serving() && !parent.store.splits().is_empty();
    until_replica(node, PARENT, "the parent has split", has_split).await;
    until_replica(node, CHILD, "the child serves", |child| {
        child.core.serving() && !child.is_behind()
    })
    .await;
}

/// Elects both partitions, and checks that each has exactly its rows.
async fn split_in_epoch(running: &Running, epoch: u64) {
    assignments::apply(&running.applier, election(&running.node, 2, epoch)).unwrap();
    until_split(&running.node).await;
    for partition in [PARENT, CHILD] {
        assert_eq!(stored_keys(&running.node, partition), keys_after_split(partition));
    }
}

/// Starts a split whose seed cannot be written, and waits until the parent has committed its split entry.
async fn stuck_split(dir: &Path) -> (Running, Arc<Recorder>) {
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let running = filled_parent(Disk::recording(recorder.clone()), dir, true).await;
    let (failure, mut failures) = tokio::sync::mpsc::unbounded_channel();
    recorder.inject(move |op: &Op| {
        format!("{op:?}").contains(".installed").then(|| {
            let _ = failure.send(());
            io::Error::other("injected")
        })
    });

    assignments::apply(&running.applier, election(&running.node, 2, 2)).unwrap();
    until("a seed has failed", || failures.try_recv().is_ok()).await;
    let has_committed = |parent: &LocalReplica| parent.core.commit() == Offset(3);
    until_replica(&running.node, PARENT, "the split entry is committed", has_committed).await;
    (running, recorder)
}

#[tokio::test]
async fn a_prepared_parent_shares_its_run_and_a_restart_does_not_seed_again() {
    let dir = tempfile::tempdir().unwrap();
    let running = filled_parent(Disk::real(), dir.path(), true).await;
    until("the parent reports that it is prepared", || {
        crate::split::order_preparation(&running.node, PARENT, CHILD.pid);
        report::take_changed_reports(&running.node).iter().any(|report| report.prepared_child == 1)
    })
    .await;

    split_in_epoch(&running, 2).await;
    let oldest_run = |key| {
        running.node.shard(key).partitions[&key].store.runs()[0].layers().last().unwrap().file.id()
    };
    assert_eq!(oldest_run(CHILD), oldest_run(PARENT));
    let reports = report::take_changed_reports(&running.node);
    assert_eq!(reports.iter().map(|report| report.modulus).collect::<Vec<_>>(), [2, 2]);

    assert_eq!(running.submit(put(CHILD, 3, &keys_after_split(CHILD))).await.offset, 3);
    running.maintenance.make_snapshot(CHILD).await.unwrap();
    let before = [PARENT, CHILD].map(|key| stored_keys(&running.node, key));
    running.kill().await;

    let running = open_tablet(Disk::real(), dir.path());
    assignments::apply(&running.applier, election(&running.node, 2, 3)).unwrap();
    until_split(&running.node).await;
    assert_eq!([PARENT, CHILD].map(|key| stored_keys(&running.node, key)), before);
    let inherited_outcome =
        running.node.shard(CHILD).partitions[&CHILD].skipped_puts.was_skipped(Offset(2));
    assert_eq!(inherited_outcome, Some(false));
}

#[tokio::test]
async fn a_write_with_moved_keys_succeeds_only_as_a_retry_from_before_the_split() {
    let dir = tempfile::tempdir().unwrap();
    let running = filled_parent(Disk::real(), dir.path(), true).await;
    split_in_epoch(&running, 2).await;
    let outcome = async |request: Request| code(running.submit(request).await.status);

    assert_eq!(running.submit(put(PARENT, 2, &ROW_KEYS)).await.offset, 2);
    assert_eq!(running.submit(put(CHILD, 2, &keys_after_split(CHILD))).await.offset, 2);
    assert_eq!(outcome(put(PARENT, 3, &ROW_KEYS)).await, Code::PartitionSplit);
    assert_eq!(outcome(put(CHILD, 3, &ROW_KEYS)).await, Code::WrongPartition);

    // The parent's share of a divided write does not stand for all of it.
    assert_eq!(outcome(put(PARENT, 3, &keys_after_split(PARENT))).await, Code::Ok);
    assert_eq!(outcome(put(PARENT, 3, &ROW_KEYS)).await, Code::PartitionSplit);

    // A large write has lost its rows by the time it leaves the queue.
    let mut large = put(PARENT, 4, &ROW_KEYS);
    let encoded = write::encode_in_advance(&running.node, &mut large);
    let (sender, receiver) = oneshot::channel();
    running.admission.inbox.offer_encoded(large, encoded, 1, Caller::Unary(sender));
    assert_eq!(code(receiver.await.unwrap().status), Code::PartitionSplit);
}

#[tokio::test]
async fn an_outdated_caller_gets_no_partial_result_even_after_a_metadata_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let running = filled_parent(Disk::real(), dir.path(), true).await;
    split_in_epoch(&running, 2).await;
    let rollback = NameserverUpdate { tables: vec![table(1)], ..NameserverUpdate::default() };
    assignments::apply(&running.applier, rollback).unwrap();
    let service = running.service();

    for (owner, expected) in [(PARENT, Code::Ok), (CHILD, Code::PartitionSplit)] {
        let key = keys_after_split(owner)[0].into();
        let get = pb::GetRequest { target: Some(target(PARENT, 0)), key, ..Default::default() };
        let reply = service.get(tonic::Request::new(get)).await.unwrap().into_inner();
        assert_eq!(code(reply.status), expected);
    }

    for (count, expected) in [(0, Code::PartitionSplit), (1, Code::PartitionSplit), (2, Code::Ok)] {
        let target = Some(target(PARENT, count));
        let page = pb::TraverseRequest { target, ..Default::default() };
        let reply = service.traverse(tonic::Request::new(page)).await.unwrap().into_inner();
        assert_eq!(code(reply.status), expected);

        let delete = pb::DeleteRequest { target, ts: Some(5), ..Default::default() };
        assert_eq!(code(running.submit(delete.into()).await.status), expected);
    }
}

#[tokio::test]
async fn a_caller_without_a_count_cannot_begin_a_deletion_from_several_indexes() {
    let dir = tempfile::tempdir().unwrap();
    let running = filled_parent(Disk::real(), dir.path(), false).await;
    split_in_epoch(&running, 2).await;
    let mut indexed = Table::clone(&table(2));
    indexed.indexes.push(Index::new("second", &[]));
    let tables = vec![Arc::new(indexed)];
    assignments::apply(&running.applier, NameserverUpdate { tables, ..Default::default() })
        .unwrap();

    for (count, expected) in [(0, Code::PartitionSplit), (2, Code::Ok)] {
        let key = keys_after_split(CHILD)[0].into();
        let rows = vec![pb::DeletedRow { index: 0, key, ts: Some(1), value: "value".into() }];
        let target = Some(target(CHILD, count));
        let delete =
            pb::DeleteRequest { target, rows, table_version: u32::MAX, ..Default::default() };
        assert_eq!(code(running.submit(delete.into()).await.status), expected);
    }
}

#[tokio::test]
async fn the_parent_keeps_all_rows_until_the_update_is_complete() {
    let dir = tempfile::tempdir().unwrap();
    let running = filled_parent(Disk::real(), dir.path(), true).await;
    let mut update = NameserverUpdate { is_partial: true, ..election(&running.node, 2, 2) };
    update.views.truncate(1);
    assignments::apply(&running.applier, update).unwrap();
    until_replica(&running.node, PARENT, "the parent serves", |parent| parent.core.serving()).await;

    assert_eq!(code(running.submit(put(PARENT, 3, &ROW_KEYS)).await.status), Code::NotServing);
    let has_committed = |parent: &LocalReplica| parent.core.commit() == Offset(3);
    until_replica(&running.node, PARENT, "the split entry is committed", has_committed).await;
    assert_eq!(stored_keys(&running.node, PARENT), ROW_KEYS);
    assert!(running.node.keeps_rows_for_child(PARENT));

    split_in_epoch(&running, 2).await;
    assert!(!running.node.keeps_rows_for_child(PARENT));
}

#[tokio::test]
async fn an_uncleanly_elected_parent_saves_the_rows_that_no_local_child_takes() {
    for (local_partitions, last_unclean, is_saved) in [(1, 3, true), (2, 3, false), (1, 0, false)] {
        let dir = tempfile::tempdir().unwrap();
        let running = filled_parent(Disk::real(), dir.path(), false).await;
        let mut update = election(&running.node, 2, 3);
        update.views.truncate(local_partitions);
        update.views[0].1.last_unclean = Epoch(last_unclean);
        assignments::apply(&running.applier, update).unwrap();

        let has_split = |parent: &LocalReplica| !parent.store.splits().is_empty();
        until_replica(&running.node, PARENT, "the parent has split", has_split).await;
        let saved_files = fs::read_dir(running.node.files.lost_and_found()).unwrap_or_default();
        assert_eq!(!saved_files.is_empty(), is_saved);
    }
}

#[tokio::test]
async fn a_failed_seed_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let (running, recorder) = stuck_split(dir.path()).await;
    assert_eq!(stored_keys(&running.node, PARENT), ROW_KEYS);
    assert!(running.node.keeps_rows_for_child(PARENT));
    assert_eq!(
        code(running.submit(put(CHILD, 3, &keys_after_split(CHILD))).await.status),
        Code::NotServing
    );

    recorder.heal();
    until_split(&running.node).await;
    assert_eq!(stored_keys(&running.node, CHILD), keys_after_split(CHILD));
}

#[tokio::test]
async fn an_unseeded_child_is_not_reported_after_a_restart_and_is_seeded_then() {
    let dir = tempfile::tempdir().unwrap();
    let (running, _) = stuck_split(dir.path()).await;
    running.kill().await;

    let running = open_tablet(Disk::real(), dir.path());
    let inventory = report::inventory(&running.node);
    assert_eq!(inventory.iter().map(|replica| replica.pid).collect::<Vec<_>>(), [PARENT.pid.0]);
    split_in_epoch(&running, 3).await;
}

#[tokio::test]
async fn dropping_the_table_removes_an_unseeded_child() {
    let dir = tempfile::tempdir().unwrap();
    let (running, _) = stuck_split(dir.path()).await;
    let node = &running.node;

    let drops = vec![DropOrder { tid: KEY.tid, created_index: table(2).created_index }];
    assignments::apply(&running.applier, NameserverUpdate { drops, ..Default::default() }).unwrap();
    until("the drop is confirmed", || node.control().dropped.contains_key(&KEY.tid)).await;
    until("the child has no files", || !fs::exists(node.files.snapshots_of(CHILD))).await;
    assert!(node.keys().is_empty() && node.splits.unseeded_keys().is_empty());
}

#[tokio::test]
async fn a_power_cut_leaves_the_moved_rows_in_the_parent_or_in_the_child() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(Recorder::new().without_physical_sync());
    let running = filled_parent(Disk::recording(recorder.clone()), dir.path(), false).await;
    let from = recorder.len();
    split_in_epoch(&running, 2).await;

    let seeded = std::cell::Cell::new(0);
    let tried = check_every_crash_point(dir.path(), &recorder.ops(), from, |_, node, at| {
        if node.keys().contains(&CHILD) {
            assert_eq!(observe(node, CHILD, &[]).quarantine, None, "{at}");
            assert_eq!(stored_keys(node, CHILD), keys_after_split(CHILD), "{at}");
            seeded.set(seeded.get() + 1);
            return;
        }

        let mut shard = node.shard(PARENT);
        let parent = shard.partitions.get_mut(&PARENT).unwrap();
        let last = parent.last();
        parent.advance_committed(last);
        parent
            .apply(&node.log, &node.splits, PARENT, Instant::now() + Duration::from_secs(3600))
            .unwrap();
        drop(shard);
        assert_eq!(stored_keys(node, PARENT), ROW_KEYS, "{at}");
    });
    assert!((1..tried).contains(&seeded.get()), "{seeded:?} of {tried}");
}
