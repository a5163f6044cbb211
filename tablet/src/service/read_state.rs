//! The state that all reads of a tablet share.

use std::sync::Arc;

use super::large_reads::LargeKeys;
use super::read_latency::ReadLatencies;
use crate::node::Node;

/// Serves reads, and remembers what they cost.
pub(super) struct Reads {
    pub(super) node: Arc<Node>,
    /// How long reads took, by their kind.
    pub(super) latencies: ReadLatencies,
    /// The keys whose reads must not run on the threads of requests.
    pub(super) large_keys: LargeKeys,
}

impl Reads {
    pub(super) fn new(node: Arc<Node>) -> Self {
        Self { node, latencies: ReadLatencies::default(), large_keys: LargeKeys::default() }
    }
}
