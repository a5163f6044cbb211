//! The one who sends a request, and what that one may do now.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::sync::watch;
use tokio::time::timeout;

use super::certificate::{Named, Shown};
use super::passwords::token_hash;
use super::turns::Asker;
use super::{Guard, Known, Origin};
use crate::clock::wall_ms;
use crate::code::{Code, Refusal};
use stela_types::access::{Access, Role, User};

/// What proved who the caller is.
#[derive(Clone, PartialEq, Eq, Debug)]
enum By {
    /// A password with this hash.
    Password(String),
    /// A token with this hash.
    Token(String),
    /// A certificate.
    Certificate(Shown),
}

/// What proved that a server belongs to the cluster.
#[derive(Clone, PartialEq, Eq)]
enum Pass {
    /// This secret.
    Secret(Arc<str>),
    /// A certificate.
    Certificate(Shown),
}

impl fmt::Debug for Pass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Secret(_)) { "secret" } else { "certificate" })
    }
}

/// What a server of the cluster is called.
pub const PEER: &str = "(a server)";
/// What somebody is called who is let in without a name.
pub(super) const ANYBODY: &str = "(anybody)";

#[derive(Clone, PartialEq, Eq, Debug)]
enum Who {
    /// Nobody had to log in when the request came.
    Anybody,
    /// A server of the cluster.
    Peer(Pass),
    /// A user.
    User(String, By),
}

/// The one who sends a request.
#[derive(Clone, Debug)]
pub struct Caller {
    guard: Arc<Guard>,
    who: Who,
    encrypted: bool,
}

impl Caller {
    /// The name for logs. No user can have one in parentheses.
    #[must_use]
    pub fn name(&self) -> &str {
        match &self.who {
            Who::Anybody => ANYBODY,
            Who::Peer(_) => PEER,
            Who::User(name, _) => name,
        }
    }

    /// Whether it is a server of the cluster.
    #[must_use]
    pub fn is_peer(&self) -> bool {
        matches!(self.who, Who::Peer(_))
    }

    /// Refuses what the caller may not do now. Without a database it is about the whole cluster.
    ///
    /// # Errors
    /// What it lacks, and who can give it.
    pub fn may(&self, role: Role, db: Option<&str>) -> Result<(), Refusal> {
        let Some(access) = self.guard.access() else { return Ok(()) };
        let Some(user) = self.user(&access)? else { return Ok(()) };
        if user.may(role, db) {
            return Ok(());
        }
        let (name, role) = (self.name(), role.name());
        let place = match db {
            None => "all databases".to_owned(),
            Some("") => "tables without a database".to_owned(),
            Some(db) => format!("database {db}"),
        };
        let text = format!(
            "user {name} needs the role {role} for {place}: an admin gives it with stela user"
        );
        Err(Refusal::new(Code::NotAllowed, text))
    }

    /// Refuses a caller who may not do that in any database.
    pub(super) fn may_somewhere(&self, role: Role) -> Result<(), Refusal> {
        let Some(access) = self.guard.access() else { return Ok(()) };
        match self.user(&access)? {
            Some(user) if !user.may_somewhere(role) => self.may(role, None),
            _ => Ok(()),
        }
    }

    /// The user as the metadata has it now; `None`: the caller may do everything.
    ///
    /// # Errors
    /// The caller has to log in.
    pub(super) fn user<'a>(&self, access: &'a Access) -> Result<Option<&'a User>, Refusal> {
        if access.tls && !self.encrypted {
            let text = "this cluster takes only encrypted connections: give --tls_ca";
            return Err(Refusal::new(Code::NotAllowed, text));
        }
        match &self.who {
            _ if !access.on => Ok(None),
            Who::Peer(pass) => self.guard.still_takes(pass).map(|()| None),
            Who::Anybody => Err(log_in()),
            Who::User(name, by) => {
                if let Some(why) = self.guard.rules.too_old() {
                    return Err(Refusal::new(Code::NotServing, why));
                }
                let user = access.users.get(name).filter(|user| match by {
                    By::Password(hash) => user.password == *hash,
                    By::Token(hash) => is_valid(user, hash),
                    By::Certificate(shown) => self.guard.accepts(shown).is_ok(),
                });
                user.map(Some).ok_or_else(log_in)
            }
        }
    }

    /// Waits until the caller is not let in any more.
    pub async fn is_out(&self) {
        self.until_refused(|access| self.user(access).map(drop)).await;
    }

    /// Waits until `check` refuses something: the rules change, and tokens and certificates end.
    pub(super) async fn until_refused(&self, check: impl Fn(&Known) -> Result<(), Refusal>) {
        let mut access = self.guard.access.subscribe();
        loop {
            let now = access.borrow_and_update().clone();
            if now.is_some_and(|now| check(&now).is_err()) {
                return;
            }
            if let Ok(Err(_)) = timeout(HOLDS, access.changed()).await {
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Whether a caller may know of what is in a database.
#[must_use]
pub fn may_read(caller: Option<&Caller>, db: &str) -> bool {
    caller.is_none_or(|caller| caller.may(Role::Reader, Some(db)).is_ok())
}

/// The rights of the caller of a session, in which many calls are alike.
pub struct Rights {
    caller: Caller,
    access: watch::Receiver<Option<Arc<Known>>>,
    /// Whether something may be refused.
    closed: bool,
    /// The last call that was allowed: for which table and what, and until when that holds.
    last: Option<(u32, Role, Instant)>,
}

/// How long somebody who is not known waits for new rules: a user or a token may have been added just now.
const NEWS: Duration = Duration::from_millis(500);
/// How long a call is allowed like the last one: a token may end.
const HOLDS: Duration = Duration::from_secs(1);

impl Rights {
    /// Nothing was allowed yet.
    #[must_use]
    pub fn new(caller: Caller) -> Self {
        let mut access = caller.guard.access.subscribe();
        access.mark_changed();
        Self { caller, access, closed: true, last: None }
    }

    /// Refuses what the caller may not do at that time with a table, whose database is looked up. A table that is not
    /// known is refused elsewhere.
    ///
    /// # Errors
    /// As for [`Caller::may`].
    pub fn may(
        &mut self,
        role: Role,
        table: u32,
        now: Instant,
        db: impl FnOnce() -> Option<String>,
    ) -> Result<(), Refusal> {
        // Calls come often, and the rules change seldom.
        if self.access.has_changed().unwrap_or(true) {
            let access = self.access.borrow_and_update();
            self.closed = access.as_ref().is_some_and(|access| access.on || access.tls);
            self.last = None;
        }
        let is_last = |(of, may, until)| of == table && may == role && now < until;
        if !self.closed || self.last.is_some_and(is_last) {
            return Ok(());
        }
        let Some(db) = db() else { return Ok(()) };
        self.caller.may(role, Some(&db))?;
        self.last = Some((table, role, now + HOLDS));
        Ok(())
    }

    /// See [`Caller::is_out`].
    #[must_use]
    pub fn caller(&self) -> Caller {
        self.caller.clone()
    }
}

fn log_in() -> Refusal {
    let text = "log in: give --user with --password_file, or --token_file";
    Refusal::new(Code::NotAllowed, text)
}

fn is_valid(user: &User, hash: &str) -> bool {
    let now = wall_ms();
    user.tokens.values().any(|token| token.hash == hash && token.is_valid(now))
}

impl Guard {
    /// The caller of a request for which nobody has to log in.
    pub(super) fn nobody(self: &Arc<Self>, origin: Option<&Origin>) -> Caller {
        let encrypted = origin.is_some_and(Origin::is_encrypted);
        Caller { guard: self.clone(), who: Who::Anybody, encrypted }
    }

    /// Finds out who sends a request.
    ///
    /// # Errors
    /// What it says of itself is wrong.
    pub(super) async fn caller(
        self: &Arc<Self>,
        origin: Option<&Origin>,
        authorization: Option<&[u8]>,
    ) -> Result<Caller, Refusal> {
        let access = self.access();
        let found = self.find(access.as_deref(), origin, authorization).await;
        let is_server =
            || authorization.is_some_and(|text| text.to_ascii_lowercase().starts_with(b"peer "));
        let refused = found.as_ref().is_err_and(|refusal| refusal.code == Code::NotAllowed);
        if !refused || is_server() {
            return found;
        }
        let mut rules = self.access.subscribe();
        let is_new = |now: &Option<Arc<Known>>| {
            now.as_ref().map(Arc::as_ptr) != access.as_ref().map(Arc::as_ptr)
        };
        let new = match timeout(NEWS, rules.wait_for(is_new)).await {
            Ok(Ok(now)) => now.clone(),
            _ => return found,
        };
        self.find(new.as_deref(), origin, authorization).await
    }

    async fn find(
        self: &Arc<Self>,
        access: Option<&Known>,
        origin: Option<&Origin>,
        authorization: Option<&[u8]>,
    ) -> Result<Caller, Refusal> {
        let nothing = Known::default();
        let access = access.unwrap_or(&nothing);
        let encrypted = origin.is_some_and(Origin::is_encrypted);
        let known = |who| Ok(Caller { guard: self.clone(), who, encrypted });
        let wrong = |text: &str| Err(Refusal::new(Code::NotAllowed, text));
        let proven = origin.and_then(|origin| origin.proven.get());
        if let Some(shown) = proven.and_then(|proven| proven.certificate.as_ref()) {
            match &shown.whom {
                Some(Named::Server) => {
                    self.accepts(shown)?;
                    return known(Who::Peer(Pass::Certificate(shown.clone())));
                }
                Some(Named::User(name)) if authorization.is_none() => {
                    self.accepts(shown)?;
                    return known(Who::User(name.clone(), By::Certificate(shown.clone())));
                }
                _ => {}
            }
        }
        let Some(authorization) = authorization else {
            let Some(secret) = proven.and_then(|proven| proven.secret.as_ref()) else {
                return known(Who::Anybody);
            };
            let pass = Pass::Secret(secret.clone());
            return match self.still_takes(&pass) {
                Ok(()) => known(Who::Peer(pass)),
                Err(refusal) => {
                    // It proves another one when it connects again.
                    origin.into_iter().for_each(|origin| origin.activity.close());
                    Err(refusal)
                }
            };
        };
        let text = std::str::from_utf8(authorization).unwrap_or_default();
        let (kind, value) = text.split_once(' ').unwrap_or_default();
        match kind.to_ascii_lowercase().as_str() {
            // Programs may have their credentials before they need them.
            "bearer" | "basic" if !access.on => known(Who::Anybody),
            "peer" => {
                let Some(secrets) = &self.secrets else {
                    return wrong("this server has no --peer_secrets to compare with");
                };
                let is_it = |secret: &String| {
                    verify_slices_are_equal(secret.as_bytes(), value.as_bytes()).is_ok()
                };
                // All are compared, so that the time does not tell which one is alike.
                if secrets.get().iter().filter(|secret| is_it(secret)).count() == 0 {
                    return wrong("the secret of that server is not in --peer_secrets here");
                }
                known(Who::Peer(Pass::Secret(value.into())))
            }
            "bearer" => {
                let hash = token_hash(value.trim());
                let user =
                    |name: &String| access.users.get(name).is_some_and(|u| is_valid(u, &hash));
                match access.tokens.get(&hash).filter(|name| user(name)) {
                    Some(name) => known(Who::User(name.clone(), By::Token(hash))),
                    None => wrong("the token is wrong, or has ended"),
                }
            }
            "basic" => {
                let decoded =
                    STANDARD.decode(value.trim()).ok().and_then(|b| String::from_utf8(b).ok());
                let Some((name, password)) =
                    decoded.as_deref().and_then(|both| both.split_once(':'))
                else {
                    return wrong("the name and the password cannot be read");
                };
                let (user, hash) = match access.users.get(name) {
                    Some(user) => (name, user.password.as_str()),
                    None => ("", ""),
                };
                let address = origin.and_then(|o| o.tcp.remote_addr()).map(|from| from.ip());
                match self.passwords.fits(Asker::new(address, user), password, hash).await {
                    Some(true) => {}
                    Some(false) => return wrong("the name or the password is wrong"),
                    None => {
                        let text = "too many are logging in; try again";
                        return Err(Refusal::new(Code::Busy, text));
                    }
                }
                known(Who::User(name.to_owned(), By::Password(hash.to_owned())))
            }
            _ => wrong("the authorization is none that this server knows: Basic or Bearer"),
        }
    }
    /// Refuses a certificate that has ended or was revoked, also on a connection that is open.
    fn accepts(&self, shown: &Shown) -> Result<(), Refusal> {
        let wrong = |text: &str| Err(Refusal::new(Code::NotAllowed, text));
        if matches!(shown.whom, Some(Named::User(_))) && !shown.is_valid() {
            return wrong("the certificate has ended: give a new one");
        }
        match &self.revoked {
            Some(revoked) if revoked.get().has(shown) => wrong("the certificate was revoked"),
            _ => Ok(()),
        }
    }

    /// Refuses a server whose secret was removed, or whose certificate was revoked.
    fn still_takes(&self, pass: &Pass) -> Result<(), Refusal> {
        let known = |secret: &str| {
            self.secrets.as_ref().is_some_and(|known| known.get().iter().any(|own| own == secret))
        };
        match pass {
            Pass::Certificate(shown) => self.accepts(shown),
            Pass::Secret(secret) if known(secret) => Ok(()),
            Pass::Secret(_) => {
                let text = "the secret with which this connection began was removed";
                Err(Refusal::new(Code::NotAllowed, text))
            }
        }
    }
}
