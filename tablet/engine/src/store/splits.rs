//! The split entries that a store has applied, which determine its key space.

use std::sync::Arc;

use stela_types::ids::{Offset, PartitionId};
use stela_types::split::KeySpace;

use super::Store;
use crate::entry::SplitEntry;
use crate::snapshot::{IndexRuns, Layer, RunFile};

impl Store {
    /// Returns the applied split entries in log order, including those in the snapshot.
    #[must_use]
    pub fn splits(&self) -> &[SplitEntry] {
        &self.splits
    }

    /// Returns the keys that this store of the partition `pid` has.
    #[must_use]
    pub fn key_space(&self, pid: PartitionId) -> KeySpace {
        self.key_space_at(pid, Offset(u64::MAX))
    }

    /// Returns the keys that the store had after the entry at `offset`. Before its first split, and thus also at the
    /// offsets that it has inherited, these are the keys with which the partition began.
    #[must_use]
    pub fn key_space_at(&self, pid: PartitionId, offset: Offset) -> KeySpace {
        match self.splits.iter().rfind(|split| split.parent.pid == pid && split.offset <= offset) {
            Some(split) => split.parent.kept_half(),
            None => self.table.partitioning().first_key_space(pid),
        }
    }

    /// Returns whether a split entry has been applied since the snapshot, which then still has the child's rows.
    #[must_use]
    pub fn has_unflushed_split(&self) -> bool {
        let flushed = self.snapshot.as_ref().map_or(0, |snapshot| snapshot.header().splits.len());
        self.splits.len() > flushed
    }

    /// Returns the runs that must be [prepared](crate::seed::prepare_runs), so that neither the seed of `child` nor its
    /// split entry has to read them (S2).
    #[must_use]
    pub fn unprepared_runs(&self, child: KeySpace) -> Vec<Arc<RunFile>> {
        let is_unprepared = |layer: &&Layer| {
            layer.live_rows() > 0 && !matches!(layer.file.cached_mask(child), Some(Ok(_)))
        };
        let layers = self.runs.iter().flat_map(IndexRuns::layers);
        layers.filter(is_unprepared).map(|layer| layer.file.clone()).collect()
    }

    /// Returns whether a run still has the rows of another partition, each of which takes index memory.
    #[must_use]
    pub fn has_shared_runs(&self) -> bool {
        self.runs.iter().flat_map(|runs| runs.layers()).any(|layer| layer.dead.is_shared())
    }
}
