//! Downloads a snapshot and its runs from a backup location into the directory of incoming files.
//!
//! ```text
//! incoming/<tid>_<pid>_<random>.restored            a snapshot without runs, or a run that is being downloaded
//! incoming/<tid>_<pid>_<random>.manifest.restored   a manifest with runs
//! incoming/<tid>_<pid>_<random>.scratch/            the intermediate files of a split partition
//! incoming/<tid>_<pid>_<id>.run                     a run that is ready to be installed
//! ```
//!
//! Downloads have random names, because an abandoned attempt may still be writing. Runs get their final names only
//! after the manifest is durable. Rebuilds use the same names, so after a crash the manifest identifies the runs of a
//! restore.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stela_backup::chunk::{self, BackupChunk};
use stela_backup::{BackupLocation, Error};
use stela_common::fs::{self, Disk, SyncReason};
use stela_engine::snapshot::write::copy;
use stela_engine::snapshot::{
    Header, IndexRuns, RunFile, Snapshot, SnapshotFile, files, manifest, new_run_id,
};
use stela_types::ids::PartitionKey;

use crate::node::Node;

const DOWNLOAD_SUFFIX: &str = ".restored";
const MANIFEST_SUFFIX: &str = ".manifest.restored";
const SCRATCH_SUFFIX: &str = ".scratch";
const WRITE_BLOCK_BYTES: u64 = 1 << 20;

/// The downloaded files of a snapshot. Dropping it removes those that have not been installed.
pub(super) struct SnapshotDownload {
    disk: Disk,
    snapshot: PathBuf,
    runs: Vec<PathBuf>,
}

impl SnapshotDownload {
    /// Downloads the snapshot `chunk` with its runs into `dir`, and transforms its header with `header`. The size of
    /// each run is added to `bytes_read`.
    pub(super) async fn fetch(
        node: &Node,
        dir: PathBuf,
        key: PartitionKey,
        location: &BackupLocation,
        chunk: &BackupChunk,
        header: impl FnOnce(Header) -> Header + Send + 'static,
        bytes_read: &AtomicU64,
    ) -> Result<Self, Error> {
        let disk = node.files.disk();
        let suffix = if chunk.runs.is_empty() { DOWNLOAD_SUFFIX } else { MANIFEST_SUFFIX };
        let mut download =
            Self { disk: disk.clone(), snapshot: random_path(&dir, key, suffix), runs: Vec::new() };

        // The manifest comes first, so that it identifies the runs after a crash.
        let write_snapshot = {
            let disk = disk.clone();
            let dir = dir.clone();
            let path = download.snapshot.clone();
            let body = chunk.body;
            move |from: &mut dyn Read| {
                fs::create_dir_all(&disk, &dir)?;
                copy(&disk, &path, body, from, header)?;
                disk.sync_dir(&dir, SyncReason::Replace)
            }
        };
        chunk::read(location, chunk, write_snapshot).await?;

        let mut final_paths = Vec::new();
        for run in &chunk.runs {
            let missing_id = || Error::Corrupt(format!("the run {} has no ID", run.path));
            final_paths.push(files::run_of_partition(&dir, key, run.run.ok_or_else(missing_id)?));

            let disk = disk.clone();
            let path = random_path(&dir, key, DOWNLOAD_SUFFIX);
            download.runs.push(path.clone());
            chunk::read(location, run, move |from| write_run(&disk, &path, from)).await?;
            bytes_read.fetch_add(run.content, Ordering::Relaxed);
        }

        for (path, final_path) in download.runs.iter_mut().zip(final_paths) {
            disk.rename(path, &final_path).map_err(|error| {
                Error::Rejected(format!("cannot rename {}: {error}", path.display()))
            })?;
            *path = final_path;
        }
        Ok(download)
    }

    /// Writes a manifest for runs in a [`ScratchDir`], and moves them among the incoming files.
    pub(super) fn from_runs(
        node: &Node,
        header: Header,
        indexes: &[IndexRuns],
    ) -> io::Result<Self> {
        let disk = node.files.disk();
        let dir = node.files.incoming_dir();
        let key = header.key;
        let snapshot = random_path(&dir, key, MANIFEST_SUFFIX);
        let mut download = Self { disk: disk.clone(), snapshot, runs: Vec::new() };
        manifest::write(disk, &download.snapshot, header, indexes)?;
        disk.sync_dir(&dir, SyncReason::Replace)?;

        for layer in indexes.iter().flat_map(IndexRuns::layers) {
            let path = files::run_of_partition(&dir, key, layer.file.id());
            disk.rename(layer.file.file().path(), &path)?;
            download.runs.push(path);
        }
        Ok(download)
    }

    /// Opens the snapshot with its runs.
    pub(super) fn open(&self) -> io::Result<Snapshot> {
        let file = SnapshotFile::open(&self.disk, &self.snapshot)?;
        let dir = self.snapshot.parent().unwrap_or(&self.snapshot);
        let runs =
            file.open_runs(&self.disk, |id| files::run_of_partition(dir, file.header().key, id))?;
        Ok(Snapshot::new(file, runs))
    }

    /// Returns the path of the snapshot file.
    pub(super) fn path(&self) -> &Path {
        &self.snapshot
    }
}

impl Drop for SnapshotDownload {
    fn drop(&mut self) {
        for path in self.runs.iter().chain([&self.snapshot]).filter(|path| fs::exists(path)) {
            // Best effort: leftovers are removed at the next start.
            let _ = self.disk.remove_file(path);
        }
    }
}

/// A directory for intermediate files. Dropping it removes them.
pub(super) struct ScratchDir {
    node: Arc<Node>,
    path: PathBuf,
}

impl ScratchDir {
    pub(super) fn create(node: &Arc<Node>, key: PartitionKey) -> io::Result<Self> {
        let path = random_path(&node.files.incoming_dir(), key, SCRATCH_SUFFIX);
        fs::create_dir_all(node.files.disk(), &path)?;
        Ok(Self { node: node.clone(), path })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a run, whose content `fill` produces. Fails as soon as the tablet stops.
    pub(super) fn write_run(
        &self,
        fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<RunFile> {
        let on_write = |_: usize| {
            if self.node.stop.is_cancelled() {
                return Err(io::Error::other("the tablet is stopping"));
            }
            Ok(())
        };
        let id = new_run_id();
        RunFile::write(self.node.files.disk(), &files::run(&self.path, id), id, &on_write, fill)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Best effort: leftovers are removed at the next start.
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn random_path(dir: &Path, key: PartitionKey, suffix: &str) -> PathBuf {
    dir.join(format!("{key}_{:016x}{suffix}", rand::random::<u64>()))
}

/// Returns a path for a temporary file among the incoming ones, which the next start removes.
pub(crate) fn download_path(node: &Node, key: PartitionKey, id: u64) -> PathBuf {
    node.files.incoming_dir().join(format!("{key}_{id:016x}{DOWNLOAD_SUFFIX}"))
}

/// Copies a run to a new file. The installation syncs it.
fn write_run(disk: &Disk, path: &Path, from: &mut dyn Read) -> io::Result<()> {
    let file = disk.create_new(path)?;
    let mut block = Vec::new();
    let mut position = 0;
    while (&mut *from).take(WRITE_BLOCK_BYTES).read_to_end(&mut block)? > 0 {
        file.write_paced(&block, position)?;
        position += block.len() as u64;
        block.clear();
    }
    Ok(())
}

/// Removes the files of restores that were interrupted by a shutdown or crash.
pub(crate) fn remove_restore_leftovers(node: &Node) -> io::Result<()> {
    let disk = node.files.disk();
    let dir = node.files.incoming_dir();
    let paths = if fs::exists(&dir) { fs::read_dir(&dir)? } else { Vec::new() };

    for path in paths {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        // A manifest that cannot be opened was not downloaded completely, so it has no runs yet.
        if name.ends_with(MANIFEST_SUFFIX)
            && let Ok(file) = SnapshotFile::open(disk, &path)
        {
            let header = file.header();
            let runs = header.manifest.iter().flat_map(|manifest| manifest.runs());
            let runs = runs.map(|run| files::run_of_partition(&dir, header.key, run.id));
            for run in runs.filter(|run| fs::exists(run)) {
                fs::remove(disk, run)?;
            }
        }

        if name.ends_with(DOWNLOAD_SUFFIX) {
            fs::remove(disk, &path)?;
        } else if name.ends_with(SCRATCH_SUFFIX) {
            fs::remove_dir_all(&path)?;
        }
    }
    Ok(())
}
