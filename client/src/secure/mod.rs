//! TLS and authentication for outgoing connections.
//!
//! A [`Security`] applies to the connections of one client, or to all connections of the process
//! ([`Security::set_process_default`]).
//!
//! **Invariants**
//! * If TLS is configured, a connection uses it or fails. Only servers of a cluster that is migrating to TLS fall back
//!   to plaintext.
//! * Certificates, keys and secrets are reloaded when their files change, so rotating them needs no restart.
//! * Secrets never appear in logs or errors.

mod channel;
mod counted;
mod files;
mod get;
mod latency;
mod link;
pub mod peer;
pub(crate) mod resolver;
#[doc(hidden)]
pub mod simulation;
mod stream;
mod tls;
#[doc(hidden)]
pub mod token;
mod wire;

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tonic::codegen::http::HeaderValue;

pub use self::channel::{CLUSTER_ID_HEADER, Channel, connect, connect_lazy};
pub use self::files::{FileError, Reloaded};
pub(crate) use self::latency::NetworkPath;
pub use self::latency::{extend_timeout, timeout};
pub use self::link::{is_link_request, respond_to_link_request};
#[doc(hidden)]
pub use self::link::{is_link_request as asks_for_link, respond_to_link_request as answer_link};
pub use self::resolver::resolve;
pub use self::stream::{canonical, check_port};
pub use self::tls::{SYSTEM, certificates, key, provider, roots, trusted};
pub use self::wire::Wire;

/// The credentials for a cluster that requires TLS or authentication.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The file of CA certificates that servers are verified against, or [`SYSTEM`] for the system's trust store.
    /// `None` disables TLS.
    pub tls_ca: Option<PathBuf>,
    /// The paths of the client certificate and its private key.
    pub tls_cert: Option<(PathBuf, PathBuf)>,
    /// The name and the password of a user.
    pub user: Option<(String, String)>,
    /// A bearer token, which takes precedence over `user`.
    pub token: Option<String>,
    /// The file of secrets shared by the cluster's servers, one per line. Both ends of a connection prove that they
    /// know one of them.
    pub peer_secrets: Option<PathBuf>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.user.as_ref().map(|(name, _)| name);
        f.debug_struct("Credentials")
            .field("tls_ca", &self.tls_ca)
            .field("tls_cert", &self.tls_cert)
            .field("user", &user)
            .finish_non_exhaustive()
    }
}

/// The reason why [`Credentials`] cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialsError {
    /// A certificate, key or secrets file cannot be loaded.
    #[error(transparent)]
    File(#[from] FileError),
    /// A client certificate is given without a CA certificate.
    #[error("a client certificate requires a CA certificate: give --tls_ca")]
    MissingCa,
    /// The user name contains a colon, which basic authentication uses as its separator.
    #[error("invalid user name: it must not contain ':'")]
    ColonInUserName(String),
    /// A secret or token cannot be sent in an HTTP header.
    #[error("a secret or token must contain only visible ASCII characters")]
    InvalidCharacters,
}

/// How this side authenticates.
#[derive(Default)]
enum AuthMethod {
    #[default]
    Nothing,
    Header(HeaderValue),
    Secrets(Reloaded<Vec<String>>),
}

impl AuthMethod {
    /// Chooses among the credentials: peer secrets take precedence over a token, and a token over a password.
    fn load(credentials: &Credentials) -> Result<Self, CredentialsError> {
        if let Some(path) = &credentials.peer_secrets {
            let file = Reloaded::load(vec![path.clone()], |files| {
                // An older server is sent the secret in a header, so each one must be valid there.
                let secrets = secrets(&files[0])?;
                for secret in &secrets {
                    peer_header(secret)?;
                }
                Ok(secrets)
            })?;
            return Ok(Self::Secrets(file));
        }

        if let Some(token) = &credentials.token {
            return Ok(Self::Header(header(&format!("Bearer {}", token.trim()))?));
        }

        let Some((name, password)) = &credentials.user else { return Ok(Self::Nothing) };
        if name.contains(':') {
            return Err(CredentialsError::ColonInUserName(name.clone()));
        }
        let encoded = STANDARD.encode(format!("{name}:{password}"));
        Ok(Self::Header(header(&format!("Basic {encoded}"))?))
    }
}

/// Selects the older servers that are sent the peer secret itself, because they do not support the challenge-response
/// handshake.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum SendsSecret {
    /// No server, because the cluster has no older ones.
    #[default]
    ToNobody,
    /// Only the listed servers, while nothing is known about the cluster yet.
    To(Vec<String>),
    /// Every older server.
    ToAll,
}

#[derive(Default)]
struct Inner {
    tls: Option<Reloaded<Arc<ClientConfig>>>,
    auth_method: AuthMethod,
    /// Whether to fall back to plaintext for a server that does not support TLS.
    allow_plaintext: AtomicBool,
    /// The servers that have used TLS before. The plaintext fallback never applies to them.
    known_tls_servers: Mutex<HashSet<(String, u16)>>,
    /// The servers for which the plaintext fallback has been logged.
    plaintext_servers: Mutex<HashSet<(String, u16)>>,
    /// Whether to reject servers that cannot prove that they belong to the cluster.
    requires_peer_auth: AtomicBool,
    /// Whether to also reject servers that do not support the peer handshake.
    requires_handshake: AtomicBool,
    /// The reason why the last peer handshake failed, by the address of the server.
    peer_handshake_failures: Mutex<HashMap<String, String>>,
    sends_secret: Mutex<SendsSecret>,
    anonymous: Option<Security>,
}

/// The TLS and authentication settings of outgoing connections. Clones share their state.
#[derive(Clone, Default)]
pub struct Security(Arc<Inner>);

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Security").field("tls", &self.0.tls.is_some()).finish_non_exhaustive()
    }
}

static PROCESS_DEFAULT: RwLock<Option<Security>> = RwLock::new(None);

/// Former method names, which released applications use.
#[doc(hidden)]
impl Security {
    #[must_use]
    pub fn of_process() -> Self {
        Self::process_default()
    }

    pub fn for_process(self) {
        self.set_process_default();
    }

    pub fn close(&self, closed: bool) {
        self.require_peer_auth(closed);
    }

    pub fn sends_secret(&self, to: SendsSecret) {
        self.set_secret_recipients(to);
    }
}

impl Security {
    /// Loads the files that the credentials refer to.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid. The message names the file and the remedy.
    pub fn new(credentials: &Credentials) -> Result<Self, String> {
        Self::load(credentials).map_err(|error| error.to_string())
    }

    /// Like [`new`](Self::new), with a typed error.
    ///
    /// # Errors
    /// Fails if the credentials are invalid or one of their files cannot be loaded.
    pub fn load(credentials: &Credentials) -> Result<Self, CredentialsError> {
        // A server-only certificate cannot authenticate a client, so it is accepted only together with other
        // credentials.
        let has_other_credentials = credentials.peer_secrets.is_some()
            || credentials.token.is_some()
            || credentials.user.is_some();
        let tls = match (&credentials.tls_ca, &credentials.tls_cert) {
            (Some(ca), cert) => Some(tls::client_config(ca, cert.as_ref(), has_other_credentials)?),
            (None, Some(_)) => {
                return Err(CredentialsError::MissingCa);
            }
            (None, None) => None,
        };
        let auth_method = AuthMethod::load(credentials)?;

        // The anonymous settings trust the same CA, but present no certificate.
        let anonymous = match (&tls, &credentials.tls_ca) {
            (Some(_), Some(ca)) => {
                let tls = Some(tls::client_config(ca, None, true)?);
                Some(Self(Arc::new(Inner { tls, ..Inner::default() })))
            }
            _ => None,
        };
        Ok(Self(Arc::new(Inner { tls, auth_method, anonymous, ..Inner::default() })))
    }

    /// Returns the process-wide default, which applies to connections without settings of their own.
    #[must_use]
    pub fn process_default() -> Self {
        PROCESS_DEFAULT.read().ok().and_then(|security| security.clone()).unwrap_or_default()
    }

    /// Makes these settings the process-wide default for future connections.
    pub fn set_process_default(self) {
        if let Ok(mut process_default) = PROCESS_DEFAULT.write() {
            *process_default = Some(self);
        }
    }

    /// Sets whether to fall back to plaintext for servers that do not support TLS. The servers of a cluster use this
    /// while it migrates to TLS.
    pub fn allow_plain(&self, allowed: bool) {
        self.0.allow_plaintext.store(allowed, Ordering::Relaxed);
        if let Some(anonymous) = &self.0.anonymous {
            anonymous.allow_plain(allowed);
        }
    }

    /// Sets whether servers must prove that they belong to the cluster. It has an effect only if this side has peer
    /// secrets.
    pub fn require_peer_auth(&self, required: bool) {
        self.0.requires_peer_auth.store(required, Ordering::Relaxed);
    }

    /// Rejects every server that does not prove that it knows a peer secret, even one that is too old to do so.
    pub fn require_handshake(&self) {
        self.require_peer_auth(true);
        self.0.requires_handshake.store(true, Ordering::Relaxed);
    }

    /// Sets which older servers are sent the peer secret itself.
    pub fn set_secret_recipients(&self, to: SendsSecret) {
        *self.0.sends_secret.lock() = to;
    }

    fn may_send_secret(&self, address: &str) -> bool {
        match &*self.0.sends_secret.lock() {
            SendsSecret::ToNobody => false,
            SendsSecret::To(recipients) => recipients.iter().any(|recipient| recipient == address),
            SendsSecret::ToAll => true,
        }
    }

    /// Returns the reason that the server at `address` gave for not accepting a peer secret in the last handshake.
    #[must_use]
    pub fn peer_handshake_failure(&self, address: &str) -> Option<String> {
        self.0.peer_handshake_failures.lock().get(address).cloned()
    }

    /// Records the outcome of a peer handshake, and logs a new reason for a failure.
    fn record_peer_handshake(&self, address: &str, outcome: &peer::Outcome) {
        let mut failures = self.0.peer_handshake_failures.lock();
        let peer::Outcome::Unproven(reason) = outcome else {
            failures.remove(address);
            return;
        };
        let previous_reason = failures.insert(address.to_owned(), reason.clone());
        if previous_reason.as_ref() != Some(reason) {
            tracing::warn!(address, reason, "a server did not accept the peer secret");
        }
    }

    /// Returns the same TLS settings without any credentials.
    #[must_use]
    pub fn anonymous(&self) -> Self {
        self.0.anonymous.clone().unwrap_or_default()
    }

    /// Returns the value of the `Authorization` header for requests.
    fn authorization_header(&self) -> Option<HeaderValue> {
        match &self.0.auth_method {
            AuthMethod::Nothing => None,
            AuthMethod::Header(header) => Some(header.clone()),
            AuthMethod::Secrets(file) => peer_header(&file.get()[0]).ok(),
        }
    }
}

/// Builds the `Authorization` header that older servers expect from their peers.
fn peer_header(secret: &str) -> Result<HeaderValue, CredentialsError> {
    header(&format!("Peer {secret}"))
}

fn header(text: &str) -> Result<HeaderValue, CredentialsError> {
    let mut header =
        HeaderValue::from_str(text).map_err(|_| CredentialsError::InvalidCharacters)?;
    header.set_sensitive(true);
    Ok(header)
}

/// Parses a secrets file, which has one secret per line. The result is never empty.
///
/// # Errors
/// Fails if the file has no secret, or one that is short enough to be guessed.
pub fn secrets(file: &[u8]) -> Result<Vec<String>, String> {
    const MIN_SECRET_LEN: usize = 16;
    let text = std::str::from_utf8(file).map_err(|_| "it is not text".to_owned())?;
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let secrets: Vec<String> =
        lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(Into::into).collect();

    if secrets.is_empty() {
        return Err("it has no secret: write one into its first line".into());
    }
    if secrets.iter().any(|secret| secret.len() < MIN_SECRET_LEN) {
        return Err(format!("a secret must not have fewer than {MIN_SECRET_LEN} characters"));
    }
    Ok(secrets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_file_tolerates_bom_crlf_and_comments() {
        let one = "0123456789abcdef";
        for text in [one.to_owned(), format!("\u{feff}{one}\r\n"), format!("# new\n\n  {one} \n")] {
            assert_eq!(secrets(text.as_bytes()).unwrap(), [one], "{text:?}");
        }
        for (bad, reason) in [
            (&b""[..], "no secret"),
            (b"# x\n", "no secret"),
            (b"short", "fewer than 16"),
            (b"\xff", "not text"),
        ] {
            assert!(secrets(bad).unwrap_err().contains(reason));
        }
    }

    #[test]
    fn debug_output_has_no_secret() {
        let credentials = Credentials {
            user: Some(("ann".into(), "canary".into())),
            token: Some("canary".into()),
            ..Credentials::default()
        };
        let security = Security::new(&credentials).unwrap();
        let text = format!("{credentials:?} {security:?} {:?}", security.authorization_header());
        assert!(text.contains("ann") && !text.contains("canary"), "{text}");
    }
}
