//! Maps keys to partitions.
//!
//! The hash function is MurmurHash64A (Austin Appleby, public domain) with OpenMLDB's seed, so that a key maps to the
//! partition that existing tools expect.

use crate::code::{Code, Refusal};
use crate::ids::PartitionId;

const SEED: u64 = 0xe17a_1465;
const MULTIPLIER: u64 = 0xc6a4_a793_5bd1_e995;
const SHIFT: u32 = 47;

/// Computes the MurmurHash64A hash of `key`.
#[must_use]
pub fn murmur64(key: &[u8], seed: u64) -> u64 {
    let mut hash = seed ^ (key.len() as u64).wrapping_mul(MULTIPLIER);
    let (words, tail) = key.as_chunks::<8>();

    for word in words {
        let mut mixed = u64::from_le_bytes(*word).wrapping_mul(MULTIPLIER);
        mixed ^= mixed >> SHIFT;
        hash = (hash ^ mixed.wrapping_mul(MULTIPLIER)).wrapping_mul(MULTIPLIER);
    }

    if !tail.is_empty() {
        let mut last = [0; 8];
        last[..tail.len()].copy_from_slice(tail);
        hash = (hash ^ u64::from_le_bytes(last)).wrapping_mul(MULTIPLIER);
    }

    // The final mix spreads the last bytes over all bits.
    hash ^= hash >> SHIFT;
    hash = hash.wrapping_mul(MULTIPLIER);
    hash ^ (hash >> SHIFT)
}

/// Returns the partition of `key` in a table with `partitions` partitions (at least 1).
#[must_use]
pub fn partition_of(key: &[u8], partitions: u32) -> PartitionId {
    let hash = murmur64(key, SEED).cast_signed().unsigned_abs();
    PartitionId(u32::try_from(hash % u64::from(partitions.max(1))).unwrap_or(0))
}

/// Rejects a key that a client sent to the wrong partition, where reads would never find it. If the number of
/// partitions is unknown (0), every key is accepted.
///
/// # Errors
/// Fails with a message that names the correct partition.
pub fn check(key: &[u8], sent_to: u32, partitions: u32) -> Result<(), Refusal> {
    let expected = partition_of(key, partitions).0;
    if expected == sent_to || partitions == 0 {
        return Ok(());
    }

    let text = format!(
        "the key belongs to partition {expected}, not to {sent_to}: the client must use the same hash function as the cluster"
    );
    Err(Refusal::new(Code::WrongPartition, text))
}

/// Returns the error for a key that has never belonged to a partition of a table that has split. Clients that predate
/// splits send such keys if they open a partly split table.
#[must_use]
pub fn foreign_key_error(sent_to: u32) -> Refusal {
    let text = format!(
        "the key does not belong to partition {sent_to}: open the table again once its split has finished, or upgrade \
         the client to version 0.5 or later"
    );
    Refusal::new(Code::WrongPartition, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_sent_to_the_wrong_partition_is_rejected() {
        let own = partition_of(b"key1", 8).0;
        assert_eq!(check(b"key1", own, 8), Ok(()));
        let error = check(b"key1", own + 1, 8).unwrap_err();
        assert!(error.text.contains(&format!("partition {own}")), "{error}");
    }

    #[test]
    fn agrees_with_the_published_algorithm() {
        // The expected values come from the reference implementation.
        assert_eq!(murmur64(b"", 0), 0);
        assert_eq!(murmur64(b"hello", 0), 0x1e68_d17c_457b_f117);
    }

    #[test]
    fn spreads_keys_over_all_partitions() {
        let mut seen = [0; 8];
        for i in 0..8000 {
            seen[partition_of(format!("key{i}").as_bytes(), 8).0 as usize] += 1;
        }
        assert!(seen.iter().all(|n| (800..1200).contains(n)), "{seen:?}");
    }
}
