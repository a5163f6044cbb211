//! Reuses the runs that other partitions of a table have on this tablet, so that a run which a split has shared is
//! fetched and stored once.
//!
//! A link never has the name of a partial file, so nothing is written through it.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use stela_common::fs::{self, SyncReason};
use stela_engine::snapshot::manifest::ManifestRun;
use stela_engine::snapshot::{RunFile, files};
use stela_types::ids::PartitionKey;

use crate::node::Node;

/// Links a sibling's intact copy of a run into the incoming files of `key`. Returns false if it must be fetched.
pub(super) fn link(node: &Node, key: PartitionKey, run: ManifestRun) -> io::Result<bool> {
    let disk = node.files.disk();
    let dir = node.files.incoming_dir();
    let link_path = files::run_of_partition(&dir, key, run.id);
    if fs::exists(&link_path) {
        fs::remove(disk, &link_path)?;
    }

    let has_split =
        node.control().tables.get(&key.tid).is_some_and(|hosted| hosted.table.split.is_some());
    if !has_split {
        return Ok(false);
    }

    // An installation may move a run from the first path to the second meanwhile.
    let siblings = node.keys().into_iter().filter(|other| other.tid == key.tid && *other != key);
    let candidates = siblings.flat_map(|sibling| {
        let installed = files::run(&node.files.snapshots_of(sibling), run.id);
        [files::run_of_partition(&dir, sibling, run.id), installed]
    });

    let mut corrupt_inodes = BTreeSet::new();
    for path in candidates {
        let Ok(metadata) = path.metadata() else { continue };
        if metadata.len() != run.bytes || corrupt_inodes.contains(&metadata.ino()) {
            continue;
        }

        let verified =
            RunFile::open(disk, &path, run.id).and_then(|copy| copy.file().read_back(disk));
        if verified.is_err() {
            // A file that has only been moved gets another chance under its new name.
            corrupt_inodes.extend(fs::exists(&path).then_some(metadata.ino()));
            continue;
        }

        match disk.link(&path, &link_path) {
            Ok(()) => return disk.sync_dir(&dir, SyncReason::Replace).map(|()| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // The file system may lack hard links.
            Err(_) => break,
        }
    }
    Ok(false)
}
