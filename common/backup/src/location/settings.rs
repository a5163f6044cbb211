//! The settings of an object store, which come from the environment of a process.
//!
//! **Invariant**: a server uses either the command's credentials or its own, never a mixture. Machine-local paths and
//! addresses are never sent.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr as _;

use object_store::aws::AmazonS3ConfigKey;
use object_store::azure::AzureConfigKey;
use object_store::gcp::GoogleConfigKey;
use object_store::{Certificate, ObjectStoreScheme};
use stela_common::fs;

use super::{azure, parse, scheme};

/// Substrings of the names of machine-local settings: file paths and credential services.
const MACHINE_LOCAL: [&str; 13] = [
    "token_file",
    "container_credentials",
    "metadata_endpoint",
    "role_arn",
    "role_session_name",
    "endpoint_url_sts",
    "imdsv1",
    "application_credentials",
    "service_account",
    "msi_",
    "identity_endpoint",
    "use_azure_cli",
    "fabric",
];
/// Substrings of the names of credentials.
const CREDENTIALS: [&str; 12] = [
    "connection_string",
    "service_account_key",
    "access_key",
    "account_key",
    "master_key",
    "session_token",
    "aws_token",
    "storage_token",
    "bearer_token",
    "sas_",
    "client_secret",
    "skip_signature",
];
/// Substrings of the names of settings that are only useful together with credentials.
const CREDENTIAL_COMPANIONS: [&str; 5] =
    ["client_id", "tenant_id", "authority_id", "object_id", "credential_type"];
/// The settings that name an endpoint.
const ENDPOINTS: &[&str] = &[
    "aws_endpoint",
    "aws_endpoint_url",
    "aws_endpoint_url_s3",
    "azure_endpoint",
    "azure_storage_endpoint",
    "azure_storage_use_emulator",
    "azure_use_emulator",
    "google_base_url",
];

const AZURE_ACCOUNTS: &[&str] = &["azure_storage_account_name", "azure_account_name"];

/// Groups of settings that override each other. If a command sets one of a group, a server ignores its own values for
/// the whole group.
const GROUPS: [&[&str]; 4] = [
    ENDPOINTS,
    &["aws_region", "aws_default_region"],
    AZURE_ACCOUNTS,
    &[CA_BUNDLE_FILE, CA_BUNDLE_PEM],
];

/// Settings that change the address of an endpoint, and therefore apply only to the endpoint that they were set with.
const ADDRESSING: [&str; 2] = ["aws_virtual_hosted_style_request", "aws_s3_express"];

/// The path of a file with the certificates of additional CAs, and its content, which is what servers receive.
const CA_BUNDLE_FILE: &str = "aws_ca_bundle";
const CA_BUNDLE_PEM: &str = "aws_ca_bundle_pem";

/// Variables that select credentials from the configuration files of the AWS CLI, which Stela does not read.
const PROFILE_VARIABLES: [&str; 3] =
    ["aws_profile", "aws_default_profile", "aws_shared_credentials_file"];

/// The content of a key file of Google Cloud Storage, and the settings that name such a file.
const GOOGLE_KEY: &str = "google_service_account_key";
const GOOGLE_FILES: [&str; 3] =
    ["google_service_account", "google_service_account_path", "google_application_credentials"];

/// Settings of an object store by their names in lower case, such as `aws_access_key_id`. `Debug` shows no values.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Settings(pub BTreeMap<String, String>);

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// The reason why the settings of an object store cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum SettingsError {
    #[error(
        "{0} is not supported: unset it, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, which `aws configure export-credentials --format env` prints"
    )]
    UnsupportedVariable(String),
    #[error(transparent)]
    ConnectionString(#[from] azure::ConnectionStringError),
    #[error("AWS_CA_BUNDLE must name a file with certificates in PEM format")]
    InvalidCaBundle,
    #[error("the file that AWS_CA_BUNDLE names cannot be read: {0}")]
    UnreadableCaBundle(std::io::Error),
}

fn contains_any(parts: &[&str], name: &str) -> bool {
    parts.iter().any(|part| name.contains(part))
}

fn is_credential(name: &str) -> bool {
    contains_any(&CREDENTIALS, name)
}

/// Returns whether a setting is only meaningful on this machine.
fn is_machine_local(name: &str) -> bool {
    (contains_any(&MACHINE_LOCAL, name) || PROFILE_VARIABLES.contains(&name))
        && !is_credential(name)
}

fn is_credential_companion(name: &str) -> bool {
    contains_any(&CREDENTIAL_COMPANIONS, name)
}

/// Returns whether an environment variable, in lower case, configures this kind of store.
fn is_store_setting(scheme: &ObjectStoreScheme, name: &str) -> bool {
    match scheme {
        ObjectStoreScheme::AmazonS3 => {
            let is_cli_variable = name == CA_BUNDLE_FILE || PROFILE_VARIABLES.contains(&name);
            is_cli_variable
                || (name.starts_with("aws_") && AmazonS3ConfigKey::from_str(name).is_ok())
        }
        ObjectStoreScheme::GoogleCloudStorage => {
            name.starts_with("google_") && GoogleConfigKey::from_str(name).is_ok()
        }
        ObjectStoreScheme::MicrosoftAzure => {
            azure::CLI_VARIABLES.contains(&name)
                || (name.starts_with("azure_") && AzureConfigKey::from_str(name).is_ok())
        }
        _ => false,
    }
}

/// Returns the content of a Google credentials file, if it is readable and has a private key.
fn read_google_key(path: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let json: serde_json::Value = serde_json::from_str(&text).ok()?;
    json.get("private_key").is_some().then_some(text)
}

impl Settings {
    /// Reads the environment variables for the kind of store at `url`, such as `AWS_ACCESS_KEY_ID`.
    #[must_use]
    pub fn from_environment(url: &str) -> Self {
        let Ok((scheme, _)) = parse(url).and_then(|url| scheme(&url)) else {
            return Self::default();
        };

        let mut variables = BTreeMap::new();
        for (name, value) in std::env::vars_os() {
            let Some(name) = name.to_str().map(str::to_ascii_lowercase) else { continue };
            let Ok(value) = value.into_string() else { continue };
            if is_store_setting(&scheme, &name) && !value.is_empty() {
                variables.insert(name, value);
            }
        }

        azure::expand(&mut variables);
        Self(variables)
    }

    /// Rejects variables that would otherwise be ignored, so that a backup never uses unintended credentials.
    pub(super) fn validate(&self) -> Result<(), SettingsError> {
        if let Some(name) = PROFILE_VARIABLES.iter().find(|name| self.0.contains_key(**name))
            && !self.has_credentials()
        {
            return Err(SettingsError::UnsupportedVariable(name.to_ascii_uppercase()));
        }
        if let Some(text) = self.0.get(azure::CONNECTION_STRING) {
            azure::parse(text)?;
        }
        Ok(())
    }

    /// The additional CAs that `AWS_CA_BUNDLE` names.
    pub(super) fn root_certificates(&self) -> Result<Vec<Certificate>, SettingsError> {
        let Some(pem) = self.ca_bundle()? else { return Ok(Vec::new()) };
        let certificates = Certificate::from_pem_bundle(pem.as_bytes()).ok();
        certificates
            .filter(|certificates| !certificates.is_empty())
            .ok_or(SettingsError::InvalidCaBundle)
    }

    fn ca_bundle(&self) -> Result<Option<String>, SettingsError> {
        let Some(path) = self.0.get(CA_BUNDLE_FILE) else {
            return Ok(self.0.get(CA_BUNDLE_PEM).cloned());
        };
        let pem = fs::read_to_string(path);
        pem.map(Some).map_err(SettingsError::UnreadableCaBundle)
    }

    /// Returns the settings to send to servers. Machine-local settings are omitted, and paths of key files are replaced
    /// with their contents.
    #[must_use]
    pub fn for_servers(&self) -> Self {
        let mut sent = self.clone();
        let has_credentials = self.has_credentials();
        sent.0.retain(|name, _| {
            !is_machine_local(name) && (has_credentials || !is_credential_companion(name))
        });

        // Servers cannot read this machine's files, so they get the contents.
        sent.0.remove(CA_BUNDLE_FILE);
        if let Ok(Some(pem)) = self.ca_bundle() {
            sent.0.insert(CA_BUNDLE_PEM.to_owned(), pem);
        }
        let mut key_paths = GOOGLE_FILES.iter().filter_map(|name| self.0.get(*name));
        if let Some(key) = key_paths.find_map(|path| read_google_key(path)) {
            sent.0.entry(GOOGLE_KEY.to_owned()).or_insert(key);
        }
        sent
    }

    /// Fills in missing settings from the environment.
    #[must_use]
    pub fn or_environment(self, url: &str) -> Self {
        self.with_fallback(Self::from_environment(url))
    }

    fn has_credentials(&self) -> bool {
        self.0.keys().any(|name| is_credential(name))
    }

    /// Completes a command's settings with those of the server's `own` that do not conflict with them.
    fn with_fallback(self, own: Self) -> Self {
        let mut merged = own.0;
        let own_account = AZURE_ACCOUNTS.iter().find_map(|name| merged.get(*name)).cloned();

        // The credentials of the command and of the server are never mixed.
        if self.has_credentials() {
            merged.retain(|name, _| {
                !is_credential(name) && !is_machine_local(name) && !is_credential_companion(name)
            });
        }

        let sets_one_of = |group: &[&str]| group.iter().any(|name| self.0.contains_key(*name));
        for group in GROUPS.into_iter().filter(|group| sets_one_of(group)) {
            merged.retain(|name, _| !group.contains(&name.as_str()));
        }

        // The endpoint of an Azure account is of no use for another account.
        let named_account = AZURE_ACCOUNTS.iter().find_map(|name| self.0.get(*name));
        if named_account.zip(own_account).is_some_and(|(named, own)| *named != own) {
            merged.retain(|name, _| !ENDPOINTS.contains(&name.as_str()));
        }
        if sets_one_of(ENDPOINTS) {
            merged.retain(|name, _| !ADDRESSING.contains(&name.as_str()));
        }

        merged.extend(self.0);
        Self(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(all: &[(&str, &str)]) -> Settings {
        Settings(all.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect())
    }

    #[test]
    fn a_server_uses_the_credentials_of_the_command_or_its_own() {
        let own = settings(&[
            ("aws_access_key_id", "own"),
            ("aws_secret_access_key", "own"),
            ("aws_session_token", "own"),
            ("aws_web_identity_token_file", "/own"),
            ("aws_region", "here"),
        ]);
        let sent = settings(&[
            ("aws_access_key_id", "sent"),
            ("aws_secret_access_key", "sent"),
            ("aws_endpoint", "http://s3"),
        ]);
        let both = sent.clone().with_fallback(own.clone());
        let mut wanted = sent.clone();
        wanted.0.insert("aws_region".into(), "here".into());
        assert_eq!(both, wanted, "a token of other credentials would make them invalid");
        assert_eq!(
            settings(&[("aws_region", "there")]).with_fallback(own.clone()).0.len(),
            own.0.len()
        );
    }

    #[test]
    fn key_file_contents_are_sent_instead_of_paths() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key.json");
        let path = file.to_str().unwrap();
        let all = settings(&[
            ("aws_web_identity_token_file", "/x"),
            ("aws_role_arn", "arn"),
            ("aws_container_credentials_full_uri", "http://127.0.0.1"),
            ("aws_region", "r"),
            ("aws_sse_customer_key_base64", "k"),
        ]);
        let sent = all.for_servers().0;
        assert_eq!(sent.keys().collect::<Vec<_>>(), ["aws_region", "aws_sse_customer_key_base64"]);

        let mut azure = settings(&[("azure_client_id", "i"), ("azure_federated_token_file", "/x")]);
        assert_eq!(azure.for_servers(), Settings::default());
        azure.0.insert("azure_client_secret".into(), "s".into());
        assert_eq!(azure.for_servers().0.len(), 2);

        let google = settings(&[("google_application_credentials", path), ("google_bucket", "b")]);
        assert_eq!(google.for_servers(), settings(&[("google_bucket", "b")]), "it is not there");

        fs::write(&file, r#"{"private_key":"k"}"#).unwrap();
        let sent = google.for_servers();
        assert_eq!(sent.0[GOOGLE_KEY], r#"{"private_key":"k"}"#);
        assert_eq!(sent.0.len(), 2);

        fs::write(&file, r#"{"type":"external_account"}"#).unwrap();
        assert_eq!(google.for_servers(), settings(&[("google_bucket", "b")]), "it names files");
    }

    #[test]
    fn the_endpoint_and_region_of_a_command_override_every_alias_at_a_server() {
        let own = settings(&[
            ("aws_endpoint_url_s3", "http://own"),
            ("aws_endpoint_url", "http://own"),
            ("aws_virtual_hosted_style_request", "true"),
            ("aws_region", "own"),
        ]);
        let sent = settings(&[("aws_endpoint", "http://sent"), ("aws_default_region", "sent")]);
        assert_eq!(sent.clone().with_fallback(own).0, sent.0);
        let sent = settings(&[("azure_endpoint", "http://sent")]);
        assert_eq!(
            sent.clone().with_fallback(settings(&[("azure_storage_use_emulator", "true")])).0,
            sent.0
        );
    }

    #[test]
    fn a_profile_is_rejected_by_name_unless_keys_take_precedence() {
        let profile = settings(&[("aws_profile", "backups")]);
        assert!(
            profile.validate().unwrap_err().to_string().starts_with("AWS_PROFILE is not supported")
        );
        let keys = settings(&[("aws_access_key_id", "id"), ("aws_secret_access_key", "secret")]);
        keys.with_fallback(profile).validate().unwrap();
    }

    #[test]
    fn servers_receive_the_content_of_a_ca_bundle() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        let command = settings(&[(CA_BUNDLE_FILE, file.to_str().unwrap())]);
        assert!(command.root_certificates().unwrap_err().to_string().contains("AWS_CA_BUNDLE"));
        fs::write(&file, "not a certificate").unwrap();
        assert!(command.root_certificates().unwrap_err().to_string().contains("PEM format"));
        let received = command.for_servers().with_fallback(settings(&[(CA_BUNDLE_FILE, "/own")]));
        assert_eq!(received.0, settings(&[(CA_BUNDLE_PEM, "not a certificate")]).0);
    }
}
