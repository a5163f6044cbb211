//! Finds and caches the *mask* of a run for a key space: the set of the rows whose keys belong to it.
//!
//! One mask serves the seed of a child, the split entry of its parent, and every replay of that entry.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use stela_runs::{DeadRows, DiskAccess, Run, RunError};
use stela_types::split::KeySpace;

/// The number of masks that a run keeps. A flush may replay one split while the next ones are prepared.
const MAX_CACHED_MASKS: usize = 3;

/// A mask, or the corruption that the walk has found. A step that must not read the run can report the latter too.
pub(crate) type MaskResult = Result<Arc<DeadRows>, RunError>;

/// The latest masks of one run, newest first.
#[derive(Default)]
pub(super) struct Masks(Mutex<VecDeque<(KeySpace, MaskResult)>>);

impl Masks {
    pub(super) fn get(&self, key_space: KeySpace) -> Option<MaskResult> {
        let masks = self.0.lock();
        masks.iter().find(|(cached, _)| *cached == key_space).map(|(_, mask)| mask.clone())
    }

    pub(super) fn get_or_compute(&self, run: &Run, key_space: KeySpace) -> MaskResult {
        if let Some(mask) = self.get(key_space) {
            return mask;
        }

        // Callers of `get` hold the shard lock, so they must not wait for the walk.
        let mask = compute(run, key_space);

        let mut masks = self.0.lock();
        masks.retain(|(cached, _)| *cached != key_space);
        masks.push_front((key_space, mask.clone()));
        masks.truncate(MAX_CACHED_MASKS);
        mask
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let masks = self.0.lock();
        masks.iter().filter_map(|(_, mask)| mask.as_ref().ok()).map(|mask| mask.heap_bytes()).sum()
    }
}

/// Walks over all keys of a run, without decoding any value.
fn compute(run: &Run, key_space: KeySpace) -> MaskResult {
    let mut reader = run.reader(DiskAccess::Wait);
    let mut mask = DeadRows::default();

    let mut next = reader.seek(0, &[])?;
    while let Some(entry) = next {
        if key_space.contains(entry.key) {
            mask.insert(entry.rows.clone());
        }
        next = reader.next_key(&entry)?;
    }
    Ok(Arc::new(mask))
}
