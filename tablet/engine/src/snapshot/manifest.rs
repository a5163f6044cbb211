//! Manifests: snapshots that list runs instead of containing rows.
//!
//! The header of a manifest has a [`Manifest`]. Its body is the [dead rows](DeadRows) of each run, back to back.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stela_runs::DeadRows;
use stela_storage::fs::{Disk, SyncReason};

use super::checksummed_file::{self, span};
use super::skipped_puts::SkippedPuts;
use super::{Header, IndexRuns, KIND, Layer, MANIFEST, RunFile, SnapshotFile, files};

/// The limit on the runs of an index. Backpressure keeps their number far lower.
pub const MAX_RUNS: usize = 1 << 16;

/// The part of a [`Header`] that only a manifest has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// A counter that orders manifests with the same offset, such as those before and after a merge.
    pub sequence: u64,
    /// The runs of each index, in the table's order.
    pub indexes: Vec<ManifestIndex>,
    /// The outcomes of conditional puts that are still in the log, which a watch needs.
    pub skipped_puts: SkippedPuts,
}

/// The runs of one index.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ManifestIndex {
    /// The number of keys that have a live row.
    pub keys: u64,
    /// The runs, newest first.
    pub runs: Vec<ManifestRun>,
}

/// A reference to a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ManifestRun {
    /// The ID of the run.
    pub id: u64,
    /// The length of its file.
    pub bytes: u64,
    /// The start and the end of its dead rows in the manifest's file.
    pub dead: (u64, u64),
}

impl Manifest {
    /// Iterates over the runs of all indexes.
    pub fn runs(&self) -> impl Iterator<Item = &ManifestRun> {
        self.indexes.iter().flat_map(|index| &index.runs)
    }
}

/// Makes the names of the runs durable, writes their manifest under the temporary name of `path`, and verifies it.
/// [`SnapshotFile::publish`] then activates it. No index may have more than [`MAX_RUNS`] runs.
///
/// # Errors
/// Fails on an I/O error, or if the file does not read back as it was written.
pub fn stage(
    disk: &Disk,
    path: &Path,
    header: &Header,
    runs: &[IndexRuns],
) -> io::Result<SnapshotFile> {
    debug_assert!(
        runs.iter().all(|runs| runs.layers().len() <= MAX_RUNS),
        "a manifest with too many runs could not be opened"
    );

    disk.sync_dir(path.parent().unwrap_or(path), SyncReason::Replace)?;
    write(disk, &files::temp_path_for(path), header.clone(), runs)?;
    SnapshotFile::open_staged(disk, path, header)
}

/// Writes a manifest of these runs to a new file, and syncs it.
///
/// # Errors
/// Fails on an I/O error.
pub fn write(disk: &Disk, path: &Path, header: Header, runs: &[IndexRuns]) -> io::Result<()> {
    let mut file = checksummed_file::Writer::create(disk, path, KIND.magic, MANIFEST)?;
    let mut manifest = Manifest { indexes: Vec::new(), ..header.manifest.unwrap_or_default() };

    // The dead rows form the body, and the header records where those of each run are.
    for index in runs {
        let mut listed = Vec::new();
        for Layer { file: run, dead } in index.layers() {
            let start = file.position();
            file.extend(&dead.encode());
            file.flush_if_full()?;
            let id = run.id();
            let bytes = run.file().bytes();
            listed.push(ManifestRun { id, bytes, dead: (start, file.position()) });
        }

        // The number of keys can be an estimate.
        let keys = index.keys.min(index.rows());
        manifest.indexes.push(ManifestIndex { keys, runs: listed });
    }

    let values_end = file.position();
    let manifest = Some(manifest);
    file.finish(&Header { values_end, indexes: Vec::new(), manifest, ..header })
}

impl SnapshotFile {
    /// Opens the runs that the manifest lists, if this is one. `path_of` maps the ID of a run to its file.
    ///
    /// # Errors
    /// Fails if a run is missing, corrupt, or does not match the manifest.
    pub fn open_runs(
        &self,
        disk: &Disk,
        path_of: impl Fn(u64) -> PathBuf,
    ) -> io::Result<Vec<IndexRuns>> {
        let Some(manifest) = &self.header().manifest else { return Ok(Vec::new()) };

        let mut by_index = Vec::new();
        for index in &manifest.indexes {
            if index.runs.len() > MAX_RUNS {
                return Err(self.invalid("an index has too many runs"));
            }

            let mut layers = Vec::new();
            for listed in &index.runs {
                layers.push(self.open_layer(disk, &path_of(listed.id), listed)?);
            }

            let runs = IndexRuns::new(layers, index.keys);
            if runs.keys > runs.rows() {
                return Err(self.invalid("an index has more keys than rows"));
            }
            by_index.push(runs);
        }
        Ok(by_index)
    }

    /// Opens one listed run, and decodes its dead rows from the manifest's body.
    fn open_layer(&self, disk: &Disk, path: &Path, listed: &ManifestRun) -> io::Result<Layer> {
        let file = RunFile::open(disk, path, listed.id)?;
        if file.file().bytes() != listed.bytes {
            return Err(file.file().invalid("its length differs from that in the manifest"));
        }

        let encoded = self.map().get(span(listed.dead.0, listed.dead.1));
        let dead = encoded.and_then(|encoded| DeadRows::decode(encoded, file.run().rows()));
        let dead = dead.ok_or_else(|| self.invalid("the dead rows of a run are malformed"))?;
        Ok(Layer { file: Arc::new(file), dead: Arc::new(dead) })
    }
}
