//! The runs of one index, and their dead rows.

use std::sync::Arc;

use stela_runs::{DeadRows, Run};

use super::RunFile;

/// A run and the rows that have been removed from it.
#[derive(Clone, Debug)]
pub struct Layer {
    /// The run.
    pub file: Arc<RunFile>,
    /// The removed rows. A change copies them if a reader or a snapshot shares them.
    pub dead: Arc<DeadRows>,
}

impl Layer {
    /// Creates a layer without dead rows.
    #[must_use]
    pub fn new(file: RunFile) -> Self {
        Self { file: Arc::new(file), dead: Arc::default() }
    }

    /// Returns the run.
    #[inline]
    #[must_use]
    pub fn run(&self) -> &Run {
        self.file.run()
    }

    /// Returns the number of rows that are not dead.
    #[must_use]
    pub fn live_rows(&self) -> u64 {
        self.run().rows() - self.dead.len()
    }

    /// Estimates the bytes of the run that count towards other partitions, with which a split has shared it.
    pub(crate) fn foreign_bytes(&self) -> u64 {
        if !self.dead.is_shared() {
            return 0;
        }
        (self.file.file().bytes() as f64 * self.dead_share()) as u64
    }

    /// Returns whether a row of the run is dead.
    #[must_use]
    pub fn is_dead(&self, row: u64) -> bool {
        self.dead.count_live(row..row + 1) == 0
    }

    /// Returns the share of the rows that are dead, or their share of the bytes if a sample shows that it is far
    /// higher.
    #[must_use]
    pub fn dead_share(&self) -> f64 {
        let share = self.dead.len() as f64 / self.run().rows().max(1) as f64;
        match self.file.time_sample() {
            Some(sample) if !self.dead.is_empty() => {
                sample.weighted(share, |row, _| self.is_dead(row))
            }
            _ => share,
        }
    }
}

/// The runs of an index, newest first. Each covers a later range of log offsets than the next. Cloning is cheap, and a
/// clone does not see later changes.
#[derive(Clone, Debug, Default)]
pub struct IndexRuns {
    layers: Option<Arc<Vec<Layer>>>,
    /// The number of keys that have a live row in any run.
    pub keys: u64,
}

impl IndexRuns {
    /// Creates the list of runs.
    #[must_use]
    pub fn new(layers: Vec<Layer>, keys: u64) -> Self {
        Self { layers: (!layers.is_empty()).then(|| Arc::new(layers)), keys }
    }

    /// Returns the runs, newest first.
    #[inline]
    #[must_use]
    pub fn layers(&self) -> &[Layer] {
        self.layers.as_deref().map_or(&[], Vec::as_slice)
    }

    /// Returns whether there are no runs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.layers.is_none()
    }

    /// Returns the number of live rows.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.layers().iter().map(Layer::live_rows).sum()
    }

    /// Estimates the uncompressed size of the live rows, assuming that dead rows have the average size.
    #[must_use]
    pub fn row_bytes(&self) -> u64 {
        let live = |layer: &Layer| layer.run().row_bytes() as f64 * (1.0 - layer.dead_share());
        self.layers().iter().map(live).sum::<f64>() as u64
    }

    /// Returns the heap usage in bytes.
    #[must_use]
    pub(crate) fn heap_bytes(&self) -> usize {
        let heap_bytes = |layer: &Layer| layer.file.heap_bytes() + layer.dead.heap_bytes();
        self.layers().iter().map(heap_bytes).sum()
    }

    /// Returns whether this is an unchanged clone of `other`.
    #[must_use]
    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        self.layers.as_ref().map(Arc::as_ptr) == other.layers.as_ref().map(Arc::as_ptr)
    }

    /// Marks rows of the run at `layer` as dead.
    pub fn remove(&mut self, layer: usize, rows: std::ops::Range<u64>) {
        if let Some(layers) = &mut self.layers {
            Arc::make_mut(&mut Arc::make_mut(layers)[layer].dead).insert(rows);
        }
    }
}
