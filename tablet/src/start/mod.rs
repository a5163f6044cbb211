//! Starts and stops a tablet.
//!
//! 1. The port is bound. [`claim`] checks and locks the directory, and [`first_contact`] confirms the cluster's name
//!    with the nameservers. Nothing on disk is changed until all checks pass.
//! 2. [`recover`] opens the log and the snapshots, and assembles the tablet's [`parts`].
//! 3. [`server`] serves until the tablet has handed over its partitions, or an [`error`] ends it.

mod claim;
pub(crate) mod error;
mod first_contact;
mod parts;
mod recover;
mod server;

use std::net::SocketAddr;

use futures::future::BoxFuture;
use stela_common::fs::Disk;
use stela_common::listen;
use tokio_util::sync::CancellationToken;

use self::claim::claim_directory;
use self::error::StartError;
use self::server::{ServeError, serve};
use crate::config::Config;
use crate::directory::files::Files;

pub(crate) use self::parts::Parts;
pub(crate) use self::recover::{close, open};
#[cfg(test)]
pub(crate) use self::server::forward_sync_notifications;

/// Runs a tablet until `stop` is cancelled; `ready` is called when it is registered and serves.
///
/// # Errors
/// [`StartError`].
pub fn run<'a>(
    config: Config,
    stop: CancellationToken,
    ready: impl FnOnce(SocketAddr) + Send + 'a,
) -> Running<'a> {
    run_on(Disk::real(), config, stop, ready)
}

/// The future of a running tablet. It is boxed so that the tablet is compiled once in this crate, rather than in every
/// crate that starts one.
pub type Running<'a> = BoxFuture<'a, Result<(), StartError>>;
type ReadyCallback<'a> = Box<dyn FnOnce(SocketAddr) + Send + 'a>;

/// Runs a tablet on the given disk, which tests use to record operations and inject faults.
///
/// # Errors
/// [`StartError`].
pub fn run_on<'a>(
    disk: Disk,
    config: Config,
    stop: CancellationToken,
    ready: impl FnOnce(SocketAddr) + Send + 'a,
) -> Running<'a> {
    run_boxed(disk, config, stop, Box::new(ready))
}

fn run_boxed(
    disk: Disk,
    config: Config,
    stop: CancellationToken,
    ready: ReadyCallback<'_>,
) -> Running<'_> {
    Box::pin(run_tablet(disk, config, stop, ready))
}

async fn run_tablet(
    disk: Disk,
    config: Config,
    stop_requested: CancellationToken,
    ready: ReadyCallback<'_>,
) -> Result<(), StartError> {
    let listen_error = |source| StartError::Listen { endpoint: config.listen().to_owned(), source };
    let listener = tokio::select! {
        () = stop_requested.cancelled() => return Ok(()),
        listener = listen::bind(config.listen()) => listener.map_err(listen_error)?,
    };
    let address = listener.local_addr().map_err(listen_error)?;

    let files = Files::new(disk.clone(), config.dir.clone());
    let Some(_lock) = claim_directory(&config, &files, &listener, &stop_requested).await? else {
        return Ok(());
    };

    // The tablet keeps working between the request to stop and the end of its handover.
    let stop = CancellationToken::new();
    // Cancelling on return also aborts a running snapshot.
    let _stopped = stop.clone().drop_guard();

    // Large replicas are loaded while the tablet already serves the others.
    let endpoint = config.endpoint.clone();
    let (parts, pending) = open(config, disk, files, stop.clone())?;
    let loading = tokio::task::spawn_blocking({
        let maintenance = parts.maintenance.clone();
        move || maintenance.load(pending)
    });
    let outcome = serve(&parts, listener, address, ready, &stop_requested).await;

    stop.cancel();
    // Wait for loading to stop. A panic in that task has already exited the process.
    let _ = loading.await;
    let closing = tokio::task::spawn_blocking(move || {
        close(&parts.node);
        // Freeing the replicas can take long, and the other parts also refer to the node.
        drop(parts);
    });
    let _ = closing.await;

    outcome.map_err(|error| match error {
        ServeError::Outcast(reason) => reason.into(),
        ServeError::Serve(reason) => StartError::Serve { endpoint, why: reason },
    })
}
