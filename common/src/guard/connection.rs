//! The beginning of an accepted connection: TLS if its first byte says so, and the proof of a server if it asks for one.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use stela_client::secure::peer::{self, Binding};
use stela_client::secure::{Wire, canonical};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::Guard;
use super::certificate::Shown;

/// The first byte of a TLS connection: a handshake follows.
const HANDSHAKE: u8 = 0x16;

/// What the other side has proven when the connection began.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Proven {
    /// The connection is encrypted.
    pub(super) encrypted: bool,
    pub(super) certificate: Option<Shown>,
    /// The secret of the cluster's servers that it knows.
    pub(super) secret: Option<Arc<str>>,
}

impl fmt::Debug for Proven {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secret = self.secret.as_ref().map(|_| "..");
        f.debug_struct("Proven")
            .field("encrypted", &self.encrypted)
            .field("certificate", &self.certificate)
            .field("secret", &secret)
            .finish()
    }
}

impl Guard {
    /// Begins an accepted connection. Returns it with what was read and belongs to the requests.
    pub(crate) async fn begin(
        &self,
        tcp: TcpStream,
        proven: &OnceLock<Proven>,
    ) -> io::Result<(Wire, Vec<u8>)> {
        let local = canonical(tcp.local_addr()?);
        let mut first = [0];
        let tls = self.tls();
        let speaks_tls = tls.is_some() && tcp.peek(&mut first).await? == 1 && first[0] == HANDSHAKE;
        let mut now = Proven::default();
        let mut wire = match tls.filter(|_| speaks_tls) {
            None => Wire::from(tcp),
            Some(tls) => {
                let shaken = TlsAcceptor::from(tls).accept(tcp).await.inspect_err(
                    |error| tracing::debug!(%error, "a connection failed to begin TLS"),
                )?;
                let state = shaken.get_ref().1;
                let served = self.tls.as_ref().map(|tls| tls.get());
                let trusted = served.iter().flat_map(|served| &served.authorities);
                let shown = state.peer_certificates().and_then(<[_]>::split_first);
                now.encrypted = true;
                now.certificate = shown.and_then(|(own, sent)| {
                    Shown::read(own, sent.iter().chain(trusted), &self.cluster)
                });
                Wire::from(shaken)
            }
        };
        let keys = match &wire {
            Wire::Plain(_) => None,
            Wire::Tls(tls) => Some(Binding::of_tls(tls)?),
        };
        let bind = async |to: Option<SocketAddr>| match (keys, to) {
            (Some(keys), _) => Ok(keys),
            (None, Some(to)) if to == local || self.is_at(to).await => Ok(Binding::Address(to)),
            _ => Err(format!(
                "it is at {}, which is another address: correct its --endpoint",
                self.endpoint()
            )),
        };
        let greeted = peer::greet(&mut wire, || self.secrets(), bind).await.inspect_err(
            |error| tracing::debug!(%error, "a connection ended before its first request"),
        )?;
        now.secret = greeted.secret.map(Into::into);
        // Nobody else sets it.
        let _ = proven.set(now);
        Ok((wire, greeted.rest))
    }

    /// The secrets of the cluster's servers.
    pub(super) fn secrets(&self) -> Vec<String> {
        self.secrets.as_ref().map(|secrets| secrets.get().as_ref().clone()).unwrap_or_default()
    }

    /// Whether this is the address at which others reach this server.
    async fn is_at(&self, to: SocketAddr) -> bool {
        let found = tokio::net::lookup_host(self.endpoint().to_owned()).await;
        found.is_ok_and(|mut found| found.any(|own| canonical(own) == to))
    }
}
