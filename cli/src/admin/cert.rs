//! `stela cert`: creates a private certificate authority (CA), and issues and revokes server and user certificates.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use chrono::{DateTime, Datelike as _, TimeDelta, Utc};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, RevokedCertParams, SanType,
};
use stela_common::fs;
use stela_common::guard::{server_uri, user_uri};
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

/// The default name of a cluster.
const DEFAULT_CLUSTER: &str = "openmldb";
const CA: &str = "ca.pem";
const CA_KEY: &str = "ca-key.pem";
const CRL: &str = "crl.pem";
/// The validity period of the CA certificate and the revocation list.
const CA_VALIDITY_DAYS: i64 = 3650;

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Create a certificate authority: its certificate ca.pem, and its signing key ca-key.pem
    #[command(alias = "authority")]
    Ca {
        #[command(flatten)]
        place: CertStore,
    },
    /// Issue a certificate for a nameserver or tablet, with all permissions: NAME.pem and NAME-key.pem
    Server {
        /// The base name of the files
        name: String,
        /// The host names and addresses at which the server is reached
        #[arg(long, required = true, value_delimiter = ',', value_name = "HOST,...")]
        host: Vec<String>,
        #[command(flatten)]
        place: CertStore,
        /// Validity in days
        #[arg(long, default_value_t = 365)]
        days: u16,
    },
    /// Issue a certificate for stela-sql, without any permission: sql.pem and sql-key.pem
    Sql {
        /// The host names and addresses at which the SQL server is reached
        #[arg(long, required = true, value_delimiter = ',', value_name = "HOST,...")]
        host: Vec<String>,
        #[command(flatten)]
        place: CertStore,
        /// Validity in days
        #[arg(long, default_value_t = 365)]
        days: u16,
    },
    /// Issue a user certificate, which replaces the password: NAME.pem and NAME-key.pem
    User {
        /// The name of the user
        name: String,
        #[command(flatten)]
        place: CertStore,
        /// Validity in days
        #[arg(long, default_value_t = 365)]
        days: u16,
    },
    /// Revoke certificates by adding them to crl.pem, the file for --tls-crl on all servers
    Revoke {
        /// The names of the certificate files, without .pem
        #[arg(required = true)]
        name: Vec<String>,
        #[command(flatten)]
        place: CertStore,
    },
}

/// The directory of the certificate files and the cluster they belong to.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct CertStore {
    /// The directory of the files
    #[arg(long, default_value = ".", value_name = "DIR")]
    dir: PathBuf,
    /// The name of the cluster
    #[arg(long, default_value = DEFAULT_CLUSTER, value_name = "NAME")]
    cluster: String,
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Ca { place: store } => {
            let key = new_key()?;
            let certificate = ca_params(&store.cluster).self_signed(&key)?;
            store.write(CA, CA_KEY, &certificate.pem(), &key)?;
            crate::print_stdout(&format!(
                "{} goes to every server and client; keep {} secret\n",
                store.dir.join(CA).display(),
                store.dir.join(CA_KEY).display()
            ));
        }
        Command::Server { name, host, place: store, days } => {
            let mut names = vec![SanType::URI(server_uri(&store.cluster).try_into()?)];
            names.extend(host_names(&host)?);
            store.sign(&name, names, days)?;
            crate::eprint_status(&format!(
                "this key has all permissions in the cluster '{}': for the SQL server, use stela cert sql",
                store.cluster
            ));
        }
        Command::Sql { host, place: store, days } => store.sign("sql", host_names(&host)?, days)?,
        Command::User { name, place: store, days } => {
            let uri = user_uri(&store.cluster, &name);
            store.sign(&name, vec![SanType::URI(uri.try_into()?)], days)?;
        }
        Command::Revoke { name, place: store } => store.revoke(&name)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Converts host names and addresses to the alternative names of a certificate.
fn host_names(hosts: &[String]) -> Result<Vec<SanType>> {
    let name = |host: &String| {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(SanType::IpAddress(ip));
        }
        let name =
            host.clone().try_into().with_context(|| format!("'{host}' is not a valid name"))?;
        Ok(SanType::DnsName(name))
    };
    hosts.iter().map(name).collect()
}

/// Generates an ECDSA P-256 key. Its handshakes are cheaper than those of longer keys, and every client supports it.
fn new_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
}

fn ca_params(cluster: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("Stela authority of {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, CA_VALIDITY_DAYS);
    params
}

/// Returns the year, month and day.
fn day(time: DateTime<Utc>) -> (i32, u8, u8) {
    let day = time.date_naive();
    let part = |number| u8::try_from(number).unwrap_or(1);
    (day.year(), part(day.month()), part(day.day()))
}

fn set_validity(params: &mut CertificateParams, days: i64) {
    let date = |after: i64| {
        let (year, month, day) = day(Utc::now() + TimeDelta::days(after));
        rcgen::date_time_ymd(year, month, day)
    };
    // Backdate the certificate, so that hosts whose clock is up to a day slow accept it.
    params.not_before = date(-1);
    // Dates are rounded down to midnight, so the extra day ensures the full validity period.
    params.not_after = date(days + 1);
}

impl CertStore {
    /// Issues a certificate for these subject names, and writes it with its new key.
    fn sign(&self, name: &str, names: Vec<SanType>, days: u16) -> Result<()> {
        ensure!(!name.contains('/') && !name.is_empty(), "'{name}' cannot be the name of a file");
        let issuer = self.issuer()?;

        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.subject_alt_names = names;
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        set_validity(&mut params, i64::from(days));

        let key = new_key()?;
        let certificate = params.signed_by(&key, &issuer)?;
        let file = format!("{name}.pem");
        let key_file = format!("{name}-key.pem");
        self.write(&file, &key_file, &certificate.pem(), &key)?;

        let paths = [file, key_file].map(|file| self.dir.join(file).display().to_string());
        crate::print_stdout(&format!("{} and {}, valid for {days} days\n", paths[0], paths[1]));
        Ok(())
    }

    /// Loads the CA. Its name is taken from its certificate, if that file exists.
    fn issuer(&self) -> Result<Issuer<'static, KeyPair>> {
        let read = |file: &str| {
            let path = self.dir.join(file);
            fs::read_to_string(&path).with_context(|| {
                format!("cannot read {}: make it with stela cert ca", path.display())
            })
        };
        let key = KeyPair::from_pem(&read(CA_KEY)?)?;

        if !fs::exists(self.dir.join(CA)) {
            return Ok(Issuer::new(ca_params(&self.cluster), key));
        }
        let ca = read(CA)?;
        Issuer::from_ca_cert_pem(&ca, key)
            .with_context(|| format!("{} cannot be used", self.dir.join(CA).display()))
    }

    /// Adds certificates to the revocation list.
    fn revoke(&self, names: &[String]) -> Result<()> {
        let issuer = self.issuer()?;
        let path = self.dir.join(CRL);

        // The new list replaces the old one, so it must repeat the earlier revocations.
        let mut serials = BTreeSet::new();
        if fs::exists(&path) {
            let file =
                fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let invalid = || format!("{} is not a list of revoked certificates", path.display());
            let (_, pem) = parse_x509_pem(&file).with_context(invalid)?;
            let (_, list) =
                CertificateRevocationList::from_der(&pem.contents).with_context(invalid)?;
            serials.extend(
                list.iter_revoked_certificates().map(|revoked| revoked.raw_serial().to_vec()),
            );
        }

        for name in names {
            let file = self.dir.join(format!("{}.pem", name.trim_end_matches(".pem")));
            let bytes =
                fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
            let invalid = || format!("{} is not a certificate", file.display());
            let (_, pem) = parse_x509_pem(&bytes).with_context(invalid)?;
            let certificate = pem.parse_x509().with_context(invalid)?;
            serials.insert(certificate.raw_serial().to_vec());
        }

        let now = Utc::now();
        let date = |time| {
            let (year, month, day) = day(time);
            rcgen::date_time_ymd(year, month, day)
        };
        let revoked = serials.iter().map(|serial| RevokedCertParams {
            serial_number: serial.clone().into(),
            revocation_time: date(now),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: date(now),
            next_update: date(now + TimeDelta::days(CA_VALIDITY_DAYS)),
            crl_number: now.timestamp().unsigned_abs().into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };

        let text = list.signed_by(&issuer)?.pem()?;
        fs::replace(&fs::Disk::real(), &path, text.as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))?;
        crate::print_stdout(&format!(
            "{} has {} certificates: copy it to every server, which reads it again when --tls-crl names it\n",
            path.display(),
            serials.len()
        ));
        Ok(())
    }

    /// Writes a certificate and its key. Existing files are never overwritten.
    fn write(&self, file: &str, key_file: &str, certificate: &str, key: &KeyPair) -> Result<()> {
        // Private keys must be readable by their owner only.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        for file in [file, key_file] {
            if fs::exists(self.dir.join(file)) {
                bail!(
                    "{} exists: delete it, or choose another name",
                    self.dir.join(file).display()
                );
            }
        }

        let write = |path: &Path, text: &str| {
            fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
        };
        fs::create_dir_all(&fs::Disk::real(), &self.dir)
            .with_context(|| format!("cannot make {}", self.dir.display()))?;
        write(&self.dir.join(key_file), &key.serialize_pem())?;
        write(&self.dir.join(file), certificate)
    }
}
