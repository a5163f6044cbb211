//! Translates the environment variables of the Azure CLI, including connection strings, into settings of
//! `object_store`.

use std::collections::BTreeMap;

pub(super) const CONNECTION_STRING: &str = "azure_storage_connection_string";
const CLI_ACCOUNT: &str = "azure_storage_account";
const CLI_KEY: &str = "azure_storage_key";

/// The variables that [`expand`] replaces.
pub(super) const CLI_VARIABLES: [&str; 3] = [CONNECTION_STRING, CLI_ACCOUNT, CLI_KEY];

const ACCOUNT: &str = "azure_storage_account_name";
const KEY: &str = "azure_storage_account_key";

/// The reason why a connection string is invalid. No variant quotes the string, because it contains a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionStringError {
    #[error("AZURE_STORAGE_CONNECTION_STRING is invalid: each field must be Name=Value")]
    MalformedField,
    #[error("AZURE_STORAGE_CONNECTION_STRING is invalid: it must have AccountName or BlobEndpoint")]
    MissingAccount,
    #[error(
        "AZURE_STORAGE_CONNECTION_STRING is invalid: it must have AccountKey or SharedAccessSignature"
    )]
    MissingCredential,
}

/// Replaces the variables of the Azure CLI with their equivalents. They are dropped if `AZURE_STORAGE_ACCOUNT_NAME`
/// names another account. An invalid connection string stays, so that opening the location reports it.
pub(super) fn expand(settings: &mut BTreeMap<String, String>) {
    let mut expanded = BTreeMap::new();
    for (variable, name) in [(CLI_ACCOUNT, ACCOUNT), (CLI_KEY, KEY)] {
        expanded.extend(settings.remove(variable).map(|value| (name, value)));
    }
    if let Some(Ok(parsed)) = settings.get(CONNECTION_STRING).map(|text| parse(text)) {
        settings.remove(CONNECTION_STRING);
        expanded = parsed;
    }

    if let (Some(explicit), Some(other)) = (settings.get(ACCOUNT), expanded.get(ACCOUNT))
        && explicit != other
    {
        tracing::warn!(
            "AZURE_STORAGE_CONNECTION_STRING or AZURE_STORAGE_ACCOUNT is ignored because AZURE_STORAGE_ACCOUNT_NAME names another account"
        );
        return;
    }

    // Explicit settings take precedence over the translated ones.
    if settings.contains_key("azure_endpoint") {
        expanded.remove("azure_storage_endpoint");
    }
    for (name, value) in expanded {
        settings.entry(name.to_owned()).or_insert(value);
    }
}

/// Parses a connection string. An error never quotes the string, because it contains a secret.
pub(super) fn parse(text: &str) -> Result<BTreeMap<&'static str, String>, ConnectionStringError> {
    let mut fields = BTreeMap::new();
    for field in text.split(';').map(str::trim).filter(|field| !field.is_empty()) {
        let (name, value) = field.split_once('=').ok_or(ConnectionStringError::MalformedField)?;
        fields.insert(name.trim().to_ascii_lowercase(), value.trim());
    }

    let field = |name: &str| fields.get(name).copied();
    if field("usedevelopmentstorage").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Ok([("azure_storage_use_emulator", "true".to_owned())].into());
    }

    // A string with a shared access signature may name its account only in the endpoint.
    let account = match field("accountname") {
        Some(account) => Some(account.to_owned()),
        None => field("blobendpoint").and_then(account_of_endpoint),
    };
    let account = account.ok_or(ConnectionStringError::MissingAccount)?;

    let endpoint = match field("blobendpoint") {
        Some(endpoint) => endpoint.trim_end_matches('/').to_owned(),
        None => {
            let protocol = field("defaultendpointsprotocol").unwrap_or("https");
            let suffix = field("endpointsuffix").unwrap_or("core.windows.net");
            format!("{protocol}://{account}.blob.{suffix}")
        }
    };
    let credential = match (field("accountkey"), field("sharedaccesssignature")) {
        (Some(key), _) => (KEY, key.to_owned()),
        (None, Some(signature)) => ("azure_storage_sas_key", signature.to_owned()),
        (None, None) => return Err(ConnectionStringError::MissingCredential),
    };

    let mut settings = BTreeMap::from([(ACCOUNT, account), credential]);
    if endpoint.starts_with("http://") {
        settings.insert("azure_allow_http", "true".to_owned());
    }
    settings.insert("azure_storage_endpoint", endpoint);
    Ok(settings)
}

/// Returns the account in an endpoint's URL: the first segment of its path, or else the first label of its host.
fn account_of_endpoint(endpoint: &str) -> Option<String> {
    let url = url::Url::parse(endpoint).ok()?;
    let in_path = url.path_segments()?.find(|segment| !segment.is_empty());
    let in_host = url.host_str()?.split('.').next();
    in_path.or(in_host).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_string_gives_the_account_endpoint_and_credential() {
        let key =
            parse("DefaultEndpointsProtocol=https;AccountName=shop;AccountKey=a2V5==;EndpointSuffix=core.example;").unwrap();
        assert_eq!(key[KEY], "a2V5==");
        assert_eq!(key["azure_storage_endpoint"], "https://shop.blob.core.example");
        assert!(!key.contains_key("azure_allow_http"));
        let signed =
            parse("BlobEndpoint=https://shop.blob.core.example/;SharedAccessSignature=sv=1&sig=x")
                .unwrap();
        assert_eq!(signed[ACCOUNT], "shop");
        assert_eq!(signed["azure_storage_sas_key"], "sv=1&sig=x");
    }

    #[test]
    fn an_invalid_connection_string_is_named_but_not_quoted() {
        for text in ["top-secret", "AccountKey=top-secret", "AccountName=top-secret"] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.starts_with("AZURE_STORAGE_CONNECTION_STRING"), "{error}");
            assert!(!error.contains("top-secret"), "{error}");
        }
    }
}
