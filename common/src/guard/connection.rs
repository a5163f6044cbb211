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
        shared_auth: &OnceLock<ConnectionAuth>,
    ) -> io::Result<(Wire, Vec<u8>)> {
        let local = canonical(tcp.local_addr()?);
        let mut auth = ConnectionAuth::default();
        let mut wire = self.accept_tls_if_requested(tcp, &mut auth).await?;

        // The proof of a secret is bound to the TLS session, or else to this server's address, so it cannot be relayed.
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
        let _ = shared_auth.set(auth);
        Ok((wire, accepted.rest))
    }

    /// Runs the TLS handshake if the client starts one and this server has a certificate. Records the result in `auth`.
    async fn accept_tls_if_requested(
        &self,
        tcp: TcpStream,
        auth: &mut ConnectionAuth,
    ) -> io::Result<Wire> {
        let Some(config) = self.tls() else { return Ok(Wire::from(tcp)) };
        let mut first_byte = [0];
        if tcp.peek(&mut first_byte).await? != 1 || first_byte[0] != TLS_HANDSHAKE_BYTE {
            return Ok(Wire::from(tcp));
        }

        let tls_stream = TlsAcceptor::from(config)
            .accept(tcp)
            .await
            .inspect_err(|error| tracing::debug!(%error, "TLS handshake failed"))?;
        auth.encrypted = true;

        // Revocation applies to the whole chain, including the trusted CAs that the client has not sent.
        let (_, session) = tls_stream.get_ref();
        let server_tls = self.tls.as_ref().map(|tls| tls.get());
        let trusted_cas = server_tls.iter().flat_map(|server_tls| &server_tls.authorities);
        let chain = session.peer_certificates().and_then(<[_]>::split_first);
        auth.certificate = chain.and_then(|(leaf, sent_cas)| {
            PeerCertificate::read(leaf, sent_cas.iter().chain(trusted_cas), &self.cluster)
        });
        Ok(Wire::from(tls_stream))
    }

    /// Returns the secrets that a handshake accepts: those of this cluster's servers, and the replication secrets.
    pub(super) fn secrets(&self) -> Vec<String> {
        let files = self.secrets.iter().chain(&self.other_clusters.secrets);
        files.flat_map(|secrets| secrets.get().as_ref().clone()).collect()
    }

    /// Returns whether this server's advertised endpoint resolves to `to`.
    async fn is_own_address(&self, to: SocketAddr) -> bool {
        let addresses = resolve(self.endpoint()).await;
        addresses
            .is_ok_and(|addresses| addresses.into_iter().any(|address| canonical(address) == to))
    }
}
