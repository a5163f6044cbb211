//! The Raft state machine: the in-memory state that serves all reads, and its copies on disk.
//!
//! **Invariants**
//! * The in-memory state is authoritative. The sled copy ([`applied`](mod@super::applied)) is written asynchronously,
//!   and a snapshot periodically. Either can be rebuilt from the other and the log.
//! * The applied entry, the membership and the state change together, under one lock. Waiters for an index are woken
//!   afterwards.
//! * An entry that cannot be decoded stops the process, because skipping it would make this nameserver's state diverge.
//! * Before anything of a new format level is stored, the directory is marked with that level
//!   ([`IdentityStore::raise_level`]).

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use parking_lot::{Mutex, RwLock};
use stela_common::failpoint;
use stela_meta_state::object::{Changed, Key};
use stela_meta_state::reply::Reply;
use stela_meta_state::state::State;
use tokio::sync::watch;

use super::applied::{self, Applied, CopyWriter, Delta, Fit};
use super::digest::{Digest, StateChecksum};
use super::log::{LogStore, ReadBatchesError};
use super::snapshot::{Snapshots, WeakSnapshots};
use crate::error::StartError;
use crate::host;
use crate::identity::IdentityStore;
use crate::raft::types::{
    CodecError, Entry, Image, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};

/// The number of changed keys that are retained for tablets that request the changes since an index.
const MAX_RETAINED_KEYS: usize = 65_536;

/// The applied state, shared with readers.
pub struct Store {
    inner: RwLock<Applied>,
    applied: watch::Sender<u64>,
    changes: Mutex<ChangeHistory>,
    digest: Mutex<Digest>,
}

/// The keys that changed at each recent index.
#[derive(Default)]
pub struct ChangeHistory {
    by_index: VecDeque<(u64, Vec<Key>)>,
    keys: usize,
    /// The history is complete for all indexes after this one.
    from: u64,
}

impl Store {
    pub(crate) fn new(applied: Applied) -> Self {
        let index = applied.last.map_or(0, |id| id.index);
        let changes = ChangeHistory { from: index, ..ChangeHistory::default() };
        Self {
            digest: Mutex::new(Digest::from_state(&applied.state, index)),
            inner: RwLock::new(applied),
            applied: watch::Sender::new(index),
            changes: Mutex::new(changes),
        }
    }

    /// Reads the state. `reader` must be fast, because it blocks applying entries.
    pub fn read<T>(&self, reader: impl FnOnce(&State) -> T) -> T {
        reader(&self.inner.read().state)
    }

    /// Returns the last applied index.
    pub fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Returns the ID of the last applied entry.
    pub fn last(&self) -> Option<LogId> {
        self.inner.read().last
    }

    /// Subscribes to the applied index.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Returns the keys that changed after `index`, or `None` if the history does not reach back that far and any
    /// object may have changed.
    pub fn changed_since(&self, index: u64) -> Option<Vec<Key>> {
        self.changes.lock().since(index)
    }

    /// Returns the last applied membership, which is committed.
    pub fn membership(&self) -> StoredMembership {
        self.inner.read().membership.clone()
    }

    /// Returns the last entry that changed the state, and the checksum after it.
    pub fn digest(&self) -> StateChecksum {
        self.digest.lock().last()
    }

    /// Returns the checksum after the entry at `index`, or `None` if the entry is not applied yet or its checksum is no
    /// longer retained.
    pub fn digest_at(&self, index: u64) -> Option<u64> {
        if index > self.applied() { None } else { self.digest.lock().at(index) }
    }

    fn clone_applied(&self) -> Applied {
        self.inner.read().clone()
    }
}

impl ChangeHistory {
    /// Returns the distinct keys that changed after `index`, or `None` if the history does not reach back that far.
    #[must_use]
    pub fn since(&self, index: u64) -> Option<Vec<Key>> {
        if index < self.from {
            return None;
        }

        let start = self.by_index.partition_point(|(entry_index, _)| *entry_index <= index);
        let mut keys: Vec<Key> =
            self.by_index.range(start..).flat_map(|(_, keys)| keys.iter().cloned()).collect();
        keys.sort_unstable();
        keys.dedup();
        Some(keys)
    }

    /// Records the keys that the entry at `index` changed.
    pub fn record(&mut self, index: u64, keys: &Changed) {
        let keys: Vec<Key> = keys
            .iter()
            .filter(|key| !matches!(key, Key::Meta | Key::Session(_) | Key::Event(_)))
            .cloned()
            .collect();
        if keys.is_empty() {
            return;
        }

        self.keys += keys.len();
        self.by_index.push_back((index, keys));

        while self.keys > MAX_RETAINED_KEYS {
            let Some((index, keys)) = self.by_index.pop_front() else { break };
            self.keys -= keys.len();
            self.from = index;
        }
    }

    /// Discards the history up to `index`.
    pub fn forget(&mut self, index: u64) {
        *self = Self { from: index, ..Self::default() };
    }
}

/// The state machine. Clones share it.
#[derive(Clone)]
pub struct Machine {
    store: Arc<Store>,
    snapshots: Snapshots,
    copy: Arc<CopyWriter>,
    owner: IdentityStore,
}

/// The reason why the state cannot be captured or replaced.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// openraft has shut down.
    #[error("the nameserver is stopping")]
    Stopping,
    /// The state cannot be encoded or decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The format level cannot be recorded in the identity file.
    #[error(transparent)]
    Identity(#[from] StartError),
    /// The snapshot cannot be written.
    #[error(transparent)]
    Snapshot(#[from] io::Error),
    /// The entries after the new state cannot be read from the log.
    #[error(transparent)]
    Log(#[from] ReadBatchesError),
    /// A newer snapshot of the old state was written concurrently.
    #[error("a snapshot of the former state was made meanwhile")]
    Superseded,
    /// The new state includes an entry that this nameserver has not applied.
    #[error("entry {0} is not applied here yet")]
    NotApplied(u64),
}

/// A weak reference that does not keep the state machine open after openraft has stopped.
pub struct WeakMachine {
    store: Arc<Store>,
    snapshots: WeakSnapshots,
    copy: Arc<CopyWriter>,
    owner: IdentityStore,
}

impl WeakMachine {
    /// Returns the state machine, if openraft is still running.
    ///
    /// # Errors
    /// Fails if openraft has stopped.
    pub fn upgrade(&self) -> Result<Machine, MachineError> {
        let snapshots = self.snapshots.upgrade().ok_or(MachineError::Stopping)?;
        Ok(Machine {
            store: self.store.clone(),
            snapshots,
            copy: self.copy.clone(),
            owner: self.owner.clone(),
        })
    }
}

impl Machine {
    /// See [`WeakMachine`].
    #[must_use]
    pub fn downgrade(&self) -> WeakMachine {
        let Self { store, snapshots, copy, owner } = self.clone();
        WeakMachine { store, snapshots: snapshots.downgrade(), copy, owner }
    }

    /// Opens the state machine from the sled copy if it is usable, and otherwise from `snapshot`. The log is
    /// replayed from there (R31).
    ///
    /// # Errors
    /// Fails if neither source reaches the first entry of the log, or if there is a state but no log, in which case
    /// votes may have been lost.
    pub fn open(
        dir: &Path,
        (snapshots, snapshot): (Snapshots, Option<(SnapshotMeta, Image)>),
        log: &LogStore,
        owner: IdentityStore,
        keep: Arc<dyn std::any::Any + Send + Sync>,
    ) -> Result<Self, StartError> {
        let bounds = log.bounds();
        let in_snapshot = snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);

        // A simulation has no copy, because sled needs threads.
        let open_copy = || applied::open(dir, |last| classify_copy(last, log, in_snapshot));
        let (stored, copied) = host::simulation().is_none().then(open_copy).transpose()?.unzip();
        let copied = copied.flatten();

        // The first released version could purge the log before the covering snapshot was stored.
        let state_end = copied.as_ref().and_then(|copy| copy.last).max(in_snapshot);
        if state_end < bounds.purged && !snapshots.had_corrupt_snapshot() && log.undo_purge() {
            tracing::warn!(
                "the installation of a snapshot was interrupted: continuing with the log as it was before"
            );
            drop(stored);
            return Self::open(dir, (snapshots, snapshot), log, owner, keep);
        }

        let needs_rewrite = copied.is_none();
        let initial = match (copied, snapshot) {
            (Some(copied), _) => copied,
            (None, Some((meta, image))) => decode_snapshot(dir, meta, &image)?,
            (None, None) => Applied::default(),
        };

        if bounds.pristine && initial.last.is_some() {
            let what =
                "it has a state, but its log is empty: votes that it gave may be forgotten".into();
            return Err(StartError::Corrupt { dir: dir.to_owned(), what });
        }
        if initial.last < bounds.purged {
            let what =
                "neither its snapshot nor its applied state reach to the first entry of its log"
                    .into();
            return Err(StartError::Corrupt { dir: dir.to_owned(), what });
        }

        let store = Arc::new(Store::new(initial));
        let full_state = {
            let store = store.clone();
            Arc::new(move || store.clone_applied())
        };
        let copy = match stored {
            Some(stored) => applied::start(stored, dir, full_state, needs_rewrite, keep)?,
            None => CopyWriter::abandoned(),
        };
        Ok(Self { store, snapshots, copy: Arc::new(copy), owner })
    }

    /// Returns the applied state for readers.
    pub fn store(&self) -> Arc<Store> {
        self.store.clone()
    }

    /// Returns the writer of the sled copy, so that it can be closed.
    pub fn copy(&self) -> Arc<CopyWriter> {
        self.copy.clone()
    }

    /// Applies entries, and returns the replies to the commands of each.
    ///
    /// # Errors
    /// Fails if an entry cannot be decoded, or a new format level cannot be recorded.
    pub async fn apply_entries(&self, mut entries: Vec<Entry>) -> io::Result<Vec<Vec<Reply>>> {
        let mut raised = None;
        for entry in &mut entries {
            if let EntryPayload::Normal(payload) = &mut entry.payload {
                let entry_level = payload.decode_raised_level();
                raised = raised.max(entry_level.map_err(|e| invalid_entry(entry.log_id, &e))?);
            }
        }

        // The directory must be marked with a new format level before any state of that level is stored.
        if let Some(level) = raised {
            let owner = self.owner.clone();
            blocking(move || owner.raise_level(level).map_err(io::Error::other)).await?;
        }

        self.apply_all(entries)
    }

    /// Applies entries under one lock, then wakes the waiters and queues the changes for the sled copy.
    fn apply_all(&self, entries: Vec<Entry>) -> io::Result<Vec<Vec<Reply>>> {
        let mut replies = Vec::with_capacity(entries.len());
        let mut all_changed = Changed::new();
        let mut by_index = Vec::new();
        let mut inner = self.store.inner.write();

        for entry in entries {
            let id = entry.log_id;
            let mut entry_replies = Vec::new();
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Membership(membership) => {
                    inner.membership = StoredMembership::new(Some(id), membership)
                }
                EntryPayload::Normal(payload) => {
                    let batch = payload.batch().map_err(|e| invalid_entry(id, &e))?;
                    let mut changed = Changed::new();
                    entry_replies = inner.state.apply_tracked(id.index, &batch, &mut changed);
                    self.store.digest.lock().applied(&inner.state, id.index, &changed);
                    all_changed.extend(changed.iter().cloned());
                    by_index.push((id.index, changed));
                }
            }
            inner.last = Some(id);
            replies.push(entry_replies);
        }

        let objects =
            all_changed.into_iter().map(|key| (key.clone(), inner.state.get(&key))).collect();
        let delta = Delta { last: inner.last, membership: inner.membership.clone(), objects };
        {
            let mut changes = self.store.changes.lock();
            for (index, changed) in &by_index {
                changes.record(*index, changed);
            }
        }
        drop(inner);

        if let Some(last) = delta.last {
            self.store.applied.send_replace(last.index);
        }
        self.copy.enqueue(delta);
        Ok(replies)
    }

    /// Captures the current state as a snapshot. This call blocks.
    ///
    /// # Errors
    /// Fails if the state cannot be encoded.
    pub fn capture(&self) -> Result<(SnapshotMeta, Image), CodecError> {
        let Applied { state, last, membership } = self.store.clone_applied();
        let image = Image::encode(&state)?;
        Ok((SnapshotMeta { last_log_id: last, last_membership: membership }, image))
    }

    fn build(&self) -> io::Result<Snapshot> {
        let (meta, image) = self.capture().map_err(io::Error::other)?;
        self.snapshots.store(&meta, &image)?;
        Ok(Snapshot { meta, snapshot: image })
    }

    /// Replaces a state that differs from the other members' with one fetched from another member, and updates the
    /// snapshot and the sled copy. Entries applied locally after the fetched state are reapplied from the log.
    ///
    /// # Errors
    /// Fails if the fetched state is ahead of the local one, or the log does not reach back to it.
    pub fn replace(
        &self,
        log: &LogStore,
        meta: &SnapshotMeta,
        image: &Image,
    ) -> Result<(), MachineError> {
        let mut state = (*image.state()?).clone();
        let from = meta.last_log_id.map_or(0, |id| id.index);

        self.owner.raise_level(state.level)?;
        self.snapshots.store(meta, image)?;
        if self.snapshots.meta().is_some_and(|current| current.last_log_id > meta.last_log_id) {
            return Err(MachineError::Superseded);
        }

        // The lock keeps further entries from being applied while the fetched state catches up.
        {
            let mut inner = self.store.inner.write();
            let last = inner.last.map_or(0, |id| id.index);
            if last < from {
                return Err(MachineError::NotApplied(from));
            }
            for (index, batch) in log.batches(from + 1, last)? {
                state.apply(index, &batch);
            }
            *self.store.digest.lock() = Digest::from_state(&state, last);
            self.store.changes.lock().forget(last);
            inner.state = state;
        }

        self.copy.request_rewrite();
        Ok(())
    }

    /// Stores a snapshot from the leader, and then replaces the state with it.
    fn install(&self, meta: &SnapshotMeta, image: &Image) -> io::Result<()> {
        let image = &image.read(meta).map_err(io::Error::other)?;
        let state = image.state().map_err(io::Error::other)?;
        self.owner.raise_level(state.level).map_err(io::Error::other)?;

        failpoint::pass(|| Some("raft.install.received".into()));
        self.snapshots.store(meta, image)?;
        failpoint::pass(|| Some("raft.install.stored".into()));

        let index = meta.last_log_id.map_or(0, |id| id.index);
        {
            let mut inner = self.store.inner.write();
            *inner = Applied {
                state: (*state).clone(),
                last: meta.last_log_id,
                membership: meta.last_membership.clone(),
            };
            self.store.changes.lock().forget(index);
            *self.store.digest.lock() = Digest::from_state(&inner.state, index);
        }

        self.store.applied.send_replace(index);
        self.copy.request_rewrite();
        failpoint::pass(|| Some("raft.install.done".into()));
        Ok(())
    }
}

/// Relates the last applied entry of the sled copy to the log and the snapshot. `None` sorts before every entry.
fn classify_copy(last: Option<LogId>, log: &LogStore, in_snapshot: Option<LogId>) -> Fit {
    // Without a log there is nothing to compare with. The caller then rejects any state.
    let bounds = log.bounds();
    if bounds.pristine {
        return Fit::Fits;
    }

    let is_ahead = last > bounds.last.max(in_snapshot);
    let contradicts_log =
        last.is_some_and(|id| log.id_at(id.index).is_some_and(|logged| logged != id));
    if is_ahead || contradicts_log {
        Fit::Foreign
    } else if last < bounds.purged || last < in_snapshot {
        Fit::Older
    } else {
        Fit::Fits
    }
}

/// Decodes the snapshot of the directory `dir` into the state from which the log is replayed.
fn decode_snapshot(dir: &Path, meta: SnapshotMeta, image: &Image) -> Result<Applied, StartError> {
    let state = image.state().map_err(|error| StartError::Corrupt {
        dir: dir.to_owned(),
        what: format!("its snapshot does not decode ({error})"),
    })?;
    Ok(Applied {
        state: (*state).clone(),
        last: meta.last_log_id,
        membership: meta.last_membership,
    })
}

fn invalid_entry(id: LogId, error: &CodecError) -> io::Error {
    io::Error::other(format!("entry {} cannot be decoded: {error}", id.index))
}

/// Runs `work` on the blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    host::blocking(work).await?
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    type SnapshotData = Image;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let machine = self.clone();
        blocking(move || machine.build()).await
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = Image;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let inner = self.store.inner.read();
        Ok((inner.last, inner.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        let replies = self.apply_entries(entries).await?;

        for (responder, entry_replies) in responders.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(entry_replies);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Image) -> io::Result<()> {
        let machine = self.clone();
        let meta = meta.clone();
        blocking(move || machine.install(&meta, &snapshot)).await
    }

    /// Returns a lazily loaded snapshot, because openraft requests it on every attempt to contact an unreachable
    /// member.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let image = self.snapshots.lazy_image();
        Ok(self.snapshots.meta().map(|meta| Snapshot { meta, snapshot: image }))
    }
}
