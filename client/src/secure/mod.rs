//! Encrypted connections, and how a program proves who it is.
//!
//! A [`Security`] belongs to the connections of one client, or to those of the whole process
//! ([`Security::for_process`]).
//!
//! **Invariants**
//! * Who asks for TLS gets it, or an error: only servers that are being switched to it talk to others without it.
//! * Certificates, keys and secrets are read again when their files change, so nothing has to be restarted.
//! * Secrets appear in no log and no error.

mod channel;
mod counted;
mod files;
mod get;
mod link;
pub mod peer;
mod stream;
mod tls;
mod wire;

use std::collections::HashSet;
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
pub use self::link::{answer_link, asks_for_link};
pub use self::stream::canonical;
pub use self::tls::{SYSTEM, certificates, key, provider, roots, trusted};
pub use self::wire::Wire;

/// What a program needs to connect to a cluster that is not open to everybody.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The file with the certificates of the authorities that servers are verified with, or [`SYSTEM`] for those of this
    /// machine. `None`: connections are not encrypted.
    pub tls_ca: Option<PathBuf>,
    /// The file with the certificate of this program, and the one with its key.
    pub tls_cert: Option<(PathBuf, PathBuf)>,
    /// The name and the password of a user.
    pub user: Option<(String, String)>,
    /// A token, instead of these.
    pub token: Option<String>,
    /// The file with the secrets of the cluster's servers, one in a line. Who connects proves to know one of them, and so
    /// does the server.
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
    #[error("a certificate needs the one of the authority, too: give --tls_ca")]
    MissingCa,
    /// The user name contains a colon, which basic authentication uses as its separator.
    #[error("the name of a user has no colon")]
    ColonInUserName(String),
    /// A secret or token cannot be sent in an HTTP header.
    #[error("a secret or token has only visible ASCII characters")]
    InvalidCharacters,
}

/// How this side proves who it is.
#[derive(Default)]
enum Proof {
    #[default]
    Nothing,
    Header(HeaderValue),
    Secrets(Reloaded<Vec<String>>),
}

/// Which servers of an older version get the secret itself, as they do not know the proof.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum SendsSecret {
    /// None: the cluster has none of them.
    #[default]
    ToNobody,
    /// These: nothing is known of the cluster yet.
    To(Vec<String>),
    /// All of them.
    ToAll,
}

#[derive(Default)]
struct Inner {
    tls: Option<Reloaded<Arc<ClientConfig>>>,
    proof: Proof,
    /// A server that does not speak TLS is talked to without it.
    plain_too: AtomicBool,
    /// But not one of these, which have spoken it.
    spoke_tls: Mutex<HashSet<(String, u16)>>,
    /// A server that cannot prove to be one of the cluster is not talked to.
    closed: AtomicBool,
    sends_secret: Mutex<SendsSecret>,
    anonymous: Option<Security>,
}

/// How connections are made. Clones share it.
#[derive(Clone, Default)]
pub struct Security(Arc<Inner>);

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Security").field("tls", &self.0.tls.is_some()).finish_non_exhaustive()
    }
}

static OF_PROCESS: RwLock<Option<Security>> = RwLock::new(None);

impl Security {
    /// Reads the files that the credentials name.
    ///
    /// # Errors
    /// One of them cannot be read or used. The text names it, and says what to do.
    pub fn new(credentials: &Credentials) -> Result<Self, String> {
        Self::load(credentials).map_err(|error| error.to_string())
    }

    /// Like [`new`](Self::new), with a typed error.
    ///
    /// # Errors
    /// The credentials are invalid, or one of their files cannot be loaded.
    pub fn load(credentials: &Credentials) -> Result<Self, CredentialsError> {
        // A certificate that only servers may show proves nothing here.
        let otherwise = credentials.peer_secrets.is_some()
            || credentials.token.is_some()
            || credentials.user.is_some();
        let tls = match (&credentials.tls_ca, &credentials.tls_cert) {
            (Some(ca), cert) => Some(tls::client(ca, cert.as_ref(), otherwise)?),
            (None, Some(_)) => {
                return Err(CredentialsError::MissingCa);
            }
            (None, None) => None,
        };
        let proof = if let Some(path) = &credentials.peer_secrets {
            Proof::Secrets(Reloaded::load(vec![path.clone()], |files| {
                let secrets = secrets(&files[0])?;
                secrets.iter().try_for_each(|secret| peer_header(secret).map(drop))?;
                Ok(secrets)
            })?)
        } else if let Some(token) = &credentials.token {
            Proof::Header(header(&format!("Bearer {}", token.trim()))?)
        } else if let Some((name, password)) = &credentials.user {
            if name.contains(':') {
                return Err(CredentialsError::ColonInUserName(name.clone()));
            }
            Proof::Header(header(&format!(
                "Basic {}",
                STANDARD.encode(format!("{name}:{password}"))
            ))?)
        } else {
            Proof::Nothing
        };
        let anonymous = match (&tls, &credentials.tls_ca) {
            (Some(_), Some(ca)) => {
                let tls = Some(tls::client(ca, None, true)?);
                Some(Self(Arc::new(Inner { tls, ..Inner::default() })))
            }
            _ => None,
        };
        Ok(Self(Arc::new(Inner { tls, proof, anonymous, ..Inner::default() })))
    }

    /// The one for all connections of this process that have no other one.
    #[must_use]
    pub fn of_process() -> Self {
        OF_PROCESS.read().ok().and_then(|set| set.clone()).unwrap_or_default()
    }

    /// Makes this the one for all later connections of the process that have no other one.
    pub fn for_process(self) {
        if let Ok(mut of_process) = OF_PROCESS.write() {
            *of_process = Some(self);
        }
    }

    /// Says whether a server that does not speak TLS is talked to without it. That is for servers of a cluster that is
    /// being switched to TLS.
    pub fn allow_plain(&self, allowed: bool) {
        self.0.plain_too.store(allowed, Ordering::Relaxed);
        self.0.anonymous.iter().for_each(|anonymous| anonymous.allow_plain(allowed));
    }

    /// Says whether only servers are talked to that prove to be of the cluster, if this side can do so.
    pub fn close(&self, closed: bool) {
        self.0.closed.store(closed, Ordering::Relaxed);
    }

    /// Says which servers of an older version get the secret itself.
    pub fn sends_secret(&self, to: SendsSecret) {
        *self.0.sends_secret.lock() = to;
    }

    fn may_send_secret(&self, to: &str) -> bool {
        match &*self.0.sends_secret.lock() {
            SendsSecret::ToNobody => false,
            SendsSecret::To(these) => these.iter().any(|known| known == to),
            SendsSecret::ToAll => true,
        }
    }

    /// Whether connections need nothing that the library does not do.
    fn opens_plainly(&self) -> bool {
        self.0.tls.is_none() && !matches!(self.0.proof, Proof::Secrets(_))
    }

    /// The same encryption, with nothing that says who asks.
    #[must_use]
    pub fn anonymous(&self) -> Self {
        self.0.anonymous.clone().unwrap_or_default()
    }

    /// What requests say of their sender.
    fn proof(&self) -> Option<HeaderValue> {
        match &self.0.proof {
            Proof::Nothing => None,
            Proof::Header(header) => Some(header.clone()),
            Proof::Secrets(file) => peer_header(&file.get()[0]).ok(),
        }
    }
}

/// What servers of the first versions expect from others.
fn peer_header(secret: &str) -> Result<HeaderValue, CredentialsError> {
    header(&format!("Peer {secret}"))
}

fn header(text: &str) -> Result<HeaderValue, CredentialsError> {
    let mut header =
        HeaderValue::from_str(text).map_err(|_| CredentialsError::InvalidCharacters)?;
    header.set_sensitive(true);
    Ok(header)
}

/// The secrets in a file, one in a line. There is at least one.
///
/// # Errors
/// There is none, or one is so short that it can be guessed.
pub fn secrets(file: &[u8]) -> Result<Vec<String>, String> {
    const SHORTEST: usize = 16;
    let text = std::str::from_utf8(file).map_err(|_| "it is not text".to_owned())?;
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let secrets: Vec<String> =
        lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(Into::into).collect();
    if secrets.is_empty() {
        return Err("it has no secret: write one into its first line".into());
    }
    if secrets.iter().any(|secret| secret.len() < SHORTEST) {
        return Err(format!("a secret has fewer than {SHORTEST} characters"));
    }
    Ok(secrets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_read_however_the_file_was_saved() {
        let one = "0123456789abcdef";
        for text in [one.to_owned(), format!("\u{feff}{one}\r\n"), format!("# new\n\n  {one} \n")] {
            assert_eq!(secrets(text.as_bytes()).unwrap(), [one], "{text:?}");
        }
        for (bad, why) in [
            (&b""[..], "no secret"),
            (b"# x\n", "no secret"),
            (b"short", "fewer than 16"),
            (b"\xff", "not text"),
        ] {
            assert!(secrets(bad).unwrap_err().contains(why));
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
        let text = format!("{credentials:?} {security:?} {:?}", security.proof());
        assert!(text.contains("ann") && !text.contains("canary"), "{text}");
    }
}
