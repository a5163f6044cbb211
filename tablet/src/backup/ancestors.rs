//! Rebuilds the seed of a split partition (S5) from the chunks that its ancestors wrote before it existed.
//!
//! The chunks are replayed into a separate store, which drops the other half of its keys at each split point.
//!
//! Invariant: the replica gets only the finished seed, so an interrupted restore leaves no foreign rows in it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use stela_backup::chunk::{self, BackupChunk};
use stela_backup::{BackupLocation, Error};
use stela_common::log::{self, Kind, Log, NewRecord};
use stela_engine::Store;
use stela_engine::snapshot::Header;
use stela_engine::snapshot::manifest::Manifest;
use stela_shard::replica::Applied;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionId, PartitionKey};
use stela_types::split::{KeySpace, Partitioning};

use super::compact::compact;
use super::download::{ScratchDir, SnapshotDownload};
use super::log_chunk::read_batches;
use super::{RESTORE_EPOCH, backup_failed, restored_header, run_blocking};
use crate::node::Node;

/// The part of a backup from before a partition existed.
pub(super) struct InheritedChunks {
    /// At most one snapshot, and the log after it.
    pub(super) chunks: Vec<BackupChunk>,
    /// The partitioning of the saved table.
    pub(super) partitioning: Partitioning,
    /// The partition's ID in the saved table.
    pub(super) pid: PartitionId,
    /// The time of the last entry to restore; 0 means all.
    pub(super) until: u64,
}

impl InheritedChunks {
    /// Builds the seed for the replica `key`. Returns `None` if no entry is old enough.
    pub(super) async fn build_seed(
        &self,
        node: &Arc<Node>,
        key: PartitionKey,
        location: &BackupLocation,
        bytes_read: &AtomicU64,
    ) -> Result<Option<SnapshotDownload>, Refusal> {
        let node = node.clone();
        let mut replay = run_blocking(move || Replay::new(node, key)).await?;

        for (position, chunk) in self.chunks.iter().enumerate() {
            replay = if chunk.rows {
                replay.load_snapshot(location, chunk, bytes_read).await?
            } else {
                replay.apply_chunk(location, chunk, self.until).await?
            };
            bytes_read.fetch_add(chunk.content, Ordering::Relaxed);

            let next_writer = self.chunks.get(position + 1).and_then(|next| next.ancestor);
            if next_writer != chunk.ancestor {
                let keys =
                    self.partitioning.first_key_space(next_writer.map_or(self.pid, PartitionId));
                replay = run_blocking(move || replay.narrow(keys)).await?;
            }
        }
        run_blocking(move || replay.write_seed()).await
    }
}

/// A store outside the replica, with a temporary log for its values.
struct Replay {
    node: Arc<Node>,
    key: PartitionKey,
    store: Store,
    /// The last applied entry.
    last: Offset,
    log: Log,
    /// The files of the store's snapshot.
    download: Option<SnapshotDownload>,
    /// The directory of all these files. It is declared last, so that it is removed after the log has stopped.
    scratch: ScratchDir,
}

impl Replay {
    fn new(node: Arc<Node>, key: PartitionKey) -> io::Result<Box<Self>> {
        let shard = node.shard(key);
        let replica = shard.partitions.get(&key);
        let replica = replica.ok_or_else(|| io::Error::other(Code::TableNotFound.text()))?;
        let mut store = Store::new(replica.store.table().clone());
        store.set_expires(replica.store.expires());
        drop(shard);

        // This log need not be durable, and a failed sync makes the next append fail.
        let scratch = ScratchDir::create(&node, key)?;
        let options =
            log::Options { segment_bytes: node.config.segment_bytes, spares: 0, mark_idle: false };
        let opened =
            Log::open(node.files.disk().clone(), &scratch.path().join("log"), options, drop);
        let (log, _) = opened.map_err(io::Error::other)?;
        Ok(Box::new(Self { node, key, store, last: Offset(0), log, download: None, scratch }))
    }

    async fn load_snapshot(
        mut self: Box<Self>,
        location: &BackupLocation,
        chunk: &BackupChunk,
        bytes_read: &AtomicU64,
    ) -> Result<Box<Self>, Refusal> {
        let key = self.key;
        let dir = self.scratch.path().to_owned();
        let header = move |old| Header { key, ..old };
        let download =
            SnapshotDownload::fetch(&self.node, dir, key, location, chunk, header, bytes_read)
                .await;
        let download = download.map_err(|error| backup_failed(&error))?;

        run_blocking(move || {
            let expires = self.store.expires();
            self.store = Store::load(self.store.table().clone(), Arc::new(download.open()?))?;
            self.store.set_expires(expires);
            self.last = self.store.base();
            self.download = Some(download);
            Ok(self)
        })
        .await
    }

    async fn apply_chunk(
        mut self: Box<Self>,
        location: &BackupLocation,
        chunk: &BackupChunk,
        until: u64,
    ) -> Result<Box<Self>, Refusal> {
        let applied = chunk::read(location, chunk, move |from| {
            read_batches(from, until, |batch| self.apply_batch(batch))?;
            Ok(self)
        });
        applied.await.map_err(|error| backup_failed(&error))
    }

    /// Applies the entries that the snapshot lacks.
    fn apply_batch(&mut self, batch: &[(Offset, Bytes)]) -> io::Result<()> {
        let entries = &batch[batch.partition_point(|(offset, _)| *offset <= self.last)..];
        if entries.is_empty() {
            return Ok(());
        }

        let bodies: Vec<[&[u8]; 1]> = entries.iter().map(|(_, body)| [&body[..]]).collect();
        let mut records = Vec::new();
        for ((offset, _), body) in entries.iter().zip(&bodies) {
            self.last = self.last.next();
            if *offset != self.last {
                return Err(io::Error::other(format!(
                    "the log of the backup has no entry {}",
                    self.last
                )));
            }
            records.push(NewRecord {
                kind: Kind::Entry,
                partition: self.key,
                offset: *offset,
                epoch: RESTORE_EPOCH,
                commit_lag: 0,
                body,
            });
        }

        let appended = self
            .log
            .append(&records)
            .map_err(|error| io::Error::other(Error::Rejected(error.to_string())))?;
        for ((offset, body), position) in entries.iter().zip(appended.positions) {
            let applied = self.store.apply(&self.log, position, body);
            let applied =
                applied.map_err(|error| io::Error::other(format!("entry {offset}: {error}")))?;
            if matches!(applied, Applied::NotYet) {
                let text = format!(
                    "entry {offset} refers to an index that is not in the table definition"
                );
                return Err(io::Error::other(text));
            }
        }
        Ok(())
    }

    fn narrow(mut self: Box<Self>, keys: KeySpace) -> io::Result<Box<Self>> {
        self.store.narrow(keys)?;
        Ok(self)
    }

    fn write_seed(&mut self) -> io::Result<Option<SnapshotDownload>> {
        if self.last == Offset(0) {
            return Ok(None);
        }

        self.store.trim_memtable_keys(&|| false)?;
        let runs = self
            .store
            .flush(&self.log, self.node.level(), 0, &mut |fill| self.scratch.write_run(fill))?;

        let table = self.store.table();
        let header = Header {
            offset: self.last,
            manifest: Some(Manifest::default()),
            markers: self.store.markers().clone(),
            expiry: self.store.expiry_to_save(),
            ..Header::default()
        };
        let header = restored_header(header, self.key, table.created_index);
        compact(&self.node, &self.scratch, table, header, &runs).map(Some)
    }
}
