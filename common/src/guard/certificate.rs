//! The certificates of servers and users.
//!
//! The identity is a URI in the subject alternative names: `stela://CLUSTER/server` or `stela://CLUSTER/user/NAME`. A
//! certificate of another cluster, or of another service with the same CA, therefore grants no access.

use std::collections::HashSet;
use std::time::Duration;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use crate::clock::wall_ms;

/// The identity that a certificate asserts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CertificateIdentity {
    /// A server of the cluster.
    Server,
    /// A user.
    User(String),
}

/// Returns the URI that identifies a server of a cluster.
#[must_use]
pub fn server_uri(cluster: &str) -> String {
    format!("stela://{cluster}/server")
}

/// Returns the URI that identifies a user of a cluster.
#[must_use]
pub fn user_uri(cluster: &str, user: &str) -> String {
    format!("stela://{cluster}/user/{user}")
}

/// Returns the earliest expiry time in a chain, as a duration since 1970.
pub(super) fn earliest_expiry(chain: &[CertificateDer<'_>]) -> Option<Duration> {
    let end = |der: &CertificateDer<'_>| {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        u64::try_from(parsed.validity().not_after.timestamp()).ok().map(Duration::from_secs)
    };
    chain.iter().filter_map(end).min()
}

/// Uniquely identifies a certificate by its issuer and serial number.
type CertificateId = (Vec<u8>, Vec<u8>);

/// The certificate that the other end of a connection presented. Its signature has been verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerCertificate {
    /// The certificate's identity in this cluster, if it has one.
    pub(super) identity: Option<CertificateIdentity>,
    expires_at_ms: u64,
    /// The ids of the certificate and of the CAs above it.
    chain: Vec<CertificateId>,
}

impl PeerCertificate {
    /// Parses a certificate, or returns `None` if it is malformed. `authorities` are the CA certificates that the peer
    /// sent and those that this server trusts.
    pub(super) fn read<'a>(
        certificate: &[u8],
        authorities: impl IntoIterator<Item = &'a CertificateDer<'a>>,
        cluster: &str,
    ) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;

        // The first URI that names a server or a user of this cluster is the identity.
        let names = parsed.subject_alternative_name().ok().flatten();
        let identity = names.and_then(|names| {
            names.value.general_names.iter().find_map(|name| parse_identity(name, cluster))
        });

        let expires_at_seconds =
            u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
        let authorities =
            authorities.into_iter().filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1));
        Some(Self {
            identity,
            expires_at_ms: expires_at_seconds.saturating_mul(1000),
            chain: chain_ids(parsed, authorities.collect()),
        })
    }

    /// Returns whether the certificate has not expired. A connection can outlive its certificate.
    pub(super) fn is_valid(&self) -> bool {
        wall_ms() < self.expires_at_ms
    }
}

/// Returns the server or user of `cluster` that a subject alternative name identifies.
fn parse_identity(name: &GeneralName<'_>, cluster: &str) -> Option<CertificateIdentity> {
    let GeneralName::URI(uri) = name else { return None };
    if *uri == server_uri(cluster) {
        return Some(CertificateIdentity::Server);
    }

    let user_prefix = user_uri(cluster, "");
    let user = uri.strip_prefix(user_prefix.as_str())?;
    (!user.is_empty()).then(|| CertificateIdentity::User(user.to_owned()))
}

/// Returns the ids of a certificate and of every candidate that is above it on some path.
fn chain_ids<'a>(
    certificate: X509Certificate<'a>,
    mut candidates: Vec<X509Certificate<'a>>,
) -> Vec<CertificateId> {
    let mut pending = vec![certificate];
    let mut ids = Vec::new();
    while let Some(next) = pending.pop() {
        pending.extend(candidates.extract_if(.., |candidate| has_issued(candidate, &next)));
        ids.push((next.issuer().as_raw().to_vec(), next.raw_serial().to_vec()));
    }
    ids
}

/// Compares names, as path validation does. The optional key ids are ignored, because a revoked CA could forge them.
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

/// The set of revoked certificates.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RevocationList(HashSet<CertificateId>);

impl RevocationList {
    /// Parses the certificate revocation lists in a PEM file.
    pub(super) fn read(file: &[u8]) -> Result<Self, CrlError> {
        let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(file).collect();
        let lists = lists.map_err(CrlError::Pem)?;
        if lists.is_empty() {
            return Err(CrlError::Empty);
        }

        let mut revoked_ids = HashSet::new();
        for list in &lists {
            let (_, list) = CertificateRevocationList::from_der(list).map_err(CrlError::Der)?;
            let issuer = list.issuer().as_raw();
            let serials = list.iter_revoked_certificates().map(|entry| entry.raw_serial().to_vec());
            revoked_ids.extend(serials.map(|serial| (issuer.to_vec(), serial)));
        }
        Ok(Self(revoked_ids))
    }

    /// Returns whether the certificate or a CA above it is revoked (RFC 5280, 6.1.3). rustls would check this only
    /// during the handshake, but a new list must also close connections that are already open.
    pub(super) fn revokes(&self, certificate: &PeerCertificate) -> bool {
        certificate.chain.iter().any(|id| self.0.contains(id))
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
        let shown = |der: &[u8]| {
            PeerCertificate::read(der, [root.der(), team.der(), group.der()], "c").unwrap()
        };
        let revoked = RevocationList([shown(team.der()).chain[0].clone()].into());
        assert!(revoked.revokes(&shown(below.der())));
        assert!(!revoked.revokes(&shown(beside.der())));
    }
}
