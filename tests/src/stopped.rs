//! Opens the data directory of a stopped nameserver.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use stela_common::fs::Disk;
use stela_meta::RaftConfig;
use stela_meta::identity::{Identity, IdentityStore};
use stela_meta::raft::storage::log::LogStore;
use stela_meta::raft::storage::machine::Machine;
use stela_meta::raft::storage::stored;

/// Opens the Raft log and the state machine, as the nameserver does at startup.
///
/// # Errors
/// Fails if a nameserver could not start from this directory.
pub fn open(dir: &Path) -> Result<(LogStore, Machine)> {
    let identity = Identity::read(dir)?;
    let identity = identity
        .with_context(|| format!("{} is not a nameserver's data directory", dir.display()))?;
    let owner = IdentityStore::new(Disk::real(), dir.to_owned(), identity);
    let segment = RaftConfig::default().segment_bytes;
    Ok(stored::open(Disk::real(), dir, segment, owner, Arc::new(()), |_| {})?)
}
