//! Checks a backup location, so that a backup that reports success can also be restored.

use crate::begun::{self, Begun, Part};
use crate::keep::BackupFolder;
use crate::place::{Error, Place};

/// Begins a backup as [`begun::begin`] does, and returns the location to use for it. If the store rejects the first upload,
/// the upload is retried with a checksum, because a bucket with object lock requires one.
pub(crate) async fn begin(
    place: &Place,
    all: &[BackupFolder],
    cluster_id: &str,
    scope: &str,
) -> Result<(Place, Begun, Vec<Part>), Error> {
    let rejection = match begun::begin(place, all, cluster_id, scope).await {
        Ok((begun, parts)) => return Ok((place.clone(), begun, parts)),
        Err(rejection @ Error::Place(_)) => rejection,
        Err(other) => return Err(other),
    };
    let Some(place) = place.with_checksums() else { return Err(rejection) };
    let (begun, parts) =
        begun::begin(&place, all, cluster_id, scope).await.map_err(|_| rejection)?;
    Ok((place, begun, parts))
}
