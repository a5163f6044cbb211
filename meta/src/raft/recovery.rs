//! Disaster recovery of the nameservers. `stela cluster recover` restarts the group from one survivor after a permanent
//! loss of quorum. `stela cluster restore` creates a new nameserver from a metadata backup after all were lost.
//!
//! **Invariants**
//! * The nameserver must not be running. Inspecting its directory does not change the metadata.
//! * Every entry in the survivor's log is applied, whether or not it was committed. Entries that only the lost
//!   nameservers had are lost.
//! * The new group starts from a snapshot whose index, term and epochs are higher than any of the old group. Tablets
//!   therefore accept its decisions, and a nameserver of the old group that returns is not a member.
//! * These values are also higher than those of any group recovered earlier from another directory, so the operator's
//!   latest recovery wins.
//! * The vote is persisted before the snapshot. A crash in between leaves the nameserver with its previous state.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::RaftLogReader as _;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use stela_common::clock::wall_ms;
use stela_common::fs::{self, Disk};
use stela_meta_state::apply::ACCESS;
use stela_meta_state::state::State;
use stela_types::ids::Epoch;
use stela_types::level::Level;

use super::codec;
use super::storage::log::LogStore;
use super::storage::machine::{Machine, Store};
use super::storage::snapshot;
use super::storage::stored;
use super::types::CodecError;
use super::types::{Image, LogId, Membership, Peer, SnapshotMeta, StoredMembership, Vote, log_id};
use crate::config::RaftConfig;
use crate::error::StartError;
use crate::hold::Hold;
use crate::identity::{Identity, IdentityStore};

/// An upper bound on the number of entries that the lost nameservers wrote after the survivor's last entry.
const MAX_LOST_ENTRIES: u64 = 1 << 30;

/// A summary of the metadata of a surviving or restored nameserver.
#[derive(Clone, Debug)]
pub struct RecoverySummary {
    /// The address of the nameserver.
    pub endpoint: String,
    /// The addresses of the other members.
    pub others: Vec<String>,
    /// The cluster's name.
    pub cluster: String,
    /// The index of the last entry.
    pub last: u64,
    /// The table names, qualified by database.
    pub tables: Vec<String>,
    /// The addresses of the tablets.
    pub tablets: Vec<String>,
    /// Whether authentication is required but no admin can log in.
    pub is_locked: bool,
}

/// Returns whether authentication is required but no admin can log in, which happens if the metadata was saved without
/// passwords.
fn is_locked(state: &State) -> bool {
    let access = state.access();
    access.on && !access.users.values().any(|user| user.is_admin(wall_ms()))
}

struct Opened {
    identity: Identity,
    log: LogStore,
    machine: Machine,
    last: LogId,
}

fn path_error(dir: &Path, what: &str) -> StartError {
    StartError::Config(format!("{}: {what}", dir.display()))
}

fn open_storage(dir: &Path, identity: &Identity) -> Result<(LogStore, Machine), StartError> {
    let lock = Arc::new(fs::lock_dir(dir)?);
    let owner = IdentityStore::new(Disk::real(), dir.to_owned(), identity.clone());
    let segment = RaftConfig::default().segment_bytes;
    let fatal = |error| tracing::error!(%error, "a sync of the log failed");
    stored::open(Disk::real(), dir, segment, owner, lock, fatal)
}

/// Opens the directory, and applies every entry in its log.
async fn open(dir: &Path) -> Result<Opened, StartError> {
    let member = Identity::read(dir)?.filter(|identity| identity.node != 0);
    let identity = member.ok_or_else(|| path_error(dir, "it is not the directory of a member"))?;
    let (mut log, mut machine) = open_storage(dir, &identity)?;

    let storage_error = |e: io::Error| path_error(dir, &e.to_string());
    let (applied, _) = machine.applied_state().await.map_err(storage_error)?;
    let from = applied.map_or(0, |id| id.index + 1);
    let entries = log.try_get_log_entries(from..).await.map_err(storage_error)?;
    machine.apply_entries(entries).await.map_err(storage_error)?;

    let (last, _) = machine.applied_state().await.map_err(storage_error)?;
    let last = last.ok_or_else(|| path_error(dir, "it has no entry"))?;
    Ok(Opened { identity, log, machine, last })
}

impl Opened {
    fn close(self) -> io::Result<()> {
        self.machine.copy().close();
        self.log.close()
    }
}

/// Summarizes the metadata in a stopped nameserver's directory.
///
/// # Errors
/// Fails if the directory is corrupt or does not belong to a member.
pub fn inspect_directory(dir: &Path) -> BoxFuture<'_, Result<RecoverySummary, StartError>> {
    Box::pin(summarize(dir))
}

async fn summarize(dir: &Path) -> Result<RecoverySummary, StartError> {
    let opened = open(dir).await?;
    let own_uuid = opened.identity.dir_uuid.clone();
    let store = opened.machine.store();
    let membership = store.membership();
    let others = membership.nodes().filter(|(_, peer)| peer.dir_uuid != own_uuid);

    let summary = store.read(|state| RecoverySummary {
        endpoint: opened.identity.endpoint.clone(),
        others: others.map(|(_, peer)| peer.endpoint.clone()).collect(),
        cluster: state.cluster.clone(),
        last: opened.last.index,
        tables: state.tables.values().map(|table| format!("{}.{}", table.db, table.name)).collect(),
        tablets: state.tablets.values().map(|tablet| tablet.endpoint.clone()).collect(),
        is_locked: is_locked(state),
    });

    opened.close().map_err(StartError::io(dir))?;
    Ok(summary)
}

/// Makes the stopped nameserver in `dir` the only member of its group.
///
/// # Errors
/// Fails if the directory does not belong to a member or a disk write fails. The nameserver then keeps its previous
/// state.
pub fn recover(dir: &Path) -> BoxFuture<'_, Result<(), StartError>> {
    Box::pin(recover_directory(dir))
}

async fn recover_directory(dir: &Path) -> Result<(), StartError> {
    let mut opened = open(dir).await?;
    let state = opened.machine.store().read(Clone::clone);
    if state.level < Level(2) {
        return Err(path_error(dir, "it has format level 1, which cannot be recovered"));
    }

    let storage_error = |e: io::Error| path_error(dir, &e.to_string());
    let vote = opened.log.read_vote().await.map_err(storage_error)?;
    let term = vote.map_or(0, |vote| vote.leader_id.term).max(opened.last.leader_id.term);
    let last = log_id(term, opened.identity.node, opened.last.index);

    start_single_member_group(
        dir,
        &opened.identity,
        &mut opened.log,
        &mut opened.machine,
        last,
        state,
    )
    .await?;
    opened.close().map_err(StartError::io(dir))
}

/// Starts a single-member group from `state`, which the old group had at entry `last`.
async fn start_single_member_group(
    dir: &Path,
    identity: &Identity,
    log: &mut LogStore,
    machine: &mut Machine,
    last: LogId,
    state: State,
) -> Result<(), StartError> {
    let storage_error = |e: io::Error| path_error(dir, &e.to_string());
    let Identity { node, endpoint, dir_uuid, .. } = identity.clone();
    let now = wall_ms();

    // Terms are seeded with the time in seconds (O21), so this term is later than those of the old group and of any
    // group recovered from another directory. If the clock is not ahead of the old term, a wide margin is added.
    let term = match now / 1000 {
        time if time > last.leader_id.term => time,
        _ => last.leader_id.term + MAX_LOST_ENTRIES,
    };
    log.save_vote(&Vote::new(term, node)).await.map_err(storage_error)?;

    // A group commits less than one entry per millisecond and starts less than one epoch per second, so the current
    // time exceeds all earlier values.
    let id = log_id(term, node, (last.index + MAX_LOST_ENTRIES).max(now));
    let peer = BTreeMap::from([(node, Peer { endpoint, dir_uuid })]);
    let members = Membership::from(peer);
    let meta = SnapshotMeta {
        last_log_id: Some(id),
        last_membership: StoredMembership::new(Some(id), members),
    };

    let mut state = state.recovered(id.index, now);
    raise_epochs(&mut state, now / 1000);
    let image = Image::encode(&state).map_err(|e| path_error(dir, &e.to_string()))?;
    machine.install_snapshot(&meta, image).await.map_err(storage_error)
}

/// Raises all epochs to at least `min_epoch`.
fn raise_epochs(state: &mut State, min_epoch: u64) {
    state.controller.epoch = state.controller.epoch.max(min_epoch);
    for partition in state.partitions.values_mut() {
        partition.epoch = partition.epoch.max(Epoch(min_epoch));
        if let Some(current) = partition.history.last_mut() {
            current.epoch = partition.epoch;
        }
    }
}

/// Encodes the metadata as a snapshot file from which a new group can be restored. Password and token hashes are
/// included only if `passwords` is set.
///
/// # Errors
/// Fails if the metadata cannot be encoded.
pub fn save(store: &Store, passwords: bool) -> Result<Bytes, CodecError> {
    let mut state = store.read(Clone::clone);
    let members = store.membership();
    let access = state.access();
    if !passwords && let Some(setting) = state.config.get_mut(ACCESS) {
        setting.value = serde_json::to_string(&access.without_passwords())?;
    }

    let id = log_id(1, 1, state.applied);
    let meta = SnapshotMeta {
        last_log_id: Some(id),
        last_membership: StoredMembership::new(Some(id), members.membership().clone()),
    };
    let mut meta = codec::snapshot_meta(&meta);
    meta.id = format!("saved-{}", id.index);
    Ok(snapshot::encode(&meta, &Image::encode(&state)?.bytes))
}

/// Creates the directory of a new single-member nameserver from a metadata backup file.
///
/// # Errors
/// Fails if the file is corrupt, the directory is not empty, or a disk write fails. A partially created directory is
/// removed.
pub fn restore_directory<'a>(
    file: &'a Path,
    dir: &'a Path,
    endpoint: &'a str,
) -> BoxFuture<'a, Result<RecoverySummary, StartError>> {
    Box::pin(restore_from_file(file, dir, endpoint))
}

async fn restore_from_file(
    file: &Path,
    dir: &Path,
    endpoint: &str,
) -> Result<RecoverySummary, StartError> {
    let config_error = |what: &dyn std::fmt::Display| StartError::Config(format!("{what}"));
    let (meta, image) = snapshot::read(file).map_err(|e| config_error(&e))?;
    let state = image.state().map_err(|e| path_error(file, &e.to_string()))?;
    if state.level < Level(2) {
        return Err(path_error(file, "it has format level 1, from which no group can begin"));
    }

    stela_types::endpoint::check(endpoint).map_err(|e| config_error(&e))?;
    if fs::exists(dir) && !fs::read_dir(dir).map_err(StartError::io(dir))?.is_empty() {
        return Err(path_error(dir, "it is not empty: name a new directory"));
    }

    let outcome = create_directory(file, dir, endpoint, &meta, &state).await;
    if outcome.is_err() {
        // The directory was empty or absent before, so it is safe to remove. Any leftovers are rejected by the next
        // attempt.
        let _ = fs::remove_dir_all(dir);
    }
    outcome
}

/// Creates the directory of a single-member group from the snapshot that was read from `file`.
async fn create_directory(
    file: &Path,
    dir: &Path,
    endpoint: &str,
    meta: &SnapshotMeta,
    state: &State,
) -> Result<RecoverySummary, StartError> {
    let disk = Disk::real();
    fs::create_dir_all(&disk, dir).map_err(StartError::io(dir))?;
    let identity = Identity {
        cluster: state.cluster.clone(),
        endpoint: endpoint.to_owned(),
        dir_uuid: format!("{:032x}", rand::random::<u128>()),
        node: 1,
        nameservers: vec![endpoint.to_owned()],
        level: state.level,
        hold: Hold::default(),
    };
    identity.write(&disk, dir)?;

    let (mut log, mut machine) = open_storage(dir, &identity)?;
    let last = meta.last_log_id.ok_or_else(|| path_error(file, "it has no entry"))?;
    start_single_member_group(dir, &identity, &mut log, &mut machine, last, state.clone()).await?;
    Opened { identity, log, machine, last }.close().map_err(StartError::io(dir))?;

    Ok(RecoverySummary {
        endpoint: endpoint.to_owned(),
        others: Vec::new(),
        cluster: state.cluster.clone(),
        last: last.index,
        tables: state.tables.values().map(|table| format!("{}.{}", table.db, table.name)).collect(),
        tablets: state.tablets.values().map(|tablet| tablet.endpoint.clone()).collect(),
        is_locked: is_locked(state),
    })
}
