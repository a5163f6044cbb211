//! The settings of TLS, from files in PEM.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, NamedGroup, RootCertStore};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::files::{FileError, Reloaded};

/// Instead of a file: the authorities that this machine trusts.
pub const SYSTEM: &str = "system";

const FOR_SERVERS: &str = "the certificate is for servers only (its extended key usage lacks clientAuth), so it cannot prove who connects: give --peer_secrets, too, or another certificate";

/// The cryptography that all connections use.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    // With P-384, the library would make every program that begins with X25519 begin again. TLS 1.3 requires P-256.
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

/// The certificates in a file, the first one that of its owner.
///
/// # Errors
/// There is none.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(file).collect();
    match all {
        Ok(all) if all.is_empty() => Err("it has no certificate in PEM".into()),
        Ok(all) => Ok(all),
        Err(e) => Err(format!("its certificates cannot be read: {e}")),
    }
}

/// The private key in a file.
///
/// # Errors
/// There is none.
pub fn key(file: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(file).map_err(|e| format!("it has no private key in PEM: {e}"))
}

/// The authorities in a file, or with [`SYSTEM`] those of this machine.
///
/// # Errors
/// There is none, or one cannot be used.
pub fn trusted(ca: &Path, file: Option<&Vec<u8>>) -> Result<RootCertStore, String> {
    if let Some(file) = file.filter(|_| ca != Path::new(SYSTEM)) {
        return roots(file);
    }
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(found.certs);
    let why = found.errors.first().map(|e| format!(": {e}")).unwrap_or_default();
    if added > 0 { Ok(roots) } else { Err(format!("this machine trusts no authority{why}")) }
}

/// Whether a certificate may prove who connects. Many authorities issue them for servers only.
fn is_for_clients(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return true };
    match parsed.extended_key_usage() {
        Ok(Some(uses)) => uses.value.client_auth || uses.value.any,
        _ => true,
    }
}

/// The authorities in a file.
///
/// # Errors
/// There is none, or one cannot be used.
pub fn roots(file: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file)? {
        roots.add(certificate).map_err(|e| format!("it has a certificate that is wrong: {e}"))?;
    }
    Ok(roots)
}

/// The settings of connections to servers. `otherwise`: something else than the certificate proves who connects.
pub(super) fn client(
    ca: &Path,
    cert: Option<&(PathBuf, PathBuf)>,
    otherwise: bool,
) -> Result<Reloaded<Arc<ClientConfig>>, FileError> {
    let of_system = ca == Path::new(SYSTEM);
    let mut paths = if of_system { Vec::new() } else { vec![ca.to_owned()] };
    let own = cert.is_some();
    paths.extend(cert.into_iter().flat_map(|(cert, key)| [cert.clone(), key.clone()]));
    Reloaded::load(paths, move |files| {
        let provider = provider();
        let begun = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?;
        let (begun, files) = if of_system {
            let verifier = rustls_platform_verifier::Verifier::new(provider)?;
            let begun = begun.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
            (begun, files)
        } else {
            (begun.with_root_certificates(roots(&files[0])?), &files[1..])
        };
        let own = if own { Some((certificates(&files[0])?, key(&files[1])?)) } else { None };
        let mut config = match own {
            Some((cert, key)) if is_for_clients(&cert[0]) => {
                begun.with_client_auth_cert(cert, key)?
            }
            Some(_) if !otherwise => return Err(FOR_SERVERS.into()),
            _ => begun.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config))
    })
}
