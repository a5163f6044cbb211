//! The access policy as stored in the metadata: users, roles and tokens.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The wildcard database name, which stands for all databases and the cluster itself.
pub const ALL: &str = "*";

/// The maximum length of a user name.
pub const MAX_USER_NAME_BYTES: usize = 64;

/// Returns whether a user may have this name.
#[must_use]
pub fn is_valid_user_name(name: &str) -> bool {
    // Logs use parentheses for callers that are not users.
    let is_forbidden = |c: char| ":()".contains(c) || c.is_control();
    (1..=MAX_USER_NAME_BYTES).contains(&name.len()) && !name.contains(is_forbidden)
}

/// A level of permissions. Each role includes the permissions of those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// May read rows.
    Reader,
    /// May store and delete rows.
    Writer,
    /// May create, alter and drop tables. If granted for all databases, may also operate the cluster.
    Operator,
    /// May manage users. This role can be granted only for all databases.
    Admin,
}

impl Role {
    /// All roles, from the least to the most privileged.
    pub const ALL: [Self; 4] = [Self::Reader, Self::Writer, Self::Operator, Self::Admin];

    /// Returns the name of the role.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Reader => "reader",
            Self::Writer => "writer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }

    /// Returns the role with this name, if there is one.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }
}

/// An access token for an application.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Token {
    /// The SHA-256 hash of the token, in hexadecimal.
    pub hash: String,
    /// The creation time in ms since 1970.
    pub made: u64,
    /// The expiry time in ms since 1970, or 0 if the token never expires.
    pub until: u64,
}

impl Token {
    /// Returns whether the token has not expired at `now`.
    #[must_use]
    pub fn is_valid(&self, now: u64) -> bool {
        self.until == 0 || now < self.until
    }
}

/// A user's credentials and roles.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct User {
    /// The password hash (Argon2id, as a PHC string), or empty if the user has no password.
    pub password: String,
    /// The roles by database, or for [`ALL`].
    pub roles: BTreeMap<String, Role>,
    /// Tokens by name.
    pub tokens: BTreeMap<String, Token>,
}

impl User {
    /// Returns whether the user has at least `role` in `db`, or in the whole cluster if `db` is `None`.
    #[must_use]
    pub fn may(&self, role: Role, db: Option<&str>) -> bool {
        let has_role = |db: &str| self.roles.get(db).is_some_and(|granted| *granted >= role);
        has_role(ALL) || db.is_some_and(has_role)
    }

    /// Returns whether the user has at least `role` in any database.
    #[must_use]
    pub fn may_somewhere(&self, role: Role) -> bool {
        self.roles.values().any(|granted| *granted >= role)
    }

    /// Returns whether the user is an admin who can log in at `now`, in ms since 1970.
    #[must_use]
    pub fn is_admin(&self, now: u64) -> bool {
        let can_log_in =
            !self.password.is_empty() || self.tokens.values().any(|token| token.is_valid(now));
        self.may(Role::Admin, None) && can_log_in
    }
}

/// The access policy of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    /// Whether authentication is required. If not, every request is allowed.
    pub on: bool,
    /// Whether all connections must use TLS.
    pub tls: bool,
    /// Whether connections between servers must use TLS. It is set if all servers used TLS when authentication was
    /// enabled. Requires format level 3.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub servers_tls: bool,
    /// The users by name.
    pub users: BTreeMap<String, User>,
}

impl Access {
    /// Returns whether connections between servers must use TLS.
    #[must_use]
    pub fn needs_tls(&self) -> bool {
        self.tls || self.servers_tls
    }

    /// Returns the policy without password hashes and tokens.
    #[must_use]
    pub fn without_passwords(mut self) -> Self {
        for user in self.users.values_mut() {
            user.password.clear();
            user.tokens.clear();
        }
        self
    }

    /// Returns whether the policy has its default value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_role_applies_to_every_database_and_the_cluster() {
        let user = |roles: &[(&str, Role)]| User {
            roles: roles.iter().map(|(db, role)| ((*db).to_owned(), *role)).collect(),
            ..User::default()
        };

        let everywhere = user(&[(ALL, Role::Writer)]);
        assert!(everywhere.may(Role::Reader, Some("a")) && everywhere.may(Role::Writer, None));
        assert!(!everywhere.may(Role::Operator, Some("a")));

        let scoped = user(&[("a", Role::Operator), ("", Role::Reader)]);
        assert!(scoped.may(Role::Operator, Some("a")) && scoped.may(Role::Reader, Some("")));
        assert!(!scoped.may(Role::Reader, Some("b")) && !scoped.may(Role::Reader, None));
        assert!(!scoped.may(Role::Writer, Some("")) && scoped.may_somewhere(Role::Writer));

        assert!(!user(&[(ALL, Role::Admin)]).is_admin(0), "it cannot log in");
        let token = Token { until: 5, ..Token::default() };
        let admin = User { tokens: [("t".into(), token)].into(), ..user(&[(ALL, Role::Admin)]) };
        assert!(admin.is_admin(4) && !admin.is_admin(5), "its only token has expired");
    }
}
