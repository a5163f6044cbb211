//! Probes tablet ports for fast failure detection (R18), also on behalf of other nameservers (R19b, R43).

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use stela_client::secure;
use stela_common::clock::Millis;
use stela_common::credential_problems::explain_tls_failure;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_proto::tablet::{IdentityReply, IdentityRequest};
use stela_types::ids::Incarnation;
use tonic::transport::Endpoint;

use crate::padding::padding;

/// The timeout for connecting to a nearby tablet's port.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(150);
const IDENTITY_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a probe result is reused.
const RESULT_TTL: Duration = Duration::from_millis(400);

/// The result of a probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProbeResult {
    /// The connection was refused or another incarnation responded, so the probed incarnation appears to have exited.
    Gone,
    /// The probed incarnation responded.
    Alive,
    /// The probe timed out or failed in a way that proves nothing.
    Inconclusive,
}

/// Checks whether the given incarnation of a tablet responds at `endpoint`.
pub async fn probe(endpoint: &str, incarnation: Incarnation) -> ProbeResult {
    diagnose(endpoint, incarnation).await.0
}

/// Like [`probe`], but also describes the problem with TLS if that has made the probe fail.
pub async fn diagnose(endpoint: &str, incarnation: Incarnation) -> (ProbeResult, Option<String>) {
    match identify(endpoint, IdentityRequest::default()).await {
        Ok(reply) if reply.incarnation == incarnation.0 => (ProbeResult::Alive, None),
        Ok(_) | Err(NoResponse::Refused) => (ProbeResult::Gone, None),
        Err(NoResponse::Other(problem)) => (ProbeResult::Inconclusive, problem),
    }
}

/// The reason why no tablet has responded to a probe.
enum NoResponse {
    Refused,
    /// A timeout or another failure, with the problem with TLS if that is its cause.
    Other(Option<String>),
}

async fn identify(endpoint: &str, request: IdentityRequest) -> Result<IdentityReply, NoResponse> {
    match secure::timeout(endpoint, CONNECT_TIMEOUT, secure::check_port(endpoint)).await {
        Ok(Ok(())) => {}
        Ok(Err(e)) if e.kind() == std::io::ErrorKind::ConnectionRefused => {
            return Err(NoResponse::Refused);
        }
        Ok(Err(_)) | Err(_) => return Err(NoResponse::Other(None)),
    }

    // The port is open, but another process may have taken it over.
    let reply =
        secure::timeout(endpoint, IDENTITY_TIMEOUT, fetch_identity(endpoint, request)).await;
    reply.unwrap_or(Err(None)).map_err(NoResponse::Other)
}

/// Returns the identity of the tablet that responds at `endpoint`, if there is one.
pub async fn responder(endpoint: &str) -> Option<IdentityReply> {
    identify(endpoint, IdentityRequest::default()).await.ok()
}

/// Like [`responder`], but only if the tablet also receives large packets, which it needs for its metadata.
pub(crate) async fn padded_responder(endpoint: &str) -> Option<IdentityReply> {
    identify(endpoint, IdentityRequest { padding: padding() }).await.ok()
}

/// Deduplicates concurrent probes, because every partition of a lost tablet triggers one.
#[derive(Default)]
pub struct ProbeCache(Mutex<BTreeMap<Incarnation, (Millis, SharedProbe)>>);

/// A probe whose result is shared by all callers.
type SharedProbe = Shared<BoxFuture<'static, ProbeResult>>;

impl ProbeCache {
    /// Returns the result of a probe of the incarnation that started at most 400 ms ago.
    pub async fn get_or_probe(&self, endpoint: String, incarnation: Incarnation) -> ProbeResult {
        let now = Millis::now();
        let shared = {
            let mut probes = self.0.lock();
            probes.retain(|_, (started_at, _)| now.since(*started_at) < RESULT_TTL);
            let start_probe =
                || (now, async move { probe(&endpoint, incarnation).await }.boxed().shared());
            probes.entry(incarnation).or_insert_with(start_probe).1.clone()
        };
        shared.await
    }
}

/// Asks a tablet for its identity. The error describes the problem with TLS, if that is the cause.
async fn fetch_identity(
    endpoint: &str,
    request: IdentityRequest,
) -> Result<IdentityReply, Option<String>> {
    let address =
        Endpoint::from_shared(format!("http://{endpoint}")).map_err(|_| None::<String>)?;
    let channel = secure::connect(&address).await.map_err(|error| tls_problem(&error))?;
    let reply =
        TabletClient::new(channel).identity(request).await.map_err(|error| tls_problem(&error))?;
    Ok(reply.into_inner())
}

fn tls_problem(error: &(dyn Error + 'static)) -> Option<String> {
    let root_cause = std::iter::successors(Some(error), |&cause| cause.source()).last()?;
    explain_tls_failure(&root_cause.to_string())
}
