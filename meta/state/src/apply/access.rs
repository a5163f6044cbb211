//! Applies changes to the access policy: users, roles and tokens.
//!
//! Invariants: while authentication is enabled, at least one admin can log in. (Below level 3, an expired token also
//! counts.) Passwords and tokens are stored as hashes.

use std::collections::BTreeMap;

use stela_types::access::{ALL, Access, MAX_USER_NAME_BYTES, Role, User, is_valid_user_name};
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;

use super::{Outcome, Step};
use crate::command::AccessChange;
use crate::object::Key;
use crate::reply::Reply;
use crate::state::{Setting, State};

/// The setting that stores the access policy as JSON.
pub const ACCESS: &str = "access";
/// The size limit of the access policy, which is sent to every tablet.
const MAX_POLICY_BYTES: usize = 1 << 20;

impl State {
    /// Returns the access policy.
    #[must_use]
    pub fn access(&self) -> Access {
        let stored = self.config.get(ACCESS).map(|setting| serde_json::from_str(&setting.value));
        stored.and_then(Result::ok).unwrap_or_default()
    }
}

fn invalid_parameter<T>(text: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::new(Code::InvalidParameter, text))
}

fn validate_user(name: &str, user: &User) -> Result<(), Refusal> {
    if !is_valid_user_name(name) {
        return invalid_parameter(format!(
            "the name of a user has 1 to {MAX_USER_NAME_BYTES} bytes, no colon and no parentheses"
        ));
    }
    if user.roles.iter().any(|(db, role)| *role == Role::Admin && db != ALL) {
        return invalid_parameter("an admin is one for all databases: give the role for *");
    }
    Ok(())
}

impl Step<'_> {
    pub(super) fn change_access(&mut self, change: &AccessChange) -> Outcome {
        let mut access = self.state.access();
        match change {
            AccessChange::Switch { on, tls } => {
                access.on = on.unwrap_or(access.on);
                access.tls = tls.unwrap_or(access.tls);
                access.servers_tls &= access.on;
            }
            AccessChange::Create { name, user } => {
                validate_user(name, user)?;
                if access.users.contains_key(name) {
                    return invalid_parameter(format!("user {name} exists"));
                }
                access.users.insert(name.clone(), user.clone());
            }
            AccessChange::Change { name, password, roles, tokens } => {
                let Some(user) = access.users.get_mut(name) else {
                    return invalid_parameter(format!("there is no user {name}"));
                };
                if let Some(password) = password {
                    user.password.clone_from(password);
                }

                for (db, role) in roles {
                    match role {
                        Some(role) => drop(user.roles.insert(db.clone(), *role)),
                        None => drop(user.roles.remove(db)),
                    }
                }

                for (token_name, token) in tokens {
                    if let Some(token) = token {
                        user.tokens.insert(token_name.clone(), token.clone());
                    } else if user.tokens.remove(token_name).is_none() {
                        return invalid_parameter(format!("user {name} has no token {token_name}"));
                    }
                }

                validate_user(name, user)?;
            }
            AccessChange::Bring { users } => {
                // Importing the same users again is allowed, because a client may retry.
                if !access.users.is_empty() && access.users != *users {
                    return invalid_parameter(
                        "there are users already: theirs are the passwords that count",
                    );
                }
                users.iter().try_for_each(|(name, user)| validate_user(name, user))?;
                access.users.clone_from(users);
            }
            AccessChange::ServersTls(only) => access.servers_tls = *only && access.on,
            AccessChange::Remove { name } => {
                if access.users.remove(name).is_none() {
                    return invalid_parameter(format!("there is no user {name}"));
                }
            }
        }

        self.store_access(&access)
    }

    /// Replaces the users of a standby with those of its primary.
    pub(super) fn replace_users(&mut self, users: &BTreeMap<String, User>) -> Result<(), Refusal> {
        self.store_access(&Access { users: users.clone(), ..self.state.access() }).map(drop)
    }

    /// Stores a policy, unless it would lock out all admins or is too large.
    fn store_access(&mut self, access: &Access) -> Outcome {
        // Below level 3, tokens are checked at time 0, so that an expired one also counts.
        let now = if self.state.level >= Level(3) { self.now } else { 0 };
        if access.on && !access.users.values().any(|user| user.is_admin(now)) {
            return invalid_parameter(
                "no admin could log in any more: there must be one with a password, or with a token that has not ended",
            );
        }

        let value = serde_json::to_string(access).unwrap_or_default();
        if value.is_empty() || value.len() > MAX_POLICY_BYTES {
            return invalid_parameter("there are too many users and tokens");
        }

        let setting = Setting { value, by: String::new(), at: self.now };
        self.state.config.insert(ACCESS.to_owned(), setting);
        self.changed.insert(Key::Config(ACCESS.to_owned()));
        Ok(Reply::Done)
    }
}
