//! The access policy with which a new cluster starts, and the file that holds it until [`crate::initial_access`] has
//! committed it.

use std::path::Path;
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use stela_common::fs::{self, Disk};
use stela_common::guard::{ALL, PasswordError, Role, User, hash_password, password_fingerprint};
use stela_meta_state::command::{AccessChange, Command};
use stela_meta_state::state::State;
use stela_types::level::PROOFS;

use super::Config;
use crate::error::StartError;

/// The file in a member's directory that holds the initial policy while the cluster is new.
const FILE: &str = "INITIAL_ACCESS";

/// The access policy with which a new cluster starts: one administrator, and authentication required.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialAccess {
    pub(crate) admin: String,
    password_hash: String,
    requires_tls: bool,
    /// A value that is equal on nameservers with the same settings, unlike the randomly salted hash.
    pub(crate) fingerprint: Vec<u8>,
}

impl fmt::Debug for InitialAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InitialAccess").field("admin", &self.admin).finish_non_exhaustive()
    }
}

impl InitialAccess {
    /// Creates the policy for the cluster of `config`. `admin` must be a valid user name.
    ///
    /// # Errors
    /// Fails if the password is empty or too long.
    pub fn new(
        config: &Config,
        admin: &str,
        password: &str,
        requires_tls: bool,
    ) -> Result<Self, PasswordError> {
        let nameservers = Vec::from_iter(config.list()).join(",");
        let context = format!("{}\n{nameservers}\n{admin}\n{requires_tls}", config.cluster);
        Ok(Self {
            admin: admin.to_owned(),
            password_hash: hash_password(password)?,
            requires_tls,
            fingerprint: password_fingerprint(password, &context)?.to_vec(),
        })
    }

    /// Returns whether all connections must use TLS.
    #[must_use]
    pub fn requires_tls(&self) -> bool {
        self.requires_tls
    }

    /// Returns the policy that an interrupted bootstrap has left in a member's directory.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn read(dir: &Path) -> Result<Option<Self>, StartError> {
        let path = dir.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map(Some).map_err(|_| StartError::Corrupt {
                    dir: dir.to_owned(),
                    what: format!("its file {FILE} is invalid"),
                })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StartError::io(path)(error)),
        }
    }

    /// Returns the commands that apply the policy, or none if the cluster no longer needs them.
    pub(crate) fn commands(&self, state: &State) -> Vec<Command> {
        if !state.is_new_cluster() || state.access().on {
            return Vec::new();
        }

        let user = User {
            password: self.password_hash.clone(),
            roles: [(ALL.to_owned(), Role::Admin)].into(),
            ..User::default()
        };
        let switch = AccessChange::Switch { on: Some(true), tls: Some(self.requires_tls) };
        vec![
            // Every version that can agree on an initial policy supports this level, and no tablet has registered yet.
            Command::SetLevel { level: state.level.max(PROOFS) },
            Command::ChangeAccess(AccessChange::Create { name: self.admin.clone(), user }),
            Command::ChangeAccess(switch),
            Command::ChangeAccess(AccessChange::ServersTls(self.requires_tls)),
        ]
    }
}

/// Stores the initial policy durably in a nameserver's directory, or removes it if `initial` is `None`.
pub(crate) fn store(dir: &Path, initial: Option<&InitialAccess>) -> Result<(), StartError> {
    let path = dir.join(FILE);
    let stored = match initial {
        Some(initial) => serde_json::to_vec(initial)
            .map_err(io::Error::from)
            .and_then(|bytes| fs::replace(&Disk::real(), &path, bytes)),
        None if fs::exists(&path) => fs::remove(&Disk::real(), &path),
        None => Ok(()),
    };
    stored.map_err(StartError::io(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initial(admin: &str, password: &str, requires_tls: bool) -> InitialAccess {
        let config = Config::new("a:1".into(), vec!["a:1".into()], "/nowhere".into(), "c".into());
        InitialAccess::new(&config, admin, password, requires_tls).unwrap()
    }

    #[test]
    fn fingerprints_are_equal_only_for_equal_settings() {
        let fingerprint = initial("root", "a", false).fingerprint;
        assert_eq!(initial("root", "a", false).fingerprint, fingerprint);
        assert_ne!(initial("ann", "a", false).fingerprint, fingerprint);
        assert_ne!(initial("root", "b", false).fingerprint, fingerprint);
        assert_ne!(initial("root", "a", true).fingerprint, fingerprint);
    }

    #[test]
    fn a_cluster_that_has_had_a_controller_is_never_changed() {
        let initial = initial("root", "a", false);
        let mut state = State::default();
        assert!(!initial.commands(&state).is_empty());
        state.controller.epoch = 1;
        assert_eq!(initial.commands(&state), []);
    }
}
