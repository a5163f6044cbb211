//! Opens the log and the snapshots, and recovers the replicas from them.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use stela_common::fs::Disk;
use stela_common::log::{self, Log};
use stela_engine::recovery::loading::{PendingLoad, in_parallel};
use stela_engine::recovery::log_scan::{self, RecoveredReplica};
use stela_engine::snapshot::files::{self as snapshots, FoundSnapshots};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::level::Level;
use stela_types::schema::Table;
use tokio_util::sync::CancellationToken;

use super::Parts;
use super::error::StartError;
use crate::config::Config;
use crate::directory::files::{Fences, Files};
use crate::directory::level::DirectoryLevel;
use crate::nameserver::heartbeat;
use crate::node::{Control, Membership, Node};

/// The first format level at which a tablet records where its log ended (R14).
const LOG_END_FENCE_LEVEL: Level = Level(3);
/// The exit code after a failed sync of the log, which is `EX_IOERR` in `sysexits.h`.
const IO_ERROR_EXIT_CODE: i32 = 74;

/// Opens the tablet in a directory. Returns the replicas that are still to be loaded.
pub(crate) fn open(
    config: Config,
    disk: Disk,
    files: Files,
    stop: CancellationToken,
) -> Result<(Parts, Vec<PendingLoad>), StartError> {
    let directory_error = |error: io::Error| StartError::directory(&config, error);
    let (log, recovery) = open_log(&config, disk, &files)?;

    let snapshots = open_snapshots(&files).map_err(directory_error)?;
    let tables = files.tables().map_err(directory_error)?;
    if let Err(error) = files.remove_index_checkpoint() {
        tracing::warn!(%error, "cannot remove the index checkpoint of an earlier version");
    }
    let recovered = log_scan::replay(&log, &recovery, &snapshots);

    let level = DirectoryLevel::from_files(&files).map_err(directory_error)?;
    let fences = record_start(&files, &recovery, level.level()).map_err(directory_error)?;

    config.guard.set_cluster_id(&fences.cluster_id);
    let control = Control::new(tables, fences);
    let cluster = Membership::new(heartbeat::generate_incarnation(), level);
    let parts = Parts::new(Node::new(config.clone(), files, log, stop, cluster, control));
    let pending = add_replicas(&parts.node, recovered);

    if let Err(error) = parts.maintenance.remove_unfinished_merges() {
        tracing::warn!(%error, "cannot remove the output of an interrupted merge");
    }
    // Intact replicas do not need the extra snapshots that a crash left behind.
    for key in parts.node.keys() {
        parts.node.remove_obsolete_snapshots(key);
    }
    Ok((parts, pending))
}

/// Closes the log, which marks the shutdown as clean.
pub(crate) fn close(node: &Node) {
    if let Err(error) = node.log.close() {
        tracing::error!(%error, "the log was not closed cleanly");
    }
}

/// Opens the log, and reports its corrupt parts.
fn open_log(
    config: &Config,
    disk: Disk,
    files: &Files,
) -> Result<(Log, log::Recovery), StartError> {
    let options = log::Options { segment_bytes: config.segment_bytes, ..Default::default() };
    let (log, recovery) = Log::open(disk, &files.log_dir(), options, |error| {
        // After a failed sync, the page cache may differ from the disk, so nothing may be acknowledged any more.
        tracing::error!(%error, "a sync of the log failed; the tablet exits");
        stela_common::logging::flush();
        std::process::exit(IO_ERROR_EXIT_CODE);
    })?;

    for corruption in &recovery.corruption {
        tracing::error!(
            path = %corruption.path.display(),
            at = %corruption.at,
            bytes = corruption.bytes,
            reason = %corruption.reason,
            partitions = ?corruption.suspects,
            "the log is corrupt"
        );
    }
    Ok((log, recovery))
}

/// Opens the snapshots of all partitions and verifies every checksum.
fn open_snapshots(files: &Files) -> io::Result<BTreeMap<PartitionKey, FoundSnapshots>> {
    let listed = snapshots::list(&files.snapshots())?.into_iter().collect();
    let open = |(key, paths): (PartitionKey, Vec<PathBuf>)| {
        (key, FoundSnapshots::open(files.disk(), key, &paths))
    };
    Ok(in_parallel(listed, open).into_iter().collect())
}

/// Durably records in the fences how and where the log had ended before this start (R14), and returns them.
fn record_start(files: &Files, recovery: &log::Recovery, level: Level) -> io::Result<Fences> {
    let stored = files.fences()?;
    let mut fences = stored.clone();
    fences.unclean |= !recovery.clean;
    if fences.log_end.is_start() && level >= LOG_END_FENCE_LEVEL {
        fences.log_end = recovery.end;
    }

    if fences != stored {
        files.set_fences(&fences)?;
    }
    Ok(fences)
}

/// Returns whether a partition is a child that has left no trace in the log. A table record lists a child before it is
/// seeded, so its replica is created only when its view arrives (S5).
fn may_need_seed(table: &Table, key: PartitionKey, replica: &RecoveredReplica) -> bool {
    let is_child = table.split.is_some_and(|counts| key.pid.0 >= counts.initial);
    is_child && replica.epoch == Epoch(0) && replica.last == Offset(0) && replica.damage.is_none()
}

/// Adds a replica for each partition in the table records. Returns those that are still to be loaded.
fn add_replicas(
    node: &Arc<Node>,
    mut recovered: BTreeMap<PartitionKey, RecoveredReplica>,
) -> Vec<PendingLoad> {
    let hosted_tables: Vec<_> = node.control().tables.values().cloned().collect();
    let mut pending = Vec::new();
    for hosted in hosted_tables {
        let table = Arc::new(hosted.table);
        for pid in hosted.pids {
            let key = PartitionKey { tid: table.tid, pid };
            let replica = recovered.remove(&key).unwrap_or_default();
            if may_need_seed(&table, key, &replica) {
                continue;
            }
            pending.extend(node.add_replica(&mut node.shard(key), key, table.clone(), replica));
        }
    }

    // The remaining data belongs to no table record.
    for (key, orphan) in recovered.into_iter().filter(|(_, replica)| !replica.purged) {
        tracing::warn!(%key, "found a replica of an unknown partition; it is kept and not served");
        node.shard(key).orphans.insert(key, orphan);
    }
    pending
}
