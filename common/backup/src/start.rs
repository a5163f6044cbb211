//! Starts a new backup, or resumes an interrupted one.

use stela_common::clock::wall_ms;

use crate::catalog::BackupFolder;
use crate::layout::new_backup_name;
use crate::lease::{BackupLease, PartitionCheckpoint, ensure_not_running, this_process};
use crate::location::{BackupLocation, Error};

/// Starts a backup, or resumes an interrupted one of the same cluster and scope.
pub(crate) async fn start_or_resume(
    location: &BackupLocation,
    folders: &[BackupFolder],
    id: &str,
    scope: &str,
) -> Result<(BackupLease, Vec<PartitionCheckpoint>), Error> {
    let secret = format!("{:032x}", rand::random::<u128>());
    let interrupted = folders.iter().find_map(|folder| match folder {
        BackupFolder::Unfinished(lease) if lease.id == id && lease.source == scope => Some(lease),
        _ => None,
    });

    let Some(lease) = interrupted else {
        let now = wall_ms();
        let lease = BackupLease {
            name: new_backup_name(now),
            id: id.to_owned(),
            source: scope.to_owned(),
            started_at: now,
            secret,
            holder: this_process(),
        };
        lease.write(location).await?;
        return Ok((lease, Vec::new()));
    };

    ensure_not_running(location, lease).await?;
    tracing::info!(name = lease.name, "resuming an interrupted backup");

    // The new secret fences off tablets that still work for the interrupted process.
    let lease = BackupLease { secret, holder: this_process(), ..lease.clone() };
    lease.write(location).await?;
    let checkpoints = lease.checkpoints(location).await?;
    Ok((lease, checkpoints))
}
