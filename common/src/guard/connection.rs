//! The handshake of an accepted connection: TLS if the first byte indicates it, then peer authentication if the client
//! requests it.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use stela_client::secure::peer::{self, Binding};
use stela_client::secure::{Wire, canonical, resolve};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::Guard;
use super::certificate::PeerCertificate;

/// The first byte of a TLS connection, which is the record type of a handshake.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// The credentials that the other end presented during the handshake.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct ConnectionAuth {
    /// Whether the connection uses TLS.
    pub(super) encrypted: bool,
    pub(super) certificate: Option<PeerCertificate>,
    /// The peer secret that the other end proved to know.
    pub(super) secret: Option<Arc<str>>,
}

impl fmt::Debug for ConnectionAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secret = self.secret.as_ref().map(|_| "..");
        f.debug_struct("ConnectionAuth")
            .field("encrypted", &self.encrypted)
            .field("certificate", &self.certificate)
            .field("secret", &secret)
            .finish()
    }
}

impl Guard {
    /// Runs the handshake of an accepted connection. Returns the connection and the request bytes that were read ahead.
    pub(crate) async fn handshake(
        &self,
        tcp: TcpStream,
        proven: &OnceLock<ConnectionAuth>,
    ) -> io::Result<(Wire, Vec<u8>)> {
        let local = canonical(tcp.local_addr()?);
        let mut first = [0];
        let tls = self.tls();
        let speaks_tls =
            tls.is_some() && tcp.peek(&mut first).await? == 1 && first[0] == TLS_HANDSHAKE_BYTE;
        let mut auth = ConnectionAuth::default();
        let mut wire = match tls.filter(|_| speaks_tls) {
            None => Wire::from(tcp),
            Some(tls) => {
                let tls_stream = TlsAcceptor::from(tls)
                    .accept(tcp)
                    .await
                    .inspect_err(|error| tracing::debug!(%error, "TLS handshake failed"))?;
                let state = tls_stream.get_ref().1;
                let server_tls = self.tls.as_ref().map(|tls| tls.get());
                let trusted = server_tls.iter().flat_map(|server_tls| &server_tls.authorities);
                let presented = state.peer_certificates().and_then(<[_]>::split_first);
                auth.encrypted = true;
                auth.certificate = presented.and_then(|(own, sent)| {
                    PeerCertificate::read(own, sent.iter().chain(trusted), &self.cluster)
                });
                Wire::from(tls_stream)
            }
        };
        let keys = match &wire {
            Wire::Plain(_) => None,
            Wire::Tls(tls) => Some(Binding::of_tls(tls)?),
        };
        let bind = async |to: Option<SocketAddr>| match (keys, to) {
            (Some(keys), _) => Ok(keys),
            (None, Some(to)) if to == local || self.is_own_address(to).await => {
                Ok(Binding::Address(to))
            }
            _ => Err(format!(
                "it is at {endpoint}, which is another address, and without TLS a peer secret is valid only at a server's own address: connect to {endpoint}, set its --endpoint to the forwarded address, or enable TLS",
                endpoint = self.endpoint()
            )),
        };
        let accepted =
            peer::accept_handshake(&mut wire, || self.secrets(), bind).await.inspect_err(
                |error| tracing::debug!(%error, "a connection ended before its first request"),
            )?;
        auth.secret = accepted.secret.map(Into::into);
        // This is the only place that sets it.
        let _ = proven.set(auth);
        Ok((wire, accepted.rest))
    }

    /// Returns the secrets that a handshake accepts: those of this cluster's servers, and the replication secrets.
    pub(super) fn secrets(&self) -> Vec<String> {
        let files = self.secrets.iter().chain(&self.other_clusters.secrets);
        files.flat_map(|secrets| secrets.get().as_ref().clone()).collect()
    }

    /// Returns whether this server's advertised endpoint resolves to `to`.
    async fn is_own_address(&self, to: SocketAddr) -> bool {
        let found = resolve(self.endpoint()).await;
        found.is_ok_and(|found| found.into_iter().any(|own| canonical(own) == to))
    }
}
