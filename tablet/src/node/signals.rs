//! The notifications by which critical sections wake the tasks that talk to other servers.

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
}
