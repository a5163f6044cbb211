//! Converts `--admin_password_file`, `--admin_user` and `--bootstrap_tls` to the access policy of a new cluster.

use std::path::Path;

use stela_meta::Config;
use stela_meta::config::InitialAccess;
use stela_meta::identity::Identity;
use stela_types::access::{MAX_USER_NAME_BYTES, is_valid_user_name};

use crate::credentials;
use crate::flags::{FlagError, Flags};

const PASSWORD_FLAG: &str = "admin_password_file";

/// Returns whether the flags ask for a cluster with authentication.
pub(super) fn is_requested(flags: &Flags) -> bool {
    !flags.text(PASSWORD_FLAG).is_empty()
}

/// Sets the initial policy of a nameserver, and restricts its guard accordingly.
pub(super) fn configure(config: &mut Config, flags: &Flags) -> Result<(), FlagError> {
    // A nameserver with a node ID has already joined its Raft group. It uses the policy in its directory, because the
    // operator may have deleted the password file since.
    config.initial_access = match Identity::read(&config.dir) {
        Ok(Some(identity)) if identity.node != 0 => {
            InitialAccess::read(&config.dir).map_err(|error| FlagError::new(error.to_string()))?
        }
        // The nameserver reports an unreadable directory when it starts.
        _ => from_flags(config, flags)?,
    };

    if let Some(initial) = &config.initial_access {
        check_server_credentials(config, flags, initial)?;
        config.guard.policy_freshness.set_expects_authentication(true);
    }
    if config.initial_access.is_some() || is_requested(flags) {
        config.guard.restrict_discovery();
    }
    Ok(())
}

fn from_flags(config: &Config, flags: &Flags) -> Result<Option<InitialAccess>, FlagError> {
    let requires_tls = flags.boolean("bootstrap_tls");
    if !is_requested(flags) {
        // An unset variable in a start script must not yield an open cluster.
        if requires_tls || flags.is_given("admin_user") || flags.is_given(PASSWORD_FLAG) {
            return Err(FlagError::new(format!(
                "the first administrator has no password: give --{PASSWORD_FLAG}=FILE, \
                 or omit it together with --admin_user and --bootstrap_tls"
            )));
        }
        return Ok(None);
    }

    let admin = flags.text("admin_user");
    if !is_valid_user_name(admin) {
        return Err(FlagError::new(format!(
            "invalid --admin_user={admin:?}: it must have 1 to {MAX_USER_NAME_BYTES} bytes, \
             and no colon, parentheses or control characters"
        )));
    }

    let path = flags.text(PASSWORD_FLAG);
    let password = credentials::read_secret_file(PASSWORD_FLAG, Path::new(path))
        .map_err(|error| FlagError::new(error.to_string()))?;
    let invalid =
        |reason: &str| FlagError::new(format!("invalid --{PASSWORD_FLAG}={path}: {reason}"));
    if password.trim().is_empty() || password.contains(|c: char| c.is_control() && c != '\t') {
        return Err(invalid("the file must contain only the password, as one line of text"));
    }
    if password.chars().count() < config.min_password {
        let minimum = config.min_password;
        return Err(invalid(&format!("--min_password requires at least {minimum} characters")));
    }

    let initial = InitialAccess::new(config, admin, &password, requires_tls);
    initial.map(Some).map_err(|error| invalid(&error.to_string()))
}

/// Fails if the initial policy would lock this nameserver out of its own cluster.
fn check_server_credentials(
    config: &Config,
    flags: &Flags,
    initial: &InitialAccess,
) -> Result<(), FlagError> {
    if !config.guard.has_peer_credentials() {
        return Err(FlagError::new(format!(
            "with --{PASSWORD_FLAG}, the servers must authenticate each other: give all of them the same \
             --peer_secrets, or --tls_ca with a --tls_cert and --tls_key from 'stela cert server --cluster {}'",
            config.cluster
        )));
    }

    if initial.requires_tls() && (config.guard.tls().is_none() || flags.text("tls_ca").is_empty()) {
        return Err(FlagError::new(
            "--bootstrap_tls requires TLS on every server: give --tls_cert, --tls_key and --tls_ca"
                .to_owned(),
        ));
    }
    Ok(())
}
