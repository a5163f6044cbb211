//! Lists and removes the files in `lost+found`.
//!
//! **Invariant**: every run is reachable, either through a snapshot that lists it or under its own name. A run is never
//! removed while a snapshot lists it.

use std::collections::BTreeSet;
use std::io;

use stela_common::fs;
use stela_engine::snapshot::SnapshotFile;
use stela_types::ids::PartitionKey;

use super::SavedName;
use crate::directory::files::Files;

/// Lists the tails and snapshots of the selected partitions, and the runs that no readable snapshot lists.
pub(crate) fn list(
    files: &Files,
    is_selected: impl Fn(PartitionKey) -> bool,
) -> io::Result<BTreeSet<SavedName>> {
    let mut names = {
        let _lock = files.lock_saved_runs();
        files.saved_names()?
    };
    names.retain(|name| is_selected(name.key()));

    // Opening a full snapshot reads all of it, which is unnecessary in a partition without runs.
    let with_runs: BTreeSet<_> =
        names.iter().filter(|name| is_run(name)).map(SavedName::key).collect();
    let candidates = names.iter().filter(|name| with_runs.contains(&name.key()));
    let listed = candidates.flat_map(|name| runs_of(files, name).unwrap_or_default()).collect();
    Ok(&names - &listed)
}

/// Counts the files without opening any. A run counts only if its partition has no saved snapshot.
pub(crate) fn count(files: &Files) -> io::Result<usize> {
    let names = files.saved_names()?;
    let snapshots = names.iter().filter(|name| matches!(name, SavedName::Snapshot(..)));
    let with_snapshot: BTreeSet<_> = snapshots.map(SavedName::key).collect();
    Ok(names.iter().filter(|name| !is_run(name) || !with_snapshot.contains(&name.key())).count())
}

/// Removes a file. A snapshot is removed with the runs that no other snapshot may need.
pub(crate) fn remove(files: &Files, name: &SavedName) -> io::Result<()> {
    let mut unused_runs = runs_of(files, name).unwrap_or_default();
    if unused_runs.is_empty() && !is_run(name) {
        return files.remove_saved(name);
    }

    let _lock = files.lock_saved_runs();
    let names = files.saved_names()?;
    for other in names.iter().filter(|other| other.key() == name.key() && *other != name) {
        match runs_of(files, other) {
            Ok(runs) if runs.contains(name) => {
                return Err(io::Error::other(format!(
                    "it is part of {other}: remove that instead"
                )));
            }
            Ok(runs) => unused_runs.retain(|run| !runs.contains(run)),
            // An unreadable manifest may list any run, so the runs stay and are listed on their own.
            Err(_) => unused_runs.clear(),
        }
    }

    // In this order, a crash cannot leave a manifest without its runs.
    files.remove_saved(name)?;
    unused_runs.retain(|run| fs::exists(files.saved_path(run)));
    for run in &unused_runs {
        files.remove_saved(run)?;
    }
    Ok(())
}

fn is_run(name: &SavedName) -> bool {
    matches!(name, SavedName::Run(..))
}

/// Returns the runs that a file lists. Only a manifest has any.
fn runs_of(files: &Files, name: &SavedName) -> io::Result<BTreeSet<SavedName>> {
    let SavedName::Snapshot(key, _) = name else { return Ok(BTreeSet::new()) };
    let snapshot = SnapshotFile::open(files.disk(), &files.saved_path(name))?;
    let runs = snapshot.header().manifest.iter().flat_map(|manifest| manifest.runs());
    Ok(runs.map(|run| SavedName::Run(*key, run.id)).collect())
}
