//! A gRPC channel that authenticates its requests.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Endpoint, Error};

use super::stream::Connector;
use super::{Security, resolver};
use crate::sending::Sending;

/// A connection to a server, for use with the generated gRPC clients.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: transport::Channel,
    security: Security,
    /// Whether requests carry an `Authorization` header. They do not if the handshake authenticated the connection, or
    /// if the server must not receive secrets.
    sends_auth_header: Arc<AtomicBool>,
    encrypted: Arc<AtomicBool>,
    /// The ID of the cluster that the requests are meant for.
    cluster_id: Option<HeaderValue>,
}

/// The header that names the cluster a request is meant for.
pub const CLUSTER_ID_HEADER: &str = "stela-cluster-id";

impl Channel {
    /// Returns the same connection, tagged so that a server with another cluster ID rejects every request with
    /// `FailedPrecondition`. An empty ID accepts any cluster.
    #[must_use]
    pub fn for_cluster(self, id: &str) -> Self {
        Self { cluster_id: HeaderValue::from_str(id).ok().filter(|id| !id.is_empty()), ..self }
    }

    /// Returns whether the connection was opened with TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.encrypted.load(Ordering::Acquire)
    }
}

impl Security {
    /// Opens a connection. The endpoint's connect timeout is extended by the measured latency of the server.
    ///
    /// # Errors
    /// Fails if the server is unreachable or the handshake fails.
    pub async fn connect(&self, to: &Endpoint) -> Result<Channel, Error> {
        self.connect_from(to, None).await
    }

    /// Opens a connection from the local address `source`.
    ///
    /// # Errors
    /// See [`connect`](Self::connect).
    pub async fn connect_from(
        &self,
        to: &Endpoint,
        source: Option<IpAddr>,
    ) -> Result<Channel, Error> {
        self.open(to, source).await
    }

    /// Returns a boxed future, so that the transport is compiled in this crate rather than in every crate that
    /// connects.
    fn open<'a>(
        &'a self,
        to: &'a Endpoint,
        source: Option<IpAddr>,
    ) -> Sending<'a, Result<Channel, Error>> {
        Box::pin(self.connect_counting(to, source, Arc::default()))
    }

    /// Opens a connection that adds the bytes it receives to `received`.
    pub(crate) async fn connect_counting(
        &self,
        to: &Endpoint,
        source: Option<IpAddr>,
        received: Arc<AtomicU64>,
    ) -> Result<Channel, Error> {
        let sends_auth_header = Arc::new(AtomicBool::new(true));
        let encrypted = Arc::default();
        let connector =
            Connector { received, ..self.connector(to, source, &sends_auth_header, &encrypted) };

        prefetch_name(to).await;
        let inner = without_connect_timeout(to).connect_with_connector(connector).await?;
        Ok(Channel {
            inner,
            security: self.clone(),
            sends_auth_header,
            encrypted,
            cluster_id: None,
        })
    }

    /// Returns a channel that connects on its first request.
    #[must_use]
    pub fn connect_lazy(&self, to: &Endpoint) -> Channel {
        self.connect_lazy_from(to, None)
    }

    /// Like [`connect_lazy`](Self::connect_lazy), from the local address `source`.
    #[must_use]
    pub fn connect_lazy_from(&self, to: &Endpoint, source: Option<IpAddr>) -> Channel {
        let sends_auth_header = Arc::new(AtomicBool::new(true));
        let encrypted = Arc::default();
        let connector = self.connector(to, source, &sends_auth_header, &encrypted);

        let inner = without_connect_timeout(to).connect_with_connector_lazy(connector);
        Channel { inner, security: self.clone(), sends_auth_header, encrypted, cluster_id: None }
    }

    fn connector(
        &self,
        to: &Endpoint,
        source: Option<IpAddr>,
        sends_auth_header: &Arc<AtomicBool>,
        encrypted: &Arc<AtomicBool>,
    ) -> Connector {
        Connector {
            security: self.clone(),
            sends_auth_header: sends_auth_header.clone(),
            encrypted: encrypted.clone(),
            source,
            received: Arc::default(),
            timeout: to.get_connect_timeout(),
        }
    }
}

/// Disables tonic's fixed connect timeout, because the connector applies one that allows for the server's latency.
fn without_connect_timeout(to: &Endpoint) -> Endpoint {
    to.clone().connect_timeout(Duration::MAX)
}

/// Resolves a name for the first time before the connect timeout starts.
async fn prefetch_name(to: &Endpoint) {
    if let Some(authority) = to.uri().authority() {
        // The connector reports an error.
        let _ = resolver::prefetch(authority.as_str()).await;
    }
}

/// Opens a connection with the process-wide security settings.
///
/// # Errors
/// Fails if the server is unreachable or the handshake fails.
pub async fn connect(to: &Endpoint) -> Result<Channel, Error> {
    Security::process_default().connect(to).await
}

/// Returns a channel with the process-wide security settings that connects on its first request.
#[must_use]
pub fn connect_lazy(to: &Endpoint) -> Channel {
    Security::process_default().connect_lazy(to)
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        if self.sends_auth_header.load(Ordering::Acquire)
            && let Some(header) = self.security.authorization_header()
        {
            // Keep an existing header, which belongs to a forwarded request.
            request.headers_mut().entry(AUTHORIZATION).or_insert(header);
        }
        if let Some(id) = &self.cluster_id {
            request.headers_mut().insert(CLUSTER_ID_HEADER, id.clone());
        }
        self.inner.call(request)
    }
}
