//! Fetches the files of a snapshot from the leader, and resumes where an earlier attempt has stopped.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use stela_common::fs;
use stela_engine::snapshot::manifest::ManifestRun;
use stela_engine::snapshot::{Header, RunFile, SnapshotFile, files};
use stela_proto::replication as pb;
use stela_types::ids::PartitionKey;
use tonic::Status;

use super::partial_file::{self, PartKind, PartialSnapshot};
use super::receive::{POLL_INTERVAL, RebuildError};
use super::send::blocking;
use crate::node::Node;
use crate::node::transfer::{MAX_CHUNK_BYTES, TransferProgress};

/// The file to fetch.
#[derive(Clone, Copy)]
enum Wanted {
    /// The leader's newest snapshot file, or the one that is partly here.
    Snapshot,
    /// A run of a snapshot. `progress` counts the snapshot's runs that are complete.
    Run { snapshot_id: u64, run_id: u64, progress: TransferProgress },
}

/// The part of a file that is still missing.
#[derive(Clone, Copy)]
pub(crate) struct FileRequest {
    /// The snapshot to resume, or 0 for the newest.
    pub(crate) snapshot_id: u64,
    /// The run to fetch, or 0 for the snapshot file.
    pub(crate) run_id: u64,
    /// The number of bytes that have arrived.
    pub(crate) offset: u64,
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
    /// Fetches a snapshot that passes `check`, and its runs. Returns its path and its header.
    pub(crate) async fn fetch_snapshot(
        &self,
        check: impl FnOnce(&Header) -> io::Result<()> + Send + 'static,
    ) -> Result<(PathBuf, Header), RebuildError> {
        let path = self.fetch(Wanted::Snapshot).await?;
        let (disk, opened) = (self.node.files.disk().clone(), path.clone());
        let checked = blocking(move || {
            let header = SnapshotFile::open(&disk, &opened)?.header().clone();
            check(&header).map(|()| header)
        });
        let header = match checked.await {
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
        Ok((path, header))
    }

    /// Fetches and verifies the runs of a snapshot that are not in the directory of incoming files yet.
    async fn fetch_runs(&self, header: &Header) -> Result<(), RebuildError> {
        let (key, disk, dir) = (self.key, self.node.files.disk(), self.node.files.incoming_dir());
        let runs: Vec<ManifestRun> =
            header.manifest.iter().flat_map(|m| m.runs()).copied().collect();
        let total = runs.iter().map(|run| run.bytes).fold(0, u64::saturating_add);
        let (own_disk, own_dir) = (disk.clone(), dir.clone());
        let (missing, missing_bytes) = blocking(move || {
            let (mut missing, ids) =
                (runs.clone(), runs.iter().map(|run| run.id).collect::<Vec<_>>());
            partial_file::remove_other_runs(&own_disk, &own_dir, key, &ids)?;
            // A run that cannot be opened any more is fetched again.
            missing.retain(|run| {
                let opened = RunFile::open(
                    &own_disk,
                    &files::run_of_partition(&own_dir, key, run.id),
                    run.id,
                );
                !opened.is_ok_and(|opened| opened.file().bytes() == run.bytes)
            });
            let bytes = missing.iter().map(|run| run.bytes).fold(0, u64::saturating_add);
            if bytes > 0 {
                partial_file::check_space(&own_dir, bytes)?;
            }
            Ok((missing, bytes))
        })
        .await?;
        let mut progress = TransferProgress { done: total - missing_bytes, total };
        for run in missing {
            let wanted = Wanted::Run { snapshot_id: header.id, run_id: run.id, progress };
            let (from, disk) = (self.fetch(wanted).await?, disk.clone());
            let to = files::run_of_partition(&dir, key, run.id);
            blocking(move || {
                let verified =
                    RunFile::open(&disk, &from, run.id).and_then(|run| run.file().read_back(&disk));
                verified.inspect_err(|_| _ = fs::remove(&disk, &from))?;
                files::publish(&disk, &from, &to)
            })
            .await?;
            progress.done += run.bytes;
        }
        Ok(())
    }

    /// Fetches one file. Returns the path of the complete file.
    async fn fetch(&self, wanted: Wanted) -> Result<PathBuf, RebuildError> {
        let Self { node, key, created, .. } = *self;
        let (disk, dir) = (node.files.disk().clone(), node.files.incoming_dir());
        let (find_disk, find_dir) = (disk.clone(), dir.clone());
        let kind =
            if matches!(wanted, Wanted::Snapshot) { PartKind::Snapshot } else { PartKind::Run };
        let mut part =
            blocking(move || PartialSnapshot::find(&find_disk, &find_dir, kind, key, created))
                .await?;
        if let Wanted::Run { run_id, .. } = wanted {
            part.take_if(|part| part.id() != run_id);
        }
        if let Some(complete) = part.take_if(|p| p.is_complete()) {
            // An earlier request fetched this file. Its entries are committed, so it may still be usable.
            return Ok(blocking(move || complete.finish()).await?);
        }
        let (snapshot_id, run_id) = match wanted {
            Wanted::Snapshot => (part.as_ref().map_or(0, PartialSnapshot::id), 0),
            Wanted::Run { snapshot_id, run_id, .. } => (snapshot_id, run_id),
        };
        let offset = part.as_ref().map_or(0, PartialSnapshot::len);
        // The leader may have to make the snapshot first, so wait without a timeout for as long as it is needed.
        let request = self.sender.request(FileRequest { snapshot_id, run_id, offset });
        let mut chunks = self.while_wanted(request).await??;
        while let Some(chunk) = self.while_wanted(chunks.try_next()).await?? {
            let resumes = part.as_ref().is_some_and(|p| {
                (p.id(), p.total(), p.len()) == (chunk.snapshot_id, chunk.total, chunk.offset)
            });
            let so_far = part.take_if(|_| resumes);
            if so_far.is_none() && chunk.offset != 0 {
                return Err(RebuildError::Refused(
                    "the leader sent a chunk at an unexpected offset".into(),
                ));
            }
            if chunk.data.len() > MAX_CHUNK_BYTES || crc32c::crc32c(&chunk.data) != chunk.crc32c {
                return Err(RebuildError::Transient("received a corrupt snapshot chunk".into()));
            }
            let (disk, dir, receiver) = (disk.clone(), dir.clone(), node.clone());
            let appended = blocking(move || {
                let mut part = match so_far {
                    Some(part) => part,
                    None => PartialSnapshot::begin(
                        &disk,
                        &dir,
                        kind,
                        key,
                        created,
                        (chunk.snapshot_id, chunk.total),
                    )?,
                };
                part.append(&chunk.data).inspect_err(|e| receiver.resources.note_write_error(e))?;
                Ok(part)
            });
            let appended = appended.await?;
            let progress = match wanted {
                // The file may be a small manifest, whose completion says nothing about the runs that follow.
                Wanted::Snapshot if appended.is_complete() => None,
                Wanted::Snapshot => {
                    Some(TransferProgress { done: appended.len(), total: appended.total() })
                }
                Wanted::Run { progress, .. } => {
                    Some(TransferProgress { done: progress.done + appended.len(), ..progress })
                }
            };
            if let Some(progress) = progress {
                node.transfers.jobs.lock().record_progress(key, progress);
            }
            part = Some(appended);
        }
        match part {
            Some(part) if part.is_complete() => Ok(blocking(move || part.finish()).await?),
            _ => {
                Err(RebuildError::Transient("the stream ended before the file was complete".into()))
            }
        }
    }

    async fn while_wanted<T>(&self, work: impl Future<Output = T>) -> Result<T, RebuildError> {
        let mut work = std::pin::pin!(work);
        while self.sender.is_wanted() {
            tokio::select! {
                done = &mut work => return Ok(done),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
        Err(RebuildError::Unwanted)
    }
}
