//! Handshakes with tablets, for the fast detection of failures (R18), also on behalf of other nameservers (R19).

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

/// A port that can be reached answers within this time.
const CONNECT: Duration = Duration::from_millis(150);
const ANSWER: Duration = Duration::from_millis(250);
/// The result of a handshake is reused for this long.
const FRESH: Duration = Duration::from_millis(400);

/// The result of a handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Handshake {
    /// The port refuses the connection, or another run answers: as far as this nameserver can see, the run has ended.
    Gone,
    /// The run answers.
    There,
    /// The handshake proves neither.
    Unclear,
}

/// Checks whether that run of a tablet answers at its port.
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

/// Handshakes shared by all that wait for them: when a tablet is lost, every partition asks about it.
#[derive(Default)]
pub struct Probes(Mutex<BTreeMap<Incarnation, (Millis, Look)>>);

/// One handshake. All that wait for it get its result.
type Look = Shared<BoxFuture<'static, Handshake>>;

impl Probes {
    /// The result of a handshake with that run that began at most 400 ms ago.
    pub async fn look(&self, endpoint: String, run: Incarnation) -> Handshake {
        let now = Millis::now();
        let shared = {
            let mut begun = self.0.lock();
            begun.retain(|_, (at, _)| now.since(*at) < FRESH);
            let fresh = || (now, async move { probe(&endpoint, run).await }.boxed().shared());
            begun.entry(run).or_insert_with(fresh).1.clone()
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
