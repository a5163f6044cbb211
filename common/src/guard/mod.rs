//! Authentication and authorization.
//!
//! Every request passes through [`Guard`] before it reaches a service. The access policy ([`Access`]) is part of the
//! metadata. Nameservers read it from their state, and tablets receive it in heartbeat replies.
//!
//! A *peer* is another server of the same cluster. A cluster is *open* if it requires neither authentication nor TLS.
//!
//! **Invariants**
//! * When authentication is enabled, any request that is not listed in [`methods`] or as a [`Route`] is rejected.
//! * A server proves that it belongs to the cluster with a certificate or a secret, and then has all permissions.
//! * Permissions are not cached per session. Each call is authorized again, and a streaming response ends when its
//!   permission is revoked.
//! * A server whose cluster may require authentication accepts only other servers until it has received the access
//!   policy.
//! * Password guessing is slow, and cannot exhaust the CPU or memory or delay other users.

mod audit;
mod browser;
mod caller;
mod certificate;
mod connection;
mod freshness;
pub mod influx;
mod latencies;
mod layer;
mod link;
mod login_queue;
pub mod methods;
mod other_clusters;
mod passwords;
mod request_info;
mod revocable;
mod routes;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::HeaderMap;
use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use stela_client::secure::{self, FileError, Reloaded};
use tokio::sync::watch;

pub use self::browser::InvalidOrigin;
pub use self::caller::{Caller, PEER, SessionAuthorizer, may_read};
pub use self::certificate::{CertificateIdentity, server_uri, user_uri};
pub use self::connection::ConnectionAuth;
pub use self::latencies::RequestLatencies;
pub use self::layer::{CALLER_HEADER, Origin, UNKNOWN_CALLER, check};
pub use self::other_clusters::RemoteError;
pub use self::passwords::{PasswordError, hash_password, password_fingerprint};
pub use self::routes::Route;
pub use stela_client::secure::token::{new_token, token_hash};
pub use stela_types::access::{ALL, Access, Role, Token, User};

use self::browser::BrowserPolicy;
use self::certificate::RevocationList;
use self::freshness::PolicyFreshness;
use self::other_clusters::OtherClusters;
use self::passwords::PasswordChecker;
use crate::budget::Budget;

/// The default idle timeout, which exceeds the 60 s for which nginx and AWS load balancers keep a connection.
pub(crate) const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The files with which a server authenticates itself and verifies others.
#[derive(Clone, Debug, Default)]
pub struct SecurityFiles {
    /// The server's certificate and private key. Setting them enables TLS.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The CA certificates against which client certificates are verified.
    pub tls_ca: Option<PathBuf>,
    /// The certificate revocation lists.
    pub tls_crl: Option<PathBuf>,
    /// The secrets of the cluster's servers.
    pub peer_secrets: Option<PathBuf>,
    /// The secrets that a primary and its standbys share.
    pub replication_secrets: Option<PathBuf>,
}

/// The reason why a [`Guard`] cannot be created from its [`SecurityFiles`].
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// A certificate, key, revocation list or secrets file cannot be loaded.
    #[error(transparent)]
    File(#[from] FileError),
    /// The credentials for connections to other clusters cannot be loaded.
    #[error(transparent)]
    Credentials(#[from] secure::CredentialsError),
    /// A certificate revocation list is given without a CA certificate.
    #[error("--tls_crl requires the CA certificate: give --tls_ca")]
    CrlWithoutCa,
}

/// The access policy, with an index from token hashes to user names.
#[derive(Debug, Default)]
pub struct AccessPolicy {
    access: Access,
    tokens: HashMap<String, String>,
}

impl AccessPolicy {
    /// Returns whether the cluster requires neither authentication nor TLS.
    fn is_open(&self) -> bool {
        !self.access.on && !self.access.tls
    }
}

impl From<&Access> for AccessPolicy {
    fn from(access: &Access) -> Self {
        let mut tokens = HashMap::new();
        for (name, user) in &access.users {
            for token in user.tokens.values() {
                tokens.insert(token.hash.clone(), name.clone());
            }
        }
        Self { access: access.clone(), tokens }
    }
}

impl std::ops::Deref for AccessPolicy {
    type Target = Access;

    fn deref(&self) -> &Access {
        &self.access
    }
}

/// The server's TLS configuration.
#[derive(Debug)]
struct ServerTls {
    config: Arc<ServerConfig>,
    /// The earliest expiry time in the certificate chain.
    expires_at: Option<Duration>,
    /// Whether the certificate identifies a server of this cluster.
    identifies_peer: bool,
    /// The certificates in `--tls_ca`, which a peer need not send.
    authorities: Vec<CertificateDer<'static>>,
}

/// A server's authentication and authorization state. By default it accepts everyone, until the access policy requires
/// authentication.
pub struct Guard {
    cluster: String,
    /// Empty until the cluster has an ID and this server has learned it.
    cluster_id: RwLock<String>,
    /// The address at which others reach this server.
    endpoint: OnceLock<String>,
    tls: Option<Reloaded<ServerTls>>,
    /// Whether client certificates are verified and can authenticate a caller.
    verifies_client_certificates: bool,
    revoked: Option<Reloaded<RevocationList>>,
    secrets: Option<Reloaded<Vec<String>>>,
    other_clusters: OtherClusters,
    /// The access policy, or `None` until it is known.
    access: watch::Sender<Option<Arc<AccessPolicy>>>,
    /// Whether only servers may make discovery calls while the access policy is unknown.
    restricts_discovery: AtomicBool,
    /// Whether this server has opened its port.
    pub is_listening: AtomicBool,
    /// Tracks how fresh the access policy is.
    pub policy_freshness: PolicyFreshness,
    /// The browser origins that may send requests.
    pub browsers: BrowserPolicy,
    passwords: PasswordChecker,
    /// The request latency metrics.
    pub requests: RequestLatencies,
    /// The number of rejected requests.
    pub refused: AtomicU64,
    /// The memory budget for client requests and responses.
    pub budget: Arc<Budget>,
    /// How long an HTTP/1.1 connection may be idle. A server reads it once, when it starts.
    pub http_idle_timeout: RwLock<std::time::Duration>,
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl Default for Guard {
    fn default() -> Self {
        Self {
            cluster: String::new(),
            cluster_id: RwLock::default(),
            endpoint: OnceLock::new(),
            tls: None,
            verifies_client_certificates: false,
            revoked: None,
            secrets: None,
            other_clusters: OtherClusters::default(),
            access: watch::Sender::new(Some(Arc::default())),
            restricts_discovery: AtomicBool::new(false),
            is_listening: AtomicBool::new(false),
            policy_freshness: PolicyFreshness::default(),
            browsers: BrowserPolicy::default(),
            passwords: PasswordChecker::default(),
            requests: RequestLatencies::default(),
            refused: AtomicU64::new(0),
            budget: Arc::default(),
            http_idle_timeout: RwLock::new(DEFAULT_IDLE_TIMEOUT),
        }
    }
}

impl Guard {
    /// Creates a guard from the given files.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The message names the file.
    pub fn new(cluster: &str, files: &SecurityFiles) -> Result<Self, GuardError> {
        let load_secrets = |path: &PathBuf| {
            Reloaded::load(vec![path.clone()], |files| Ok(secure::secrets(&files[0])?))
        };
        let load_revocations = |path: &PathBuf| {
            Reloaded::load(vec![path.clone()], |files| Ok(RevocationList::read(&files[0])?))
        };
        if files.tls_crl.is_some() && files.tls_ca.is_none() {
            return Err(GuardError::CrlWithoutCa);
        }

        let guard = Self {
            cluster: cluster.to_owned(),
            tls: files
                .tls
                .as_ref()
                .map(|own| load_server_tls(cluster, own, files.tls_ca.as_ref()))
                .transpose()?,
            verifies_client_certificates: files.tls.is_some() && files.tls_ca.is_some(),
            revoked: files.tls_crl.as_ref().map(load_revocations).transpose()?,
            secrets: files.peer_secrets.as_ref().map(load_secrets).transpose()?,
            other_clusters: OtherClusters::new(
                files,
                files.replication_secrets.as_ref().map(load_secrets).transpose()?,
            )?,
            ..Self::default()
        };

        // The cluster may require authentication, so the open default policy must not apply.
        if guard.has_peer_credentials() {
            guard.clear_policy();
        }
        Ok(guard)
    }

    /// Discards the access policy. Until it is set again, callers that might need to authenticate are rejected.
    pub fn clear_policy(&self) {
        self.access.send_replace(None);
        self.policy_freshness.mark_unconfirmed();
    }

    /// Rejects even the discovery calls of clients while the access policy is unknown. This has no effect without peer
    /// credentials, because the other servers could then not be told from clients.
    pub fn restrict_discovery(&self) {
        self.restricts_discovery.store(self.has_peer_credentials(), Ordering::Relaxed);
    }

    /// Sets the ID of the cluster. Requests that are meant for a cluster with another ID are rejected.
    pub fn set_cluster_id(&self, id: &str) {
        if *self.cluster_id.read() != id {
            id.clone_into(&mut self.cluster_id.write());
        }
    }

    /// Returns the cluster ID, or an empty string if this server does not know it.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.cluster_id.read().clone()
    }

    /// Returns whether a request names the ID of another cluster. Released clients send no ID.
    fn is_for_another_cluster(&self, headers: &HeaderMap) -> bool {
        headers.get(secure::CLUSTER_ID_HEADER).is_some_and(|requested_id| {
            let own_id = self.cluster_id.read();
            !own_id.is_empty() && requested_id != own_id.as_str()
        })
    }

    /// Sets the address at which others reach this server.
    pub fn set_endpoint(&self, endpoint: &str) {
        // The address is set once, before any request is served.
        let _ = self.endpoint.set(endpoint.to_owned());
    }

    fn endpoint(&self) -> &str {
        self.endpoint.get().map_or("", String::as_str)
    }

    /// Returns the TLS configuration, if TLS is enabled.
    #[must_use]
    pub fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.tls.as_ref().map(|tls| tls.get().config.clone())
    }

    /// Returns the earliest expiry time in this server's certificate chain, as a duration since 1970, or `None` without
    /// a certificate.
    #[must_use]
    pub fn certificate_expiry(&self) -> Option<Duration> {
        self.tls.as_ref()?.get().expires_at
    }

    /// Returns whether this server can authenticate to other servers as a member of the cluster, which gives it all
    /// permissions there.
    #[must_use]
    pub fn has_peer_credentials(&self) -> bool {
        let by_certificate = || self.tls.as_ref().is_some_and(|tls| tls.get().identifies_peer);
        self.secrets.is_some() || (self.verifies_client_certificates && by_certificate())
    }

    /// Applies the access policy from the metadata. Returns whether it changed.
    pub fn update_policy(&self, access: &Access) -> bool {
        self.access.send_if_modified(|policy| {
            let has_changed = policy.as_ref().is_none_or(|policy| policy.access != *access);
            if has_changed {
                let security = secure::Security::process_default();
                security.allow_plain(!access.needs_tls());
                security.require_peer_auth(access.on);
                self.other_clusters.security.allow_plain(!access.needs_tls());
                *policy = Some(Arc::new(access.into()));
            }
            has_changed
        })
    }

    /// Subscribes to the access policy, which is `None` while it is not known.
    #[must_use]
    pub fn watch_policy(&self) -> watch::Receiver<Option<Arc<AccessPolicy>>> {
        self.access.subscribe()
    }

    /// Returns the access policy, or `None` if it is not known yet.
    #[must_use]
    pub fn access(&self) -> Option<Arc<AccessPolicy>> {
        self.access.borrow().clone()
    }
}

/// Loads the TLS configuration, which is rebuilt whenever its files change.
fn load_server_tls(
    cluster: &str,
    (cert, key): &(PathBuf, PathBuf),
    ca: Option<&PathBuf>,
) -> Result<Reloaded<ServerTls>, FileError> {
    let ca_file = ca.filter(|ca| ca.as_os_str() != secure::SYSTEM);
    let paths = [cert, key].into_iter().chain(ca_file).cloned().collect();
    let ca = ca.cloned();
    let cluster = cluster.to_owned();

    // The files arrive in the order of `paths`: the certificate, the key, and the CA if it has a file.
    Reloaded::load(paths, move |files| {
        let provider = secure::provider();

        let builder = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?;
        let builder = match &ca {
            // A client without a certificate may authenticate by other means.
            Some(ca) => builder.with_client_cert_verifier(
                WebPkiClientVerifier::builder_with_provider(
                    Arc::new(secure::trusted(ca, files.get(2))?),
                    provider,
                )
                .allow_unauthenticated()
                .build()?,
            ),
            None => builder.with_no_client_auth(),
        };

        let chain = secure::certificates(&files[0])?;
        let expires_at = certificate::earliest_expiry(&chain);
        let leaf =
            chain.first().and_then(|der| certificate::PeerCertificate::read(der, [], &cluster));
        let identifies_peer =
            leaf.is_some_and(|leaf| leaf.identity == Some(CertificateIdentity::Server));

        let mut config = builder.with_single_cert(chain, secure::key(&files[1])?)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let authorities =
            files.get(2).map(|ca| secure::certificates(ca)).transpose()?.unwrap_or_default();
        Ok(ServerTls { config: Arc::new(config), expires_at, identifies_peer, authorities })
    })
}
