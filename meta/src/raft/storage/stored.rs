//! Opens a nameserver's storage in dependency order: the snapshot, then the log, then the state machine.

use std::any::Any;
use std::io;
use std::path::Path;
use std::sync::Arc;

use stela_common::fs::Disk;

use super::log::LogStore;
use super::machine::Machine;
use super::snapshot::{self, Snapshots};
use crate::error::StartError;
use crate::identity::IdentityStore;

/// The directory of the log.
pub const LOG: &str = "log";

/// Opens the storage in `dir`, whose identity is `owner`. `on_fatal` is called if a sync fails. `keep` is held for as
/// long as anything can write there.
///
/// # Errors
/// Fails if the directory cannot be opened, has a newer format, or is corrupt; see [`StartError`].
pub fn open(
    disk: Disk,
    dir: &Path,
    segment_bytes: u64,
    owner: IdentityStore,
    keep: Arc<dyn Any + Send + Sync>,
    on_fatal: impl Fn(io::Error) + Send + Sync + 'static,
) -> Result<(LogStore, Machine), StartError> {
    snapshot::check_snapshot_format(dir)?;
    let snapshots = Snapshots::open(disk.clone(), dir)?;
    let covered = snapshots.0.covered();
    let log = LogStore::open(disk, &dir.join(LOG), segment_bytes, covered, keep.clone(), on_fatal)?;
    let machine = Machine::open(dir, snapshots, &log, owner, keep)?;
    Ok((log, machine))
}
