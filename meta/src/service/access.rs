//! Manages users and switches authentication on or off.

use std::sync::Arc;
use std::time::Duration;

use stela_client::secure;
use stela_client::secure::SendsSecret;
use stela_common::clock::wall_ms;
use stela_common::guard::{
    Access, CALLER_HEADER, Guard, PEER, Role, Token, UNKNOWN_CALLER, User, hash_password,
    new_token, token_hash,
};
use stela_meta_state::apply::ACCESS;
use stela_meta_state::command::{AccessChange, Command};
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_proto::tablet::IdentityRequest;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_types::code::{Code, Refusal};
use stela_types::level::PROOFS;
use stela_types::wire;
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;

use super::NameserverService;
use crate::config::initial_policy;
use crate::group::Committed;
use crate::group::Group;

/// How long to wait for a server to confirm that it accepts this nameserver as a peer.
const PEER_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for a nearby nameserver to report whether authentication is enabled.
pub(crate) const AUTH_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a nameserver confirms that its access policy is up to date.
const POLICY_CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// The retry delay until the access policy has been confirmed for the first time.
const FIRST_CONFIRM_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Keeps this nameserver's guard in sync with the access policy in the metadata, until the Raft group shuts down.
pub(crate) async fn sync_access_policy(group: Group, guard: Arc<Guard>) {
    let store = group.store();
    let mut applied = store.watch();
    let mut last = None;
    let mut confirmed = Box::pin(confirmed(group.clone(), Duration::ZERO));
    loop {
        applied.borrow_and_update();
        // Entries are applied often but users rarely change, so only parse a changed policy.
        let new = store.read(|state| {
            let set = state.config.get(ACCESS).map_or("", |set| set.value.as_str());
            let is_new = last.as_deref() != Some(set);
            is_new.then(|| (set.to_owned(), state.access()))
        });
        if let Some((value, access)) = new {
            guard.apply_local_policy(&access);
            last = Some(value);
        }
        store.read(|state| guard.set_cluster_id(state.cluster_id()));
        configure_secret_sending(&store.read(may_have_legacy_peers));
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            now = &mut confirmed => {
                if now {
                    if !guard.policy_freshness.is_confirmed() {
                        discard_initial_policy(&group);
                    }
                    guard.policy_freshness.confirm();
                    last = None;
                }
                let pause = if guard.policy_freshness.is_confirmed() { POLICY_CONFIRM_INTERVAL } else { FIRST_CONFIRM_RETRY_DELAY };
                confirmed = Box::pin(self::confirmed(group.clone(), pause));
            }
        }
    }
}

/// Waits for `pause`, then returns whether this nameserver has applied everything that its Raft group has committed.
/// The policy of a new cluster is not confirmed until it is decided.
async fn confirmed(group: Group, pause: Duration) -> bool {
    tokio::time::sleep(pause).await;
    let is_undecided =
        || group.config().initial_access.is_some() && group.store().read(State::is_new_cluster);
    group.linearizable().await.is_ok() && !is_undecided()
}

fn discard_initial_policy(group: &Group) {
    if let Err(error) = initial_policy::store(&group.config().dir, None) {
        tracing::warn!(%error, "cannot remove the initial access policy, which no longer applies");
    }
}

/// Returns whether the cluster may contain older servers, which authenticate each other by sending the secret itself.
/// Returns `None` for a new cluster, where this is not known yet.
fn may_have_legacy_peers(state: &State) -> Option<bool> {
    let is_new = state.tables.is_empty() && !state.access().on;
    (state.level >= PROOFS || !is_new).then_some(state.level < PROOFS)
}

fn configure_secret_sending(older: &Option<bool>) {
    let security = secure::Security::process_default();
    match older {
        Some(true) => security.set_secret_recipients(SendsSecret::ToAll),
        Some(false) => security.set_secret_recipients(SendsSecret::ToNobody),
        None => {}
    }
}

/// Returns whether most of the nameservers that respond report that authentication is disabled.
pub(crate) async fn peers_have_auth_disabled(others: Vec<String>, timeout: Duration) -> bool {
    let probes = others.iter().map(|endpoint| async move {
        let address = address(endpoint)?.connect_timeout(timeout);
        let channel = secure::Security::process_default().anonymous().connect(&address).await;
        let mut request = tonic::Request::new(pb::ClusterRequest {});
        request.metadata_mut().insert(CALLER_HEADER, MetadataValue::from_static("?"));
        let mut client = NameserverClient::new(channel.ok()?);
        match tokio::time::timeout(timeout, client.cluster(request)).await.ok()? {
            // The first release has no users and does not return a caller name.
            Ok(reply) => reply
                .metadata()
                .get(CALLER_HEADER)
                .is_none_or(|who| who != UNKNOWN_CALLER)
                .then_some(true),
            Err(status) => (status.code() == tonic::Code::Unauthenticated).then_some(false),
        }
    });
    let known: Vec<bool> = futures::future::join_all(probes).await.into_iter().flatten().collect();
    let open = known.iter().filter(|open| **open).count();
    open > known.len() - open
}

fn address(endpoint: &str) -> Option<Endpoint> {
    Endpoint::from_shared(format!("http://{endpoint}")).ok()
}

fn invalid_parameter<T>(text: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::new(Code::InvalidParameter, text))
}

/// The reason why another server is not confirmed to accept this one as a peer.
#[derive(Debug, thiserror::Error)]
enum PeerCheckError {
    #[error("invalid address")]
    InvalidEndpoint,
    #[error("the server does not answer")]
    Unreachable,
    #[error("{}", .0.message())]
    Rpc(tonic::Status),
    #[error("the server does not accept this nameserver's certificate or secret")]
    NotAuthenticated,
    #[error("the server's version does not support authentication: upgrade it")]
    VersionTooOld,
}

/// Checks that a server accepts this nameserver as a peer. Returns whether the connection is encrypted.
async fn check_peer(endpoint: &str, is_tablet: bool) -> Result<bool, PeerCheckError> {
    let send_request = async {
        let address = address(endpoint).ok_or(PeerCheckError::InvalidEndpoint)?;
        let channel = secure::connect(&address).await.map_err(|_| PeerCheckError::Unreachable)?;
        let encrypted = channel.is_encrypted();
        let who = MetadataValue::from_static("?");
        let answer = if is_tablet {
            let mut request = tonic::Request::new(IdentityRequest {});
            request.metadata_mut().insert(CALLER_HEADER, who);
            TabletClient::new(channel).identity(request).await.map(|reply| reply.metadata().clone())
        } else {
            let mut request = tonic::Request::new(pb::ClusterRequest {});
            request.metadata_mut().insert(CALLER_HEADER, who);
            NameserverClient::new(channel)
                .cluster(request)
                .await
                .map(|reply| reply.metadata().clone())
        };
        let answer = answer.map_err(PeerCheckError::Rpc)?;
        match answer.get(CALLER_HEADER).and_then(|who| who.to_str().ok()) {
            Some(PEER) => Ok(encrypted),
            Some(_) => Err(PeerCheckError::NotAuthenticated),
            None => Err(PeerCheckError::VersionTooOld),
        }
    };
    secure::timeout(endpoint, PEER_CHECK_TIMEOUT, send_request)
        .await
        .unwrap_or(Err(PeerCheckError::Unreachable))
}

impl NameserverService {
    pub(super) async fn access(&self) -> Result<pb::ShowAccessReply, Refusal> {
        let access = self.read(State::access).await?;
        let token = |(name, token): (&String, &Token)| pb::TokenRow {
            name: name.clone(),
            made: token.made,
            until: token.until,
        };
        let user = |(name, user): (&String, &User)| pb::UserRow {
            name: name.clone(),
            roles: user.roles.iter().map(|(db, role)| (db.clone(), role.name().into())).collect(),
            password: !user.password.is_empty(),
            tokens: user.tokens.iter().map(token).collect(),
        };
        let (on, tls) = (access.on, access.tls);
        let users = access.users.iter().map(user).collect();
        Ok(pb::ShowAccessReply { status: wire::ok(), on, tls, users })
    }

    pub(super) async fn set_access(&self, request: pb::SetAccessRequest) -> pb::WriteReply {
        let pb::SetAccessRequest { on, tls, request, users } = request;
        if !users.is_empty() {
            let imported = self.import_users(&users).await;
            if imported.is_err() || (on, tls) == (None, None) {
                return super::nameserver::write_reply(imported);
            }
        }
        let mut encrypted = false;
        if on == Some(true) || tls == Some(true) {
            match self.check_all_peers().await {
                Ok(all) => encrypted = all,
                Err(refusal) => return super::nameserver::write_reply(Err(refusal)),
            }
        }
        let change = AccessChange::Switch { on, tls };
        let reply = self.write(Command::ChangeAccess(change), request).await;
        let done = wire::outcome(reply.status.as_ref()).is_ok();
        if done && encrypted && self.group().store().read(|state| state.level) >= PROOFS {
            let change = Command::ChangeAccess(AccessChange::ServersTls(true));
            let also = self.write(change, None).await;
            if let Err(refusal) = wire::outcome(also.status.as_ref()) {
                tracing::warn!(%refusal, "failed to require TLS between servers");
            }
        }
        reply
    }

    /// Imports the users of a backup, given as JSON.
    async fn import_users(&self, access: &str) -> Result<Committed, Refusal> {
        let access: Access = serde_json::from_str(access).or_else(|e| {
            invalid_parameter(format!("the users of the backup cannot be read: {e}"))
        })?;
        let change = AccessChange::Bring { users: access.users };
        let reply = self.write(Command::ChangeAccess(change), None).await;
        wire::outcome(reply.status.as_ref()).map(|()| Committed::done(reply.index))
    }

    /// Fails if enabling authentication would lock out a server of the cluster. Returns whether all servers use TLS.
    async fn check_all_peers(&self) -> Result<bool, Refusal> {
        let tablets = self.read(|state| {
            let online = state.tablets.values().filter(|tablet| tablet.healthy);
            online.map(|tablet| tablet.endpoint.clone()).collect::<Vec<_>>()
        });
        let tablets = tablets.await?.into_iter().map(|endpoint| (endpoint, true));
        let members = self.group().members().into_iter().map(|(_, endpoint)| (endpoint, false));
        let checks = members.chain(tablets).map(|(endpoint, is_tablet)| async move {
            let known = check_peer(&endpoint, is_tablet).await;
            known.map_err(|reason| format!("{endpoint}: {reason}"))
        });
        let mut encrypted = true;
        let mut errors: Vec<String> = Vec::new();
        for answer in futures::future::join_all(checks).await {
            match answer {
                Ok(tls) => encrypted &= tls,
                Err(reason) => errors.push(reason),
            }
        }
        if errors.is_empty() {
            return Ok(encrypted);
        }
        invalid_parameter(format!(
            "first start every server with the same --peer_secrets, or with --tls_cert and --tls_ca; {}",
            errors.join("; ")
        ))
    }

    pub(super) async fn change_user(
        &self,
        request: pb::ChangeUserRequest,
    ) -> Result<pb::ChangeUserReply, Refusal> {
        let pb::ChangeUserRequest { name, create, remove, password, .. } = request;
        let password = match password {
            Some(password) if !password.is_empty() => {
                if password.chars().count() < self.min_password {
                    let least = self.min_password;
                    return invalid_parameter(format!(
                        "a password must have at least {least} characters"
                    ));
                }
                // Hashing is slow, so it runs on a blocking thread.
                let hash = tokio::task::spawn_blocking(move || hash_password(&password)).await;
                let hash = hash.or_else(|e| invalid_parameter(e.to_string()))?;
                Some(hash.or_else(|e| invalid_parameter(e.to_string()))?)
            }
            other => other,
        };
        let role = |(db, role): (String, String)| match Role::named(&role) {
            _ if role.is_empty() => Ok((db, None)),
            Some(role) => Ok((db, Some(role))),
            None => invalid_parameter(format!(
                "'{role}' is not a role: it must be reader, writer, operator or admin"
            )),
        };
        let roles = request.roles.into_iter().map(role).collect::<Result<_, _>>()?;
        let mut tokens = std::collections::BTreeMap::new();
        let mut token = String::new();
        if !request.end_token.is_empty() {
            tokens.insert(request.end_token, None);
        }
        if !request.new_token.is_empty() {
            token = new_token();
            let made = wall_ms();
            let until = match request.ends_after_s {
                0 => 0,
                seconds => made.saturating_add(seconds.saturating_mul(1000)),
            };
            tokens.insert(request.new_token, Some(Token { hash: token_hash(&token), made, until }));
        }
        let change = if remove {
            AccessChange::Remove { name }
        } else if create {
            let user = User {
                password: password.unwrap_or_default(),
                roles: std::collections::BTreeMap::into_iter(roles)
                    .filter_map(|(db, role)| Some((db, role?)))
                    .collect(),
                tokens: tokens
                    .into_iter()
                    .filter_map(|(name, token)| Some((name, token?)))
                    .collect(),
            };
            AccessChange::Create { name, user }
        } else {
            AccessChange::Change { name, password, roles, tokens }
        };
        let reply = self.write(Command::ChangeAccess(change), request.request).await;
        wire::outcome(reply.status.as_ref())?;
        if !token.is_empty() {
            // A retried request is applied only once, with the token of the first attempt.
            let hash = token_hash(&token);
            let has_token = |user: &User| user.tokens.values().any(|token| token.hash == hash);
            if !self.read(|state| state.access().users.values().any(has_token)).await? {
                let text =
                    "the token was created, but the reply with its value was lost: create it again";
                return Err(Refusal::new(Code::SetFailed, text));
            }
        }
        Ok(pb::ChangeUserReply { status: wire::ok(), token })
    }
}
