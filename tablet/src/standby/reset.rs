//! Rewinds a standby's partition, or replaces it with the other cluster's snapshot (X7). The repair of a primary
//! takes the same steps, with a standby in the place of the primary.
//!
//! Both remove committed entries, which needs the nameserver's consent:
//! 1. The leader fetches the snapshot, if it needs one, while it keeps serving reads.
//! 2. It requests a reset. The nameserver starts a new epoch in which the leader is the only in-sync replica.
//! 3. Before it leads in that epoch, the replica is suspended. It saves the entries that the primary lacks to
//!    `lost+found`, and truncates its log or installs the snapshot.
//! 4. Its followers rejoin as after an unclean election, and truncate their logs or are rebuilt.
//!
//! After a crash or an error at any step, the partition has either its old or its new log, and starts over.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use stela_common::fs;
use stela_engine::snapshot::write::copy;
use stela_engine::snapshot::{Header, SnapshotFile};
use stela_proto::standby as pb;
use stela_replica::epochs::Epochs;
use stela_replica::message::Write;
use stela_shard::batch::{Record, flush};
use stela_shard::restart::suspend;
use stela_standby::history::History;
use stela_standby::leader::Action;
use stela_types::ids::{Epoch, Offset, PartitionKey, StreamId};
use stela_types::wire::View;
use tokio::time::{sleep, timeout};

use super::append::{record_problem, with_leader};
use super::compression::decompress;
use super::fetch::connect;
use super::{Standby, repair};
use crate::background::Maintenance;
use crate::background::lost_found::PeerLog;
use crate::background::snapshot::SnapshotError;
use crate::node::{Node, ShardContext};
use crate::replica::LocalReplica;
use crate::replica::standby_state::Reset;
use crate::replication::rebuild::{
    self, Chunks, FileRequest, RebuildError, Sender, Source, blocking,
};
use crate::write::standby_leader::Leader;

/// How long a leader waits for the nameserver to start the new epoch, and how often it checks.
const GRANT_TIMEOUT: Duration = Duration::from_secs(10);
const GRANT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The delay after a failure that a prompt retry would probably repeat.
const FAILURE_DELAY: Duration = Duration::from_secs(2);

/// The purpose of a reset.
pub(super) enum Goal {
    /// Truncates the entries that the primary, with this history, lacks.
    Rewind { source: History },
    /// Installs a snapshot from the tablet at `endpoint`, which includes `reaching`.
    Copy { endpoint: String, reaching: Offset, source: History },
    /// Saves all entries of an abandoned table, without removing them (X13).
    Save,
    /// Installs the snapshot of the standby's tablet at `endpoint`, if it has entries that this primary lacks (X17).
    Repair { endpoint: String },
}

/// What a leader knew when it requested a reset.
struct Grant {
    /// The last entry that the primary has too.
    common: Offset,
    /// The epoch that was skipped, in which no replica has written.
    unused_epoch: Epoch,
    epochs: Epochs,
    created_index: u64,
    /// The ID of the repair that this reset finishes.
    repair: Option<u64>,
}

/// Starts a reset in the background, unless one is running.
pub(super) fn start(standby: &Arc<Standby>, key: PartitionKey, goal: Goal) {
    let node = &standby.node;
    let begin = |leader: &mut Leader<'_>, _: &mut _| {
        let reset = &mut leader.replica.standby.reset;
        if reset.is_some() {
            return None;
        }
        *reset = Some(Reset::Preparing);
        Some(leader.stream)
    };
    let Some(stream) = with_leader(node, key, begin).flatten() else { return };

    let standby = standby.clone();
    tokio::spawn(async move {
        let node = &standby.node;
        let outcome = tokio::select! {
            () = node.stop.cancelled() => return,
            outcome = run(&standby, key, stream, goal) => outcome,
        };
        finish(node, key, outcome).await;
    });
}

/// Resumes the replica after a reset, and allows the next one.
async fn finish(node: &Node, key: PartitionKey, outcome: Result<(), RebuildError>) {
    // A replica that is being reloaded resumes when it has loaded.
    let last_stage = set_stage(node, key, Some(Reset::Canceled));
    if last_stage == Some(Reset::Granted)
        && let Some(replica) = node.shard(key).partitions.get_mut(&key)
        && replica.loading().is_none()
    {
        replica.health.end_suspension();
    }

    // The stage stays set during the delay, which keeps another reset from starting.
    match outcome {
        Ok(()) | Err(RebuildError::Unwanted) => {}
        Err(error) => {
            tracing::warn!(%key, %error, "cannot align the partition with the other cluster's; will retry");
            record_problem(node, key, error.to_string());
            sleep(FAILURE_DELAY).await;
        }
    }
    set_stage(node, key, None);
}

/// Replaces the stage of a partition's reset, and returns the previous one.
fn set_stage(node: &Node, key: PartitionKey, stage: Option<Reset>) -> Option<Reset> {
    std::mem::replace(&mut node.shard(key).partitions.get_mut(&key)?.standby.reset, stage)
}

/// Suspends a replica before it receives the view with the epoch that it has requested.
pub(crate) fn on_view(context: &mut ShardContext<'_>, view: &View) {
    let Some(replica) = context.shard.partitions.get_mut(&view.key) else { return };
    let Some(Reset::Requested(epoch, last)) = replica.standby.reset else { return };
    if view.epoch <= epoch {
        return;
    }

    // A grant skips one epoch, counts as an unclean election, and returns the leadership to this incarnation.
    let tablet = context.node.tablet();
    let is_reset_epoch = view.epoch == epoch.next().next() && view.last_unclean == view.epoch;
    let is_reelected = view.leader == tablet
        && view.leader_incarnation == context.node.cluster.incarnation
        && view.surrendered == Some(tablet);
    // After a failover, the leader may have accepted writes.
    let is_log_unchanged = replica.core.epoch() == epoch && replica.core.last() == last;
    let is_granted =
        is_reset_epoch && is_reelected && is_log_unchanged && !replica.health.is_suspended();

    replica.standby.reset = Some(if is_granted { Reset::Granted } else { Reset::Canceled });
    if is_granted {
        suspend(context, view.key, Duration::MAX);
    }
}

/// Carries out a reset.
async fn run(
    standby: &Arc<Standby>,
    key: PartitionKey,
    stream: StreamId,
    goal: Goal,
) -> Result<(), RebuildError> {
    let node = &standby.node;
    let failed = |error: SnapshotError| RebuildError::Refused(error.to_string());
    match goal {
        Goal::Save => {
            let save = move |maintenance: &Maintenance| {
                Ok(maintenance.save_divergent_data(key, &PeerLog::default())?)
            };
            standby.maintenance.with_snapshot_lock(save).await.map_err(failed)?;
            with_leader(node, key, |leader, _| leader.replica.standby.fetch.is_saved = true);
            Ok(())
        }
        Goal::Rewind { source } => {
            let decide = |leader: &Leader<'_>| {
                leader.view.on_entries(&leader.log(), leader.replica.store.base(), &source)
            };
            let Grant { common, .. } = request_epoch(node, key, decide).await?;
            standby
                .maintenance
                .with_snapshot_lock(move |maintenance| rewind(maintenance, key, common))
                .await
                .map_err(failed)
        }
        Goal::Copy { endpoint, reaching, source } => {
            let sender = SourceLeader { node, key, stream, endpoint, reaching };
            copy_partition(standby, sender, &source).await
        }
        Goal::Repair { endpoint } => {
            let Some(source) = repair::history_to_copy(node, key, &endpoint).await? else {
                return Ok(());
            };
            let sender = SourceLeader { node, key, stream, endpoint, reaching: source.last() };
            copy_partition(standby, sender, &source).await
        }
    }
}

/// Replaces the partition with the sender's. After a failure, the files are kept if this tablet will try again.
async fn copy_partition(
    standby: &Standby,
    sender: SourceLeader<'_>,
    source: &History,
) -> Result<(), RebuildError> {
    let SourceLeader { node, key, .. } = sender;
    let outcome = replace(standby, sender, source).await;

    let is_still_leader = with_leader(node, key, |_, _| ()).is_some();
    if !is_still_leader && node.transfers.progress(key).is_none() {
        rebuild::remove_incoming_files(node, key)?;
    }
    outcome
}

/// Requests the new epoch, if `decide` still removes entries or installs a snapshot, and waits until it has started.
async fn request_epoch(
    node: &Node,
    key: PartitionKey,
    decide: impl FnOnce(&Leader<'_>) -> Action,
) -> Result<Grant, RebuildError> {
    // The replica's rows may still be needed to seed its child (S6).
    if node.keeps_rows_for_child(key) {
        return Err(RebuildError::Unwanted);
    }

    let request = |leader: &mut Leader<'_>, _: &mut _| {
        let (Action::Rewind(common) | Action::Install(common)) = decide(leader) else {
            return None;
        };

        let epoch = leader.view.epoch;
        let replica = &mut *leader.replica;
        replica.standby.reset = Some(Reset::Requested(epoch, replica.core.last()));
        let epochs = replica.entries.epochs.clone();
        let created_index = replica.store.table().created_index;
        let repair = leader.repair.as_ref().map(|order| order.id);
        Some(Grant { common, unused_epoch: epoch.next(), epochs, created_index, repair })
    };
    let grant = with_leader(node, key, request).flatten().ok_or(RebuildError::Unwanted)?;

    // The next progress report carries the request, and `on_view` records the nameserver's decision.
    let decision = async {
        loop {
            let stage =
                node.shard(key).partitions.get(&key).and_then(|replica| replica.standby.reset);
            match stage {
                Some(Reset::Requested(..)) => sleep(GRANT_POLL_INTERVAL).await,
                Some(Reset::Granted) => return Ok(grant),
                _ => return Err(RebuildError::Unwanted),
            }
        }
    };
    let timed_out =
        |_| RebuildError::Transient("the nameserver has not started a new epoch".into());
    timeout(GRANT_TIMEOUT, decision).await.map_err(timed_out)?
}

/// Saves and truncates the entries after `common`. The caller holds the snapshot lock.
fn rewind(
    maintenance: &Maintenance,
    key: PartitionKey,
    common: Offset,
) -> Result<(), SnapshotError> {
    let node = &maintenance.node;
    let can_truncate = |replica: &LocalReplica| {
        replica.store.base() <= common && !replica.snapshots.forbids_truncation(common)
    };
    if !node.shard(key).partitions.get(&key).is_some_and(can_truncate) {
        return Err(SnapshotError::Aborted("a snapshot has been made of the entries to remove"));
    }

    let last = maintenance.save_divergent_data(key, &PeerLog { common, ..PeerLog::default() })?;
    node.with_shard(key, |context| {
        // The next core continues the write numbers of the suspended one.
        let unsynced = context.shard.unsynced.iter().rfind(|unsynced| unsynced.key == key);
        let write = unsynced.map_or(Write(0), |unsynced| unsynced.write);
        context.work.write(key, Record::Truncate { to: common, write });
        flush(context);

        if context.shard.last(key) != Some(common) {
            return Err(SnapshotError::Aborted("the log has rejected the truncation"));
        }
        tracing::warn!(%key, from = %common.next(), to = %last, "removed entries that the primary lacks; they are in lost+found");
        Ok(())
    })
}

/// Fetches and installs the primary's snapshot. `source` is the history from the reply that offered it.
async fn replace(
    standby: &Standby,
    sender: SourceLeader<'_>,
    source: &History,
) -> Result<(), RebuildError> {
    let SourceLeader { node, key, stream, reaching, .. } = sender;
    let _permit = standby.incoming_copies.acquire().await;
    // Creation indexes are local to a cluster, so the stream ID identifies the table in the names of partial files.
    let transfer = Source { node, key, created: stream.0, sender };

    // The snapshot may be older or newer than the offer, but both histories must agree where they overlap.
    let offered = source.clone();
    let check = move |header: &Header| {
        let history = header.markers.history(stream, header.offset);
        let overlap_end = history.last().min(offered.last());
        let is_offered = header.offset >= reaching
            && history.common_offset(&offered) == overlap_end
            && history.last_marker() == offered.marker_at(overlap_end);
        if is_offered && header.key.pid == key.pid && header.corruption.is_none() {
            return Ok(());
        }
        Err(io::Error::other("the primary's snapshot is not the one that it has offered"))
    };

    let (path, header) = transfer.fetch_snapshot(check).await?;
    let outcome = install(&standby.maintenance, key, &path, header, source).await;
    // The runs stay after a failure, and the next snapshot probably shares most of them.
    fs::remove(node.files.disk(), &path)?;
    outcome
}

/// Requests the new epoch, and replaces the partition with the fetched snapshot at `path`.
async fn install(
    maintenance: &Arc<Maintenance>,
    key: PartitionKey,
    path: &Path,
    header: Header,
    source: &History,
) -> Result<(), RebuildError> {
    let node = &maintenance.node;
    let offset = header.offset;

    let decide = |leader: &Leader<'_>| {
        // The replica must know every index of the snapshot (X12), and the table must have every child (S13).
        let table = leader.replica.store.table();
        let lacks_child = header.splits.iter().any(|split| split.child().0 >= table.partition_num);
        if lacks_child || header.index_count() > table.indexes.len() {
            return Action::Ignore;
        }
        leader.view.on_snapshot(&leader.log(), offset, source)
    };
    let grant = request_epoch(node, key, decide).await?;
    let Grant { common, repair, .. } = grant;

    let local_path = {
        let node = node.clone();
        let fetched_path = path.to_owned();
        blocking(move || localize(&node, key, &fetched_path, grant)).await?
    };

    let is_granted = |replica: &LocalReplica| replica.standby.reset == Some(Reset::Granted);
    let outcome =
        maintenance.install_snapshot(key, local_path.clone(), Some(common), is_granted).await;
    if fs::exists(&local_path) {
        fs::remove(node.files.disk(), &local_path)?;
    }
    outcome.map_err(|refusal| RebuildError::Refused(refusal.text))?;

    if let Some(id) = repair
        && let Some(replica) = node.shard(key).partitions.get_mut(&key)
    {
        replica.standby.repaired = id;
    }
    tracing::info!(%key, %offset, "installed the other cluster's snapshot");
    Ok(())
}

/// Copies a snapshot file with this cluster's IDs and epochs in its header, and returns the copy's path. The entries
/// after the common offset get the unused epoch, so that followers keep exactly the entries that the primary has.
fn localize(
    node: &Node,
    key: PartitionKey,
    fetched_path: &Path,
    grant: Grant,
) -> io::Result<PathBuf> {
    let Grant { common, unused_epoch, mut epochs, created_index, .. } = grant;
    let disk = node.files.disk();
    let id = rand::random();
    let file = SnapshotFile::open(disk, fetched_path)?;
    let path = crate::backup::download_path(node, key, id);

    let offset = file.header().offset;
    epochs.truncate(common);
    if offset > common {
        epochs.push(unused_epoch, common.next());
    }

    let header = |old: Header| Header {
        id,
        key,
        created_index,
        last_epoch: epochs.epoch_at(offset),
        epoch: unused_epoch,
        epochs,
        replay_from: Default::default(),
        uncleans: 0,
        ..old
    };
    let mut contents = file.map().get(0..file.bytes() as usize).unwrap_or_default();
    let outcome = copy(disk, &path, file.body_end(), &mut contents, header);
    outcome.inspect_err(|_| _ = disk.remove_file(&path)).map(|()| path)
}

/// The leader of a partition in the other cluster, from which a snapshot is fetched.
struct SourceLeader<'a> {
    node: &'a Arc<Node>,
    key: PartitionKey,
    stream: StreamId,
    endpoint: String,
    reaching: Offset,
}

impl Sender for SourceLeader<'_> {
    async fn request(&self, file: FileRequest) -> Result<Chunks, RebuildError> {
        let Self { node, key, stream, ref endpoint, reaching } = *self;
        let FileRequest { snapshot_id, run_id, offset, history } = file;
        let request = pb::CopyRequest {
            caller: node.cluster.standby.caller(node.level()),
            stream: stream.0,
            pid: key.pid.0,
            reaching: reaching.0,
            snapshot_id,
            offset,
            run_id,
            history,
        };

        let mut client =
            connect(node, endpoint).map_err(|error| RebuildError::Refused(error.to_string()))?;
        let chunks = client.copy(request).await?.into_inner();
        Ok(Box::pin(chunks.map(|chunk| decompress(&chunk?.compressed))))
    }

    fn is_wanted(&self) -> bool {
        let source = self.node.cluster.standby.source_of(self.stream, self.key.pid);
        source.as_ref() == Some(&self.endpoint)
            && with_leader(self.node, self.key, |leader, _| leader.stream) == Some(self.stream)
    }
}
