//! Builds the *seed* of a child partition: its first snapshot, which shares the runs of its parent (S5).
//!
//! Once the runs are [prepared](prepare_runs), a seed costs a flush of the child's half of the memtables, and at most
//! one bit for each row of the runs.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use stela_runs::DiskAccess;
use stela_storage::fs::Disk;
use stela_storage::log::Log;
use stela_types::ids::{Offset, PartitionKey};
use stela_types::level::Level;
use stela_types::split::KeySpace;

use crate::snapshot::manifest::Manifest;
use crate::snapshot::skipped_puts::SkippedPuts;
use crate::snapshot::{Header, IndexRuns, RunFile, new_run_id};
use crate::store::Store;
use crate::write::split::mask_of;

/// The inputs of a seed, apart from the rows.
pub struct SeedPlan<'a> {
    /// The disk to which the runs are written.
    pub disk: &'a Disk,
    /// The active format level.
    pub level: Level,
    /// The keys of the child.
    pub key_space: KeySpace,
    /// The last entry of the seed, which must not be 0. The parent's store may have applied only markers after it.
    pub base: Offset,
    /// The state of the parent that its store lacks, such as the epochs and request IDs, at `base` or later.
    pub parent: Header,
    /// Maps the ID of a run to its path in the child's directory, which must exist.
    pub run_path: &'a dyn Fn(u64) -> PathBuf,
}

/// The content of a child's first [manifest](crate::snapshot::manifest::stage).
pub struct Seed {
    /// The header.
    pub header: Header,
    /// The runs of each index. Their content is durable, but their names are not yet.
    pub runs: Vec<IndexRuns>,
}

/// Finds the rows of `child` in these runs, which remember them. This reads all keys, so no lock may be held.
///
/// # Errors
/// Fails if rows cannot be [read](crate::rows::error::ReadError::is_cause_of).
pub fn prepare_runs(runs: &[Arc<RunFile>], child: KeySpace) -> io::Result<()> {
    for run in runs {
        mask_of(run, child, DiskAccess::Wait)?;
    }
    Ok(())
}

impl Store {
    /// Turns a separate store of the parent into the seed of a child.
    ///
    /// # Errors
    /// Fails on an I/O error, or if rows cannot be [read](crate::rows::error::ReadError::is_cause_of). The caller must
    /// then remove the files.
    pub fn into_seed(mut self, log: &Log, plan: SeedPlan<'_>) -> io::Result<Seed> {
        self.narrow(plan.key_space)?;
        self.trim_memtable_keys(&|| false)?;

        let mut runs = self.flush(log, plan.level, 0, &mut |fill| {
            let id = new_run_id();
            RunFile::write(plan.disk, &(plan.run_path)(id), id, &|_| Ok(()), fill)
        })?;
        for index in &mut runs {
            *index = link_runs(index, &plan)?;
        }
        Ok(Seed { header: self.seed_header(plan), runs })
    }

    /// Returns the header of the child, which has nothing of the entries after the base.
    fn seed_header(&self, plan: SeedPlan<'_>) -> Header {
        let SeedPlan { key_space, base, parent, .. } = plan;
        let mut skipped_puts = match parent.manifest {
            Some(manifest) => manifest.skipped_puts,
            None => SkippedPuts::after(base),
        };
        skipped_puts.truncate(base);

        let mut markers = self.markers.clone();
        markers.truncate(base);
        let mut epochs = parent.epochs;
        epochs.truncate(base);
        let last_epoch = epochs.epoch_at(base);

        Header {
            id: rand::random(),
            key: PartitionKey { pid: key_space.pid, ..parent.key },
            created_index: parent.created_index,
            offset: base,
            last_epoch,
            epoch: last_epoch,
            epochs,
            dedup: parent.dedup.rewound_to(base),
            replay_from: parent.replay_from,
            uncleans: parent.uncleans,
            manifest: Some(Manifest { skipped_puts, ..Manifest::default() }),
            markers,
            expiry: self.expiry_to_save(),
            splits: self.splits.clone(),
            ..Header::default()
        }
    }
}

/// Returns the runs of an index under their paths in the child's directory.
fn link_runs(runs: &IndexRuns, plan: &SeedPlan<'_>) -> io::Result<IndexRuns> {
    let mut layers = runs.layers().to_vec();
    for layer in &mut layers {
        let path = (plan.run_path)(layer.file.id());
        if layer.file.file().path() != path {
            layer.file = Arc::new(layer.file.link(plan.disk, &path)?);
        }
    }
    Ok(IndexRuns::new(layers, runs.keys))
}
