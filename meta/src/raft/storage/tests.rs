//! Tests that the storage meets openraft's contract and survives restarts.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, RaftLogReader, RaftSnapshotBuilder, StorageError};
use stela_common::fs::{self, Disk};
use stela_meta_state::command::{Batch, Command, Proposal};
use stela_meta_state::reply::Reply;
use stela_meta_state::state::State;
use stela_types::level::Level;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::log::LogStore;
use super::machine::Machine;
use super::snapshot::Snapshots;
use super::stored;
use crate::config::Config;
use crate::error::StartError;
use crate::group::Group;
use crate::identity::{Identity, IdentityStore};
use crate::raft::types::{
    Entry, LogId, Membership, Payload, Peer, SnapshotMeta, TypeConfig, Vote, log_id,
};
use crate::run::run_with;

const SEGMENT: u64 = 64 << 10;

fn fatal(error: std::io::Error) {
    panic!("a sync failed: {error}");
}

/// Opens a log whose purges never wait for a snapshot.
pub(in crate::raft) fn open_log(dir: &Path) -> Result<LogStore, StartError> {
    let covered = watch::Sender::new(None);
    let keep = Arc::new(());
    let behind = covered.subscribe();
    let log = LogStore::open(Disk::real(), &dir.join("log"), SEGMENT, behind, keep, fatal)?;
    covered.send_replace(Some(log_id(u64::MAX, 1, u64::MAX)));
    Ok(log)
}

pub(in crate::raft) fn owner(dir: &Path) -> IdentityStore {
    let list = vec!["a:1".to_owned()];
    let identity = Identity::generate(&Config::new("a:1".into(), list, dir.into(), "c".into()));
    IdentityStore::new(Disk::real(), dir.into(), identity)
}

fn open(dir: &Path) -> Result<(LogStore, Machine), StartError> {
    stored::open(Disk::real(), dir, SEGMENT, owner(dir), Arc::new(()), fatal)
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        // The suite purges without ever taking a snapshot.
        let log = open_log(dir.path()).unwrap();
        let snapshots = Snapshots::open(Disk::real(), dir.path()).unwrap();
        let machine = Machine::open(dir.path(), snapshots, &log, owner(dir.path()), Arc::new(()));
        Ok((dir, log, machine.unwrap()))
    }
}

#[tokio::test]
async fn openraft_storage_suite_passes() {
    Box::pin(Suite::test_all(Builder)).await.unwrap();
}

fn entry(term: u64, index: u64, name: &str) -> Entry {
    let proposal =
        Proposal { request: None, now: 1, command: Command::CreateDatabase { name: name.into() } };
    let payload = Payload::encode(Batch { commands: vec![proposal] }).unwrap();
    Entry { log_id: log_id(term, 1, index), payload: EntryPayload::Normal(payload) }
}

fn entries(term: u64, range: std::ops::Range<u64>) -> Vec<Entry> {
    range.map(|index| entry(term, index, &format!("d{index}"))).collect()
}

fn first_entry() -> Entry {
    let peer = Peer { endpoint: "a:1".into(), dir_uuid: "u".into() };
    let membership = Membership::from(BTreeMap::from([(1, peer)]));
    Entry { log_id: log_id(0, 0, 0), payload: EntryPayload::Membership(membership) }
}

async fn all(log: &mut LogStore) -> Vec<Entry> {
    log.try_get_log_entries(..).await.unwrap()
}

#[tokio::test]
async fn votes_entries_truncations_and_purges_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let vote = Vote::new_committed(3, 2);
    let kept: Vec<Entry> = {
        let mut log = open_log(dir.path()).unwrap();
        assert!(log.bounds().pristine);
        log.save_vote(&Vote::new(2, 1)).await.unwrap();
        log.blocking_append([first_entry()]).await.unwrap();
        log.blocking_append(entries(1, 1..10)).await.unwrap();
        log.save_vote(&vote).await.unwrap();
        log.truncate_after(Some(log_id(1, 1, 7))).await.unwrap();
        log.save_committed(Some(log_id(1, 1, 7))).await.unwrap();
        log.blocking_append(entries(3, 8..12)).await.unwrap();
        log.purge(log_id(1, 1, 4)).await.unwrap();
        all(&mut log).await
    };
    assert_eq!(
        kept.iter().map(|e| e.log_id.index).collect::<Vec<_>>(),
        (5..12).collect::<Vec<_>>()
    );

    let mut log = open_log(dir.path()).unwrap();
    assert_eq!(all(&mut log).await, kept);
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 1, 7)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(log_id(1, 1, 4)), Some(log_id(3, 1, 11)))
    );
    assert_eq!(log.id_at(9), Some(log_id(3, 1, 9)));
    assert!(!log.bounds().pristine);
}

#[tokio::test]
async fn a_vote_outlives_the_segment_that_it_was_written_to() {
    let dir = tempfile::tempdir().unwrap();
    {
        let mut log = open_log(dir.path()).unwrap();
        log.save_vote(&Vote::new(7, 3)).await.unwrap();
        let long = "x".repeat(2 << 10);
        for index in 0..200 {
            log.blocking_append([entry(7, index, &long)]).await.unwrap();
            if index > 20 {
                log.purge(log_id(7, 1, index - 10)).await.unwrap();
            }
        }
        assert!(log.bytes() <= 4 * SEGMENT, "{} bytes", log.bytes());
    }
    let mut log = open_log(dir.path()).unwrap();
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(7, 3)));
    assert_eq!(log.bounds().purged, Some(log_id(7, 1, 189)));
    assert_eq!(all(&mut log).await.len(), 10);
}

#[tokio::test]
async fn log_continues_after_purge_beyond_its_end() {
    let dir = tempfile::tempdir().unwrap();
    {
        let mut log = open_log(dir.path()).unwrap();
        log.blocking_append([first_entry()]).await.unwrap();
        log.blocking_append(entries(1, 1..5)).await.unwrap();
        log.purge(log_id(2, 1, 100)).await.unwrap();
        log.blocking_append(entries(2, 101..104)).await.unwrap();
    }
    let mut log = open_log(dir.path()).unwrap();
    assert_eq!(log.bounds().last, Some(log_id(2, 1, 103)));
    assert_eq!(all(&mut log).await, entries(2, 101..104));
}

/// If the shorter purge replaced the longer one, the log could not be reopened.
#[tokio::test]
async fn pending_purge_is_not_replaced_by_shorter_one() {
    let dir = tempfile::tempdir().unwrap();
    let covered = watch::Sender::new(None);
    {
        let log_dir = dir.path().join("log");
        let behind = covered.subscribe();
        let mut log =
            LogStore::open(Disk::real(), &log_dir, SEGMENT, behind, Arc::new(()), fatal).unwrap();
        log.blocking_append([first_entry()]).await.unwrap();
        log.blocking_append(entries(1, 1..5)).await.unwrap();
        log.purge(log_id(2, 1, 10)).await.unwrap();
        log.purge(log_id(1, 1, 3)).await.unwrap();
        covered.send_replace(Some(log_id(2, 1, 10)));
        log.blocking_append(entries(2, 11..13)).await.unwrap();
    }

    let mut log = open_log(dir.path()).unwrap();
    assert_eq!(log.bounds().purged, Some(log_id(2, 1, 10)));
    assert_eq!(all(&mut log).await, entries(2, 11..13));
}

/// Opens the storage, and appends and applies the entries 0 to `to`.
async fn filled(dir: &Path, to: u64) -> (LogStore, Machine) {
    let (mut log, machine) = open(dir).unwrap();
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    log.blocking_append([first_entry()]).await.unwrap();
    log.blocking_append(entries(1, 1..to + 1)).await.unwrap();
    let replies = machine.apply_entries(all(&mut log).await).await.unwrap();
    assert!(replies.iter().skip(1).all(|reply| *reply == [Reply::Done]));
    (log, machine)
}

fn database_count(machine: &Machine) -> usize {
    machine.store().read(|state| state.databases.len())
}

async fn last(machine: &mut Machine) -> Option<LogId> {
    machine.applied_state().await.unwrap().0
}

#[tokio::test]
async fn state_survives_clean_and_unclean_stop() {
    let dir = tempfile::tempdir().unwrap();
    let (log, machine) = filled(dir.path(), 20).await;
    machine.copy().close();
    drop((log, machine));

    let (mut log, mut machine) = open(dir.path()).unwrap();
    assert_eq!((last(&mut machine).await, database_count(&machine)), (Some(log_id(1, 1, 20)), 20));
    let membership = machine.applied_state().await.unwrap().1;
    assert_eq!(*membership.log_id(), Some(log_id(0, 0, 0)));

    log.blocking_append(entries(1, 21..31)).await.unwrap();
    machine.apply_entries(log.try_get_log_entries(21..31).await.unwrap()).await.unwrap();

    // After an unclean stop the copy on disk may lag, but must be consistent.
    drop((log, machine));
    let (mut log, mut machine) = open(dir.path()).unwrap();
    let behind = last(&mut machine).await.unwrap().index;
    assert!((20..=30).contains(&behind) && database_count(&machine) as u64 == behind);
    machine.apply_entries(log.try_get_log_entries(behind + 1..31).await.unwrap()).await.unwrap();
    assert_eq!(database_count(&machine), 30);
}

#[tokio::test]
async fn state_is_rebuilt_from_snapshot_without_sled_copy() {
    let dir = tempfile::tempdir().unwrap();
    let (log, mut machine) = filled(dir.path(), 20).await;
    let snapshot = machine.build_snapshot().await.unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(log_id(1, 1, 20)));

    machine.copy().close();
    drop((log, machine));
    fs::remove_dir_all(dir.path().join("applied")).unwrap();

    let (mut log, mut machine) = open(dir.path()).unwrap();
    assert_eq!((last(&mut machine).await, database_count(&machine)), (Some(log_id(1, 1, 20)), 20));
    assert_eq!(all(&mut log).await.len(), 21);
    machine.copy().close();
    drop((log, machine));

    // The repaired state is on disk, too.
    let (_log, mut machine) = open(dir.path()).unwrap();
    assert_eq!((last(&mut machine).await, database_count(&machine)), (Some(log_id(1, 1, 20)), 20));
}

#[tokio::test]
async fn copy_ahead_of_log_or_from_another_log_is_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let (log, machine) = filled(dir.path(), 20).await;
    machine.copy().close();
    drop((log, machine));

    // The log is replaced by one that ends before the applied state.
    fs::remove_dir_all(dir.path().join("log")).unwrap();
    {
        let mut log = open_log(dir.path()).unwrap();
        log.blocking_append([first_entry()]).await.unwrap();
        log.blocking_append(entries(1, 1..11)).await.unwrap();
    }

    let (mut log, mut machine) = open(dir.path()).unwrap();
    assert_eq!((last(&mut machine).await, database_count(&machine)), (None, 0));
    assert!(fs::exists(dir.path().join("applied.bad-1")));
    machine.apply_entries(all(&mut log).await).await.unwrap();
    assert_eq!(database_count(&machine), 10);

    // The log is replaced by a longer one from another term.
    machine.copy().close();
    drop((log, machine));
    fs::remove_dir_all(dir.path().join("log")).unwrap();
    {
        let mut log = open_log(dir.path()).unwrap();
        log.blocking_append([first_entry()]).await.unwrap();
        log.blocking_append(entries(2, 1..31)).await.unwrap();
    }

    let (_log, mut machine) = open(dir.path()).unwrap();
    assert_eq!(last(&mut machine).await, None, "entry 10 of this log is another one");
}

#[tokio::test]
async fn open_fails_if_state_does_not_reach_log_start() {
    let dir = tempfile::tempdir().unwrap();
    let (log, machine) = filled(dir.path(), 20).await;
    machine.copy().close();
    drop((log, machine));
    open_log(dir.path()).unwrap().purge(log_id(1, 1, 15)).await.unwrap();
    fs::remove_dir_all(dir.path().join("applied")).unwrap();
    let refused = open(dir.path()).err().expect("it opened").to_string();
    assert!(refused.contains("neither its snapshot nor its applied state"), "{refused}");
}

#[tokio::test]
async fn installed_snapshot_survives_restart() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let (_log, mut machine) = filled(from.path(), 20).await;
    let snapshot = machine.build_snapshot().await.unwrap();
    {
        let (_log, mut other) = filled(to.path(), 5).await;
        other.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
        assert_eq!(database_count(&other), 20);
        assert_eq!(other.store().changed_since(5), None, "what changed is not known any more");
    }
    let (_log, mut other) = open(to.path()).unwrap();
    assert_eq!((last(&mut other).await, database_count(&other)), (Some(log_id(1, 1, 20)), 20));
}

/// From level 2 on, the first released version must reject the directory and any snapshot that it is sent.
#[tokio::test]
async fn directory_is_marked_before_storing_higher_level() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, mut machine) = filled(dir.path(), 5).await;
    let first = machine.build_snapshot().await.unwrap().snapshot;
    assert!(rmp_serde::from_slice::<State>(&first.bytes).is_ok());

    let raise = Command::SetLevel { level: Level(2) };
    let proposal = Proposal { request: None, now: 1, command: raise };
    let payload = Payload::encode(Batch { commands: vec![proposal] }).unwrap();
    let raise = Entry { log_id: log_id(1, 1, 6), payload: EntryPayload::Normal(payload) };
    log.blocking_append([raise]).await.unwrap();
    machine.apply_entries(log.try_get_log_entries(6..7).await.unwrap()).await.unwrap();
    assert_eq!(Identity::read(dir.path()).unwrap().unwrap().level, Level(2));

    let second = machine.build_snapshot().await.unwrap().snapshot;
    // Decode the snapshot as the first released version does.
    assert!(rmp_serde::from_slice::<State>(&second.bytes).is_err());
    assert_eq!(second.state().unwrap().level, Level(2));

    // Installing the snapshot marks the receiver's directory too.
    let other = tempfile::tempdir().unwrap();
    let (_log, mut machine) = open(other.path()).unwrap();
    let meta = SnapshotMeta { last_log_id: Some(log_id(1, 1, 6)), ..Default::default() };
    machine.install_snapshot(&meta, second).await.unwrap();
    assert_eq!(Identity::read(other.path()).unwrap().unwrap().level, Level(2));
}

/// openraft requests the purge without waiting for the preceding snapshot installation.
#[tokio::test]
async fn purge_waits_for_covering_snapshot() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let (_log, mut machine) = filled(from.path(), 20).await;
    let snapshot = machine.build_snapshot().await.unwrap();
    let next = [entry(1, 21, "next")];

    let (mut log, other) = filled(to.path(), 5).await;
    log.purge(log_id(1, 1, 20)).await.unwrap();
    assert_eq!(log.bounds().purged, None, "the snapshot is not there yet");
    {
        let mut appending = std::pin::pin!(log.blocking_append(next.clone()));
        assert!(futures::poll!(&mut appending).is_pending(), "nothing comes behind the hole");
        other.clone().install_snapshot(&snapshot.meta, snapshot.snapshot.clone()).await.unwrap();
        appending.await.unwrap();
    }
    assert_eq!(log.bounds().purged, Some(log_id(1, 1, 20)));
    assert_eq!(all(&mut log).await, next);

    // The installation fails, because the state machine is dropped before it stores the snapshot.
    log.purge(log_id(1, 1, 30)).await.unwrap();
    other.copy().close();
    drop(other);
    let refused = log.blocking_append([entry(1, 31, "later")]).await.unwrap_err().to_string();
    assert!(refused.contains("snapshot up to entry 30 was not stored"), "{refused}");
    drop(log);
    let (mut log, mut other) = open(to.path()).unwrap();
    assert_eq!(all(&mut log).await, next);
    assert_eq!(last(&mut other).await, Some(log_id(1, 1, 20)));
}

/// The process exited between the installation and the purge. The log either ends before the snapshot or has entries
/// that another leader has replaced.
#[tokio::test]
async fn log_ending_before_snapshot_restarts_after_it() {
    let from = tempfile::tempdir().unwrap();
    let (mut log, mut machine) = filled(from.path(), 20).await;
    log.blocking_append(entries(2, 21..31)).await.unwrap();
    machine.apply_entries(entries(2, 21..31)).await.unwrap();
    let snapshot = machine.build_snapshot().await.unwrap();

    for had in [5, 30, 40] {
        let to = tempfile::tempdir().unwrap();
        {
            let (mut log, mut other) = filled(to.path(), 5).await;
            log.blocking_append(entries(1, 6..had + 1)).await.unwrap();
            other.install_snapshot(&snapshot.meta, snapshot.snapshot.clone()).await.unwrap();
        }

        let (mut log, mut other) = open(to.path()).unwrap();
        assert_eq!(log.bounds().purged, Some(log_id(2, 1, 30)));
        assert_eq!(all(&mut log).await, [], "with entries up to {had}");
        assert_eq!((last(&mut other).await, database_count(&other)), (Some(log_id(2, 1, 30)), 30));

        log.blocking_append(entries(2, 31..33)).await.unwrap();
        drop((log, other));
        let (mut log, _other) = open(to.path()).unwrap();
        assert_eq!(all(&mut log).await, entries(2, 31..33));
    }
}

/// The first released version wrote the purge before the snapshot was on disk, and was killed between the two.
#[tokio::test]
async fn premature_purge_is_undone() {
    let dir = tempfile::tempdir().unwrap();
    let (log, machine) = filled(dir.path(), 5).await;
    machine.copy().close();
    drop((log, machine));
    open_log(dir.path()).unwrap().purge(log_id(2, 1, 100)).await.unwrap();

    for last in 5..8 {
        let (mut log, machine) = open(dir.path()).unwrap();
        assert_eq!(log.bounds().last, Some(log_id(1, 1, last)));
        assert_eq!(all(&mut log).await.len() as u64, last + 1);
        assert_eq!(database_count(&machine), 5);
        log.blocking_append([entry(1, last + 1, "more")]).await.unwrap();
        machine.copy().close();
    }

    // The purge must not be undone if the snapshot is corrupt, because its entries had been acknowledged.
    let dir = tempfile::tempdir().unwrap();
    drop(filled(dir.path(), 5).await);
    open_log(dir.path()).unwrap().purge(log_id(2, 1, 100)).await.unwrap();
    fs::write(dir.path().join("snapshot"), "rotten").unwrap();
    for _ in 0..2 {
        let refused = open(dir.path()).err().expect("it opened").to_string();
        assert!(refused.contains("neither its snapshot nor its applied state"), "{refused}");
    }
}

/// If openraft stops on its own, the process exits (O15).
#[tokio::test]
async fn nameserver_exits_with_error_when_raft_core_stops() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b]: [u8; 2] = rand::random();
    let endpoint = format!("127.{}.{}.1:7001", a.clamp(1, 254), b);
    let config = Config::new(endpoint.clone(), vec![endpoint], dir.path().join("ns"), "c".into());
    let config = Config { bootstrap: true, ..config };

    let (tell, group) = tokio::sync::oneshot::channel();
    let (told, ready) = tokio::sync::oneshot::channel();
    let attach = move |group: &Group, _: &mut _| assert!(tell.send(group.clone()).is_ok());
    let running =
        run_with(config, CancellationToken::new(), move |_| told.send(()).unwrap(), attach);
    let running = tokio::spawn(running);
    let group = group.await.unwrap();
    ready.await.unwrap();
    assert!(group.leadership().borrow().here);

    group.member().unwrap().raft.shutdown().await.unwrap();
    let ended = running.await.unwrap().unwrap_err();
    assert!(matches!(ended, StartError::Raft { .. }), "{ended}");
    assert!(!group.leadership().borrow().here);
}
