//! Manages users and switches authentication on or off.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stela_client::secure::SendsSecret;
use stela_client::{acting_user, secure};
use stela_common::clock::wall_ms;
use stela_common::guard::{
    Access, CALLER_HEADER, Guard, PEER, Role, Token, UNKNOWN_CALLER, User, hash_password,
    new_token, token_hash,
};
use stela_meta_state::apply::ACCESS;
use stela_meta_state::command::{AccessChange, Command};
use stela_meta_state::reply::Reply;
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
use super::nameserver::{write, write_reply};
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
    let mut applied_json = None;
    let mut confirmed = Box::pin(confirmed(group.clone(), Duration::ZERO));

    loop {
        applied.borrow_and_update();

        // Entries are applied often but users rarely change, so only parse a changed policy.
        let changed_policy = store.read(|state| {
            let json = state.config.get(ACCESS).map_or("", |setting| setting.value.as_str());
            let is_new = applied_json.as_deref() != Some(json);
            is_new.then(|| (json.to_owned(), state.access()))
        });
        if let Some((value, access)) = changed_policy {
            guard.apply_local_policy(&access);
            applied_json = Some(value);
        }

        store.read(|state| guard.set_cluster_id(state.cluster_id()));
        configure_secret_sending(&store.read(may_have_legacy_peers));

        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            is_current = &mut confirmed => {
                if is_current {
                    if !guard.policy_freshness.is_confirmed() {
                        discard_initial_policy(&group);
                    }
                    guard.policy_freshness.confirm();
                    // The next iteration applies the policy again, even if it has not changed.
                    applied_json = None;
                }

                let pause = if guard.policy_freshness.is_confirmed() {
                    POLICY_CONFIRM_INTERVAL
                } else {
                    FIRST_CONFIRM_RETRY_DELAY
                };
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
    if state.level >= PROOFS {
        return Some(false);
    }

    let is_new = state.tables.is_empty() && !state.access().on;
    if is_new { None } else { Some(true) }
}

fn configure_secret_sending(has_legacy_peers: &Option<bool>) {
    let security = secure::Security::process_default();
    match has_legacy_peers {
        Some(true) => security.set_secret_recipients(SendsSecret::ToAll),
        Some(false) => security.set_secret_recipients(SendsSecret::ToNobody),
        None => {}
    }
}

/// Returns whether most of the nameservers that respond report that authentication is disabled.
pub(crate) async fn peers_have_auth_disabled(others: Vec<String>, timeout: Duration) -> bool {
    let probes = others.iter().map(|endpoint| has_auth_disabled(endpoint, timeout));
    let answers: Vec<bool> =
        futures::future::join_all(probes).await.into_iter().flatten().collect();
    let open_count = answers.iter().filter(|is_open| **is_open).count();
    open_count > answers.len() - open_count
}

/// Finds out with an anonymous request whether a nameserver has authentication disabled. Returns `None` if its answer
/// is missing or inconclusive.
async fn has_auth_disabled(endpoint: &str, timeout: Duration) -> Option<bool> {
    let address = address(endpoint)?.connect_timeout(timeout);
    let channel = secure::Security::process_default().anonymous().connect(&address).await.ok()?;
    let mut client = NameserverClient::new(channel);

    let mut request = tonic::Request::new(pb::ClusterRequest {});
    // The header asks the server to report as whom it has authenticated this request.
    request.metadata_mut().insert(CALLER_HEADER, MetadataValue::from_static("?"));
    let answer = tokio::time::timeout(timeout, client.cluster(request)).await.ok()?;

    match answer {
        Ok(reply) => {
            // The first release has no users and does not return a caller name.
            let caller = reply.metadata().get(CALLER_HEADER);
            let is_inconclusive = caller.is_some_and(|caller| caller == UNKNOWN_CALLER);
            if is_inconclusive { None } else { Some(true) }
        }
        Err(status) if status.code() == tonic::Code::Unauthenticated => Some(false),
        Err(_) => None,
    }
}

fn address(endpoint: &str) -> Option<Endpoint> {
    Endpoint::from_shared(format!("http://{endpoint}")).ok()
}

fn invalid_parameter<T>(text: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::new(Code::InvalidParameter, text))
}

/// Parses a user's role in a database. An empty name revokes the role.
fn parse_role((db, role): (String, String)) -> Result<(String, Option<Role>), Refusal> {
    if role.is_empty() {
        return Ok((db, None));
    }
    match Role::named(&role) {
        Some(role) => Ok((db, Some(role))),
        None => invalid_parameter(format!(
            "'{role}' is not a role: it must be reader, writer, operator or admin"
        )),
    }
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

        // The header asks the server to report as whom it has authenticated this request.
        let caller = MetadataValue::from_static("?");
        let answer = if is_tablet {
            let mut request = tonic::Request::new(IdentityRequest::default());
            request.metadata_mut().insert(CALLER_HEADER, caller);
            TabletClient::new(channel).identity(request).await.map(|reply| reply.metadata().clone())
        } else {
            let mut request = tonic::Request::new(pb::ClusterRequest {});
            request.metadata_mut().insert(CALLER_HEADER, caller);
            NameserverClient::new(channel)
                .cluster(request)
                .await
                .map(|reply| reply.metadata().clone())
        };

        let answer = answer.map_err(PeerCheckError::Rpc)?;
        match answer.get(CALLER_HEADER).and_then(|caller| caller.to_str().ok()) {
            Some(PEER) => Ok(encrypted),
            Some(_) => Err(PeerCheckError::NotAuthenticated),
            None => Err(PeerCheckError::VersionTooOld),
        }
    };

    secure::timeout(endpoint, PEER_CHECK_TIMEOUT, send_request)
        .await
        .unwrap_or(Err(PeerCheckError::Unreachable))
}

/// Changes what the cluster requires. If all servers already use TLS among themselves, it becomes mandatory for them.
async fn switch_access(
    group: Group,
    switch: AccessChange,
    servers_use_tls: bool,
    request: Option<pb::RequestId>,
) -> pb::WriteReply {
    let reply = write(&group, Command::ChangeAccess(switch), request).await;

    let has_switched = wire::outcome(reply.status.as_ref()).is_ok();
    if has_switched && servers_use_tls && group.store().read(|state| state.level) >= PROOFS {
        let change = Command::ChangeAccess(AccessChange::ServersTls(true));
        let tls_reply = write(&group, change, None).await;
        if let Err(refusal) = wire::outcome(tls_reply.status.as_ref()) {
            tracing::warn!(%refusal, "failed to require TLS between servers");
        }
    }
    reply
}

/// Returns the value and the hash of a new token. The value is empty if the client has generated it and sent its hash.
fn choose_token(clients_hash: String) -> Result<(String, String), Refusal> {
    if clients_hash.is_empty() {
        let token = new_token();
        let hash = token_hash(&token);
        return Ok((token, hash));
    }

    let is_hex_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if clients_hash.len() != 64 || !clients_hash.bytes().all(is_hex_digit) {
        return invalid_parameter("new_token_hash must be a SHA-256 in lowercase hexadecimal");
    }
    Ok((String::new(), clients_hash))
}

/// Checks that a new token is valid. A retried request is applied only once, so a token that a
/// nameserver has generated for a later attempt is not.
fn check_token_stored(state: &State, hash: &str) -> Result<(), Refusal> {
    let has_token = |user: &User| user.tokens.values().any(|token| token.hash == hash);
    if state.access().users.values().any(has_token) {
        return Ok(());
    }

    // Clients do not retry this code. A retry would get the same answer.
    let text = "the token was created, but its value was lost or it has been revoked since: create it again";
    Err(Refusal::new(Code::UnknownOutcome, text))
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

        let users = access.users.iter().map(user).collect();
        Ok(pb::ShowAccessReply { status: wire::ok(), on: access.on, tls: access.tls, users })
    }

    pub(super) async fn set_access(&self, request: pb::SetAccessRequest) -> pb::WriteReply {
        let pb::SetAccessRequest { on, tls, request, users } = request;
        if !users.is_empty() {
            let imported = self.import_users(&users).await;
            if imported.is_err() || (on, tls) == (None, None) {
                return write_reply(imported);
            }
        }

        // A stricter policy must not lock out any server of the cluster.
        let mut encrypted = false;
        if on == Some(true) || tls == Some(true) {
            match self.check_all_peers().await {
                Ok(all_use_tls) => encrypted = all_use_tls,
                Err(refusal) => return write_reply(Err(refusal)),
            }
        }

        // The switch may lock out a retry, so its steps must continue even if the client abandons this attempt.
        let switch = switch_access(
            self.group().clone(),
            AccessChange::Switch { on, tls },
            encrypted,
            request,
        );
        let switching = tokio::spawn(acting_user::scope(acting_user::current(), switch));
        switching.await.unwrap_or_else(|error| {
            write_reply(Err(Refusal::new(Code::SetFailed, error.to_string())))
        })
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
            let outcome = check_peer(&endpoint, is_tablet).await;
            outcome.map_err(|reason| format!("{endpoint}: {reason}"))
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

    /// Checks the length of a new password, and returns its hash.
    async fn hash_new_password(&self, password: String) -> Result<String, Refusal> {
        let min_length = self.min_password;
        if password.chars().count() < min_length {
            return invalid_parameter(format!(
                "a password must have at least {min_length} characters"
            ));
        }

        // Hashing is slow, so it runs on a blocking thread.
        let hash = tokio::task::spawn_blocking(move || hash_password(&password)).await;
        let hash = hash.or_else(|e| invalid_parameter(e.to_string()))?;
        hash.or_else(|e| invalid_parameter(e.to_string()))
    }

    /// Creates, changes or removes a user. The reply contains the value of a token that was generated here.
    pub(super) async fn change_user(
        &self,
        request: pb::ChangeUserRequest,
    ) -> Result<pb::ChangeUserReply, Refusal> {
        let pb::ChangeUserRequest { name, create, remove, password, .. } = request;
        let password = match password {
            Some(password) if !password.is_empty() => Some(self.hash_new_password(password).await?),
            other => other,
        };

        let roles: BTreeMap<_, _> =
            request.roles.into_iter().map(parse_role).collect::<Result<_, _>>()?;

        // Only the hash of a token is stored. An entry of `None` revokes the token with that name.
        let mut tokens = BTreeMap::new();
        let (mut token, mut hash) = (String::new(), String::new());
        if !request.end_token.is_empty() {
            tokens.insert(request.end_token, None);
        }
        if !request.new_token.is_empty() {
            (token, hash) = choose_token(request.new_token_hash)?;
            let now = wall_ms();
            let until = match request.ends_after_s {
                0 => 0,
                seconds => now.saturating_add(seconds.saturating_mul(1000)),
            };
            tokens.insert(request.new_token, Some(Token { hash: hash.clone(), made: now, until }));
        }

        let change = if remove {
            AccessChange::Remove { name }
        } else if create {
            let user = User {
                password: password.unwrap_or_default(),
                roles: roles.into_iter().filter_map(|(db, role)| Some((db, role?))).collect(),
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

        if !hash.is_empty() {
            self.read(|state| check_token_stored(state, &hash)).await??;
        }
        Ok(pb::ChangeUserReply { status: wire::ok(), token })
    }

    /// Succeeds if this nameserver has applied the change. Anyone may ask, so the answer needs no quorum and reveals
    /// nothing else, not even why a change was rejected.
    pub(super) fn confirm_access_change(
        &self,
        change: &pb::ConfirmAccessChangeRequest,
    ) -> Result<(), Refusal> {
        let id = change.request.unwrap_or_default();
        self.group().store().read(|state| {
            let session = state.sessions.get(&id.client);
            if !session.is_some_and(|session| session.seq == id.seq && session.reply == Reply::Done)
            {
                return Err(Refusal::new(
                    Code::SetFailed,
                    "this nameserver has not applied the change",
                ));
            }

            // A hash would not do, because it would let anyone with a backup test which tokens are still valid.
            if change.token.is_empty() {
                Ok(())
            } else {
                check_token_stored(state, &token_hash(&change.token))
            }
        })
    }
}
