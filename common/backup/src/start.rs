//! Starts a new backup, or resumes an interrupted one.

use stela_common::clock::wall_ms;

use crate::catalog::BackupFolder;
use crate::layout::new_backup_name;
use crate::lease::{BackupLease, PartitionCheckpoint, ensure_not_running, this_process};
use crate::location::{BackupLocation, Error};

/// Starts a backup, or resumes an interrupted one of the same cluster and scope.
pub(crate) async fn start_or_resume(
    place: &BackupLocation,
    all: &[BackupFolder],
    id: &str,
    of: &str,
) -> Result<(BackupLease, Vec<PartitionCheckpoint>), Error> {
    let secret = format!("{:032x}", rand::random::<u128>());
    let same = all.iter().find_map(|found| match found {
        BackupFolder::Unfinished(begun) if begun.id == id && begun.of == of => Some(begun),
        _ => None,
    });
    let Some(begun) = same else {
        let now = wall_ms();
        let (id, of) = (id.to_owned(), of.to_owned());
        let begun = BackupLease {
            name: new_backup_name(now),
            id,
            of,
            begun: now,
            secret,
            by: this_process(),
        };
        begun.write(place).await?;
        return Ok((begun, Vec::new()));
    };
    ensure_not_running(place, begun).await?;
    tracing::info!(name = begun.name, "resuming an interrupted backup");
    // The new secret fences off tablets that still work for the interrupted process.
    let begun = BackupLease { secret, by: this_process(), ..begun.clone() };
    begun.write(place).await?;
    let parts = begun.checkpoints(place).await?;
    Ok((begun, parts))
}
