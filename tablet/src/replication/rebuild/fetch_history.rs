//! The receiver's side of the [history](stela_engine::recovery::history) that a copied replica inherits.
//!
//! The entries are appended to the log before the snapshot is installed, so the replica cannot join the in-sync set, and
//! therefore cannot lead, without them. An interrupted transfer resumes, unless this process has restarted.

use std::io;

use bytes::{Buf as _, BytesMut};
use futures::TryStreamExt as _;
use stela_common::log::{self, AppendError, Kind, Log, NewRecord, Record};
use stela_engine::format::INHERITED_LOG_LEVEL;
use stela_engine::recovery::history::InheritedLog;
use stela_engine::snapshot::Header;
use stela_proto::replication as pb;
use stela_types::ids::{Offset, PartitionKey};

use super::fetch::{FileRequest, Sender, Source, verify_chunk};
use super::receive::RebuildError;
use super::send::blocking;
use crate::node::Node;

/// The size of the length with which a record begins.
const LENGTH_BYTES: usize = 4;
/// No entry is larger than this.
const MAX_RECORD_BYTES: usize = 64 << 20;

impl<S: Sender> Source<'_, S> {
    /// Fetches the entries that the sender has retained up to a snapshot, and appends them to the log.
    pub(super) async fn fetch_history(&self, header: &Header) -> Result<(), RebuildError> {
        let Self { node, key, .. } = *self;
        let first = resume(node, key, header.id)?;

        // A tablet that is short of space keeps only the log that it needs.
        let keeps_history = node.level() >= INHERITED_LOG_LEVEL && !node.resources.is_disk_low();
        if !keeps_history || first > header.offset {
            return Ok(());
        }

        let range = pb::HistoryRange {
            first: first.0,
            last: header.offset.0,
            last_epoch: header.last_epoch.0,
        };
        let request =
            FileRequest { snapshot_id: header.id, history: Some(range), ..FileRequest::default() };
        let mut chunks = self.while_wanted(self.sender.request(request)).await??;

        let mut received = BytesMut::new();
        while let Some(chunk) = self.while_wanted(chunks.try_next()).await?? {
            // A primary cluster before version 0.6 takes the request for one of the snapshot file.
            if !chunk.is_history || node.resources.is_disk_low() {
                break;
            }
            verify_chunk(&chunk)?;
            received.extend_from_slice(&chunk.data);

            let records = received.split_to(complete_length(&received)?);
            let receiver = node.clone();
            let snapshot_id = header.id;
            blocking(move || append(&receiver, key, snapshot_id, &records)).await?;
        }
        Ok(())
    }
}

/// Returns the first entry to request. The entries that have arrived for another snapshot are forgotten.
fn resume(node: &Node, key: PartitionKey, snapshot_id: u64) -> Result<Offset, RebuildError> {
    let mut shard = node.shard(key);
    let entries = &mut shard.partitions.get_mut(&key).ok_or(RebuildError::Unwanted)?.entries;
    if entries.incoming_snapshot_id != snapshot_id {
        entries.incoming = InheritedLog::default();
        entries.incoming_snapshot_id = snapshot_id;
    }
    Ok(entries.incoming.offsets().map_or(Offset(1), |offsets| offsets.end().next()))
}

/// Returns the length of the complete records at the start of `bytes`.
fn complete_length(bytes: &[u8]) -> io::Result<usize> {
    let mut rest = bytes;
    while rest.len() >= LENGTH_BYTES {
        let length = (&rest[..LENGTH_BYTES]).get_u32_le() as usize;
        if !(log::RECORD_HEADER..=MAX_RECORD_BYTES).contains(&length) {
            return Err(io::Error::other("a received log record has an invalid length"));
        }
        let Some(following) = rest.get(length..) else { break };
        rest = following;
    }
    Ok(bytes.len() - rest.len())
}

/// Verifies raw entries, and appends them as `Inherited` records. The snapshot's `Installed` record makes them durable.
fn append(node: &Node, key: PartitionKey, snapshot_id: u64, raw: &[u8]) -> io::Result<()> {
    let entries: Result<Vec<Record<'_>>, _> = log::parse(raw).collect();
    let entries = entries.map_err(io::Error::other)?;
    let bodies: Vec<[&[u8]; 1]> = entries.iter().map(|entry| [entry.body]).collect();

    // A standby cluster has another ID for the table.
    let mut records = Vec::with_capacity(entries.len());
    for (entry, body) in entries.iter().zip(&bodies) {
        records.push(NewRecord {
            kind: Kind::Inherited,
            partition: key,
            offset: entry.offset,
            epoch: entry.epoch,
            commit_lag: 0,
            body,
        });
    }

    // Every record of a partition is appended under its shard's lock.
    let mut shard = node.shard(key);
    let replica = shard.partitions.get_mut(&key);
    let replica = replica.filter(|replica| replica.entries.incoming_snapshot_id == snapshot_id);
    let Some(replica) = replica.filter(|_| !records.is_empty()) else { return Ok(()) };
    append_in_batches(&node.log, &records, &mut replica.entries.incoming)
}

/// Appends records in batches that fit into a segment. A record that exceeds one is skipped, so that the history begins
/// after it.
fn append_in_batches(
    log: &Log,
    records: &[NewRecord<'_>],
    incoming: &mut InheritedLog,
) -> io::Result<()> {
    match log.append(records) {
        Ok(appended) => {
            for (record, position) in records.iter().zip(appended.positions) {
                incoming.push(record.offset, position);
            }
            Ok(())
        }
        Err(AppendError::TooLarge { .. }) if records.len() == 1 => Ok(()),
        Err(AppendError::TooLarge { .. }) => {
            let (first_half, second_half) = records.split_at(records.len() / 2);
            append_in_batches(log, first_half, incoming)?;
            append_in_batches(log, second_half, incoming)
        }
        Err(error) => Err(io::Error::other(error)),
    }
}

#[cfg(test)]
mod tests {
    use stela_types::ids::Epoch;

    use super::*;

    #[test]
    fn only_complete_records_are_taken_and_an_absurd_length_is_rejected() {
        let record = NewRecord {
            kind: Kind::Entry,
            partition: PartitionKey::new(1, 2),
            offset: Offset(3),
            epoch: Epoch(4),
            commit_lag: 0,
            body: &[b"body"],
        };
        let record = record.to_bytes().unwrap();
        let stream = record.repeat(3);

        for length in 0..=stream.len() {
            let complete = complete_length(&stream[..length]).unwrap();
            assert_eq!(complete, length - length % record.len());
        }
        assert!(complete_length(&[0; 8]).is_err());
        assert!(complete_length(&[0xff; 8]).is_err());
    }
}
