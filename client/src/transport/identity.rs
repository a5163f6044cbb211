//! The identity of a cluster, which keeps requests from reaching the tablets of another one.

use std::sync::OnceLock;

/// The name and the ID of a cluster. Connections verify both whenever they connect.
#[derive(Default)]
pub(crate) struct ClusterIdentity {
    pub(crate) name: String,
    id: OnceLock<String>,
}

impl ClusterIdentity {
    pub(crate) fn new(name: String) -> Self {
        Self { name, id: OnceLock::new() }
    }

    /// Returns the cluster ID, or an empty string until a nameserver has reported one.
    pub(crate) fn id(&self) -> &str {
        self.id.get().map_or("", String::as_str)
    }

    /// Stores the first cluster ID that a nameserver reports. Returns whether `id` may be this cluster's.
    pub(crate) fn learn_id(&self, id: &str) -> bool {
        id.is_empty() || self.id.get_or_init(|| id.to_owned()) == id
    }
}
