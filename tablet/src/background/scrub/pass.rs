//! The position of a scrub pass, and the amount of data after it.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use stela_common::log::Position;
use stela_engine::snapshot::checksummed_file::CHECKSUM_CHUNK_BYTES;
use stela_engine::snapshot::{CHUNKS_PER_READ, MappedFile};
use stela_types::ids::{Offset, PartitionKey};

use super::STEP_BYTES;
use crate::node::Node;
use crate::replica::LocalReplica;

/// The ID by which a pass refers to a replica's snapshot file, which it reads after the runs.
const SNAPSHOT_FILE_ID: u64 = u64::MAX;

/// The progress of one pass over all data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ScrubPass {
    /// The cluster time at which the pass began, in milliseconds.
    began_at: u64,
    pub(super) next: Cursor,
    /// The number of bytes that have been verified.
    pub(super) bytes: u64,
    /// The number of corrupt records and files that have been found.
    pub(super) corrupt: u64,
}

/// The data that a pass verifies next. Replicas are visited in the order of their keys, and runs in that of their IDs.
/// A pass may miss files that are written meanwhile, but those are read back from disk before they are used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Cursor {
    /// The log from `next` up to `end`, which is where it ended when the pass began.
    Log { next: Position, end: Position },
    /// The first replica with at least this key.
    Replica(PartitionKey),
    /// A chunk of a replica's file, or the start of the next file if that one is gone.
    File { key: PartitionKey, id: u64, chunk: usize },
    /// The entries of a replica from `next` to `last`.
    Entries { key: PartitionKey, next: Offset, last: Offset },
    /// The identity, the fences and the table definitions.
    StateFiles,
    /// Nothing remains.
    Finished,
}

impl Cursor {
    /// Returns the cursor of the replica that follows `key`.
    pub(super) fn after_replica(key: PartitionKey) -> Self {
        match (key.pid.0.checked_add(1), key.tid.0.checked_add(1)) {
            (Some(pid), _) => Self::Replica(PartitionKey::new(key.tid.0, pid)),
            (None, Some(tid)) => Self::Replica(PartitionKey::new(tid, 0)),
            (None, None) => Self::StateFiles,
        }
    }
}

/// Iterates over the files of a replica's active snapshot, with their IDs.
pub(super) fn files_of(replica: &LocalReplica) -> impl Iterator<Item = (u64, &Arc<MappedFile>)> {
    replica.store.snapshot().into_iter().flat_map(|snapshot| {
        let runs = snapshot.run_files().map(|run| (run.id(), run.file()));
        runs.chain([(SNAPSHOT_FILE_ID, snapshot.file())])
    })
}

impl ScrubPass {
    pub(super) fn begin(node: &Node) -> Self {
        let next = Cursor::Log { next: node.log.start(), end: node.log.synced() };
        Self { began_at: node.time.now(), next, bytes: 0, corrupt: 0 }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.next == Cursor::Finished
    }

    /// Returns the rest of the period. Time by which the clock has been set back counts as elapsed, so that it cannot
    /// delay the pass indefinitely.
    pub(super) fn time_left(&self, node: &Node) -> Duration {
        let elapsed = Duration::from_millis(node.time.now().abs_diff(self.began_at));
        node.config.scrub.saturating_sub(elapsed)
    }

    /// Estimates the number of steps until the pass is finished.
    pub(super) fn remaining_steps(&self, node: &Node) -> u64 {
        let steps_for = |bytes: u64| bytes / STEP_BYTES as u64 + 1;

        let mut steps = 1;
        let (first_key, first_id, first_chunk) = match self.next {
            Cursor::Log { next, end } => {
                steps += steps_for(end.0.saturating_sub(next.max(node.log.start()).0));
                (PartitionKey::default(), 0, 0)
            }
            Cursor::Replica(key) => (key, 0, 0),
            Cursor::File { key, id, chunk } => (key, id, chunk),
            Cursor::Entries { key, .. } => (key, SNAPSHOT_FILE_ID, usize::MAX),
            Cursor::StateFiles => return 1,
            Cursor::Finished => return 0,
        };

        for shard in node.shards() {
            for (key, replica) in shard.partitions.range(first_key..) {
                for (id, file) in files_of(replica) {
                    let verified_chunks = match (*key, id).cmp(&(first_key, first_id)) {
                        Ordering::Less => usize::MAX,
                        Ordering::Equal => first_chunk,
                        Ordering::Greater => 0,
                    };
                    let chunks = file.map().len().div_ceil(CHECKSUM_CHUNK_BYTES);
                    steps +=
                        chunks.saturating_sub(verified_chunks).div_ceil(CHUNKS_PER_READ) as u64;
                }
                steps += steps_for(replica.store.bytes_since_snapshot());
            }
        }
        steps
    }
}
