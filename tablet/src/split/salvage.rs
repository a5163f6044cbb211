//! Saves a parent in `lost+found` before it repeats a split whose child is not on this tablet.
//!
//! This happens when a stale disk from before the split is elected. If the disks of the child's tablets are stale too,
//! the parent has the only copy of the child's rows, which the split entry would remove.

use std::sync::Arc;
use std::time::Duration;

use stela_types::ids::{Epoch, PartitionKey};
use stela_types::split::KeySpace;

use crate::background::Maintenance;
use crate::background::lost_found::{PeerLog, lacks_hard_links};
use crate::background::snapshot::SnapshotError;
use crate::node::Node;

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A leader that appends nothing until its rows are secured.
#[derive(Clone, Copy)]
pub(super) struct StaleParent {
    pub(super) key: PartitionKey,
    pub(super) epoch: Epoch,
    /// The keys that it still has.
    pub(super) key_space: KeySpace,
}

/// Saves the parents that need it, and lets them split. After a failure, it returns only when a retry is due.
pub(super) async fn secure_rows(maintenance: Arc<Maintenance>, parents: Vec<StaleParent>) {
    let node = &maintenance.node;
    let mut has_failed = false;
    for parent in parents {
        let key = parent.key;
        if has_remote_child(node, parent)
            && let Err(error) = save(&maintenance, key).await
        {
            tracing::error!(%key, %error, "cannot save the rows of a repeated split in lost+found; will retry");
            has_failed = true;
        } else if let Some(replica) = node.shard(key).partitions.get_mut(&key) {
            replica.child_rows_saved_in = parent.epoch;
        }
    }

    if has_failed {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns whether any child that the parent has yet to split off is not assigned to this tablet.
fn has_remote_child(node: &Node, parent: StaleParent) -> bool {
    let control = node.control();
    let Some(hosted) = control.tables.get(&parent.key.tid) else { return false };
    let partitioning = hosted.table.partitioning();
    partitioning.partitions_within(parent.key_space).any(|pid| {
        partitioning.parent_of(pid) == Some(parent.key.pid) && !hosted.pids.contains(&pid)
    })
}

async fn save(maintenance: &Arc<Maintenance>, key: PartitionKey) -> Result<(), SnapshotError> {
    let save_all = move |maintenance: &Maintenance| match maintenance
        .save_divergent_data(key, &PeerLog::default())
    {
        // A retry could never succeed, and the operator has accepted a loss with the election.
        Err(error) if lacks_hard_links(&error) => {
            tracing::error!(%key, %error, "cannot link into lost+found; the rows of a repeated split are not saved");
            Ok(())
        }
        outcome => outcome.map(drop).map_err(SnapshotError::Disk),
    };
    maintenance.with_snapshot_lock(save_all).await
}
