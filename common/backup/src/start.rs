//! Starts a new backup, or resumes an interrupted one.

use stela_common::clock::wall_ms;

use crate::catalog::BackupFolder;
use crate::layout::new_backup_name;
use crate::lease::{BackupLease, PartitionCheckpoint, ensure_not_running, this_process};
use crate::location::{BackupLocation, Error};

/// Starts a backup, or resumes an interrupted one of the same cluster and scope.
pub(crate) async fn start_or_resume(
    location: &BackupLocation,
    all: &[BackupFolder],
    id: &str,
    of: &str,
) -> Result<(BackupLease, Vec<PartitionCheckpoint>), Error> {
    let secret = format!("{:032x}", rand::random::<u128>());
    let same = all.iter().find_map(|found| match found {
        BackupFolder::Unfinished(started) if started.id == id && started.source == of => {
            Some(started)
        }
        _ => None,
    });
    let Some(started) = same else {
        let now = wall_ms();
        let (id, of) = (id.to_owned(), of.to_owned());
        let started = BackupLease {
            name: new_backup_name(now),
            id,
            source: of,
            started_at: now,
            secret,
            holder: this_process(),
        };
        started.write(location).await?;
        return Ok((started, Vec::new()));
    };
    ensure_not_running(location, started).await?;
    tracing::info!(name = started.name, "resuming an interrupted backup");
    // The new secret fences off tablets that still work for the interrupted process.
    let started = BackupLease { secret, holder: this_process(), ..started.clone() };
    started.write(location).await?;
    let parts = started.checkpoints(location).await?;
    Ok((started, parts))
}
