//! A leader's snapshot replaces the local data.

use stela_replica::message::{Conn, Input};
use stela_types::code::Code;

use super::*;
use crate::nameserver::directives::DropOrder;

const LEADER: TabletId = TabletId(2);

/// Writes a leader's snapshot file to `to`, and returns its content.
pub(super) async fn leader_snapshot(
    to: &Path,
    puts: u64,
    change: impl FnOnce(&mut Table),
) -> ObservedState {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let mut table = schemaless_table();
    change(&mut table);
    running.lead_table(KEY, 1, table).await;
    for n in 1..=puts {
        running.request(KEY, (5, n), vec![row("k", n, format!("leader {n}").as_bytes())]).await;
    }
    running.maintenance.make_snapshot(KEY).await.unwrap();
    let file = snapshots(dir.path()).pop().unwrap();
    stela_common::fs::write(to, stela_common::fs::read(file).unwrap()).unwrap();
    observe(&running.node, KEY, &["k"])
}

/// Turns the tablet into a follower that has entries of its own.
pub(super) async fn diverged_follower(running: &Running, puts: u64) {
    running.lead(KEY, 1).await;
    for n in 1..=puts {
        running.put("k", n, format!("own {n}").as_bytes()).await;
    }
    running.assign(KEY, 2, LEADER, schemaless_table());
    until("it follows", || !running.node.shard(KEY).partitions[&KEY].core.leads()).await;
}

fn lost_and_found(dir: &Path) -> Vec<PathBuf> {
    let dir = dir.join("lost+found");
    if stela_common::fs::exists(&dir) { stela_common::fs::read_dir(dir).unwrap() } else { vec![] }
}

#[tokio::test]
async fn leader_snapshot_replaces_local_data() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("incoming");
    let leader = leader_snapshot(&file, 20, |_| {}).await;
    let running = Running::on(Disk::real(), dir.path());
    diverged_follower(&running, 7).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();

    let installed =
        running.maintenance.install_snapshot(KEY, file.clone(), Some(Offset(3)), |_| true).await;
    assert_eq!(installed, Ok(Offset(20)));
    assert!(!stela_common::fs::exists(&file), "it is the tablet's own now");
    let expected = ObservedState { applied: Offset(20), ..leader };
    assert_eq!(observe(&running.node, KEY, &["k"]), expected);

    // Entries that the leader lacks are saved.
    assert_eq!(lost_and_found(dir.path()).len(), 1);
    assert_eq!(snapshots(dir.path()).len(), 1);
    until("its core is rebuilt", || {
        let shard = running.node.shard(KEY);
        let replica = &shard.partitions[&KEY];
        !replica.health.is_suspended()
            && replica.core.last() == Offset(20)
            && replica.core.commit() == Offset(20)
    })
    .await;
    running.kill().await;

    let running = Running::on(Disk::real(), dir.path());
    assert_eq!(observe(&running.node, KEY, &["k"]), expected);

    // It continues from there, also with a snapshot of its own.
    running.lead(KEY, 3).await;
    assert_eq!(running.request(KEY, (5, 20), vec![row("k", 20, b"again")]).await, 20, "R32");
    assert_eq!(running.put("k", 21, b"own").await, 21);
    running.maintenance.make_snapshot(KEY).await.unwrap();
    let names: Vec<_> = snapshots(dir.path());
    assert!(names.len() == 1 && names[0].extension().unwrap() == "snap", "{names:?}");
    let before = observe(&running.node, KEY, &["k"]);

    running.kill().await;
    let node = open_on(Disk::real(), config(dir.path())).node;
    assert_eq!(observe(&node, KEY, &["k"]), before);
}

#[tokio::test]
async fn leader_snapshot_repairs_corrupt_replica() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("incoming");
    let leader = leader_snapshot(&file, 20, |_| {}).await;
    let running = Running::on(Disk::real(), dir.path());
    diverged_follower(&running, 7).await;
    running.node.with_shard(KEY, |context| quarantine(context, KEY, "for a test".into()));

    running.maintenance.install_snapshot(KEY, file, None, |_| true).await.unwrap();
    let expected = ObservedState { applied: Offset(20), ..leader };
    assert_eq!(observe(&running.node, KEY, &["k"]), expected);

    running.kill().await;
    let node = open_on(Disk::real(), config(dir.path())).node;
    assert_eq!(observe(&node, KEY, &["k"]), expected);
}

#[tokio::test]
async fn invalid_snapshot_is_rejected_and_replica_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("incoming");
    let running = Running::on(Disk::real(), dir.path());
    diverged_follower(&running, 7).await;
    let before = observe(&running.node, KEY, &["k"]);
    let refused = |file: &Path| {
        let maintenance = running.maintenance.clone();
        let file = file.to_owned();
        async move { maintenance.install_snapshot(KEY, file, None, |_| true).await.unwrap_err().text }
    };

    leader_snapshot(&file, 3, |table| table.created_index += 1).await;
    assert!(refused(&file).await.ends_with("it is of another creation of the table"));

    leader_snapshot(&file, 3, |_| {}).await;
    let other = running
        .maintenance
        .install_snapshot(PartitionKey::new(7, 0), file.clone(), None, |_| true)
        .await;
    assert_eq!(other.unwrap_err().code, Code::TableNotFound);
    running.assign(PartitionKey::new(7, 0), 2, LEADER, schemaless_table());
    let other = running
        .maintenance
        .install_snapshot(PartitionKey::new(7, 0), file.clone(), None, |_| true)
        .await;
    assert!(other.unwrap_err().text.ends_with("it is of partition 7_1"));

    let good = stela_common::fs::read(&file).unwrap();
    stela_common::fs::write(&file, &good[..good.len() / 2]).unwrap();
    assert!(refused(&file).await.contains("is not a complete snapshot"));
    stela_common::fs::remove_file(&file).unwrap();
    assert!(refused(&file).await.contains("incoming"));
    assert_eq!(observe(&running.node, KEY, &["k"]), before);

    // A leader has nothing to fetch.
    stela_common::fs::write(&file, &good).unwrap();
    running.lead(KEY, 3).await;
    let leads = running.maintenance.install_snapshot(KEY, file, None, |_| true).await.unwrap_err();
    assert_eq!(leads.code, Code::TableIsLeader);
    running.put("k", 99, b"goes on").await;
}

/// Rows of an index that the replica does not know would be lost permanently, so the installation has to wait.
#[tokio::test]
async fn snapshot_with_unknown_index_waits_for_definition() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("incoming");
    let add_index = |table: &mut Table| {
        let added = stela_types::schema::Index { name: "b".into(), ..table.indexes[0].clone() };
        table.indexes.push(added);
    };
    leader_snapshot(&file, 20, add_index).await;
    let running = Running::on(Disk::real(), dir.path());
    diverged_follower(&running, 7).await;
    let before = observe(&running.node, KEY, &["k"]);

    let install = async || {
        running.maintenance.install_snapshot(KEY, file.clone(), Some(Offset(3)), |_| true).await
    };
    let reason = install().await.unwrap_err().text;
    assert!(reason.contains("does not know yet of an index"), "{reason}");
    assert!(stela_common::fs::exists(&file), "it is tried again with the same file");
    assert_eq!(observe(&running.node, KEY, &["k"]), before);

    let mut table = schemaless_table();
    add_index(&mut table);
    running.assign(KEY, 2, LEADER, table);
    assert_eq!(install().await, Ok(Offset(20)));
}

#[tokio::test]
async fn missing_installed_snapshot_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("incoming");
    leader_snapshot(&file, 20, |_| {}).await;
    let running = Running::on(Disk::real(), dir.path());
    diverged_follower(&running, 7).await;
    running.maintenance.install_snapshot(KEY, file, None, |_| true).await.unwrap();
    running.stop().await;

    let file = snapshots(dir.path()).pop().unwrap();
    let bytes = stela_common::fs::read(&file).unwrap();
    stela_common::fs::write(&file, &bytes[..100]).unwrap();
    let reason = || {
        let node = open_on(Disk::real(), config(dir.path())).node;
        node.log.close().unwrap();
        observe(&node, KEY, &[]).quarantine.unwrap()
    };
    assert!(reason().contains("is not a complete snapshot"));

    stela_common::fs::remove_file(&file).unwrap();
    assert_eq!(reason(), "the snapshot that it got is not there any more");
}

#[tokio::test]
async fn a_dropped_table_leaves_no_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    running.put("k", 1, b"v").await;
    running.maintenance.make_snapshot(KEY).await.unwrap();

    let update = NameserverUpdate {
        drops: vec![DropOrder { tid: KEY.tid, created_index: 3 }],
        ..NameserverUpdate::default()
    };
    assignments::apply(&running.applier, update).unwrap();
    until("it is confirmed", || running.node.control().dropped.contains_key(&KEY.tid)).await;
    assert_eq!(
        stela_common::fs::read_dir(dir.path().join("snapshots")).unwrap(),
        [] as [PathBuf; 0]
    );
    let gone = running.maintenance.make_snapshot(KEY).await.unwrap_err();
    assert_eq!(gone.code, Code::TableNotFound);

    running.stop().await;
    let node = open_on(Disk::real(), config(dir.path())).node;
    assert!(node.keys().is_empty() && node.shards().all(|shard| shard.orphans.is_empty()));
}

/// The `Installed` record is synced before the snapshot takes effect and before old data is removed (R26).
#[tokio::test]
async fn a_snapshot_does_not_take_effect_before_the_log_says_so_durably() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = Arc::new(stela_common::fs::Recorder::new());
    let file = dir.path().join("incoming");
    leader_snapshot(&file, 20, |_| {}).await;
    let running = Running::on(Disk::recording(recorder.clone()), dir.path());
    diverged_follower(&running, 7).await;
    running.maintenance.make_snapshot(KEY).await.unwrap();
    let files = snapshots(dir.path());

    recorder.slow(true);
    let end = running.node.log.end();
    let maintenance = running.maintenance.clone();
    let installing =
        tokio::spawn(async move { maintenance.install_snapshot(KEY, file, None, |_| true).await });
    until("it is in the log", || running.node.log.end() > end).await;

    // Without the wait for the sync, the installation would finish immediately.
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!installing.is_finished() && files.iter().all(stela_common::fs::exists));
    assert_eq!(running.node.shard(KEY).partitions[&KEY].store.base(), Offset(7));

    recorder.slow(false);
    assert_eq!(installing.await.unwrap(), Ok(Offset(20)));
    assert_eq!(running.node.shard(KEY).partitions[&KEY].store.base(), Offset(20));
}

/// H26: the leader of a new table does not rebuild the replica that is kept of an older table with the same number.
#[tokio::test]
async fn replica_of_an_older_table_is_not_rebuilt() {
    use stela_replica::message::ToFollower;

    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.lead(KEY, 1).await;
    running.put("k", 1, b"kept").await;

    let another =
        Table { created_index: schemaless_table().created_index + 1, ..schemaless_table() };
    running.assign(KEY, 2, LEADER, another);
    until("it stands apart", || {
        let shard = running.node.shard(KEY);
        let replica = &shard.partitions[&KEY];
        replica.health.quarantine().is_some() && !replica.health.is_suspended()
    })
    .await;

    let conn = Conn(77);
    let peer = LEADER;
    let incarnation = Incarnation(9);
    let message = ToFollower::Lead { epoch: Epoch(5) };
    let lead = Input::FromLeader { conn, peer, incarnation, message };
    running.node.with_shard(KEY, |context| step(context, KEY, lead, &[]));
    // It does not even store the epoch to ask for a snapshot.
    assert_eq!(running.node.shard(KEY).partitions[&KEY].core.epoch(), Epoch(1));
}
