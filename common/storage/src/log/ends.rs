//! Tracks the last entry of each partition, derived from the appended records (R30).
//!
//! **Invariant**: appends and recovery apply the same function to the same records, so they compute the same ends. The
//! first record of a segment can therefore be used to verify the previous segment.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

use super::record::{Kind, Record};
use stela_types::ids::{Epoch, Offset, PartitionKey};

/// The end of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct End {
    /// The offset of the last entry.
    pub offset: Offset,
    /// The epoch of the last entry.
    pub epoch: Epoch,
    /// The highest epoch in which the replica has participated. It reveals a lost `EpochStart` record.
    pub acted: Epoch,
}

/// The ends of all partitions of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ends(HashMap<PartitionKey, End, BuildHasherDefault<PartitionHasher>>);

/// The size of one partition's item: `tid u32 | pid u32 | offset u64 | epoch u64 | acted u64`, in little-endian order.
const ENCODED_END_BYTES: usize = 32;

impl Ends {
    pub(super) fn get(&self, partition: PartitionKey) -> Option<End> {
        self.0.get(&partition).copied()
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionKey> {
        self.0.keys().copied()
    }

    pub(super) fn sorted(&self) -> BTreeMap<PartitionKey, End> {
        self.0.iter().map(|(key, end)| (*key, *end)).collect()
    }

    /// Removes these partitions.
    pub(super) fn forget(&mut self, partitions: &BTreeSet<PartitionKey>) {
        self.0.retain(|key, _| !partitions.contains(key));
    }

    /// Applies an appended record.
    #[inline]
    pub(super) fn apply(&mut self, record: &Record<'_>) {
        match record.kind {
            Kind::Entry | Kind::Truncate | Kind::Installed => {
                let end = self.0.entry(record.partition).or_default();
                end.offset = record.offset;
                end.epoch = record.epoch;
            }
            Kind::EpochStart => {
                let end = self.0.entry(record.partition).or_default();
                end.acted = end.acted.max(record.epoch);
            }
            Kind::Purge => {
                // A purge at offset 0 removes the partition. One that reaches the last entry leaves no end to track.
                let last = self.get(record.partition).unwrap_or_default().offset;
                if record.offset == Offset(0) || record.offset >= last {
                    self.0.remove(&record.partition);
                }
            }
            Kind::Ends | Kind::Vote | Kind::Note | Kind::Inherited => {}
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.0.len() * ENCODED_END_BYTES);
        for (key, end) in self.0.iter().collect::<BTreeMap<_, _>>() {
            body.extend_from_slice(&key.tid.0.to_le_bytes());
            body.extend_from_slice(&key.pid.0.to_le_bytes());
            body.extend_from_slice(&end.offset.0.to_le_bytes());
            body.extend_from_slice(&end.epoch.0.to_le_bytes());
            body.extend_from_slice(&end.acted.0.to_le_bytes());
        }
        body
    }

    /// Decodes the body of an `Ends` record whose checksum was verified. Trailing bytes that are too short for an item
    /// are ignored.
    pub(super) fn decode(body: &[u8]) -> Self {
        let (items, _) = body.as_chunks::<ENCODED_END_BYTES>();
        let decoded = items.iter().map(|item| {
            let u64_at = |i: usize| {
                (0..8).fold(0, |sum, byte| sum | u64::from(item[i + byte]) << (8 * byte))
            };

            let halves = u64_at(0);
            // Both casts are lossless, because each takes one half of a u64.
            let key =
                PartitionKey::new((halves & u64::from(u32::MAX)) as u32, (halves >> 32) as u32);
            let end = End {
                offset: Offset(u64_at(8)),
                epoch: Epoch(u64_at(16)),
                acted: Epoch(u64_at(24)),
            };
            (key, end)
        });
        Self(decoded.collect())
    }
}

/// A fast hasher for two small integers. The cluster assigns partition keys, so an attacker cannot choose colliding
/// ones.
#[derive(Default)]
pub(super) struct PartitionHasher(u64);

impl Hasher for PartitionHasher {
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, value: u32) {
        self.0 = (self.0 ^ u64::from(value)).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(23);
    }
}
