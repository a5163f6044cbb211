//! Removes the keys that a split gives to another partition.
//!
//! Their rows become ordinary dead rows of the runs, so that no read, count or merge needs a filter.

use std::io;
use std::sync::Arc;

use stela_runs::{DeadRows, DiskAccess};
use stela_types::split::KeySpace;

use super::expire::BUCKETS_PER_STEP;
use crate::entry::SplitEntry;
use crate::rows::error::{PendingRead, ReadError};
use crate::snapshot::{IndexRuns, RunFile};
use crate::store::Store;
use crate::store::progress::EntryProgress;

/// Returns the rows of a run whose keys belong to a key space.
pub(crate) fn mask_of(
    file: &Arc<RunFile>,
    key_space: KeySpace,
    access: DiskAccess,
) -> Result<Arc<DeadRows>, ReadError> {
    let missing = || ReadError::NotResident(Box::new(PendingRead::Mask(file.clone(), key_space)));
    let mask = match access {
        DiskAccess::Wait => file.mask(key_space),
        DiskAccess::NoWait => file.cached_mask(key_space).ok_or_else(missing)?,
    };
    mask.map_err(|error| ReadError::in_run(file, error))
}

impl Store {
    /// Applies the next step of a split entry. Returns whether the entry is complete.
    pub(crate) fn remove_child(
        &mut self,
        access: DiskAccess,
        split: SplitEntry,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        if self.splits.iter().any(|applied| applied.parent == split.parent) {
            return Ok(true);
        }

        // Each step works on one index, and the first step for an index also handles its runs.
        let child = split.parent.child_half();
        let index = progress.items;
        if index < self.memtables.len() {
            if progress.next_hash.is_none() {
                self.mask_runs(index, child, access, DeadRows::giving_away)?;
            }

            let from = progress.next_hash.unwrap_or(0);
            let is_kept = |key: &[u8]| !child.contains(key);
            progress.next_hash = self.memtables[index].retain_keys(from, BUCKETS_PER_STEP, is_kept);
            if progress.next_hash.is_none() {
                progress.finish_item();
            }
        }

        let is_complete = progress.items >= self.memtables.len();
        if is_complete {
            self.splits.push(split);
        }
        Ok(is_complete)
    }

    /// Removes all keys outside `key_space`, which makes this the store of that partition. The store must not be live,
    /// because this may read the keys of all runs.
    ///
    /// # Errors
    /// Fails if rows cannot be [read](ReadError::is_cause_of).
    pub fn narrow(&mut self, key_space: KeySpace) -> io::Result<()> {
        for index in 0..self.memtables.len() {
            self.mask_runs(index, key_space, DiskAccess::Wait, DeadRows::keeping_only)?;
            self.memtables[index].retain_keys(0, usize::MAX, |key| key_space.contains(key));
        }

        self.splits.retain(|split| split.parent.pid == key_space.pid);
        self.account_for_removals();
        Ok(())
    }

    /// Combines the dead rows of each run of an index with its mask for `key_space`. A failure changes nothing.
    fn mask_runs(
        &mut self,
        index: usize,
        key_space: KeySpace,
        access: DiskAccess,
        combine: fn(&DeadRows, &DeadRows, u64) -> DeadRows,
    ) -> Result<(), ReadError> {
        let previous = &self.runs[index];
        let mut layers = previous.layers().to_vec();
        let mut masked_layers = Vec::new();
        for layer in layers.iter_mut().filter(|layer| layer.live_rows() > 0) {
            let mask = mask_of(&layer.file, key_space, access)?;
            masked_layers.push((layer, mask));
        }

        // The other partition does not keep a run in which it has no rows, so such a run does not become shared.
        for (layer, mask) in masked_layers {
            let dead = combine(&layer.dead, &mask, layer.run().rows());
            if dead.len() > layer.dead.len() {
                layer.dead = Arc::new(dead);
            }
        }

        // The number of keys is an estimate until the next flush.
        let mut runs = IndexRuns::new(layers, 0);
        if runs.rows() < previous.rows() {
            let kept_share = runs.rows() as f64 / previous.rows() as f64;
            runs.keys = ((previous.keys as f64 * kept_share).ceil() as u64).min(runs.rows());
            self.runs[index] = runs;
            self.expiry[index].has_stale_key_count = true;
        }
        Ok(())
    }
}
