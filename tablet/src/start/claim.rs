//! Takes possession of the data directory, once it is known to belong to this tablet and its cluster.

use std::io;

use stela_client::secure::{self, SendsSecret};
use stela_common::fs;
use stela_types::level::{Level, PROOFS};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::error::StartError;
use super::first_contact::{await_cluster, probe_nameservers};
use crate::config::Config;
use crate::directory::files::{Fences, Files, Identity};

/// The first format level at which a tablet may change its address.
const ADDRESS_CHANGE_LEVEL: Level = Level(2);

/// Checks, locks and initializes the directory. Returns its lock, or `None` if the tablet is stopped first.
pub(super) async fn claim_directory(
    config: &Config,
    files: &Files,
    listener: &TcpListener,
    stop: &CancellationToken,
) -> Result<Option<fs::DirLock>, StartError> {
    let directory_error = |error: io::Error| StartError::directory(config, error);
    fs::check_accessible(&config.dir)?;
    let identity = files.identity().map_err(directory_error)?;
    check_identity(config, identity.as_ref())?;
    let fences = files.fences().map_err(directory_error)?;
    configure_security(config, identity.as_ref(), &fences);

    // Lock an existing directory now. A new one is locked only after a nameserver of the cluster has answered.
    let has_lock_file = fs::exists(config.dir.join("LOCK"));
    let early_lock = if has_lock_file { Some(fs::lock_dir(&config.dir)?) } else { None };
    if identity.is_some() {
        probe_nameservers(config).await?;
    } else {
        check_unused(config, files)?;
        fs::check_writable(&config.dir)?;
        if !await_cluster(config, listener, stop).await? {
            return Ok(None);
        }
    }
    let lock = match early_lock {
        Some(lock) => lock,
        None => fs::lock_dir(&config.dir)?,
    };

    // All checks have passed, so the directory may be changed.
    fs::keep_private(&config.dir);
    if identity.is_none() {
        files.create(&new_identity(config)).map_err(directory_error)?;
    } else {
        files.set_endpoint(&config.endpoint).map_err(directory_error)?;
    }
    Ok(Some(lock))
}

/// Checks that this version can read the directory, and that it belongs to this tablet.
fn check_identity(config: &Config, identity: Option<&Identity>) -> Result<(), StartError> {
    let Some(identity) = identity else { return Ok(()) };
    if identity.format > Level::KNOWN.0 {
        return Err(StartError::Newer { dir: config.dir.clone(), found: identity.format });
    }

    // Before level 2 the nameservers know a tablet by its address only.
    let may_move =
        identity.format >= ADDRESS_CHANGE_LEVEL.0 || identity.endpoint == config.endpoint;
    if identity.cluster != config.cluster || !may_move {
        return Err(StartError::Foreign {
            dir: config.dir.clone(),
            endpoint: identity.endpoint.clone(),
            cluster: identity.cluster.clone(),
        });
    }
    Ok(())
}

/// Applies what the directory records about the cluster's security, before the first connection is made.
fn configure_security(config: &Config, identity: Option<&Identity>, fences: &Fences) {
    let security = secure::Security::process_default();
    security.allow_plain(!fences.encrypted);
    security.set_secret_recipients(match identity {
        Some(identity) if identity.format >= PROOFS.0 => SendsSecret::ToNobody,
        _ => SendsSecret::To(config.nameservers.clone()),
    });

    config.guard.set_endpoint(&config.endpoint);
    let mut addresses = config.nameservers.clone();
    addresses.extend([config.endpoint.clone(), config.listen().to_owned()]);
    config.guard.browsers.set_own_addresses(&addresses);
}

/// Checks that nothing else uses a directory that has no identity.
fn check_unused(config: &Config, files: &Files) -> Result<(), StartError> {
    let foreign =
        files.find_foreign_entry().map_err(|error| StartError::directory(config, error))?;
    let Some(path) = foreign else { return Ok(()) };

    let reason = format!(
        "it is not empty and not a tablet's (it has {}); give an empty one, or correct --db_root_path",
        path.display()
    );
    Err(StartError::directory(config, reason))
}

fn new_identity(config: &Config) -> Identity {
    Identity {
        format: Level::FIRST.0,
        cluster: config.cluster.clone(),
        endpoint: config.endpoint.clone(),
        dir_uuid: format!("{:032x}", rand::random::<u128>()),
    }
}
