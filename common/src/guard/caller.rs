//! Authenticates the sender of a request and checks its current permissions.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::sync::watch;
use tokio::time::timeout;

use super::certificate::{CertificateIdentity, PeerCertificate};
use super::login_queue::LoginSource;
use super::passwords::token_hash;
use super::{AccessPolicy, Guard, Origin};
use crate::clock::wall_ms;
use crate::code::{Code, Refusal};
use stela_types::access::{Access, Role, User};

/// The credential with which a user authenticated.
#[derive(Clone, PartialEq, Eq, Debug)]
enum UserCredential {
    /// A password with this hash.
    Password(String),
    /// A token with this hash.
    Token(String),
    /// A certificate.
    Certificate(PeerCertificate),
}

/// The credential with which a server proved that it belongs to the cluster.
#[derive(Clone, PartialEq, Eq)]
enum PeerCredential {
    /// A peer secret.
    Secret(Arc<str>),
    /// A certificate.
    Certificate(PeerCertificate),
}

impl fmt::Debug for PeerCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Secret(_)) { "secret" } else { "certificate" })
    }
}

/// The caller name of a server of the cluster.
pub const PEER: &str = "(a server)";
/// The caller name of an unauthenticated client.
pub(super) const ANONYMOUS: &str = "(anybody)";

#[derive(Clone, PartialEq, Eq, Debug)]
enum Principal {
    /// An unauthenticated caller.
    Anonymous,
    /// A server of the cluster.
    Peer(PeerCredential),
    /// A user.
    User(String, UserCredential),
}

/// The sender of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    guard: Arc<Guard>,
    principal: Principal,
    encrypted: bool,
}

impl Caller {
    /// Returns the caller's name for logs. The built-in names are in parentheses, which user names cannot contain.
    #[must_use]
    pub fn name(&self) -> &str {
        match &self.principal {
            Principal::Anonymous => ANONYMOUS,
            Principal::Peer(_) => PEER,
            Principal::User(name, _) => name,
        }
    }

    /// Returns whether the caller is a server of the cluster.
    #[must_use]
    pub fn is_peer(&self) -> bool {
        matches!(self.principal, Principal::Peer(_))
    }

    /// Returns whether the caller may be the HTTP gateway of a server, which cannot be verified without authentication.
    #[must_use]
    pub fn may_be_gateway(&self) -> bool {
        !matches!(self.principal, Principal::User(..))
    }

    /// Checks that the caller currently has `role` in `db`, or in the whole cluster if `db` is `None`.
    ///
    /// # Errors
    /// The error names the missing role and how to grant it.
    pub fn require_role(&self, role: Role, db: Option<&str>) -> Result<(), Refusal> {
        let Some(access) = self.guard.access() else { return Ok(()) };
        let Some(user) = self.user(&access)? else { return Ok(()) };
        if user.may(role, db) {
            return Ok(());
        }
        let (name, role) = (self.name(), role.name());
        let scope = match db {
            None => "all databases".to_owned(),
            Some("") => "tables without a database".to_owned(),
            Some(db) => format!("database {db}"),
        };
        let text = format!(
            "user {name} needs the role {role} for {scope}: an admin gives it with stela user"
        );
        Err(Refusal::new(Code::NotAllowed, text))
    }

    /// Checks that the caller has `role` in at least one database.
    pub(super) fn require_role_in_any_database(&self, role: Role) -> Result<(), Refusal> {
        let Some(access) = self.guard.access() else { return Ok(()) };
        match self.user(&access)? {
            Some(user) if !user.may_somewhere(role) => self.require_role(role, None),
            _ => Ok(()),
        }
    }

    /// Returns the caller's user record from the current policy, or `None` if the caller is unrestricted.
    ///
    /// # Errors
    /// Fails if the caller is not, or is no longer, authenticated.
    pub(super) fn user<'a>(&self, access: &'a Access) -> Result<Option<&'a User>, Refusal> {
        if access.tls && !self.encrypted {
            let text = "this cluster takes only encrypted connections: give --tls_ca";
            return Err(Refusal::new(Code::NotAllowed, text));
        }
        match &self.principal {
            _ if !access.on => Ok(None),
            Principal::Peer(pass) => self.guard.check_peer_credential(pass).map(|()| None),
            Principal::Anonymous => Err(login_required()),
            Principal::User(name, credential) => {
                if let Some(reason) = self.guard.policy_freshness.expiry_reason() {
                    return Err(Refusal::new(Code::NotServing, reason));
                }
                let user = access.users.get(name).filter(|user| match credential {
                    UserCredential::Password(hash) => user.password == *hash,
                    UserCredential::Token(hash) => has_valid_token(user, hash),
                    UserCredential::Certificate(shown) => {
                        self.guard.check_certificate(shown).is_ok()
                    }
                });
                user.map(Some).ok_or_else(login_required)
            }
        }
    }

    /// Waits until the caller's credentials are no longer accepted.
    pub async fn until_revoked(&self) {
        self.until_denied(|access| self.user(access).map(drop)).await;
    }

    /// Waits until `check` fails. It is re-evaluated when the policy changes, and periodically because tokens and
    /// certificates expire.
    pub(super) async fn until_denied(&self, check: impl Fn(&AccessPolicy) -> Result<(), Refusal>) {
        let mut access = self.guard.access.subscribe();
        loop {
            let now = access.borrow_and_update().clone();
            if now.is_some_and(|now| check(&now).is_err()) {
                return;
            }
            if let Ok(Err(_)) = timeout(AUTH_RECHECK_INTERVAL, access.changed()).await {
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Returns whether a caller may see the contents of a database.
#[must_use]
pub fn may_read(caller: Option<&Caller>, db: &str) -> bool {
    caller.is_none_or(|caller| caller.require_role(Role::Reader, Some(db)).is_ok())
}

/// Authorizes the calls of a session, caching the last decision because consecutive calls are usually alike.
pub struct SessionAuthorizer {
    caller: Caller,
    access: watch::Receiver<Option<Arc<AccessPolicy>>>,
    /// Whether the policy can reject any call.
    is_restricted: bool,
    /// The table and role of the last allowed call, and when that decision expires.
    last_allowed: Option<(u32, Role, Instant)>,
}

/// How long a failed authentication waits for a policy update, in case the user or token has only just been added.
const POLICY_UPDATE_WAIT: Duration = Duration::from_millis(500);
/// How long an authorization decision is trusted before it is checked again, because a token may expire.
const AUTH_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

impl SessionAuthorizer {
    /// Creates an authorizer with no cached decision.
    #[must_use]
    pub fn new(caller: Caller) -> Self {
        let mut access = caller.guard.access.subscribe();
        access.mark_changed();
        Self { caller, access, is_restricted: true, last_allowed: None }
    }

    /// Checks that the caller has `role` for a table at time `now`. `db` looks up the table's database. An unknown
    /// table passes here and is rejected elsewhere.
    ///
    /// # Errors
    /// See [`Caller::require_role`].
    pub fn authorize(
        &mut self,
        role: Role,
        table: u32,
        now: Instant,
        db: impl FnOnce() -> Option<String>,
    ) -> Result<(), Refusal> {
        // Calls are frequent and policy changes are rare, so the policy is read only after a change.
        if self.access.has_changed().unwrap_or(true) {
            let access = self.access.borrow_and_update();
            self.is_restricted = access.as_ref().is_some_and(|access| access.on || access.tls);
            self.last_allowed = None;
        }
        let is_last = |(of, may, until)| of == table && may == role && now < until;
        if !self.is_restricted || self.last_allowed.is_some_and(is_last) {
            return Ok(());
        }
        let Some(db) = db() else { return Ok(()) };
        self.caller.require_role(role, Some(&db))?;
        self.last_allowed = Some((table, role, now + AUTH_RECHECK_INTERVAL));
        Ok(())
    }

    /// Returns the caller, for use with [`Caller::until_revoked`].
    #[must_use]
    pub fn caller(&self) -> Caller {
        self.caller.clone()
    }
}

pub(super) fn login_required() -> Refusal {
    let text = "log in: give --user with --password_file, or --token_file";
    Refusal::new(Code::NotAllowed, text)
}

fn has_valid_token(user: &User, hash: &str) -> bool {
    let now = wall_ms();
    user.tokens.values().any(|token| token.hash == hash && token.is_valid(now))
}

impl Guard {
    /// Returns the caller for a request that needs no authentication.
    pub(super) fn anonymous_caller(self: &Arc<Self>, origin: Option<&Origin>) -> Caller {
        let encrypted = origin.is_some_and(Origin::is_encrypted);
        Caller { guard: self.clone(), principal: Principal::Anonymous, encrypted }
    }

    /// Authenticates the sender of a request.
    ///
    /// # Errors
    /// Fails if the credentials are invalid.
    pub(super) async fn authenticate(
        self: &Arc<Self>,
        origin: Option<&Origin>,
        authorization: Option<&[u8]>,
    ) -> Result<Caller, Refusal> {
        let access = self.access();
        let found = self.authenticate_with_policy(access.as_deref(), origin, authorization).await;
        let is_server =
            || authorization.is_some_and(|text| text.to_ascii_lowercase().starts_with(b"peer "));
        let is_denied = found.as_ref().is_err_and(|refusal| refusal.code == Code::NotAllowed);
        if !is_denied || is_server() {
            return found;
        }
        let mut policy_updates = self.access.subscribe();
        let is_new = |now: &Option<Arc<AccessPolicy>>| {
            now.as_ref().map(Arc::as_ptr) != access.as_ref().map(Arc::as_ptr)
        };
        let new = match timeout(POLICY_UPDATE_WAIT, policy_updates.wait_for(is_new)).await {
            Ok(Ok(now)) => now.clone(),
            _ => return found,
        };
        self.authenticate_with_policy(new.as_deref(), origin, authorization).await
    }

    async fn authenticate_with_policy(
        self: &Arc<Self>,
        access: Option<&AccessPolicy>,
        origin: Option<&Origin>,
        authorization: Option<&[u8]>,
    ) -> Result<Caller, Refusal> {
        let nothing = AccessPolicy::default();
        let access = access.unwrap_or(&nothing);
        let encrypted = origin.is_some_and(Origin::is_encrypted);
        let authenticated = |who| Ok(Caller { guard: self.clone(), principal: who, encrypted });
        let deny = |text: &str| Err(Refusal::new(Code::NotAllowed, text));
        let proven = origin.and_then(|origin| origin.auth.get());
        if let Some(certificate_of_peer) = proven.and_then(|proven| proven.certificate.as_ref()) {
            match &certificate_of_peer.identity {
                Some(CertificateIdentity::Server) => {
                    self.check_certificate(certificate_of_peer)?;
                    return authenticated(Principal::Peer(PeerCredential::Certificate(
                        certificate_of_peer.clone(),
                    )));
                }
                Some(CertificateIdentity::User(name)) if authorization.is_none() => {
                    self.check_certificate(certificate_of_peer)?;
                    return authenticated(Principal::User(
                        name.clone(),
                        UserCredential::Certificate(certificate_of_peer.clone()),
                    ));
                }
                _ => {}
            }
        }
        let Some(authorization) = authorization else {
            let Some(secret) = proven.and_then(|proven| proven.secret.as_ref()) else {
                return authenticated(Principal::Anonymous);
            };
            let credential = PeerCredential::Secret(secret.clone());
            return match self.check_peer_credential(&credential) {
                Ok(()) => authenticated(Principal::Peer(credential)),
                Err(refusal) => {
                    // Close the connection, so that the peer reconnects and authenticates with another secret.
                    origin.into_iter().for_each(|origin| origin.activity.close());
                    Err(refusal)
                }
            };
        };
        let text = std::str::from_utf8(authorization).unwrap_or_default();
        let (kind, value) = text.split_once(' ').unwrap_or_default();
        match kind.to_ascii_lowercase().as_str() {
            // Clients may send credentials before authentication is enabled.
            "bearer" | "basic" if !access.on => authenticated(Principal::Anonymous),
            "peer" => {
                let Some(secrets) = &self.secrets else {
                    return deny("this server has no --peer_secrets to compare with");
                };
                let matches_value = |secret: &String| {
                    verify_slices_are_equal(secret.as_bytes(), value.as_bytes()).is_ok()
                };
                // Compare against every secret, so that timing does not reveal which one matched.
                if secrets.get().iter().filter(|secret| matches_value(secret)).count() == 0 {
                    return deny("the peer's secret is not in this server's --peer_secrets");
                }
                authenticated(Principal::Peer(PeerCredential::Secret(value.into())))
            }
            "bearer" => {
                let hash = token_hash(value.trim());
                let user = |name: &String| {
                    access.users.get(name).is_some_and(|u| has_valid_token(u, &hash))
                };
                match access.tokens.get(&hash).filter(|name| user(name)) {
                    Some(name) => {
                        authenticated(Principal::User(name.clone(), UserCredential::Token(hash)))
                    }
                    None => deny("the token is invalid or has expired"),
                }
            }
            "basic" => {
                let decoded =
                    STANDARD.decode(value.trim()).ok().and_then(|b| String::from_utf8(b).ok());
                let Some((name, password)) =
                    decoded.as_deref().and_then(|both| both.split_once(':'))
                else {
                    return deny("malformed Basic credentials");
                };
                let (user, hash) = match access.users.get(name) {
                    Some(user) => (name, user.password.as_str()),
                    None => ("", ""),
                };
                let address = origin.and_then(|o| o.tcp.remote_addr()).map(|from| from.ip());
                match self.passwords.verify(LoginSource::new(address, user), password, hash).await {
                    Some(true) => {}
                    Some(false) => return deny("the name or the password is wrong"),
                    None => {
                        let text = "too many concurrent logins; try again";
                        return Err(Refusal::new(Code::Busy, text));
                    }
                }
                authenticated(Principal::User(
                    name.to_owned(),
                    UserCredential::Password(hash.to_owned()),
                ))
            }
            _ => deny("unsupported authorization scheme: use Basic or Bearer"),
        }
    }
    /// Rejects a revoked certificate or an expired user certificate, even on a connection that is already open.
    fn check_certificate(&self, certificate: &PeerCertificate) -> Result<(), Refusal> {
        let deny = |text: &str| Err(Refusal::new(Code::NotAllowed, text));
        if matches!(certificate.identity, Some(CertificateIdentity::User(_)))
            && !certificate.is_valid()
        {
            return deny("the certificate has expired: use a new one");
        }
        match &self.revoked {
            Some(revoked) if revoked.get().revokes(certificate) => {
                deny("the certificate was revoked")
            }
            _ => Ok(()),
        }
    }

    /// Rejects a peer whose secret has been removed or whose certificate has been revoked.
    fn check_peer_credential(&self, credential: &PeerCredential) -> Result<(), Refusal> {
        let known = |secret: &str| {
            self.secrets.as_ref().is_some_and(|known| known.get().iter().any(|own| own == secret))
        };
        match credential {
            PeerCredential::Certificate(shown) => self.check_certificate(shown),
            PeerCredential::Secret(secret) if known(secret) => Ok(()),
            PeerCredential::Secret(_) => {
                let text = "the secret with which this connection began was removed";
                Err(Refusal::new(Code::NotAllowed, text))
            }
        }
    }
}
