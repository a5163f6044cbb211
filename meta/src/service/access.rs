//! Users, and whether they have to log in.

use std::sync::Arc;
use std::time::Duration;

use stela_client::secure;
use stela_client::secure::SendsSecret;
use stela_common::clock::wall_ms;
use stela_common::guard::{
    Access, Guard, PEER, Role, Token, UNKNOWN, User, WHO, hashed, new_token, token_hash,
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
use crate::group::Committed;
use crate::group::Group;

/// How long a server may take to say whether it knows this one.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a near nameserver may take to say whether the cluster is open.
pub(crate) const ANSWER: Duration = Duration::from_millis(500);
/// How often a nameserver makes sure that it knows the rules of its group.
const CONFIRM: Duration = Duration::from_secs(2);
/// And before it has done so for the first time.
const SOON: Duration = Duration::from_millis(50);

/// Tells the guard of this nameserver what the metadata says, until the group ends.
pub(crate) async fn teach(group: Group, guard: Arc<Guard>) {
    let store = group.store();
    let mut applied = store.watch();
    let mut last = None;
    let mut confirmed = Box::pin(confirmed(group.clone(), Duration::ZERO));
    loop {
        applied.borrow_and_update();
        // Entries come often, and users change seldom.
        let new = store.read(|state| {
            let set = state.config.get(ACCESS).map_or("", |set| set.value.as_str());
            let is_new = last.as_deref() != Some(set);
            is_new.then(|| (set.to_owned(), state.access()))
        });
        if let Some((value, access)) = new {
            guard.recall(&access);
            last = Some(value);
        }
        store.read(|state| guard.set_cluster_id(state.cluster_id()));
        send_secret(&store.read(older_may_be_here));
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            now = &mut confirmed => {
                if now {
                    guard.rules.confirm();
                    last = None;
                }
                let pause = if guard.rules.is_confirmed() { CONFIRM } else { SOON };
                confirmed = Box::pin(self::confirmed(group.clone(), pause));
            }
        }
    }
}

/// Whether this nameserver has applied everything that its group had decided after the pause.
async fn confirmed(group: Group, pause: Duration) -> bool {
    tokio::time::sleep(pause).await;
    group.linearizable().await.is_ok()
}

/// Whether servers of a version may be in the cluster that know each other by the secret itself; `None`: it is new, and
/// not known yet.
fn older_may_be_here(state: &State) -> Option<bool> {
    let is_new = state.tables.is_empty() && !state.access().on;
    (state.level >= PROOFS || !is_new).then_some(state.level < PROOFS)
}

fn send_secret(older: &Option<bool>) {
    let security = secure::Security::of_process();
    match older {
        Some(true) => security.sends_secret(SendsSecret::ToAll),
        Some(false) => security.sends_secret(SendsSecret::ToNobody),
        None => {}
    }
}

/// Whether most of these nameservers say that nobody has to log in.
pub(crate) async fn others_are_open(others: Vec<String>, answer: Duration) -> bool {
    let asked = others.iter().map(|endpoint| async move {
        let address = address(endpoint)?.connect_timeout(answer);
        let channel = secure::Security::of_process().anonymous().connect(&address).await;
        let mut request = tonic::Request::new(pb::ClusterRequest {});
        request.metadata_mut().insert(WHO, MetadataValue::from_static("?"));
        let mut there = NameserverClient::new(channel.ok()?);
        match tokio::time::timeout(answer, there.cluster(request)).await.ok()? {
            // The first version has no users, and says no name.
            Ok(reply) => reply.metadata().get(WHO).is_none_or(|who| who != UNKNOWN).then_some(true),
            Err(status) => (status.code() == tonic::Code::Unauthenticated).then_some(false),
        }
    });
    let known: Vec<bool> = futures::future::join_all(asked).await.into_iter().flatten().collect();
    let open = known.iter().filter(|open| **open).count();
    open > known.len() - open
}

fn address(endpoint: &str) -> Option<Endpoint> {
    Endpoint::from_shared(format!("http://{endpoint}")).ok()
}

fn refused<T>(text: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::new(Code::InvalidParameter, text))
}

/// The reason why another server is not confirmed to accept this one as a peer.
#[derive(Debug, thiserror::Error)]
enum PeerCheckError {
    #[error("it has no address")]
    InvalidEndpoint,
    #[error("it does not answer")]
    Unreachable,
    #[error("{}", .0.message())]
    Rpc(tonic::Status),
    #[error("it does not know the certificate or the secret of this server")]
    NotAuthenticated,
    #[error("its version has no users: upgrade it")]
    VersionTooOld,
}

/// Whether a server takes this one for a server of the cluster.
/// Returns whether the connection is encrypted.
async fn knows_us(endpoint: &str, is_tablet: bool) -> Result<bool, PeerCheckError> {
    let ask = async {
        let address = address(endpoint).ok_or(PeerCheckError::InvalidEndpoint)?;
        let channel = secure::connect(&address).await.map_err(|_| PeerCheckError::Unreachable)?;
        let encrypted = channel.is_encrypted();
        let who = MetadataValue::from_static("?");
        let answer = if is_tablet {
            let mut request = tonic::Request::new(IdentityRequest {});
            request.metadata_mut().insert(WHO, who);
            TabletClient::new(channel).identity(request).await.map(|reply| reply.metadata().clone())
        } else {
            let mut request = tonic::Request::new(pb::ClusterRequest {});
            request.metadata_mut().insert(WHO, who);
            NameserverClient::new(channel)
                .cluster(request)
                .await
                .map(|reply| reply.metadata().clone())
        };
        let answer = answer.map_err(PeerCheckError::Rpc)?;
        match answer.get(WHO).and_then(|who| who.to_str().ok()) {
            Some(PEER) => Ok(encrypted),
            Some(_) => Err(PeerCheckError::NotAuthenticated),
            None => Err(PeerCheckError::VersionTooOld),
        }
    };
    tokio::time::timeout(ANSWER_TIMEOUT, ask).await.unwrap_or(Err(PeerCheckError::Unreachable))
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
            let brought = self.bring(&users).await;
            if brought.is_err() || (on, tls) == (None, None) {
                return super::nameserver::written(brought);
            }
        }
        let mut encrypted = false;
        if on == Some(true) || tls == Some(true) {
            match self.all_know_each_other().await {
                Ok(all) => encrypted = all,
                Err(refusal) => return super::nameserver::written(Err(refusal)),
            }
        }
        let change = AccessChange::Switch { on, tls };
        let reply = self.write(Command::ChangeAccess(change), request).await;
        let done = wire::outcome(reply.status.as_ref()).is_ok();
        if done && encrypted && self.group().store().read(|state| state.level) >= PROOFS {
            let change = Command::ChangeAccess(AccessChange::ServersTls(true));
            let also = self.write(change, None).await;
            if let Err(refusal) = wire::outcome(also.status.as_ref()) {
                tracing::warn!(%refusal, "servers may still talk to each other without TLS");
            }
        }
        reply
    }

    /// Takes the users of a backup, as JSON.
    async fn bring(&self, access: &str) -> Result<Committed, Refusal> {
        let access: Access = serde_json::from_str(access)
            .or_else(|e| refused(format!("the users of the backup cannot be read: {e}")))?;
        let change = AccessChange::Bring { users: access.users };
        let reply = self.write(Command::ChangeAccess(change), None).await;
        wire::outcome(reply.status.as_ref()).map(|()| Committed::done(reply.index))
    }

    /// Refuses if some server of the cluster would be locked out. Returns whether all of them speak TLS.
    async fn all_know_each_other(&self) -> Result<bool, Refusal> {
        let tablets = self.read(|state| {
            let online = state.tablets.values().filter(|tablet| tablet.healthy);
            online.map(|tablet| tablet.endpoint.clone()).collect::<Vec<_>>()
        });
        let tablets = tablets.await?.into_iter().map(|endpoint| (endpoint, true));
        let members = self.group().members().into_iter().map(|(_, endpoint)| (endpoint, false));
        let asked = members.chain(tablets).map(|(endpoint, is_tablet)| async move {
            let known = knows_us(&endpoint, is_tablet).await;
            known.map_err(|why| format!("{endpoint}: {why}"))
        });
        let mut encrypted = true;
        let mut wrong: Vec<String> = Vec::new();
        for answer in futures::future::join_all(asked).await {
            match answer {
                Ok(tls) => encrypted &= tls,
                Err(why) => wrong.push(why),
            }
        }
        if wrong.is_empty() {
            return Ok(encrypted);
        }
        refused(format!(
            "first start every server with the same --peer_secrets, or with --tls_cert and --tls_ca; {}",
            wrong.join("; ")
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
                    return refused(format!("a password has at least {least} characters here"));
                }
                // It takes long.
                let hash = tokio::task::spawn_blocking(move || hashed(&password)).await;
                let hash = hash.or_else(|e| refused(e.to_string()))?;
                Some(hash.or_else(|e| refused(e.to_string()))?)
            }
            other => other,
        };
        let role = |(db, role): (String, String)| match Role::named(&role) {
            _ if role.is_empty() => Ok((db, None)),
            Some(role) => Ok((db, Some(role))),
            None => {
                refused(format!("'{role}' is not a role: it is reader, writer, operator or admin"))
            }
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
            // A repeated request is applied once, with the first token.
            let hash = token_hash(&token);
            let is_it = |user: &User| user.tokens.values().any(|token| token.hash == hash);
            if !self.read(|state| state.access().users.values().any(is_it)).await? {
                let text = "a token was made, but its text was lost on the way: make it again";
                return Err(Refusal::new(Code::SetFailed, text));
            }
        }
        Ok(pb::ChangeUserReply { status: wire::ok(), token })
    }
}
