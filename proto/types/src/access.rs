//! Who may do what, as the metadata has it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// In the place of a database: all of them, and the cluster itself.
pub const ALL: &str = "*";

/// What a user may do. Each role has the rights of those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Reads rows.
    Reader,
    /// Stores and deletes rows.
    Writer,
    /// Creates, changes and drops tables. With a role for all databases: operates the cluster.
    Operator,
    /// Changes users. Only for all databases.
    Admin,
}

impl Role {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Reader, Self::Writer, Self::Operator, Self::Admin];

    /// Its name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Reader => "reader",
            Self::Writer => "writer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }

    /// The role with that name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }
}

/// A token of a program.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Token {
    /// Its SHA-256, in hexadecimal.
    pub hash: String,
    /// When it was made, ms since 1970.
    pub made: u64,
    /// When it ends; 0: never.
    pub until: u64,
}

impl Token {
    /// Whether it has not ended.
    #[must_use]
    pub fn is_valid(&self, now: u64) -> bool {
        self.until == 0 || now < self.until
    }
}

/// A user.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct User {
    /// The hash of the password (Argon2id, as a PHC string); empty: there is none.
    pub password: String,
    /// The roles by database, or for [`ALL`].
    pub roles: BTreeMap<String, Role>,
    /// Tokens by name.
    pub tokens: BTreeMap<String, Token>,
}

impl User {
    /// Whether it may do what a role allows, in a database, or without one in the whole cluster.
    #[must_use]
    pub fn may(&self, role: Role, db: Option<&str>) -> bool {
        let has = |db: &str| self.roles.get(db).is_some_and(|has| *has >= role);
        has(ALL) || db.is_some_and(has)
    }

    /// Whether it may do that in some database.
    #[must_use]
    pub fn may_somewhere(&self, role: Role) -> bool {
        self.roles.values().any(|has| *has >= role)
    }

    /// Whether it can change users, and log in to do so at that time, in ms since 1970.
    #[must_use]
    pub fn is_admin(&self, now: u64) -> bool {
        let logs_in = !self.password.is_empty() || self.tokens.values().any(|t| t.is_valid(now));
        self.may(Role::Admin, None) && logs_in
    }
}

/// Who may do what.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    /// Everybody has to log in. Otherwise anybody may do anything.
    pub on: bool,
    /// Connections have to be encrypted.
    pub tls: bool,
    /// Servers talk to each other with TLS only: all of them did when logins were turned on. From level 3 on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub servers_tls: bool,
    /// The users by name.
    pub users: BTreeMap<String, User>,
}

impl Access {
    /// Whether servers talk to each other with TLS only.
    #[must_use]
    pub fn needs_tls(&self) -> bool {
        self.tls || self.servers_tls
    }

    /// The same without what proves who somebody is.
    #[must_use]
    pub fn without_passwords(mut self) -> Self {
        for user in self.users.values_mut() {
            user.password.clear();
            user.tokens.clear();
        }
        self
    }

    /// Whether nothing was ever set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_for_all_databases_is_one_for_each_and_for_the_cluster() {
        let user = |roles: &[(&str, Role)]| User {
            roles: roles.iter().map(|(db, role)| ((*db).to_owned(), *role)).collect(),
            ..User::default()
        };
        let everywhere = user(&[(ALL, Role::Writer)]);
        assert!(everywhere.may(Role::Reader, Some("a")) && everywhere.may(Role::Writer, None));
        assert!(!everywhere.may(Role::Operator, Some("a")));
        let one = user(&[("a", Role::Operator), ("", Role::Reader)]);
        assert!(one.may(Role::Operator, Some("a")) && one.may(Role::Reader, Some("")));
        assert!(!one.may(Role::Reader, Some("b")) && !one.may(Role::Reader, None));
        assert!(!one.may(Role::Writer, Some("")) && one.may_somewhere(Role::Writer));
        assert!(!user(&[(ALL, Role::Admin)]).is_admin(0), "it cannot log in");
        let token = Token { until: 5, ..Token::default() };
        let admin = User { tokens: [("t".into(), token)].into(), ..user(&[(ALL, Role::Admin)]) };
        assert!(admin.is_admin(4) && !admin.is_admin(5), "its only token has ended");
    }
}
