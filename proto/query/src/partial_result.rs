//! The partial aggregates that a tablet returns and the client merges.

use std::collections::BTreeMap;

use super::group::{GroupKey, values_bytes};
use super::partial::{self, PartialAggregate};

/// A group and the start time of one of its buckets.
pub(crate) type BucketId = (GroupKey, u64);

/// The partial aggregates of each bucket, over a subset of the rows.
#[derive(Debug, Default)]
pub struct PartialResult {
    pub(crate) buckets: BTreeMap<BucketId, Vec<PartialAggregate>>,
    /// The approximate memory usage of `buckets` in bytes.
    pub(crate) bytes: usize,
}

/// Returns the approximate memory usage of a bucket in bytes.
pub(crate) fn bucket_bytes(id: &BucketId, parts: &[PartialAggregate]) -> usize {
    values_bytes(&id.0.0) + partial::total_bytes(parts)
}

impl PartialResult {
    pub(crate) fn new(buckets: BTreeMap<BucketId, Vec<PartialAggregate>>) -> Self {
        let bytes = buckets.iter().map(|(id, parts)| bucket_bytes(id, parts)).sum();
        Self { buckets, bytes }
    }
}
