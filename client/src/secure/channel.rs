//! A channel for gRPC whose requests say who sends them.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Endpoint, Error};

use super::Security;
use super::stream::Connector;
use crate::requests::Sending;

/// A connection to a server, as the clients that are made from the protocol files take it.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: transport::Channel,
    security: Security,
    /// Requests on the connection say who sends them. Otherwise it has proven that, or gets no secret.
    says_who: Arc<AtomicBool>,
    encrypted: Arc<AtomicBool>,
    /// The ID of the cluster that the requests are meant for.
    cluster_id: Option<HeaderValue>,
}

/// The header that names the cluster a request is meant for.
pub const CLUSTER_ID_HEADER: &str = "stela-cluster-id";

impl Channel {
    /// The same connection, on which a server of a cluster with another ID rejects every request with `FailedPrecondition`.
    /// An empty ID accepts any cluster.
    #[must_use]
    pub fn for_cluster(self, id: &str) -> Self {
        Self { cluster_id: HeaderValue::from_str(id).ok().filter(|id| !id.is_empty()), ..self }
    }

    /// Whether it was encrypted when it was opened.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.encrypted.load(Ordering::Acquire)
    }
}

impl Security {
    /// Opens a connection.
    ///
    /// # Errors
    /// The server does not answer, or not as it should.
    pub async fn connect(&self, to: &Endpoint) -> Result<Channel, Error> {
        self.connect_from(to, None).await
    }

    /// The same from a local address.
    ///
    /// # Errors
    /// As above.
    pub async fn connect_from(
        &self,
        to: &Endpoint,
        source: Option<IpAddr>,
    ) -> Result<Channel, Error> {
        self.open(to, source).await
    }

    /// Not async, so that the transport is compiled here and not in each crate that connects.
    fn open<'a>(
        &'a self,
        to: &'a Endpoint,
        source: Option<IpAddr>,
    ) -> Sending<'a, Result<Channel, Error>> {
        Box::pin(async move {
            let (says_who, encrypted) = (Arc::new(AtomicBool::new(true)), Arc::default());
            let inner = if self.opens_plainly() {
                to.clone().local_address(source).connect().await?
            } else {
                to.connect_with_connector(self.connector(source, &says_who, &encrypted)).await?
            };
            Ok(Channel { inner, security: self.clone(), says_who, encrypted, cluster_id: None })
        })
    }

    /// Opens a connection that adds the bytes it receives to `received`.
    pub(crate) async fn connect_counting(
        &self,
        to: &Endpoint,
        source: Option<IpAddr>,
        received: Arc<AtomicU64>,
    ) -> Result<Channel, Error> {
        let (says_who, encrypted) = (Arc::new(AtomicBool::new(true)), Arc::default());
        let connector = Connector { received, ..self.connector(source, &says_who, &encrypted) };
        let inner = to.connect_with_connector(connector).await?;
        Ok(Channel { inner, security: self.clone(), says_who, encrypted, cluster_id: None })
    }

    /// A connection that is opened when there is something to send.
    #[must_use]
    pub fn connect_lazy(&self, to: &Endpoint) -> Channel {
        self.connect_lazy_from(to, None)
    }

    /// The same from a local address.
    #[must_use]
    pub fn connect_lazy_from(&self, to: &Endpoint, source: Option<IpAddr>) -> Channel {
        let (says_who, encrypted) = (Arc::new(AtomicBool::new(true)), Arc::default());
        let inner = if self.opens_plainly() {
            to.clone().local_address(source).connect_lazy()
        } else {
            to.connect_with_connector_lazy(self.connector(source, &says_who, &encrypted))
        };
        Channel { inner, security: self.clone(), says_who, encrypted, cluster_id: None }
    }

    fn connector(
        &self,
        source: Option<IpAddr>,
        says_who: &Arc<AtomicBool>,
        encrypted: &Arc<AtomicBool>,
    ) -> Connector {
        let (says_who, encrypted) = (says_who.clone(), encrypted.clone());
        Connector { security: self.clone(), says_who, encrypted, source, received: Arc::default() }
    }
}

/// Opens a connection with the security of the process.
///
/// # Errors
/// The server does not answer, or not as it should.
pub async fn connect(to: &Endpoint) -> Result<Channel, Error> {
    Security::of_process().connect(to).await
}

/// A connection with the security of the process, which is opened when there is something to send.
#[must_use]
pub fn connect_lazy(to: &Endpoint) -> Channel {
    Security::of_process().connect_lazy(to)
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        if self.says_who.load(Ordering::Acquire)
            && let Some(proof) = self.security.proof()
        {
            // Somebody else's may be passed on.
            request.headers_mut().entry(AUTHORIZATION).or_insert(proof);
        }
        if let Some(id) = &self.cluster_id {
            request.headers_mut().insert(CLUSTER_ID_HEADER, id.clone());
        }
        self.inner.call(request)
    }
}
