//! The notifications by which critical sections wake the tasks that talk to other servers or split replicas.

use tokio::sync::Notify;

/// One notification for each task.
#[derive(Default)]
pub(crate) struct Signals {
    /// Notified when a shard has new in-sync set proposals.
    pub(crate) propose: Notify,
    /// Notified when a replica is to be deleted.
    pub(crate) leaving: Notify,
    /// Notified when a report should be sent immediately.
    pub(crate) report: Notify,
    /// Notified when views or addresses change, which may require new replication streams.
    pub(crate) peers: Notify,
    /// Notified when a child may be seeded, or a split entry may be appended or applied.
    pub(crate) split: Notify,
    /// Notified when a replica has received a new order to prepare for a split.
    pub(crate) prepare_split: Notify,
}
