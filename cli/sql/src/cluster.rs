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

/// The cluster that has answered. A rejection does not name it.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Site {
    /// The cluster's ID, which is empty if it is unknown.
    id: String,
    /// The group that a primary shares with its standbys.
    group: Option<u64>,
}

impl Site {
    /// Records a later answer. Returns false if it is from an unrelated cluster, to which clients do not move.
    pub fn follow(&mut self, later: Self) -> bool {
        if later.id.is_empty() {
            return true;
        }

        let is_same_group = self.group.is_some() && self.group == later.group;
        let is_related = self.id.is_empty() || self.id == later.id || is_same_group;
        *self = later;
        is_related
    }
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
    pub async fn identify(&mut self) -> Result<(Identity, Site), SqlError> {
        if let Some(channel) = self.preferred.clone()
            && let Ok(Ok(verdict)) = timeout(PREFERRED_TIMEOUT, ask(channel)).await
        {
            return Ok(verdict);
        }

        let addresses = self.options.nameservers.iter();
        let requests: Vec<_> = addresses
            .map(|address| Box::pin(connect_and_ask(address.trim(), &self.security)))
            .collect();
        let cause = match timeout(self.options.timeout, select_ok(requests)).await {
            Ok(Ok(((verdict, channel), _))) => {
                self.preferred = Some(channel);
                return Ok(verdict);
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
) -> anyhow::Result<((Identity, Site), Channel)> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let channel = security.connect(&endpoint).await?;
    Ok((ask(channel.clone()).await?, channel))
}

async fn ask(channel: Channel) -> anyhow::Result<(Identity, Site)> {
    let mut nameserver = NameserverClient::new(channel);
    let mut request = Request::new(ClusterRequest::default());
    request.metadata_mut().insert(CALLER_HEADER, MetadataValue::from_static("?"));

    let reply = match nameserver.cluster(request).await {
        Ok(reply) => reply,
        Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
            return Ok((Identity::Denied(status.message().to_owned()), Site::default()));
        }
        Err(status) => anyhow::bail!("{}", status.message()),
    };

    let cluster = reply.get_ref();
    let group = cluster.role.as_ref().map(|role| role.group);
    let site = Site { id: cluster.cluster_id.clone(), group };

    // Callers other than users have names in parentheses.
    let caller = reply.metadata().get(CALLER_HEADER);
    match caller.map(|name| String::from_utf8_lossy(name.as_bytes())).as_deref() {
        Some(UNKNOWN_CALLER) => anyhow::bail!("the access policy is not known yet"),
        Some(name) if !name.starts_with('(') => Ok((Identity::User(name.to_owned()), site)),
        _ => Ok((Identity::Anonymous, site)),
    }
}

/// Connects a client that sends the credentials of `security` with every request.
pub async fn connect(options: Options, security: Security) -> Result<Client, SqlError> {
    let client = Client::connect_with(options, security).await;
    client.map_err(|error| SqlError::new(CANNOT_CONNECT_NOW, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unrelated_cluster_ends_a_session() {
        let site = |id: &str, group| Site { id: id.to_owned(), group };
        let mut current = Site::default();

        assert!(current.follow(site("primary", None)));
        assert!(current.follow(site("primary", Some(7))));
        assert!(current.follow(site("standby", Some(7))));
        assert!(current.follow(Site::default()));
        assert!(!current.follow(site("other", Some(8))));
        assert!(!site("old", None).follow(site("new", None)));
    }
}
