//! Fetches the files of a snapshot from the leader, and resumes where an earlier attempt has stopped.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use stela_client::secure;
use stela_common::clock::Millis;
use stela_common::fs;
use stela_proto::replication as pb;
use stela_proto::replication::replication_client::ReplicationClient;
use stela_types::ids::PartitionKey;
use tonic::Streaming;
use tonic::transport::Endpoint;

use super::partial_file::{self, PartKind, PartialSnapshot};
use super::receive::{POLL_INTERVAL, RebuildError};
use super::send::blocking;
use crate::node::{Address, Node};
use crate::snapshot::manifest::ManifestRun;
use crate::snapshot::{Header, RunFile, files};
use crate::transfer::{MAX_CHUNK_BYTES, SnapshotRequest, TransferProgress};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The file to fetch.
#[derive(Clone, Copy)]
pub(super) enum Wanted {
    /// The leader's newest snapshot file, or the one that is partly here.
    Snapshot,
    /// A run of a snapshot. `progress` counts the snapshot's runs that are complete.
    Run { snapshot_id: u64, run_id: u64, progress: TransferProgress },
}

/// The leader from which a replica fetches.
pub(super) struct Source<'a> {
    pub(super) node: &'a Arc<Node>,
    pub(super) key: PartitionKey,
    /// The creation index of the table.
    pub(super) created: u64,
    pub(super) want: SnapshotRequest,
    pub(super) address: Address,
}

impl Source<'_> {
    /// Fetches and verifies the runs of a snapshot that are not in the directory of incoming files yet.
    pub(super) async fn fetch_runs(&self, header: &Header) -> Result<(), RebuildError> {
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
    pub(super) async fn fetch(&self, wanted: Wanted) -> Result<PathBuf, RebuildError> {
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
        let mut chunks = self.request(wanted, part.as_ref()).await?;
        while let Some(chunk) = while_wanted(node, key, chunks.message()).await?? {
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
                part.append(&chunk.data).inspect_err(|e| receiver.note_write_error(e))?;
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

    async fn request(
        &self,
        wanted: Wanted,
        part: Option<&PartialSnapshot>,
    ) -> Result<Streaming<pb::FetchChunk>, RebuildError> {
        let Self { node, key, created: created_index, want, ref address } = *self;
        let (snapshot_id, run_id) = match wanted {
            Wanted::Snapshot => (part.map_or(0, PartialSnapshot::id), 0),
            Wanted::Run { snapshot_id, run_id, .. } => (snapshot_id, run_id),
        };
        let transient = |e: tonic::transport::Error| RebuildError::Transient(e.to_string());
        let address = Endpoint::from_shared(format!("http://{}", address.endpoint))
            .map_err(transient)?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(2))
            .keep_alive_while_idle(true);
        let channel = secure::connect(&address).await.map_err(transient)?;
        let request = pb::FetchRequest {
            cluster: node.config.cluster.clone(),
            tid: key.tid.0,
            pid: key.pid.0,
            created_index,
            tablet: node.tablet().0,
            incarnation: node.incarnation.0,
            to_tablet: want.peer.0,
            to_incarnation: want.incarnation.0,
            snapshot_id,
            run_id,
            offset: part.map_or(0, PartialSnapshot::len),
        };
        tracing::info!(%key, peer = %want.peer, from = request.offset, run_id, "fetches a snapshot");
        let mut client = ReplicationClient::new(channel);
        // The leader may have to make the snapshot first, so wait without a timeout for as long as it is needed.
        let answered = while_wanted(node, key, client.fetch(request)).await?;
        Ok(answered?.into_inner())
    }
}

async fn while_wanted<T>(
    node: &Node,
    key: PartitionKey,
    work: impl Future<Output = T>,
) -> Result<T, RebuildError> {
    let mut work = std::pin::pin!(work);
    loop {
        let exists = node.shard(key).partitions.contains_key(&key);
        if !exists || !node.transfers.jobs.lock().is_wanted(key, Millis::now()) {
            return Err(RebuildError::Unwanted);
        }
        tokio::select! {
            done = &mut work => return Ok(done),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}
