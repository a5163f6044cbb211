//! The connection to one nameserver, and the ways in which a request to it can fail.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use stela_proto::nameserver as pb;
use stela_types::{endpoint, wire};
use tonic::transport::Endpoint;

use crate::error::{ACCESS_DENIED_PREFIX, TLS_ALERT};
use crate::secure::{self, Channel, NetworkPath};
use crate::status::{is_denial, root_cause, status_message};
use crate::transport::driver::Driver;
use crate::transport::unary;

pub(super) struct Peer {
    pub(super) endpoint: String,
    pub(super) channel: Channel,
    /// Whether the application listed this address. Such an address may forward to another, so it is never forgotten.
    pub(super) is_seed: bool,
    /// Whether the nameserver has confirmed that it belongs to this cluster.
    pub(super) verified: AtomicBool,
}

impl Peer {
    /// Starts to measure the latency, which extends the timeouts of later attempts.
    pub(super) fn measure_latency(&self, driver: &Driver, estimate: Option<Duration>) {
        let _inside = driver.handle().enter();
        let path = NetworkPath {
            security: driver.security(),
            source: driver.source(),
            endpoint: &self.endpoint,
        };
        path.measure(estimate);
    }

    /// Returns the deadline of an attempt that starts now, and that may take `base` on a local network.
    pub(super) fn deadline(&self, base: Duration) -> Instant {
        Instant::now() + secure::extend_timeout(&self.endpoint, base)
    }

    /// Returns the channel, which checks the cluster ID because it may have reconnected to another process since the
    /// last request.
    pub(super) fn channel(&self, driver: &Driver) -> Channel {
        self.channel.clone().for_cluster(driver.site().identity.id())
    }
}

pub(super) fn new_peer(
    driver: &Driver,
    endpoint: &str,
    is_seed: bool,
) -> Result<Arc<Peer>, ContactError> {
    endpoint::check_listen(endpoint)?;
    let address = Endpoint::from_shared(format!("http://{endpoint}"))
        .map_err(|cause| ContactError::InvalidUri { endpoint: endpoint.to_owned(), cause })?
        .connect_timeout(Duration::from_millis(500))
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(1));

    // The channel's background task must run on the driver thread.
    let _inside = driver.handle().enter();
    let channel = driver.security().connect_lazy_from(&address, driver.source());
    let verified = AtomicBool::new(false);
    Ok(Arc::new(Peer { endpoint: endpoint.to_owned(), channel, is_seed, verified }))
}

/// Requests a nameserver's cluster information. Returns `None` if there is no response by `until`.
pub(super) async fn fetch_cluster(
    driver: &Driver,
    peer: &Peer,
    until: Instant,
) -> Option<Result<pb::ClusterReply, tonic::Status>> {
    let answer = unary::call(peer.channel(driver), "cluster", Bytes::new());
    let answer = driver.timeout_at(until, answer).await?;
    Some(answer.and_then(|reply| {
        pb::ClusterReply::decode(reply).map_err(|e| tonic::Status::internal(e.to_string()))
    }))
}

/// The reason why an attempt got no reply.
pub(super) enum AttemptError {
    /// The message itself was rejected, so a retry would not help.
    InvalidRequest(String),
    /// Authentication failed, possibly because the nameserver does not know a new user yet.
    Denied(String),
    /// The client is not authorized for the request.
    Forbidden(String),
    /// The nameserver belongs to a cluster with another ID.
    OtherCluster(String),
    /// Any other failure. `sent` is set if the nameserver may have received the request.
    NoAnswer { sent: bool, text: String },
}

impl AttemptError {
    pub(super) fn unsent(peer: &Peer, text: &str) -> Self {
        Self::NoAnswer { sent: false, text: format!("{}: {text}", peer.endpoint) }
    }

    pub(super) fn from_status(peer: &Peer, status: &tonic::Status) -> Self {
        let text = format!("{}: {}", peer.endpoint, status_message(status));
        match status.code() {
            tonic::Code::PermissionDenied => Self::Forbidden(text),
            tonic::Code::FailedPrecondition => Self::OtherCluster(text),
            _ if is_denial(status) => Self::Denied(text),
            tonic::Code::InvalidArgument | tonic::Code::Unimplemented | tonic::Code::OutOfRange => {
                Self::InvalidRequest(text)
            }
            // The connection was refused: nothing was sent.
            _ => Self::NoAnswer { sent: !wire::connection_refused(status), text },
        }
    }
}

/// The reason why a nameserver cannot be contacted.
#[derive(Debug, thiserror::Error)]
pub(super) enum ContactError {
    #[error(transparent)]
    InvalidEndpoint(#[from] endpoint::EndpointError),
    #[error("'{endpoint}' is not host:port: {}", root_cause(cause))]
    InvalidUri { endpoint: String, cause: tonic::transport::Error },
    #[error("{ACCESS_DENIED_PREFIX}{endpoint}: {}", status_message(status))]
    Denied { endpoint: String, status: Box<tonic::Status> },
    #[error("{endpoint}: {}", status_message(status))]
    Failed { endpoint: String, status: Box<tonic::Status> },
    #[error("{0}: timed out")]
    TimedOut(String),
}

impl ContactError {
    pub(super) fn is_denial(&self) -> bool {
        matches!(self, Self::Denied { .. })
    }

    pub(super) fn is_tls_alert(&self) -> bool {
        matches!(self, Self::Failed { status, .. } if status_message(status).contains(TLS_ALERT))
    }

    pub(super) fn is_timeout(&self) -> bool {
        matches!(self, Self::TimedOut(_))
    }
}
