//! The position of a scrub pass, and the amount of data after it.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use stela_engine::snapshot::checksummed_file::CHECKSUM_CHUNK_BYTES;
use stela_engine::snapshot::{CHUNKS_PER_READ, MappedFile};
use stela_types::ids::PartitionKey;

use super::STEP_BYTES;
use crate::directory::scrub_pass::{Cursor, ScrubPass};
use crate::node::Node;
use crate::replica::LocalReplica;

/// The ID by which a pass refers to a replica's snapshot file, which it reads after the runs.
const SNAPSHOT_FILE_ID: u64 = u64::MAX;
/// The number of verified chunks that stands for an entire file, whatever its size.
const ALL_CHUNKS: usize = usize::MAX;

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

        // The state files take one step.
        let mut steps = 1;
        let (first_key, first_id, first_chunk) = match self.next {
            Cursor::Log { next, end } => {
                steps += steps_for(end.0.saturating_sub(next.max(node.log.start()).0));
                (PartitionKey::default(), 0, 0)
            }
            Cursor::Replica(key) => (key, 0, 0),
            Cursor::File { key, id, chunk } => (key, id, chunk),
            Cursor::Entries { key, .. } => (key, SNAPSHOT_FILE_ID, ALL_CHUNKS),
            Cursor::StateFiles => return 1,
            Cursor::Finished => return 0,
        };

        // The pass visits files in the order of their partitions and IDs.
        for shard in node.shards() {
            for (key, replica) in shard.partitions.range(first_key..) {
                for (id, file) in files_of(replica) {
                    let verified_chunks = match (*key, id).cmp(&(first_key, first_id)) {
                        Ordering::Less => ALL_CHUNKS,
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
