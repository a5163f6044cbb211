//! Fetches the files of a snapshot from the leader, and resumes where an earlier attempt has stopped.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use stela_common::clock::Millis;
use stela_common::fs::{self, Disk};
use stela_engine::snapshot::manifest::ManifestRun;
use stela_engine::snapshot::{Header, RunFile, SnapshotFile, files};
use stela_proto::replication as pb;
use stela_types::ids::PartitionKey;
use tonic::Status;

use super::partial_file::{self, PartKind, PartialSnapshot};
use super::receive::{POLL_INTERVAL, RebuildError};
use super::send::blocking;
use super::sibling_runs;
use crate::node::Node;
use crate::node::transfer::{MAX_CHUNK_BYTES, TransferProgress};

/// The file to fetch.
#[derive(Clone, Copy)]
enum TargetFile {
    /// The leader's newest snapshot file, or the one that is partly here.
    Snapshot,
    /// A run of a snapshot. `progress` counts the snapshot's runs that are complete.
    Run { snapshot_id: u64, run_id: u64, progress: TransferProgress },
}

impl TargetFile {
    fn kind(self) -> PartKind {
        match self {
            Self::Snapshot => PartKind::Snapshot,
            Self::Run { .. } => PartKind::Run,
        }
    }

    /// Returns the request for the bytes that `partial` lacks.
    fn request(self, partial: Option<&PartialSnapshot>) -> FileRequest {
        let offset = partial.map_or(0, PartialSnapshot::len);
        match self {
            Self::Snapshot => {
                let snapshot_id = partial.map_or(0, PartialSnapshot::id);
                FileRequest { snapshot_id, offset, ..FileRequest::default() }
            }
            Self::Run { snapshot_id, run_id, .. } => {
                FileRequest { snapshot_id, run_id, offset, history: None }
            }
        }
    }

    /// Returns the progress of the whole transfer when `partial` has arrived.
    fn progress(self, partial: &PartialSnapshot) -> Option<TransferProgress> {
        match self {
            // The file may be a small manifest, whose completion says nothing about the runs that follow.
            Self::Snapshot if partial.is_complete() => None,
            Self::Snapshot => {
                Some(TransferProgress { done: partial.len(), total: partial.total() })
            }
            Self::Run { progress, .. } => {
                Some(TransferProgress { done: progress.done + partial.len(), ..progress })
            }
        }
    }
}

/// The part of a file that is still missing.
#[derive(Clone, Copy, Default)]
pub(crate) struct FileRequest {
    /// The snapshot to resume, or 0 for the newest.
    pub(crate) snapshot_id: u64,
    /// The run to fetch, or 0 for the snapshot file.
    pub(crate) run_id: u64,
    /// The number of bytes that have arrived.
    pub(crate) offset: u64,
    /// The log entries to fetch instead of a file.
    pub(crate) history: Option<pb::HistoryRange>,
}

/// The chunks of a file.
pub(crate) type Chunks = BoxStream<'static, Result<pb::FetchChunk, Status>>;

/// A tablet that sends its snapshot: the leader in this cluster, or the leader in the primary cluster.
pub(crate) trait Sender: Sync {
    /// Requests a file.
    fn request(
        &self,
        file: FileRequest,
    ) -> impl Future<Output = Result<Chunks, RebuildError>> + Send;

    /// Returns whether the snapshot is still needed.
    fn is_wanted(&self) -> bool;
}

/// The transfer of one partition's snapshot into the directory of incoming files.
pub(crate) struct Source<'a, S> {
    pub(crate) node: &'a Arc<Node>,
    pub(crate) key: PartitionKey,
    /// Identifies the table in the names of partial files.
    pub(crate) created: u64,
    pub(crate) sender: S,
}

impl<S: Sender> Source<'_, S> {
    /// Fetches a snapshot that passes `check`, its runs and its history. Returns its path and its header.
    pub(crate) async fn fetch_snapshot(
        &self,
        check: impl FnOnce(&Header) -> io::Result<()> + Send + 'static,
    ) -> Result<(PathBuf, Header), RebuildError> {
        let path = self.fetch(TargetFile::Snapshot).await?;

        // An unusable file is removed, because the next attempt would otherwise find it complete.
        let disk = self.node.files.disk().clone();
        let snapshot_path = path.clone();
        let validation = blocking(move || {
            let header = SnapshotFile::open(&disk, &snapshot_path)?.header().clone();
            check(&header).map(|()| header)
        });
        let header = match validation.await {
            Ok(header) => header,
            Err(error) => {
                fs::remove(self.node.files.disk(), &path)?;
                return Err(error.into());
            }
        };

        if let Err(error) = self.fetch_runs(&header).await {
            if matches!(error, RebuildError::Replaced(_)) {
                // The complete runs stay, because the next snapshot probably shares most of them.
                fs::remove(self.node.files.disk(), &path)?;
            }
            return Err(error);
        }

        self.fetch_history(&header).await?;
        Ok((path, header))
    }

    /// Fetches and verifies the runs of a snapshot that are not in the directory of incoming files yet.
    async fn fetch_runs(&self, header: &Header) -> Result<(), RebuildError> {
        let key = self.key;
        let disk = self.node.files.disk().clone();
        let dir = self.node.files.incoming_dir();
        let runs: Vec<ManifestRun> =
            header.manifest.iter().flat_map(|manifest| manifest.runs()).copied().collect();
        let total = total_bytes(&runs);

        let new_runs = blocking(move || prepare_directory(&disk, &dir, key, runs)).await?;
        let arrivals: Vec<_> = new_runs.iter().map(|run| (key.tid, run.id)).collect();
        let node = self.node.clone();
        let missing_runs = blocking(move || link_local_runs(&node, key, new_runs)).await?;

        let mut progress = TransferProgress { done: total - total_bytes(&missing_runs), total };
        for run in missing_runs {
            let target = TargetFile::Run { snapshot_id: header.id, run_id: run.id, progress };
            self.fetch_run(run, target).await?;
            progress.done += run.bytes;
        }

        let incoming_runs = &self.node.transfers.incoming_runs;
        incoming_runs.lock().record_arrivals(arrivals.into_iter(), Millis::now());
        Ok(())
    }

    /// Fetches and verifies a run, or links it if a concurrent transfer fetches it first.
    async fn fetch_run(&self, run: ManifestRun, target: TargetFile) -> Result<(), RebuildError> {
        let key = self.key;
        let lock = self.node.transfers.incoming_runs.lock().fetch_lock((key.tid, run.id));
        let _fetching = self.while_wanted(lock.lock()).await?;

        let node = self.node.clone();
        if blocking(move || sibling_runs::link(&node, key, run)).await? {
            return Ok(());
        }

        let disk = self.node.files.disk().clone();
        let dir = self.node.files.incoming_dir();
        let final_path = files::run_of_partition(&dir, key, run.id);
        blocking(move || partial_file::adopt_run(&disk, &dir, key, run.id)).await?;
        let partial_path = self.fetch(target).await?;

        // Only a verified run gets its final name, under which later attempts reuse it.
        let disk = self.node.files.disk().clone();
        let publish = move || {
            let verified = RunFile::open(&disk, &partial_path, run.id)
                .and_then(|run| run.file().read_back(&disk));
            verified.inspect_err(|_| _ = fs::remove(&disk, &partial_path))?;
            files::publish(&disk, &partial_path, &final_path)
        };
        Ok(blocking(publish).await?)
    }

    /// Fetches one file. Returns the path of the complete file.
    async fn fetch(&self, target: TargetFile) -> Result<PathBuf, RebuildError> {
        let Self { node, key, created, .. } = *self;

        // An earlier attempt may have left the beginning of this file.
        let disk = node.files.disk().clone();
        let dir = node.files.incoming_dir();
        let kind = target.kind();
        let mut partial =
            blocking(move || PartialSnapshot::find(&disk, &dir, kind, key, created)).await?;
        if let TargetFile::Run { run_id, .. } = target {
            partial.take_if(|partial| partial.id() != run_id);
        }
        if let Some(complete) = partial.take_if(|partial| partial.is_complete()) {
            // An earlier request fetched this file. Its entries are committed, so it may still be usable.
            return Ok(blocking(move || complete.finish()).await?);
        }

        // The leader may have to make the snapshot first, so wait without a timeout for as long as it is needed.
        let request = self.sender.request(target.request(partial.as_ref()));
        let mut chunks = self.while_wanted(request).await??;
        while let Some(chunk) = self.while_wanted(chunks.try_next()).await?? {
            let file = self.store_chunk(kind, partial.take(), chunk).await?;
            if let Some(progress) = target.progress(&file) {
                node.transfers.jobs.lock().record_progress(key, progress);
            }
            partial = Some(file);
        }

        match partial {
            Some(partial) if partial.is_complete() => Ok(blocking(move || partial.finish()).await?),
            _ => {
                Err(RebuildError::Transient("the stream ended before the file was complete".into()))
            }
        }
    }

    /// Verifies a chunk and appends it to `partial`, or to a new file if the sender has started over.
    async fn store_chunk(
        &self,
        kind: PartKind,
        partial: Option<PartialSnapshot>,
        chunk: pb::FetchChunk,
    ) -> Result<PartialSnapshot, RebuildError> {
        let partial = partial.filter(|file| {
            file.id() == chunk.snapshot_id
                && file.total() == chunk.total
                && file.len() == chunk.offset
        });
        if partial.is_none() && chunk.offset != 0 {
            return Err(RebuildError::Refused(
                "the leader sent a chunk at an unexpected offset".into(),
            ));
        }
        verify_chunk(&chunk)?;

        let Self { key, created, .. } = *self;
        let node = self.node.clone();
        let append = move || {
            let mut file = match partial {
                Some(file) => file,
                None => {
                    let dir = node.files.incoming_dir();
                    let id_and_size = (chunk.snapshot_id, chunk.total);
                    PartialSnapshot::begin(
                        node.files.disk(),
                        &dir,
                        kind,
                        key,
                        created,
                        id_and_size,
                        node.config.disk_reserve,
                    )?
                }
            };
            file.append(&chunk.data).inspect_err(|e| node.resources.note_write_error(e))?;
            Ok(file)
        };
        Ok(blocking(append).await?)
    }

    /// Waits for `work`, and cancels it if the snapshot is no longer needed.
    pub(super) async fn while_wanted<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, RebuildError> {
        let mut work = std::pin::pin!(work);
        while self.sender.is_wanted() {
            tokio::select! {
                output = &mut work => return Ok(output),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
        Err(RebuildError::Unwanted)
    }
}

/// Checks the size and the checksum of a received chunk.
pub(super) fn verify_chunk(chunk: &pb::FetchChunk) -> Result<(), RebuildError> {
    if chunk.data.len() > MAX_CHUNK_BYTES || crc32c::crc32c(&chunk.data) != chunk.crc32c {
        return Err(RebuildError::Transient("received a corrupt snapshot chunk".into()));
    }
    Ok(())
}

/// Removes the incoming runs that are not among `runs`, and returns the missing ones.
fn prepare_directory(
    disk: &Disk,
    dir: &Path,
    key: PartitionKey,
    mut runs: Vec<ManifestRun>,
) -> io::Result<Vec<ManifestRun>> {
    let ids: Vec<u64> = runs.iter().map(|run| run.id).collect();
    partial_file::remove_other_runs(disk, dir, key, &ids)?;

    // A run that cannot be opened any more is fetched again.
    runs.retain(|run| {
        let path = files::run_of_partition(dir, key, run.id);
        !RunFile::open(disk, &path, run.id).is_ok_and(|local| local.file().bytes() == run.bytes)
    });
    Ok(runs)
}

/// Links the runs that other partitions have, and returns the remaining ones if the disk has space for them.
fn link_local_runs(
    node: &Node,
    key: PartitionKey,
    runs: Vec<ManifestRun>,
) -> io::Result<Vec<ManifestRun>> {
    let mut missing_runs = Vec::new();
    for run in runs {
        if !sibling_runs::link(node, key, run)? {
            missing_runs.push(run);
        }
    }

    let missing_bytes = total_bytes(&missing_runs);
    if missing_bytes > 0 {
        let dir = node.files.incoming_dir();
        partial_file::check_space(&dir, missing_bytes, node.config.disk_reserve)?;
    }
    Ok(missing_runs)
}

fn total_bytes(runs: &[ManifestRun]) -> u64 {
    runs.iter().map(|run| run.bytes).fold(0, u64::saturating_add)
}
