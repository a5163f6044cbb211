//! Authenticates the connections between a primary cluster and its standbys, in both directions.
//!
//! **Invariants**
//! * A replication secret permits only the calls between clusters. It gives none of the permissions of a server or a
//!   user.
//! * With `--replication_secrets`, both ends of a connection must prove that they know one. Without that flag, such
//!   calls are accepted only while the cluster requires no authentication.

use std::time::Duration;

use stela_client::secure::{Channel, Credentials, CredentialsError, Reloaded, Security};
use tonic::transport::Endpoint;

use super::{Guard, Origin, SecurityFiles};
use crate::code::{Code, Refusal};

/// Allows for a TLS handshake and a retransmission between distant sites.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The HTTP/2 flow control window. It allows 80 MB per second at a round-trip time of 200 ms.
const WINDOW_BYTES: u32 = 16 << 20;

/// The credentials for other clusters.
#[derive(Default)]
pub(super) struct OtherClusters {
    pub(super) secrets: Option<Reloaded<Vec<String>>>,
    pub(super) security: Security,
}

impl OtherClusters {
    pub(super) fn new(
        files: &SecurityFiles,
        secrets: Option<Reloaded<Vec<String>>>,
    ) -> Result<Self, CredentialsError> {
        let security = Security::load(&Credentials {
            tls_ca: files.tls_ca.clone(),
            peer_secrets: files.replication_secrets.clone(),
            ..Credentials::default()
        })?;
        security.require_handshake();
        Ok(Self { secrets, security })
    }
}

/// The reason why a call to a server of another cluster failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RemoteError {
    /// The server did not accept the replication secret, or did not prove that it knows it.
    #[error(
        "{0} does not share a replication secret with this cluster: start all servers of both clusters with the same --replication_secrets, and with a version that supports that flag"
    )]
    WrongSecret(String),
    /// The server does not have the calls between clusters.
    #[error(
        "{0} runs a version without replication between clusters, or is not the expected kind of server: check the address, or upgrade it"
    )]
    Unsupported(String),
    /// The server cannot be reached, or has rejected the call.
    #[error("{0}: {1}")]
    Failed(String, String),
}

impl Guard {
    /// Returns a channel to a server of another cluster, which connects on its first request.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn remote_channel(&self, address: &str) -> Result<Channel, RemoteError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| RemoteError::Failed(address.to_owned(), error.to_string()))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        Ok(self.other_clusters.security.connect_lazy(&endpoint))
    }

    /// Explains the failure of a call on a [remote channel](Self::remote_channel).
    #[must_use]
    pub fn remote_error(&self, address: &str, status: &tonic::Status) -> RemoteError {
        let causes =
            std::iter::successors(std::error::Error::source(status), |cause| cause.source());
        let cause = causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string);

        let handshake = self.other_clusters.security.peer_handshake_failure(address);
        match handshake.filter(|reason| cause.ends_with(reason)) {
            Some(reason) if reason.contains("--peer_secrets") => {
                RemoteError::WrongSecret(address.to_owned())
            }
            _ if status.code() == tonic::Code::Unimplemented => {
                RemoteError::Unsupported(address.to_owned())
            }
            _ => RemoteError::Failed(address.to_owned(), cause),
        }
    }

    /// Checks that a call may come from a server of another cluster.
    pub(super) fn authorize_other_cluster(&self, origin: Option<&Origin>) -> Result<(), Refusal> {
        let deny = |text: &str| Err(Refusal::new(Code::NotAllowed, text));
        let Some(access) = self.access() else {
            return deny("this server has not received the access policy yet; try again");
        };
        if access.needs_tls() && !origin.is_some_and(Origin::is_encrypted) {
            return deny(
                "this cluster requires TLS: start the other cluster's servers with a --tls_ca that trusts this one",
            );
        }

        let proven_secret = origin.and_then(|origin| origin.auth.get()?.secret.clone());
        let is_allowed = match &self.other_clusters.secrets {
            Some(secrets) => {
                secrets.get().iter().any(|secret| Some(secret.as_str()) == proven_secret.as_deref())
            }
            None => !access.on,
        };
        if is_allowed {
            return Ok(());
        }

        // The next connection may prove another secret.
        if let Some(origin) = origin
            && proven_secret.is_some()
        {
            origin.activity.close();
        }
        deny(
            "this cluster requires a replication secret: start all servers of both clusters with the same --replication_secrets",
        )
    }
}
