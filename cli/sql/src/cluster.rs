//! Verifies credentials with the cluster, and connects to it.

use std::time::Duration;

use futures::future::select_ok;
use serde::{Deserialize, Serialize};
use stela_client::secure::{Channel, Credentials, Security};
use stela_client::{Client, Options};
use stela_common::guard::{CALLER_HEADER, UNKNOWN_CALLER};
use stela_proto::nameserver::ClusterRequest;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;
use tonic::{Code, Request};

use crate::error::SqlError;
use crate::error::sqlstate::INVALID_AUTHORIZATION;

/// The SQLSTATE of a login that may succeed later.
pub const CANNOT_CONNECT_NOW: &str = "57P03";
/// The SQLSTATE of rejected credentials.
pub const INVALID_PASSWORD: &str = "28P01";

/// How long the nameserver that answered last may take before all of them are asked.
const PREFERRED_TIMEOUT: Duration = Duration::from_secs(1);

/// The password or token of a login, if it has one.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Secret {
    None,
    Password { user: String, password: String },
    Token(String),
}

impl Secret {
    /// Adds the secret to credentials that have no identity.
    pub fn security(&self, mut credentials: Credentials) -> Result<Security, SqlError> {
        match self {
            Self::None => {}
            Self::Password { user, password } => {
                credentials.user = Some((user.clone(), password.clone()))
            }
            Self::Token(token) => credentials.token = Some(token.clone()),
        }
        Security::new(&credentials).map_err(|reason| SqlError::new(INVALID_AUTHORIZATION, reason))
    }
}

/// Returns the error for a login that has exceeded `--login-timeout`.
pub fn login_timeout_error() -> SqlError {
    SqlError::new(CANNOT_CONNECT_NOW, "the login timed out; try again, or raise --login-timeout")
}

/// The cluster's verdict on some credentials.
#[derive(Clone, PartialEq, Eq)]
pub enum Identity {
    /// The cluster accepts the caller, but not as a user, because authentication is disabled.
    Anonymous,
    /// The credentials belong to this user.
    User(String),
    /// The credentials are rejected for this reason.
    Denied(String),
}

/// Asks the nameservers whose credentials these are.
///
/// Connecting a [`Client`] is no substitute. It retries a rejected password, does not name the owner of a token, and
/// succeeds with any password if authentication is disabled.
pub struct Verifier {
    options: Options,
    security: Security,
    /// The connection to the nameserver that answered last.
    preferred: Option<Channel>,
}

impl Verifier {
    pub fn new(options: Options, security: Security) -> Self {
        Self { options, security, preferred: None }
    }

    /// Returns the verdict of the first nameserver that has one.
    pub async fn identify(&mut self) -> Result<Identity, SqlError> {
        if let Some(channel) = self.preferred.clone()
            && let Ok(Ok(identity)) = timeout(PREFERRED_TIMEOUT, ask(channel)).await
        {
            return Ok(identity);
        }

        let addresses = self.options.nameservers.iter();
        let requests: Vec<_> = addresses
            .map(|address| Box::pin(connect_and_ask(address.trim(), &self.security)))
            .collect();
        let cause = match timeout(self.options.timeout, select_ok(requests)).await {
            Ok(Ok(((identity, channel), _))) => {
                self.preferred = Some(channel);
                return Ok(identity);
            }
            Ok(Err(error)) => error.root_cause().to_string(),
            Err(_) => "timed out".to_owned(),
        };

        let message = format!(
            "no nameserver can check the login ({cause}); try again, or check stela-sql's --nameservers and --tls-ca"
        );
        Err(SqlError::new(CANNOT_CONNECT_NOW, message))
    }
}

async fn connect_and_ask(
    address: &str,
    security: &Security,
) -> anyhow::Result<(Identity, Channel)> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let channel = security.connect(&endpoint).await?;
    Ok((ask(channel.clone()).await?, channel))
}

async fn ask(channel: Channel) -> anyhow::Result<Identity> {
    let mut nameserver = NameserverClient::new(channel);
    let mut request = Request::new(ClusterRequest::default());
    request.metadata_mut().insert(CALLER_HEADER, MetadataValue::from_static("?"));

    let reply = match nameserver.cluster(request).await {
        Ok(reply) => reply,
        Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
            return Ok(Identity::Denied(status.message().to_owned()));
        }
        Err(status) => anyhow::bail!("{}", status.message()),
    };

    // Callers other than users have names in parentheses.
    let caller = reply.metadata().get(CALLER_HEADER);
    match caller.map(|name| String::from_utf8_lossy(name.as_bytes())).as_deref() {
        Some(UNKNOWN_CALLER) => anyhow::bail!("the access policy is not known yet"),
        Some(name) if !name.starts_with('(') => Ok(Identity::User(name.to_owned())),
        _ => Ok(Identity::Anonymous),
    }
}

/// Connects a client that sends the credentials of `security` with every request.
pub async fn connect(options: Options, security: Security) -> Result<Client, SqlError> {
    let client = Client::connect_with(options, security).await;
    client.map_err(|error| SqlError::new(CANNOT_CONNECT_NOW, error.to_string()))
}
