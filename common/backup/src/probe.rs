//! Checks a backup location, so that a backup that reports success can also be restored.

use crate::catalog::BackupFolder;
use crate::layout::TOKEN_FILE;
use crate::lease::{BackupLease, PartitionCheckpoint};
use crate::location::{BackupLocation, Error};
use crate::manifest::Backup;
use crate::{chunk, start};

/// The maximum number of bytes that are read to check a new backup.
const READ_BACK_BYTES: u64 = 8 << 20;

/// Starts a backup as [`start::start_or_resume`] does, and returns the location to use for it. If the store rejects the
/// first upload, the upload is retried with a checksum, because a bucket with object lock requires one.
pub(crate) async fn begin(
    location: &BackupLocation,
    folders: &[BackupFolder],
    cluster_id: &str,
    scope: &str,
) -> Result<(BackupLocation, BackupLease, Vec<PartitionCheckpoint>), Error> {
    let rejection = match start::start_or_resume(location, folders, cluster_id, scope).await {
        Ok((lease, checkpoints)) => return Ok((location.clone(), lease, checkpoints)),
        Err(rejection @ Error::Location(_)) => rejection,
        Err(other) => return Err(other),
    };

    let Some(location) = location.with_checksums() else { return Err(rejection) };
    let (lease, checkpoints) = start::start_or_resume(&location, folders, cluster_id, scope)
        .await
        .map_err(|_| rejection)?;
    Ok((location, lease, checkpoints))
}

/// Fails if the store does not serve range requests, which a restore depends on. This runs before any rows are
/// uploaded.
pub(crate) async fn check_ranges(
    location: &BackupLocation,
    lease: &BackupLease,
) -> Result<(), Error> {
    let name = Backup::path(&lease.name, TOKEN_FILE);
    let content = location.read(&name).await?;
    let problem = match location.read_range(&name, 1..3).await {
        Ok(bytes) if content.get(1..3) == Some(&bytes[..]) => return Ok(()),
        Ok(_) => "it returned other bytes".to_owned(),
        // If a plain read fails too, the store is down or denies access.
        Err(Error::Location(reason)) => location.read(&name).await.map(|_| reason)?,
        Err(other) => return Err(other),
    };

    Err(Error::Location(format!(
        "{} does not serve range requests, so a backup there could not be restored; use another store or remove the proxy in front of it ({problem})",
        location.url()
    )))
}

/// Reads one of the files that the tablets wrote for this backup, the way a restore does. The largest file of at most
/// [`READ_BACK_BYTES`] is verified completely. If all files are larger, the end of one is read.
pub(crate) async fn read_back(location: &BackupLocation, backup: &Backup) -> Result<(), Error> {
    let folder = Backup::path(&backup.name, "");
    let written = || backup.chunks().filter(|chunk| chunk.path.starts_with(&folder));
    let small = written().filter(|chunk| chunk.bytes <= READ_BACK_BYTES);

    let result = match (small.max_by_key(|chunk| chunk.bytes), written().next()) {
        (Some(chunk), _) => chunk::read(location, chunk, |_| Ok(())).await,
        (None, Some(chunk)) => location
            .read_range(&chunk.path, chunk.bytes - READ_BACK_BYTES..chunk.bytes)
            .await
            .map(drop),
        (None, None) => Ok(()),
    };
    result.map_err(|e| {
        Error::Location(format!(
            "the backup cannot be read back, so it is not complete; retry with --full: {e}"
        ))
    })
}
