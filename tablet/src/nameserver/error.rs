//! The reasons why a tablet cannot join its cluster, or loses its stream to the nameserver.

/// The reason why a tablet cannot join its cluster.
#[derive(Clone, Debug, thiserror::Error)]
pub enum JoinError {
    /// The nameservers belong to another cluster.
    #[error("{0}")]
    WrongCluster(String),
    /// The registration was rejected permanently.
    #[error("the nameservers refuse this tablet: {0}")]
    Refused(String),
}

/// The reason why a heartbeat stream closed.
pub(crate) enum HeartbeatEnd {
    /// Reconnect to the given nameserver, or to the next one if the endpoint is empty.
    Reconnect(String),
    /// Connecting or a call has failed, so the tablet tries the next nameserver.
    Failed(Box<tonic::Status>),
    /// The nameserver does not know this incarnation, so the tablet must register again.
    UnknownIncarnation,
    /// The cluster does not accept this tablet, so retrying is pointless.
    Rejected(JoinError),
}

impl From<tonic::Status> for HeartbeatEnd {
    fn from(status: tonic::Status) -> Self {
        Self::Failed(Box::new(status))
    }
}
