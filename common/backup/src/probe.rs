//! Checks a backup location, so that a backup that reports success can also be restored.

use crate::begun::{Begun, Part};
use crate::keep::BackupFolder;
use crate::layout::TOKEN;
use crate::manifest::Backup;
use crate::place::{Error, Place};
use crate::{piece, start};

/// The maximum number of bytes that are read to check a new backup.
const READ_BACK_BYTES: u64 = 8 << 20;

/// Starts a backup as [`start::begin`] does, and returns the location to use for it. If the store rejects the first
/// upload, the upload is retried with a checksum, because a bucket with object lock requires one.
pub(crate) async fn begin(
    place: &Place,
    all: &[BackupFolder],
    cluster_id: &str,
    scope: &str,
) -> Result<(Place, Begun, Vec<Part>), Error> {
    let rejection = match start::begin(place, all, cluster_id, scope).await {
        Ok((begun, parts)) => return Ok((place.clone(), begun, parts)),
        Err(rejection @ Error::Place(_)) => rejection,
        Err(other) => return Err(other),
    };
    let Some(place) = place.with_checksums() else { return Err(rejection) };
    let (begun, parts) =
        start::begin(&place, all, cluster_id, scope).await.map_err(|_| rejection)?;
    Ok((place, begun, parts))
}

/// Fails if the store does not serve range requests, which a restore depends on. This runs before any rows are uploaded.
pub(crate) async fn check_ranges(place: &Place, lease: &Begun) -> Result<(), Error> {
    let name = Backup::path(&lease.name, TOKEN);
    let content = place.read(&name).await?;
    let problem = match place.range(&name, 1..3).await {
        Ok(bytes) if content.get(1..3) == Some(&bytes[..]) => return Ok(()),
        Ok(_) => "it returned other bytes".to_owned(),
        // If a plain read fails too, the store is down or denies access.
        Err(Error::Place(reason)) => place.read(&name).await.map(|_| reason)?,
        Err(other) => return Err(other),
    };
    Err(Error::Place(format!(
        "{} does not serve range requests, so a backup there could not be restored; use another store or remove the proxy in front of it ({problem})",
        place.url()
    )))
}

/// Reads one of the files that the tablets wrote for this backup, the way a restore does. The largest file of at most
/// [`READ_BACK_BYTES`] is verified completely. If all files are larger, the end of one is read.
pub(crate) async fn read_back(place: &Place, backup: &Backup) -> Result<(), Error> {
    let folder = Backup::path(&backup.name, "");
    let written = || backup.pieces().filter(|piece| piece.path.starts_with(&folder));
    let small = written().filter(|piece| piece.bytes <= READ_BACK_BYTES);
    let result = match (small.max_by_key(|piece| piece.bytes), written().next()) {
        (Some(piece), _) => piece::read(place, piece, |_| Ok(())).await,
        (None, Some(piece)) => {
            place.range(&piece.path, piece.bytes - READ_BACK_BYTES..piece.bytes).await.map(drop)
        }
        (None, None) => Ok(()),
    };
    result.map_err(|e| {
        Error::Place(format!(
            "the backup cannot be read back, so it is not complete; retry with --full: {e}"
        ))
    })
}
