//! Who is let in, and what they may do.
//!
//! Every request passes [`Guard`] before a service sees it. The metadata says who may do what ([`Access`]); nameservers
//! read it from their state, and tablets get it with the answers to their heartbeats.
//!
//! **Invariants**
//! * When logins are asked for, what is not listed in [`methods`] or as a [`Route`] is refused.
//! * A server proves that it belongs to the cluster by a certificate or a secret. It may then do everything.
//! * What was allowed when a session began is not remembered: each call asks again, and a long answer ends with the
//!   right to it.
//! * A server that may belong to a closed cluster lets in only servers until it has been told the rules.
//! * Guessing passwords is slow, and cannot take all processors or all memory, or the turn of others.

mod audit;
mod browser;
mod caller;
mod certificate;
mod connection;
mod lasting;
mod layer;
mod link;
pub mod methods;
mod passwords;
mod routes;
mod rules;
#[cfg(test)]
mod tests;
mod turns;

use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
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
pub use self::caller::{Caller, PEER, Rights, may_read};
pub use self::certificate::{Named, server_uri, user_uri};
pub use self::connection::Proven;
pub use self::layer::{Origin, UNKNOWN, WHO, check};
pub use self::passwords::{PasswordError, hashed, new_token, token_hash};
pub use self::routes::Route;
pub use stela_types::access::{ALL, Access, Role, Token, User};

use self::browser::Browsers;
use self::certificate::Revoked;
use self::passwords::Passwords;
use self::rules::Rules;
use crate::budget::Budget;
use crate::metrics::Requests;

/// The files that a server proves itself with, and by which it knows others.
#[derive(Clone, Debug, Default)]
pub struct Files {
    /// Its certificate and key: it speaks TLS.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The authorities whose certificates others may prove themselves with.
    pub tls_ca: Option<PathBuf>,
    /// The lists of certificates that were revoked.
    pub tls_crl: Option<PathBuf>,
    /// The secrets of the cluster's servers.
    pub peer_secrets: Option<PathBuf>,
}

/// The reason why a [`Guard`] cannot be created from its [`Files`].
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// A certificate, key, revocation list or secrets file cannot be loaded.
    #[error(transparent)]
    File(#[from] FileError),
    /// A certificate revocation list is given without a CA certificate.
    #[error("--tls_crl needs the authority that has revoked them: give --tls_ca")]
    CrlWithoutCa,
}

/// The access rules, and the user of each token.
#[derive(Debug, Default)]
pub struct Known {
    access: Access,
    tokens: HashMap<String, String>,
}

impl From<&Access> for Known {
    fn from(access: &Access) -> Self {
        let of_user = |(name, user): (&String, &User)| {
            user.tokens.values().map(|token| (token.hash.clone(), name.clone())).collect::<Vec<_>>()
        };
        Self { access: access.clone(), tokens: access.users.iter().flat_map(of_user).collect() }
    }
}

impl std::ops::Deref for Known {
    type Target = Access;

    fn deref(&self) -> &Access {
        &self.access
    }
}

/// TLS as this server speaks it.
#[derive(Debug)]
struct Served {
    config: Arc<ServerConfig>,
    /// When its certificate, or one that it depends on, ends.
    ends: Option<Duration>,
    /// The certificate says that it belongs to the cluster.
    proves: bool,
    /// The certificates in `--tls_ca`, which a peer need not send.
    authorities: Vec<CertificateDer<'static>>,
}

/// What a server knows of others. It lets everybody in until the metadata says otherwise.
pub struct Guard {
    cluster: String,
    /// Empty until the cluster has an ID and this server has learned it.
    cluster_id: RwLock<String>,
    /// The address at which others reach this server.
    endpoint: OnceLock<String>,
    tls: Option<Reloaded<Served>>,
    /// A certificate proves who has it.
    certificates: bool,
    revoked: Option<Reloaded<Revoked>>,
    secrets: Option<Reloaded<Vec<String>>>,
    /// `None`: not known yet.
    access: watch::Sender<Option<Arc<Known>>>,
    /// How sure that is.
    pub rules: Rules,
    /// Which web pages may ask.
    pub browsers: Browsers,
    passwords: Passwords,
    /// How long requests took.
    pub requests: Requests,
    /// How many were refused.
    pub refused: AtomicU64,
    /// The memory for the requests and responses of clients.
    pub budget: Arc<Budget>,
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
            certificates: false,
            revoked: None,
            secrets: None,
            access: watch::Sender::new(Some(Arc::default())),
            rules: Rules::default(),
            browsers: Browsers::default(),
            passwords: Passwords::default(),
            requests: Requests::default(),
            refused: AtomicU64::new(0),
            budget: Arc::default(),
        }
    }
}

impl Guard {
    /// Reads the files.
    ///
    /// # Errors
    /// One of them cannot be read or used. The text names it.
    pub fn new(cluster: &str, files: &Files) -> Result<Self, GuardError> {
        let secrets = |path: &PathBuf| {
            Reloaded::load(vec![path.clone()], |files| Ok(secure::secrets(&files[0])?))
        };
        let revoked = |path: &PathBuf| {
            Reloaded::load(vec![path.clone()], |files| Ok(Revoked::read(&files[0])?))
        };
        if files.tls_crl.is_some() && files.tls_ca.is_none() {
            return Err(GuardError::CrlWithoutCa);
        }
        let this = Self {
            cluster: cluster.to_owned(),
            tls: files
                .tls
                .as_ref()
                .map(|own| tls(cluster, own, files.tls_ca.as_ref()))
                .transpose()?,
            certificates: files.tls.is_some() && files.tls_ca.is_some(),
            revoked: files.tls_crl.as_ref().map(revoked).transpose()?,
            secrets: files.peer_secrets.as_ref().map(secrets).transpose()?,
            ..Self::default()
        };
        if this.proves_itself() {
            this.forget();
        }
        Ok(this)
    }

    /// Until the metadata is known, nobody is let in who may have to log in.
    pub fn forget(&self) {
        self.access.send_replace(None);
        self.rules.forget();
    }

    /// Sets the ID of the cluster. Requests that are meant for a cluster with another ID are rejected.
    pub fn set_cluster_id(&self, id: &str) {
        if *self.cluster_id.read() != id {
            id.clone_into(&mut self.cluster_id.write());
        }
    }

    /// The ID of the cluster, or an empty string if this server knows none.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        self.cluster_id.read().clone()
    }

    /// Whether a request names the ID of another cluster. Released clients name none.
    fn is_for_another_cluster(&self, headers: &HeaderMap) -> bool {
        headers.get(secure::CLUSTER_ID_HEADER).is_some_and(|wanted| {
            let own = self.cluster_id.read();
            !own.is_empty() && wanted != own.as_str()
        })
    }

    /// Says at which address others reach this server.
    pub fn is_reached_at(&self, endpoint: &str) {
        // It is said once, before anybody is served.
        let _ = self.endpoint.set(endpoint.to_owned());
    }

    fn endpoint(&self) -> &str {
        self.endpoint.get().map_or("", String::as_str)
    }

    /// The settings of TLS, if this server speaks it.
    #[must_use]
    pub fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.tls.as_ref().map(|tls| tls.get().config.clone())
    }

    /// When the certificate of this server ends, or one that it depends on, since 1970; `None`: it has none.
    #[must_use]
    pub fn certificate_ends(&self) -> Option<Duration> {
        self.tls.as_ref()?.get().ends
    }

    /// Whether this server can prove to others that it belongs to the cluster. Then it may do everything there.
    fn proves_itself(&self) -> bool {
        let by_certificate = || self.tls.as_ref().is_some_and(|tls| tls.get().proves);
        self.secrets.is_some() || (self.certificates && by_certificate())
    }

    /// The metadata says who may do what. Returns whether that is new.
    pub fn learn(&self, access: &Access) -> bool {
        self.access.send_if_modified(|known| {
            let new = known.as_ref().is_none_or(|known| known.access != *access);
            if new {
                let security = secure::Security::of_process();
                security.allow_plain(!access.needs_tls());
                security.close(access.on);
                *known = Some(Arc::new(access.into()));
            }
            new
        })
    }

    /// Who may do what; `None`: it is not known yet.
    #[must_use]
    pub fn access(&self) -> Option<Arc<Known>> {
        self.access.borrow().clone()
    }
}

fn tls(
    cluster: &str,
    (cert, key): &(PathBuf, PathBuf),
    ca: Option<&PathBuf>,
) -> Result<Reloaded<Served>, FileError> {
    let of_file = ca.filter(|ca| ca.as_os_str() != secure::SYSTEM);
    let paths = [cert, key].into_iter().chain(of_file).cloned().collect();
    let (ca, cluster) = (ca.cloned(), cluster.to_owned());
    Reloaded::load(paths, move |files| {
        let provider = secure::provider();

        let begun = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?;
        let begun = match &ca {
            // Who has no certificate may log in otherwise.
            Some(ca) => begun.with_client_cert_verifier(
                WebPkiClientVerifier::builder_with_provider(
                    Arc::new(secure::trusted(ca, files.get(2))?),
                    provider,
                )
                .allow_unauthenticated()
                .build()?,
            ),
            None => begun.with_no_client_auth(),
        };
        let chain = secure::certificates(&files[0])?;
        let ends = certificate::ends(&chain);
        let shown = chain.first().and_then(|der| certificate::Shown::read(der, [], &cluster));
        let proves = shown.is_some_and(|shown| shown.whom == Some(Named::Server));
        let mut config = begun.with_single_cert(chain, secure::key(&files[1])?)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let authorities =
            files.get(2).map(|ca| secure::certificates(ca)).transpose()?.unwrap_or_default();
        Ok(Served { config: Arc::new(config), ends, proves, authorities })
    })
}
