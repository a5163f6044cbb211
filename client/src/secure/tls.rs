//! TLS configuration from PEM files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, NamedGroup, RootCertStore};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::files::{FileError, Reloaded};

/// The special CA path that selects the system's trust store.
pub const SYSTEM: &str = "system";

const SERVER_ONLY_CERTIFICATE_MESSAGE: &str = "the certificate is for servers only (its extended key usage lacks clientAuth), so it cannot prove who connects: give --peer_secrets, too, or another certificate";

/// Returns the crypto provider that all connections use.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    // With P-384 enabled, rustls would make every client that starts with X25519 retry its hello. TLS 1.3 requires only
    // P-256.
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

/// Parses the certificates in a PEM file. The first one is the leaf certificate.
///
/// # Errors
/// Fails if the file is malformed or has no certificate.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(file).collect();
    match chain {
        Ok(chain) if chain.is_empty() => Err("it has no certificate in PEM".into()),
        Ok(chain) => Ok(chain),
        Err(e) => Err(format!("its certificates cannot be read: {e}")),
    }
}

/// Parses the private key in a PEM file.
///
/// # Errors
/// Fails if the file has no private key.
pub fn key(file: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(file).map_err(|e| format!("it has no private key in PEM: {e}"))
}

/// Returns the CA certificates in `file`, or the system's trust store if `ca` is [`SYSTEM`].
///
/// # Errors
/// Fails if there is no certificate, or if one in the file is invalid.
pub fn trusted(ca: &Path, file: Option<&Vec<u8>>) -> Result<RootCertStore, String> {
    if let Some(file) = file
        && ca != Path::new(SYSTEM)
    {
        return roots(file);
    }

    let system_store = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(system_store.certs);
    let detail = system_store.errors.first().map(|e| format!(": {e}")).unwrap_or_default();
    if added > 0 {
        Ok(roots)
    } else {
        Err(format!("the system trust store has no CA certificate{detail}"))
    }
}

/// Returns whether a certificate may be used for client authentication. Many CAs issue server-only certificates.
fn allows_client_auth(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return true };
    match parsed.extended_key_usage() {
        Ok(Some(uses)) => uses.value.client_auth || uses.value.any,
        _ => true,
    }
}

/// Parses the CA certificates in a PEM file.
///
/// # Errors
/// Fails if there is no certificate, or if one is invalid.
pub fn roots(file: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(file)? {
        roots.add(certificate).map_err(|e| format!("it has an invalid certificate: {e}"))?;
    }
    Ok(roots)
}

/// Builds the TLS configuration for outgoing connections. A server-only certificate is an error unless
/// `has_other_credentials` is set.
pub(super) fn client_config(
    ca: &Path,
    cert: Option<&(PathBuf, PathBuf)>,
    has_other_credentials: bool,
) -> Result<Reloaded<Arc<ClientConfig>>, FileError> {
    let uses_system_roots = ca == Path::new(SYSTEM);
    let mut paths = if uses_system_roots { Vec::new() } else { vec![ca.to_owned()] };
    let has_certificate = cert.is_some();
    paths.extend(cert.into_iter().flat_map(|(cert, key)| [cert.clone(), key.clone()]));

    Reloaded::load(paths, move |files| {
        let provider = provider();
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?;
        let (builder, files) = if uses_system_roots {
            let verifier = rustls_platform_verifier::Verifier::new(provider)?;
            let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
            (builder, files)
        } else {
            (builder.with_root_certificates(roots(&files[0])?), &files[1..])
        };

        // The remaining files are the client's certificate and its key.
        let identity =
            if has_certificate { Some((certificates(&files[0])?, key(&files[1])?)) } else { None };
        let mut config = match identity {
            Some((cert, key)) if allows_client_auth(&cert[0]) => {
                builder.with_client_auth_cert(cert, key)?
            }
            Some(_) if !has_other_credentials => return Err(SERVER_ONLY_CERTIFICATE_MESSAGE.into()),
            _ => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config))
    })
}
