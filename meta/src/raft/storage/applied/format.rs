//! The storage format of objects: each is split into chunks and has a hash.

use std::collections::HashMap;

use prost::Message as _;
use stela_proto::raft as pb;

use super::error::CopyError;
use crate::raft::codec;
use crate::raft::types::{LogId, StoredMembership};

/// The key of the record that holds the last applied entry, the membership and the sum of the hashes.
pub(super) const META: &[u8] = b"m";
/// Chunks are small enough that sled never moves one into a blob file, which it would not sync.
const CHUNK_BYTES: usize = 3 << 10;

/// The hash and chunk count of each stored object, and the sum of the hashes.
#[derive(Default)]
pub struct ObjectHashes {
    pub(super) objects: HashMap<Vec<u8>, (u64, u16)>,
    pub(super) sum: u64,
}

impl ObjectHashes {
    /// Records the stored value of an object, or its deletion if `value` is `None`. Returns the previous chunk count.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> u16 {
        let new = value.map(|value| (hash_of(key, value), chunk_count(value)));
        let old = match new {
            Some(new) => self.objects.insert(key.to_owned(), new),
            None => self.objects.remove(key),
        };

        let hash = |object: Option<(u64, u16)>| object.map_or(0, |(hash, _)| hash);
        self.sum = self.sum.wrapping_sub(hash(old)).wrapping_add(hash(new));
        old.map_or(0, |(_, chunks)| chunks)
    }
}

pub(super) fn chunk_count(value: &[u8]) -> u16 {
    u16::try_from(value.len().div_ceil(CHUNK_BYTES).max(1)).unwrap_or(u16::MAX)
}

/// Returns the sled key of a chunk. The index is big-endian, so that a scan returns an object's chunks in order.
pub(super) fn chunk_key(key: &[u8], chunk_index: u16) -> Vec<u8> {
    [b"o", key, &chunk_index.to_be_bytes()].concat()
}

/// Adds the chunks of an object to the batch, and returns their number.
pub(super) fn put(batch: &mut sled::Batch, key: &[u8], value: &[u8]) -> u16 {
    let count = chunk_count(value);
    let mut chunks = value.chunks(CHUNK_BYTES);
    for chunk_index in 0..count {
        let chunk = chunks.next().unwrap_or_default();
        // The first chunk begins with the number of chunks.
        let head: &[u8] = if chunk_index == 0 { &count.to_le_bytes() } else { &[] };
        batch.insert(chunk_key(key, chunk_index), [head, chunk].concat());
    }
    count
}

/// Computes FNV-1a with a final mixing step. The sum of these hashes over all objects detects on-disk corruption of any
/// of them.
pub(in crate::raft) fn hash_of(key: &[u8], value: &[u8]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325u64;
    for byte in key.iter().chain(&(key.len() as u64).to_le_bytes()).chain(value) {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash ^ (hash >> 29)
}

/// Encodes the record under `META`. It reuses the message `SnapshotMeta`, whose `id` carries the sum of the hashes.
pub(super) fn encode_meta(
    last: Option<LogId>,
    membership: &StoredMembership,
    hash: u64,
) -> Vec<u8> {
    pb::SnapshotMeta {
        last: last.as_ref().map(codec::log_id),
        membership: Some(codec::stored_membership(membership)),
        id: format!("{hash:016x}"),
    }
    .encode_to_vec()
}

pub(super) fn decode_meta(
    bytes: &[u8],
) -> Result<(Option<LogId>, StoredMembership, u64), CopyError> {
    let meta = pb::SnapshotMeta::decode(bytes)?;
    let hash = u64::from_str_radix(&meta.id, 16)?;
    let meta = codec::decode_snapshot_meta(&meta)?;
    Ok((meta.last_log_id, meta.last_membership, hash))
}
