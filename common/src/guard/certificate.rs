//! The certificates of servers and users.
//!
//! Their names are URIs among the alternative names, `stela://CLUSTER/server` and `stela://CLUSTER/user/NAME`. So a
//! certificate of another cluster, or of another service with the same authority, opens nothing.

use std::collections::HashSet;
use std::time::Duration;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use crate::clock::wall_ms;

/// Whom a certificate belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Named {
    /// A server of the cluster.
    Server,
    /// A user.
    User(String),
}

/// The name of a server of a cluster.
#[must_use]
pub fn server_uri(cluster: &str) -> String {
    format!("stela://{cluster}/server")
}

/// The name of a user of a cluster.
#[must_use]
pub fn user_uri(cluster: &str, user: &str) -> String {
    format!("stela://{cluster}/user/{user}")
}

/// When the first one of some certificates ends, since 1970.
pub(super) fn ends(chain: &[CertificateDer<'_>]) -> Option<Duration> {
    let end = |der: &CertificateDer<'_>| {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        u64::try_from(parsed.validity().not_after.timestamp()).ok().map(Duration::from_secs)
    };
    chain.iter().filter_map(end).min()
}

/// What tells a certificate from all others: who has signed it, and its number there.
type Id = (Vec<u8>, Vec<u8>);

/// The certificate that the other side of a connection has shown. Its signature was verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shown {
    /// Whom it belongs to in this cluster; `None`: to nobody.
    pub(super) whom: Option<Named>,
    until_ms: u64,
    /// Its own id, and those of the CAs above it.
    chain: Vec<Id>,
}

impl Shown {
    /// Reads a certificate. `authorities` are those that the peer has sent and those that this server trusts. `None`: it cannot
    /// be read.
    pub(super) fn read<'a>(
        certificate: &[u8],
        authorities: impl IntoIterator<Item = &'a CertificateDer<'a>>,
        cluster: &str,
    ) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let names = parsed.subject_alternative_name().ok().flatten();
        let user = user_uri(cluster, "");
        let whom = names.and_then(|names| {
            names.value.general_names.iter().find_map(|name| match name {
                GeneralName::URI(uri) if *uri == server_uri(cluster) => Some(Named::Server),
                GeneralName::URI(uri) => {
                    let name = uri.strip_prefix(user.as_str())?;
                    (!name.is_empty()).then(|| Named::User(name.to_owned()))
                }
                _ => None,
            })
        });
        let until = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
        let authorities =
            authorities.into_iter().filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1));
        Some(Self {
            whom,
            until_ms: until.saturating_mul(1000),
            chain: chain(parsed, authorities.collect()),
        })
    }

    /// Whether its time has not ended. A connection can be open for longer.
    pub(super) fn is_valid(&self) -> bool {
        wall_ms() < self.until_ms
    }
}

/// The ids of a certificate and of every candidate that is above it on some path.
fn chain<'a>(
    certificate: X509Certificate<'a>,
    mut candidates: Vec<X509Certificate<'a>>,
) -> Vec<Id> {
    let (mut pending, mut ids) = (vec![certificate], Vec::new());
    while let Some(next) = pending.pop() {
        pending.extend(candidates.extract_if(.., |candidate| has_issued(candidate, &next)));
        ids.push((next.issuer().as_raw().to_vec(), next.raw_serial().to_vec()));
    }
    ids
}

/// Compares names, as path validation does. The key ids, which are optional, do not count: a revoked CA could forge them.
fn has_issued(authority: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    authority.subject().as_raw() == certificate.issuer().as_raw()
}

/// The reason why a file of certificate revocation lists is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum CrlError {
    #[error("its lists cannot be read: {0}")]
    Pem(rustls::pki_types::pem::Error),
    #[error("it has no list of revoked certificates (X509 CRL) in PEM")]
    Empty,
    #[error("a list in it cannot be read: {0}")]
    Der(x509_parser::nom::Err<x509_parser::error::X509Error>),
}

/// Certificates that their authority has revoked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Revoked(HashSet<Id>);

impl Revoked {
    /// Reads the lists in a file, in PEM.
    pub(super) fn read(file: &[u8]) -> Result<Self, CrlError> {
        let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(file).collect();
        let lists = lists.map_err(CrlError::Pem)?;
        if lists.is_empty() {
            return Err(CrlError::Empty);
        }
        let mut all = HashSet::new();
        for list in &lists {
            let (_, list) = CertificateRevocationList::from_der(list).map_err(CrlError::Der)?;
            let issuer = list.issuer().as_raw();
            let numbers = list.iter_revoked_certificates().map(|one| one.raw_serial().to_vec());
            all.extend(numbers.map(|number| (issuer.to_vec(), number)));
        }
        Ok(Self(all))
    }

    /// Whether the certificate or a CA above it is revoked (RFC 5280, 6.1.3). rustls would check this only at the handshake,
    /// but a new list must also end the connections that are open.
    pub(super) fn has(&self, shown: &Shown) -> bool {
        shown.chain.iter().any(|id| self.0.contains(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    fn params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    #[test]
    fn revoking_an_intermediate_ca_revokes_everything_below_it() {
        let key = || KeyPair::generate().unwrap();
        let root = CertifiedIssuer::self_signed(params("root"), key()).unwrap();
        let team = CertifiedIssuer::signed_by(params("team"), key(), &root).unwrap();
        let group = CertifiedIssuer::signed_by(params("group"), key(), &team).unwrap();
        let below = params("ada").signed_by(&key(), &group).unwrap();
        let beside = params("bob").signed_by(&key(), &root).unwrap();
        let shown =
            |der: &[u8]| Shown::read(der, [root.der(), team.der(), group.der()], "c").unwrap();
        let revoked = Revoked([shown(team.der()).chain[0].clone()].into());
        assert!(revoked.has(&shown(below.der())));
        assert!(!revoked.has(&shown(beside.der())));
    }
}
