//! The files in a tablet's directory besides its log: identity, fences, tables, and log tails that were set aside.
//!
//! ```text
//! TABLET          identity: cluster, endpoint, directory uuid, format       replaced
//! fences          incarnations tried (R14), highest controller epoch (R20)  replaced, synced before it counts
//! tables/<tid>    a table and which of its partitions are here              replaced
//! incoming/       parts of snapshots that arrive from other tablets         see `rebuild`
//! lost+found/     log tails: see [`lost`](crate::lost)                      deleted by operators only
//! set-aside/      in place of it, if `lost+found` is the file system's own
//! snapshots/      see [`files`](crate::snapshot::files)
//! log/            the segment log
//! index.checkpoint  see [`checkpoint`](crate::store::checkpoint)
//! ```
//!
//! Each JSON file contains a checksum of its content.
//!
//! After a crash each file is either the old or the new one: it is replaced as a whole (write a temporary file, fsync,
//! rename, fsync the directory).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use stela_common::fs::{self, Disk};
use stela_common::log::Position;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionId, PartitionKey, TableId};
use stela_types::level::Level;
use stela_types::schema::Table;

use crate::lost::{Name, Tail};

/// The owner of a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// The highest format level of anything in the directory ([`Level`]).
    pub format: u32,
    /// The cluster.
    pub cluster: String,
    /// The tablet's endpoint.
    pub endpoint: String,
    /// Drawn when the directory was made (R14).
    pub dir_uuid: String,
}

/// What must never go back, also after a crash.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Fences {
    /// The last incarnation known to be registered, those tried since, and this process's own (R14).
    pub starts: Vec<Incarnation>,
    /// The highest controller epoch that gave an order (R20).
    pub controller: u64,
    /// The highest Raft index of an order (R20).
    pub decision: u64,
    /// Whether the process has been stopped uncleanly since the last registered run (R14). One clean stop does not
    /// reset it: a run that started after a power cut, could not register and was stopped cleanly proves nothing.
    pub unclean: bool,
    /// Where the log ended at the first start since the last registered run (R14): each start adds to it. From level 3
    /// on; 0: the last start has registered.
    #[serde(skip_serializing_if = "Position::is_start")]
    pub log_end: Position,
    /// Orders up to this index are of an earlier cluster, and say nothing about the present one (O20). From level 3 on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub foreign: Option<u64>,
    /// The ID of the cluster that this directory belongs to. From level 4 on.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster_id: String,
    /// Connections have to be encrypted. Then this tablet begins with those, and trusts no others.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
}

/// A table that has partitions on this tablet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Held {
    /// The table.
    pub table: Table,
    /// Its partitions here.
    pub pids: BTreeSet<PartitionId>,
}

/// The files of one tablet's directory.
#[derive(Clone)]
pub struct Files {
    disk: Disk,
    dir: PathBuf,
    /// Held while the identity is read and written back.
    identity: Arc<Mutex<()>>,
}

impl Files {
    /// The files in `dir`, which exists.
    #[must_use]
    pub fn new(disk: Disk, dir: PathBuf) -> Self {
        Self { disk, dir, identity: Arc::default() }
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The directory for snapshots that arrive from other tablets.
    #[must_use]
    pub fn incoming_dir(&self) -> PathBuf {
        self.dir.join("incoming")
    }

    /// The directory of the log.
    #[must_use]
    pub fn log_dir(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The disk under it.
    #[must_use]
    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    /// The directory for log tails that were set aside. On a volume of its own, a tablet may not be able to write the
    /// file system's `lost+found`.
    #[must_use]
    pub fn lost_and_found(&self) -> PathBuf {
        let other = self.dir.join("set-aside");
        if fs::exists(&other) { other } else { self.dir.join(fs::LOST_AND_FOUND) }
    }

    /// A file or directory that shows that the directory is in use by others. `None`: a tablet can have it.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn foreign(&self) -> io::Result<Option<PathBuf>> {
        let found = match fs::read_dir(&self.dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found?,
        };
        // The last three are there if a tablet was interrupted before it had written its identity.
        let ours = ["LOCK", fs::LOST_AND_FOUND, "set-aside", "tables", "TABLET.tmp"];
        let known = |path: &PathBuf| path.file_name().is_some_and(|n| ours.iter().any(|o| n == *o));
        let table = fs::read_dir(self.dir.join("tables")).unwrap_or_default().into_iter().next();
        Ok(found.into_iter().find(|path| !known(path)).or(table))
    }

    /// The directory of all snapshots.
    #[must_use]
    pub fn snapshots(&self) -> PathBuf {
        self.dir.join("snapshots")
    }

    /// The directory of one partition's snapshots.
    #[must_use]
    pub fn snapshots_of(&self, key: PartitionKey) -> PathBuf {
        self.snapshots().join(key.to_string())
    }

    /// The directory's identity; `None`: it has none yet.
    ///
    /// # Errors
    /// The file cannot be read, or is not a tablet's.
    pub fn identity(&self) -> io::Result<Option<Identity>> {
        self.load(&self.dir.join("TABLET"))
    }

    /// Writes the identity of a new directory.
    ///
    /// # Errors
    /// The disk refused.
    pub fn create(&self, identity: &Identity) -> io::Result<()> {
        if fs::exists(self.dir.join(fs::LOST_AND_FOUND)) {
            fs::create_dir_all(&self.disk, self.dir.join("set-aside"))?;
        }
        fs::create_dir_all(&self.disk, self.lost_and_found())?;
        fs::create_dir_all(&self.disk, self.dir.join("tables"))?;
        self.store(&self.dir.join("TABLET"), identity)
    }

    /// Marks the directory with a format level, before anything of that level is written.
    ///
    /// # Errors
    /// The disk refused, or it is no tablet's directory.
    pub fn raise(&self, level: Level) -> io::Result<()> {
        self.change_identity(|identity| identity.format = identity.format.max(level.0))
    }

    /// Records where this tablet answers from now on.
    ///
    /// # Errors
    /// The disk refused, or it is no tablet's directory.
    pub fn move_to(&self, endpoint: &str) -> io::Result<()> {
        self.change_identity(|identity| endpoint.clone_into(&mut identity.endpoint))
    }

    fn change_identity(&self, change: impl FnOnce(&mut Identity)) -> io::Result<()> {
        let _alone = self.identity.lock();
        let before = self.identity()?.ok_or(io::ErrorKind::NotFound)?;
        let mut identity = before.clone();
        change(&mut identity);
        if identity == before {
            return Ok(());
        }
        self.store(&self.dir.join("TABLET"), &identity)
    }

    /// The fences; the default if none were stored yet.
    ///
    /// # Errors
    /// The file cannot be read, or is not a tablet's.
    pub fn fences(&self) -> io::Result<Fences> {
        Ok(self.load(&self.dir.join("fences"))?.unwrap_or_default())
    }

    /// Makes the fences durable.
    ///
    /// # Errors
    /// The disk refused: the fence does not take effect.
    pub fn set_fences(&self, fences: &Fences) -> io::Result<()> {
        self.store(&self.dir.join("fences"), fences)
    }

    /// The tables that have partitions here.
    ///
    /// # Errors
    /// The directory or a file cannot be read.
    pub fn tables(&self) -> io::Result<BTreeMap<TableId, Held>> {
        let mut tables = BTreeMap::new();
        for path in fs::read_dir(self.dir.join("tables"))? {
            let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
            let Ok(tid) = name.parse() else { continue };
            if let Some(held) = self.load::<Held>(&path)? {
                tables.insert(TableId(tid), held);
            }
        }
        Ok(tables)
    }

    /// Stores durably which partitions of a table are here.
    ///
    /// # Errors
    /// The disk refused.
    pub fn set_table(&self, held: &Held) -> io::Result<()> {
        self.store(&self.dir.join("tables").join(held.table.tid.to_string()), held)
    }

    /// Removes the file of a dropped table.
    ///
    /// # Errors
    /// The disk refused.
    pub fn remove_table(&self, tid: TableId) -> io::Result<()> {
        match fs::remove(&self.disk, self.dir.join("tables").join(tid.to_string())) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    /// Saves a log tail that is about to be cut (R4). It is synced when this returns, and never overwrites another
    /// one.
    ///
    /// # Errors
    /// The disk refused: the tail must not be cut.
    pub fn save_tail(
        &self,
        key: PartitionKey,
        epoch: Epoch,
        from: Offset,
        to: Offset,
        raw: &[u8],
    ) -> io::Result<PathBuf> {
        let dir = self.lost_and_found();
        fs::create_dir_all(&self.disk, &dir)?;
        // An attempt that was interrupted may have saved the same.
        let free = |name: &Name| match fs::read(dir.join(name.to_string())) {
            Ok(there) => there == raw,
            Err(e) => e.kind() == io::ErrorKind::NotFound,
        };
        let name = (0..u32::MAX)
            .map(|again| Name { key, epoch, first: from, last: to, again })
            .find(free)
            .ok_or_else(|| io::Error::other("lost+found has too many files of this name"))?;
        let path = dir.join(name.to_string());
        fs::replace(&self.disk, &path, raw)?;
        Ok(path)
    }

    /// Deletes a log tail that was set aside.
    ///
    /// # Errors
    /// It is not there, or the disk refuses.
    pub fn remove_tail(&self, name: Name) -> io::Result<()> {
        self.disk.remove_file(&self.lost_and_found().join(name.to_string()))
    }

    /// The names of the log tails that were set aside.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn tails(&self) -> io::Result<Vec<Name>> {
        let paths = match fs::read_dir(self.lost_and_found()) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            paths => paths?,
        };
        let name = |path: PathBuf| Name::parse(path.file_name()?.to_str()?);
        let mut names: Vec<Name> = paths.into_iter().filter_map(name).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Opens a log tail that was set aside.
    ///
    /// # Errors
    /// It is not there, or cannot be read.
    pub fn tail(&self, name: Name) -> io::Result<Tail> {
        Tail::open(&self.disk, &self.lost_and_found(), name)
    }

    fn load<T: for<'a> Deserialize<'a>>(&self, path: &Path) -> io::Result<Option<T>> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(io::Error::new(e.kind(), format!("{}: {e}", path.display()))),
        };
        parse(&bytes).map(Some).map_err(|why| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} is damaged: {why}", path.display()),
            )
        })
    }

    fn store(&self, path: &Path, value: &impl Serialize) -> io::Result<()> {
        let mut object = serde_json::to_value(value).map_err(io::Error::other)?;
        let sum = sum(&object).map_err(io::Error::other)?;
        if let Some(fields) = object.as_object_mut() {
            fields.insert(SUM.into(), sum.into());
        }
        let bytes = serde_json::to_vec_pretty(&object).map_err(io::Error::other)?;
        fs::replace(&self.disk, path, &bytes)
    }
}

/// The field of each file that holds the checksum of the others.
const SUM: &str = "crc32c";

fn sum(object: &serde_json::Value) -> serde_json::Result<String> {
    Ok(format!("{:08x}", crc32c::crc32c(&serde_json::to_vec(object)?)))
}

/// The reason why a checksummed JSON file is corrupt.
#[derive(Debug, thiserror::Error)]
enum ParseError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("it has no checksum")]
    MissingChecksum,
    #[error("its checksum is not that of its content")]
    ChecksumMismatch,
}

/// Parses a file and verifies its checksum: JSON alone would not detect a changed digit.
fn parse<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<T, ParseError> {
    let mut object: serde_json::Value = serde_json::from_slice(bytes)?;
    let stored = object.as_object_mut().and_then(|fields| fields.remove(SUM));
    let stored = stored.ok_or(ParseError::MissingChecksum)?;
    if stored.as_str() != Some(&sum(&object)?) {
        return Err(ParseError::ChecksumMismatch);
    }
    Ok(serde_json::from_value(object)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Found by drill `stall`: two streams brought a new level at the same moment, and one of them was closed.
    #[test]
    fn two_that_change_the_identity_at_once_both_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new(Disk::real(), dir.path().to_owned());
        let identity = Identity {
            format: 1,
            cluster: "c".into(),
            endpoint: "a:0".into(),
            dir_uuid: "u".into(),
        };
        files.create(&identity).unwrap();
        std::thread::scope(|scope| {
            for n in 1..=8 {
                let files = &files;
                scope.spawn(move || {
                    for _ in 0..20 {
                        files.raise(Level(2 + n)).unwrap();
                        files.move_to(&format!("a:{n}")).unwrap();
                    }
                });
            }
        });
        let found = files.identity().unwrap().unwrap();
        assert_eq!((found.format, found.dir_uuid.as_str()), (10, "u"));
        assert_ne!(found.endpoint, "a:0");
    }

    fn fences() -> Fences {
        let starts = vec![Incarnation(7), Incarnation(u64::MAX)];
        Fences { starts, controller: 12, decision: 345, ..Fences::default() }
    }

    /// Found by drill `disk-corruption`, seed 2: a bit of the fences was flipped, and the tablet started with what they said then.
    #[test]
    fn d13_no_flipped_bit_makes_other_fences() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new(Disk::real(), dir.path().to_owned());
        files.set_fences(&fences()).unwrap();
        assert_eq!(files.fences().unwrap(), fences());
        let path = dir.path().join("fences");
        let good = fs::read(&path).unwrap();
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &bad).unwrap();
            let read = files.fences().map_err(|e| e.to_string());
            assert!(read.as_ref().is_err_and(|e| e.contains("damaged")), "bit {bit}: {read:?}");
        }
        fs::write(&path, serde_json::to_vec(&fences()).unwrap()).unwrap();
        assert!(files.fences().unwrap_err().to_string().contains("no checksum"));
    }
}
