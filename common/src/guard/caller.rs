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
use super::{AccessPolicy, Guard, Origin, token_hash};
use crate::clock::wall_ms;
use crate::code::{Code, Refusal};
use axum::http::HeaderMap;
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

    /// Returns the user who has sent a request with these headers, or for whom a server has passed it on.
    #[must_use]
    pub fn acting_user(&self, headers: &HeaderMap) -> Option<String> {
        match &self.principal {
            Principal::Anonymous => None,
            Principal::Peer(_) => {
                let name = headers.get(stela_proto::ACTING_USER_HEADER)?;
                Some(String::from_utf8_lossy(name.as_bytes()).into_owned())
            }
            Principal::User(name, _) => Some(name.to_string()),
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

        let name = self.name();
        let role = role.name();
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
            Principal::Peer(credential) => {
                self.guard.check_peer_credential(credential).map(|()| None)
            }
            Principal::Anonymous => Err(login_required()),
            Principal::User(name, credential) => {
                if let Some(reason) = self.guard.policy_freshness.expiry_reason() {
                    return Err(Refusal::new(Code::NotServing, reason));
                }
                let user = access.users.get(name).filter(|user| match credential {
                    UserCredential::Password(hash) => user.password == *hash,
                    UserCredential::Token(hash) => has_valid_token(user, hash),
                    UserCredential::Certificate(certificate) => {
                        self.guard.check_certificate(certificate).is_ok()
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
            let policy = access.borrow_and_update().clone();
            if policy.is_some_and(|policy| check(&policy).is_err()) {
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
    last_allowed: Option<CachedDecision>,
}

/// The decision that a session's caller has a role for a table.
struct CachedDecision {
    table: u32,
    role: Role,
    expires_at: Instant,
}

impl CachedDecision {
    fn allows(&self, table: u32, role: Role, now: Instant) -> bool {
        self.table == table && self.role == role && now < self.expires_at
    }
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
            self.is_restricted = access.as_ref().is_some_and(|access| !access.is_open());
            self.last_allowed = None;
        }

        if !self.is_restricted
            || self.last_allowed.as_ref().is_some_and(|last| last.allows(table, role, now))
        {
            return Ok(());
        }

        let Some(db) = db() else { return Ok(()) };
        self.caller.require_role(role, Some(&db))?;
        self.last_allowed =
            Some(CachedDecision { table, role, expires_at: now + AUTH_RECHECK_INTERVAL });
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

fn deny<T>(text: &str) -> Result<T, Refusal> {
    Err(Refusal::new(Code::NotAllowed, text))
}

/// Authenticates a user by a bearer token.
fn authenticate_token(access: &AccessPolicy, token: &str) -> Result<Principal, Refusal> {
    let hash = token_hash(token.trim());
    let is_valid_for =
        |name: &String| access.users.get(name).is_some_and(|user| has_valid_token(user, &hash));

    match access.tokens.get(&hash) {
        Some(name) if is_valid_for(name) => {
            Ok(Principal::User(name.clone(), UserCredential::Token(hash)))
        }
        _ => deny("the token is invalid or has expired"),
    }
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
        let outcome = self.authenticate_with_policy(access.as_deref(), origin, authorization).await;
        let is_server =
            || authorization.is_some_and(|text| text.to_ascii_lowercase().starts_with(b"peer "));
        let is_denied = outcome.as_ref().is_err_and(|refusal| refusal.code == Code::NotAllowed);
        if !is_denied || is_server() {
            return outcome;
        }

        // The user or token may have only just been added, so retry once if a new policy arrives soon.
        let mut policy_updates = self.access.subscribe();
        let is_new = |policy: &Option<Arc<AccessPolicy>>| {
            policy.as_ref().map(Arc::as_ptr) != access.as_ref().map(Arc::as_ptr)
        };
        let new_policy = match timeout(POLICY_UPDATE_WAIT, policy_updates.wait_for(is_new)).await {
            Ok(Ok(policy)) => policy.clone(),
            _ => return outcome,
        };
        self.authenticate_with_policy(new_policy.as_deref(), origin, authorization).await
    }

    async fn authenticate_with_policy(
        self: &Arc<Self>,
        access: Option<&AccessPolicy>,
        origin: Option<&Origin>,
        authorization: Option<&[u8]>,
    ) -> Result<Caller, Refusal> {
        let empty_policy = AccessPolicy::default();
        let access = access.unwrap_or(&empty_policy);
        let encrypted = origin.is_some_and(Origin::is_encrypted);
        let certificate = origin.and_then(|origin| origin.auth.get()?.certificate.as_ref());
        let identity = certificate.and_then(|certificate| certificate.identity.as_ref());

        // A server's certificate takes precedence over the header, and the header over all other credentials.
        let principal = match (certificate.zip(identity), authorization) {
            (Some((certificate, CertificateIdentity::Server)), _) => {
                self.check_certificate(certificate)?;
                Principal::Peer(PeerCredential::Certificate(certificate.clone()))
            }
            (_, Some(header)) => self.authenticate_header(access, origin, header).await?,
            (Some((certificate, CertificateIdentity::User(name))), None) => {
                self.check_certificate(certificate)?;
                Principal::User(name.clone(), UserCredential::Certificate(certificate.clone()))
            }
            (None, None) => self.authenticate_handshake_secret(origin)?,
        };
        Ok(Caller { guard: self.clone(), principal, encrypted })
    }

    /// Authenticates a server by the secret that its connection has proved. Without one, the caller is anonymous.
    fn authenticate_handshake_secret(&self, origin: Option<&Origin>) -> Result<Principal, Refusal> {
        let Some(origin) = origin else { return Ok(Principal::Anonymous) };
        let Some(secret) = origin.auth.get().and_then(|auth| auth.secret.as_ref()) else {
            return Ok(Principal::Anonymous);
        };

        let credential = PeerCredential::Secret(secret.clone());
        if let Err(refusal) = self.check_peer_credential(&credential) {
            // Close the connection, so that the peer reconnects and authenticates with another secret.
            origin.activity.close();
            return Err(refusal);
        }
        Ok(Principal::Peer(credential))
    }

    /// Authenticates a caller by its `Authorization` header.
    async fn authenticate_header(
        &self,
        access: &AccessPolicy,
        origin: Option<&Origin>,
        header: &[u8],
    ) -> Result<Principal, Refusal> {
        let text = std::str::from_utf8(header).unwrap_or_default();
        let (scheme, value) = text.split_once(' ').unwrap_or_default();

        match scheme.to_ascii_lowercase().as_str() {
            // Clients may send credentials before authentication is enabled.
            "bearer" | "basic" if !access.on => Ok(Principal::Anonymous),
            "peer" => self.authenticate_header_secret(value),
            "bearer" => authenticate_token(access, value),
            "basic" => self.authenticate_password(access, origin, value).await,
            _ => deny("unsupported authorization scheme: use Basic or Bearer"),
        }
    }

    /// Authenticates a server by a secret that it has sent in the header.
    fn authenticate_header_secret(&self, value: &str) -> Result<Principal, Refusal> {
        let Some(secrets) = &self.secrets else {
            return deny("this server has no --peer_secrets to compare with");
        };

        // Compare against every secret, so that timing does not reveal which one matched.
        let matches_value =
            |secret: &String| verify_slices_are_equal(secret.as_bytes(), value.as_bytes()).is_ok();
        if secrets.get().iter().filter(|secret| matches_value(secret)).count() == 0 {
            return deny("the peer's secret is not in this server's --peer_secrets");
        }
        Ok(Principal::Peer(PeerCredential::Secret(value.into())))
    }

    /// Authenticates a user by `NAME:PASSWORD` in Base64.
    async fn authenticate_password(
        &self,
        access: &AccessPolicy,
        origin: Option<&Origin>,
        encoded: &str,
    ) -> Result<Principal, Refusal> {
        let decoded =
            STANDARD.decode(encoded.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let Some((name, password)) = decoded.as_deref().and_then(|pair| pair.split_once(':'))
        else {
            return deny("malformed Basic credentials");
        };

        // An unknown user is verified too, so that timing does not reveal whether the user exists.
        let (user, hash) = match access.users.get(name) {
            Some(user) => (name, user.password.as_str()),
            None => ("", ""),
        };
        let address = origin.and_then(|origin| origin.tcp.remote_addr()).map(|from| from.ip());

        match self.passwords.verify(LoginSource::new(address, user), password, hash).await {
            Some(true) => {
                Ok(Principal::User(name.to_owned(), UserCredential::Password(hash.to_owned())))
            }
            Some(false) => deny("the name or the password is wrong"),
            None => Err(Refusal::new(Code::Busy, "too many concurrent logins; try again")),
        }
    }

    /// Rejects a revoked certificate or an expired user certificate, even on a connection that is already open.
    fn check_certificate(&self, certificate: &PeerCertificate) -> Result<(), Refusal> {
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
        let is_current = |secret: &str| {
            self.secrets
                .as_ref()
                .is_some_and(|secrets| secrets.get().iter().any(|own| own == secret))
        };

        match credential {
            PeerCredential::Certificate(certificate) => self.check_certificate(certificate),
            PeerCredential::Secret(secret) if is_current(secret) => Ok(()),
            PeerCredential::Secret(_) => {
                let text = "the secret with which this connection began was removed";
                Err(Refusal::new(Code::NotAllowed, text))
            }
        }
    }
}
