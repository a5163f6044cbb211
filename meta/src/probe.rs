//! Probes tablet ports for fast failure detection (R18), also on behalf of other nameservers (R19).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use stela_client::secure;
use stela_common::clock::Millis;
use stela_proto::tablet::IdentityRequest;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_types::ids::Incarnation;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::Endpoint;

/// The timeout for connecting to a tablet's port.
const CONNECT: Duration = Duration::from_millis(150);
const ANSWER: Duration = Duration::from_millis(250);
/// How long a probe result is reused.
const FRESH: Duration = Duration::from_millis(400);

/// The result of a probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Handshake {
    /// The connection was refused or another incarnation responded, so the probed incarnation appears to have exited.
    Gone,
    /// The probed incarnation responded.
    There,
    /// The probe timed out or failed in a way that proves nothing.
    Unclear,
}

/// Checks whether the given incarnation of a tablet responds at `endpoint`.
pub async fn probe(endpoint: &str, incarnation: Incarnation) -> Handshake {
    match timeout(CONNECT, TcpStream::connect(endpoint)).await {
        Ok(Ok(_)) => {}
        Ok(Err(e)) if e.kind() == std::io::ErrorKind::ConnectionRefused => return Handshake::Gone,
        Ok(Err(_)) | Err(_) => return Handshake::Unclear,
    }
    match timeout(ANSWER, identity(endpoint)).await {
        Ok(Some(answers)) if answers == incarnation => Handshake::There,
        Ok(Some(_)) => Handshake::Gone,
        Ok(None) | Err(_) => Handshake::Unclear,
    }
}

/// Deduplicates concurrent probes, because every partition of a lost tablet triggers one.
#[derive(Default)]
pub struct Probes(Mutex<BTreeMap<Incarnation, (Millis, Look)>>);

/// A probe whose result is shared by all callers.
type Look = Shared<BoxFuture<'static, Handshake>>;

impl Probes {
    /// Returns the result of a probe of the incarnation that started at most 400 ms ago.
    pub async fn look(&self, endpoint: String, run: Incarnation) -> Handshake {
        let now = Millis::now();
        let shared = {
            let mut probes = self.0.lock();
            probes.retain(|_, (at, _)| now.since(*at) < FRESH);
            let fresh = || (now, async move { probe(&endpoint, run).await }.boxed().shared());
            probes.entry(run).or_insert_with(fresh).1.clone()
        };
        shared.await
    }
}

async fn identity(endpoint: &str) -> Option<Incarnation> {
    let address = Endpoint::from_shared(format!("http://{endpoint}")).ok()?;
    let channel = secure::connect(&address.connect_timeout(CONNECT)).await.ok()?;
    let reply = TabletClient::new(channel).identity(IdentityRequest {}).await.ok()?;
    Some(Incarnation(reply.into_inner().incarnation))
}
