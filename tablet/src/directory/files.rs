//! The files in a tablet's directory other than the log: identity, fences, table records and saved log tails.
//!
//! ```text
//! TABLET          identity: cluster, endpoint, directory uuid, format       replaced
//! fences          incarnations tried (R14), highest controller epoch (R20)  replaced, synced before use
//! tables/<tid>    a table and which of its partitions are here              replaced
//! scrub           the position of the scrub, from format level 5            replaced
//! ballast         space for these files on a full disk                      see `ballast`
//! incoming/       partial snapshots received from other tablets             see `rebuild`
//! lost+found/     saved rows; see `lost_found`                              deleted by operators only
//! set-aside/      used instead if `lost+found` belongs to the file system
//! snapshots/      see `stela_engine::snapshot::files`
//! log/            the segment log
//! ```
//!
//! Each JSON file contains a checksum of its content.
//!
//! Files are replaced atomically (write a temporary file, fsync, rename, fsync the directory), so a crash leaves either
//! the old or the new version.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use stela_common::fs::{self, Disk};
use stela_common::log::Position;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionId, PartitionKey, TableId};
use stela_types::level::Level;
use stela_types::schema::Table;

use super::ballast;
use super::lost_found::{Origin, SavedName, TailFile, TailFileName};
use super::scrub_pass::ScrubPass;

/// The owner of a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// The highest format level of anything in the directory ([`Level`]).
    pub format: u32,
    /// The cluster.
    pub cluster: String,
    /// The tablet's endpoint.
    pub endpoint: String,
    /// A random ID, generated when the directory was created, by which nameservers recognize it (R14).
    pub dir_uuid: String,
}

/// Durable state that must never move backwards, even after a crash.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Fences {
    /// The last incarnation known to be registered, those started since, and the current one (R14).
    pub starts: Vec<Incarnation>,
    /// The highest controller epoch seen in an order. Orders with a lower epoch are rejected (R20).
    pub controller: u64,
    /// The highest Raft index of an order (R20).
    pub decision: u64,
    /// Whether there was an unclean shutdown since the last registered incarnation (R14). A clean shutdown does not
    /// reset it: an incarnation that started after a power loss, failed to register and stopped cleanly proves nothing.
    pub unclean: bool,
    /// The end of the log at the first start after the last registered incarnation (R14). It is recorded because every
    /// start appends to the log. Zero if the last start has registered. Written from format level 3.
    #[serde(skip_serializing_if = "Position::is_start")]
    pub log_end: Position,
    /// Orders up to this index came from an earlier cluster and do not apply to the current one (O20). Written from
    /// format level 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub foreign: Option<u64>,
    /// The ID of the cluster that this directory belongs to. Written from format level 4.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster_id: String,
    /// Whether the cluster requires TLS. If so, the tablet uses TLS from startup and trusts no plaintext connection.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
}

impl Fences {
    /// Returns whether the decision at this Raft index came from an earlier cluster.
    pub(crate) fn is_foreign(&self, index: u64) -> bool {
        self.foreign.is_some_and(|last_foreign| index <= last_foreign)
    }
}

/// A table that has partitions on this tablet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostedTable {
    /// The table.
    pub table: Table,
    /// The table's partitions on this tablet.
    pub pids: BTreeSet<PartitionId>,
}

/// The files of one tablet's directory.
#[derive(Clone)]
pub struct Files {
    disk: Disk,
    dir: PathBuf,
    /// Held while the identity is read and written back.
    identity: Arc<Mutex<()>>,
    saved_runs: Arc<Mutex<()>>,
}

impl Files {
    /// Creates a handle for the existing directory `dir`.
    #[must_use]
    pub fn new(disk: Disk, dir: PathBuf) -> Self {
        Self { disk, dir, identity: Arc::default(), saved_runs: Arc::default() }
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

    /// Returns the disk that holds the directory.
    #[must_use]
    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Returns the directory for saved log tails. On a dedicated volume, the tablet may be unable to write to the file
    /// system's own `lost+found`, and uses `set-aside` instead.
    #[must_use]
    pub fn lost_and_found(&self) -> PathBuf {
        let fallback = self.dir.join("set-aside");
        if fs::exists(&fallback) { fallback } else { self.dir.join(fs::LOST_AND_FOUND) }
    }

    /// Returns a path that shows that the directory is used by something else, or `None` if a tablet can take it over.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn find_foreign_entry(&self) -> io::Result<Option<PathBuf>> {
        let paths = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            paths => paths?,
        };

        // The last three exist if a tablet was interrupted before it wrote its identity.
        let own_names = ["LOCK", fs::LOST_AND_FOUND, "set-aside", "tables", "TABLET.tmp"];
        let is_own = |path: &PathBuf| {
            path.file_name().is_some_and(|name| own_names.iter().any(|own| name == *own))
        };
        let table = fs::read_dir(self.dir.join("tables")).unwrap_or_default().into_iter().next();
        Ok(paths.into_iter().find(|path| !is_own(path)).or(table))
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

    /// Reads the directory's identity. Returns `None` if it has none yet.
    ///
    /// # Errors
    /// The file cannot be read, or is not a tablet's.
    pub fn identity(&self) -> io::Result<Option<Identity>> {
        self.load(&self.dir.join("TABLET"))
    }

    /// Writes the identity of a new directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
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
    /// Fails on an I/O error, or if the directory has no identity.
    pub fn raise(&self, level: Level) -> io::Result<()> {
        self.change_identity(|identity| identity.format = identity.format.max(level.0))
    }

    /// Records the tablet's new endpoint.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the directory has no identity.
    pub fn set_endpoint(&self, endpoint: &str) -> io::Result<()> {
        self.change_identity(|identity| endpoint.clone_into(&mut identity.endpoint))
    }

    fn change_identity(&self, change: impl FnOnce(&mut Identity)) -> io::Result<()> {
        let _lock = self.identity.lock();
        let stored = self.identity()?.ok_or(io::ErrorKind::NotFound)?;
        let mut identity = stored.clone();
        change(&mut identity);

        if identity == stored {
            return Ok(());
        }
        self.store(&self.dir.join("TABLET"), &identity)
    }

    /// Reads the fences, or returns the default if none have been stored.
    ///
    /// # Errors
    /// The file cannot be read, or is not a tablet's.
    pub fn fences(&self) -> io::Result<Fences> {
        Ok(self.load(&self.dir.join("fences"))?.unwrap_or_default())
    }

    /// Makes the fences durable.
    ///
    /// # Errors
    /// Fails on an I/O error, in which case the new fences must not take effect.
    pub fn set_fences(&self, fences: &Fences) -> io::Result<()> {
        self.store(&self.dir.join("fences"), fences)
    }

    /// Reads the saved pass of the scrub, if there is one.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is corrupt.
    pub(crate) fn scrub_pass(&self) -> io::Result<Option<ScrubPass>> {
        self.load(&self.dir.join("scrub"))
    }

    /// Saves the pass of the scrub.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn set_scrub_pass(&self, pass: &ScrubPass) -> io::Result<()> {
        // This file is dispensable, so it must not use up the ballast.
        fs::replace(&self.disk, self.dir.join("scrub"), encode(pass)?)
    }

    /// Reads the records of all tables that have partitions on this tablet.
    ///
    /// # Errors
    /// The directory or a file cannot be read.
    pub fn tables(&self) -> io::Result<BTreeMap<TableId, HostedTable>> {
        let mut tables = BTreeMap::new();
        for path in fs::read_dir(self.dir.join("tables"))? {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let Ok(tid) = name.parse() else { continue };
            if let Some(hosted) = self.load::<HostedTable>(&path)? {
                tables.insert(TableId(tid), hosted);
            }
        }
        Ok(tables)
    }

    /// Durably stores a table's definition and its local partitions.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_table(&self, hosted: &HostedTable) -> io::Result<()> {
        self.store(&self.dir.join("tables").join(hosted.table.tid.to_string()), hosted)
    }

    /// Removes the file of a dropped table.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_table(&self, tid: TableId) -> io::Result<()> {
        match fs::remove(&self.disk, self.dir.join("tables").join(tid.to_string())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    /// Removes the copy of the memtables that versions up to 0.4 write at a clean shutdown. The log has the same rows.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_index_checkpoint(&self) -> io::Result<()> {
        let path = self.dir.join("index.checkpoint");
        if fs::exists(&path) { self.disk.remove_file(&path) } else { Ok(()) }
    }

    /// Saves a log tail that is about to be truncated (R4). The file is synced before this returns, and never
    /// overwrites a different tail.
    ///
    /// # Errors
    /// Fails on an I/O error, in which case the tail must not be truncated.
    pub fn save_tail(
        &self,
        key: PartitionKey,
        epoch: Epoch,
        from: Offset,
        to: Offset,
        raw: &[u8],
        origin: Option<&Origin>,
    ) -> io::Result<PathBuf> {
        let dir = self.lost_and_found();
        fs::create_dir_all(&self.disk, &dir)?;

        // An interrupted attempt may already have saved identical content.
        let is_usable = |name: &TailFileName| match fs::read(dir.join(name.to_string())) {
            Ok(content) => content == raw,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let name = (0..u32::MAX)
            .map(|suffix| TailFileName { key, epoch, first: from, last: to, suffix })
            .find(is_usable)
            .ok_or_else(|| io::Error::other("lost+found has too many files of this name"))?;

        if let Some(origin) = origin {
            self.set_origin(&SavedName::Tail(name), origin)?;
        }
        let path = dir.join(name.to_string());
        fs::replace(&self.disk, &path, raw)?;
        Ok(path)
    }

    /// Returns the path of a file in `lost+found`.
    pub(crate) fn saved_path(&self, name: &SavedName) -> PathBuf {
        self.lost_and_found().join(name.to_string())
    }

    fn origin_path(&self, name: &SavedName) -> PathBuf {
        self.lost_and_found().join(format!("{name}.origin"))
    }

    /// Reads the origin of a saved file, if it has one.
    pub(crate) fn origin(&self, name: &SavedName) -> io::Result<Option<Origin>> {
        self.load(&self.origin_path(name))
    }

    /// Durably stores the origin of a file that is about to be saved.
    pub(crate) fn set_origin(&self, name: &SavedName, origin: &Origin) -> io::Result<()> {
        self.store(&self.origin_path(name), origin)
    }

    /// Locks the runs in `lost+found`. They are saved before their manifest, and must not be taken for unused
    /// meanwhile.
    pub(crate) fn lock_saved_runs(&self) -> MutexGuard<'_, ()> {
        self.saved_runs.lock()
    }

    /// Durably deletes one saved file, and its origin.
    pub(crate) fn remove_saved(&self, name: &SavedName) -> io::Result<()> {
        fs::remove(&self.disk, self.saved_path(name))?;
        let origin = self.origin_path(name);
        if fs::exists(&origin) { self.disk.remove_file(&origin) } else { Ok(()) }
    }

    /// Lists all saved tails, snapshots and runs.
    pub(crate) fn saved_names(&self) -> io::Result<BTreeSet<SavedName>> {
        let paths = match fs::read_dir(self.lost_and_found()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            paths => paths?,
        };
        let name = |path: PathBuf| SavedName::parse(path.file_name()?.to_str()?);
        Ok(paths.into_iter().filter_map(name).collect())
    }

    /// Lists the saved log tails, sorted by name.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn tails(&self) -> io::Result<Vec<TailFileName>> {
        let tail = |name| if let SavedName::Tail(tail) = name { Some(tail) } else { None };
        Ok(self.saved_names()?.into_iter().filter_map(tail).collect())
    }

    /// Opens a saved log tail.
    ///
    /// # Errors
    /// Fails if the file does not exist or cannot be read.
    pub fn tail(&self, name: TailFileName) -> io::Result<TailFile> {
        TailFile::open(&self.disk, &self.lost_and_found(), name)
    }

    /// Reads and verifies a JSON file. Returns `None` if it does not exist.
    fn load<T: for<'a> Deserialize<'a>>(&self, path: &Path) -> io::Result<Option<T>> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())));
            }
        };

        parse(&bytes).map(Some).map_err(|reason| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} is corrupt: {reason}", path.display()),
            )
        })
    }

    /// Atomically replaces a JSON file, with space from the ballast if the disk is full.
    fn store(&self, path: &Path, value: &impl Serialize) -> io::Result<()> {
        let bytes = encode(value)?;
        ballast::retry_if_full(&self.dir, bytes.len(), || fs::replace(&self.disk, path, &bytes))
    }
}

/// Returns the content of a JSON file, with its checksum.
fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut object = serde_json::to_value(value).map_err(io::Error::other)?;
    let checksum = checksum(&object).map_err(io::Error::other)?;
    if let Some(fields) = object.as_object_mut() {
        fields.insert(CHECKSUM_FIELD.into(), checksum.into());
    }
    serde_json::to_vec_pretty(&object).map_err(io::Error::other)
}

/// The JSON field that holds the checksum of all other fields.
const CHECKSUM_FIELD: &str = "crc32c";

fn checksum(object: &serde_json::Value) -> serde_json::Result<String> {
    Ok(format!("{:08x}", crc32c::crc32c(&serde_json::to_vec(object)?)))
}

/// The reason why a checksummed JSON file is corrupt.
#[derive(Debug, thiserror::Error)]
enum ParseError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("it has no checksum")]
    MissingChecksum,
    #[error("checksum mismatch")]
    ChecksumMismatch,
}

/// Parses a file and verifies its checksum: JSON alone would not detect a changed digit.
fn parse<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<T, ParseError> {
    let mut object: serde_json::Value = serde_json::from_slice(bytes)?;
    let stored = object.as_object_mut().and_then(|fields| fields.remove(CHECKSUM_FIELD));
    let stored = stored.ok_or(ParseError::MissingChecksum)?;
    if stored.as_str() != Some(&checksum(&object)?) {
        return Err(ParseError::ChecksumMismatch);
    }
    Ok(serde_json::from_value(object)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test from drill `write-stalls`: two streams raised the format level concurrently, and one of them
    /// was closed.
    #[test]
    fn concurrent_identity_changes_all_succeed() {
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
                        files.set_endpoint(&format!("a:{n}")).unwrap();
                    }
                });
            }
        });

        let stored = files.identity().unwrap().unwrap();
        assert_eq!((stored.format, stored.dir_uuid.as_str()), (10, "u"));
        assert_ne!(stored.endpoint, "a:0");
    }

    fn fences() -> Fences {
        let starts = vec![Incarnation(7), Incarnation(u64::MAX)];
        Fences { starts, controller: 12, decision: 345, ..Fences::default() }
    }

    /// Regression test from drill `disk-corruption`, seed 2: the tablet started with fences in which a bit was flipped.
    #[test]
    fn d13_every_bit_flip_in_fences_is_detected() {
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
            assert!(read.as_ref().is_err_and(|e| e.contains("corrupt")), "bit {bit}: {read:?}");
        }

        fs::write(&path, serde_json::to_vec(&fences()).unwrap()).unwrap();
        assert!(files.fences().unwrap_err().to_string().contains("no checksum"));
    }
}
