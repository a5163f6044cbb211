//! The Raft snapshot: a single file, `snapshot`, that holds the entire state at one entry.
//!
//! ```text
//! "STELASNP" | format u32 | length of meta u32 | length of body u64 | crc32c over meta and body u32
//!            | crc32c of these u32
//! meta: raft.proto SnapshotMeta | body: the state, msgpack by field names
//! ```
//!
//! **Invariants**
//! * The file is replaced atomically and is durable before openraft learns of it. It is read back and verified before
//!   any entries that it covers are deleted (R28).
//! * An older snapshot that finishes late does not replace a newer one.
//! * The last covered entry is published once the snapshot is on disk ([`Covered`]). The log purges nothing before
//!   then.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;
use prost::Message as _;
use stela_common::failpoint;
use stela_common::fs::{self, Disk, SyncReason};
use stela_proto::raft as pb;
use tokio::sync::watch;

use crate::error::StartError;
use crate::raft::codec;
use crate::raft::error::ReadError;
use crate::raft::types::{Image, LogId, SnapshotMeta};

const MAGIC: &[u8; 8] = b"STELASNP";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 8 + 4 + 4 + 8 + 4 + 4;
/// The name of the snapshot file.
const FILE: &str = "snapshot";

/// A watch of the last entry that the snapshot on disk covers. It closes once no further snapshot can be stored.
pub type Covered = watch::Receiver<Option<LogId>>;

/// The snapshot store of a directory. Clones share it.
#[derive(Clone)]
pub struct Snapshots {
    disk: Disk,
    path: Arc<PathBuf>,
    current: Arc<Mutex<Option<SnapshotMeta>>>,
    covered: Arc<watch::Sender<Option<LogId>>>,
}

/// A weak reference to the snapshot store, so that waiting for a snapshot does not keep the store open.
#[derive(Clone)]
pub struct WeakSnapshots {
    disk: Disk,
    path: Arc<PathBuf>,
    current: Arc<Mutex<Option<SnapshotMeta>>>,
    covered: Weak<watch::Sender<Option<LogId>>>,
}

impl WeakSnapshots {
    /// Returns the snapshot store, if it is still open.
    #[must_use]
    pub fn upgrade(&self) -> Option<Snapshots> {
        let Self { disk, path, current, covered } = self.clone();
        Some(Snapshots { disk, path, current, covered: covered.upgrade()? })
    }
}

impl Snapshots {
    /// Opens the snapshot of `dir` and returns its content. A corrupt snapshot is renamed, never deleted.
    ///
    /// # Errors
    /// Fails if the snapshot has a newer format, or on a disk error.
    pub fn open(
        disk: Disk,
        dir: &Path,
    ) -> Result<(Self, Option<(SnapshotMeta, Image)>), StartError> {
        let path = dir.join(FILE);
        let snapshot = match read(&path) {
            Ok(snapshot) => Some(snapshot),
            Err(ReadError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                None
            }
            Err(ReadError::Io { path, source }) => return Err(StartError::io(path)(source)),
            Err(ReadError::Newer { path, found }) => {
                return Err(StartError::Newer { path, found, known: FORMAT });
            }
            Err(error) => {
                let moved_to = move_aside(&disk, &path)?;
                tracing::warn!(%error, aside = %moved_to.display(), "the snapshot was moved aside");
                None
            }
        };

        let current = snapshot.as_ref().map(|(meta, _)| meta.clone());
        let covered = watch::Sender::new(current.as_ref().and_then(|meta| meta.last_log_id));
        let path = Arc::new(path);
        let current = Arc::new(Mutex::new(current));
        Ok((Self { disk, path, current, covered: Arc::new(covered) }, snapshot))
    }

    /// Subscribes to the last entry that the snapshot on disk covers.
    #[must_use]
    pub fn covered(&self) -> Covered {
        self.covered.subscribe()
    }

    /// See [`WeakSnapshots`].
    #[must_use]
    pub fn downgrade(&self) -> WeakSnapshots {
        let Self { disk, path, current, covered } = self.clone();
        WeakSnapshots { disk, path, current, covered: Arc::downgrade(&covered) }
    }

    /// Returns whether a corrupt snapshot was ever renamed in this directory.
    #[must_use]
    pub fn had_corrupt_snapshot(&self) -> bool {
        let is_moved_aside = |path: PathBuf| {
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("snapshot.bad"))
        };
        let files = fs::read_dir(self.path.parent().unwrap_or(&self.path));
        files.is_ok_and(|files| files.into_iter().any(is_moved_aside))
    }

    /// Returns the metadata of the current snapshot.
    #[must_use]
    pub fn meta(&self) -> Option<SnapshotMeta> {
        self.current.lock().clone()
    }

    /// Stores a snapshot, unless a newer one exists. The snapshot is durable and verified when this returns.
    ///
    /// # Errors
    /// Fails on a disk error, or if the content that is read back differs.
    pub fn store(&self, meta: &SnapshotMeta, image: &Image) -> std::io::Result<()> {
        let mut current = self.current.lock();
        if current.as_ref().is_some_and(|current| current.last_log_id > meta.last_log_id) {
            return Ok(());
        }

        let bytes = encode(&codec::snapshot_meta(meta), &image.bytes);
        fs::replace(&self.disk, self.path.as_path(), &bytes)?;
        failpoint::pass(|| Some("raft.snapshot.replaced".into()));

        // Publishing the snapshot allows the log to be purged, so it is verified first.
        let (stored_meta, stored_image) = read(&self.path).map_err(std::io::Error::other)?;
        if stored_meta != *meta || stored_image.bytes != image.bytes {
            return Err(std::io::Error::other(
                "the snapshot that was written is not what is read back",
            ));
        }

        *current = Some(meta.clone());
        self.covered.send_replace(meta.last_log_id);
        Ok(())
    }

    /// Returns an image of the snapshot on disk, whose bytes are loaded on demand.
    #[must_use]
    pub fn lazy_image(&self) -> Image {
        let snapshots = self.clone();
        Image::lazy(Arc::new(move |meta| snapshots.load(meta)))
    }

    /// Reads the snapshot identified by `meta` from disk.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn load(&self, meta: &SnapshotMeta) -> Result<Image, ReadError> {
        let (stored_meta, image) = read(&self.path)?;
        if stored_meta == *meta {
            Ok(image)
        } else {
            Err(ReadError::Replaced { path: self.path.to_path_buf() })
        }
    }
}

/// Rejects a directory whose snapshot has a newer format, before anything in it is modified.
///
/// # Errors
/// The format is newer, or the file cannot be read.
pub fn check_snapshot_format(dir: &Path) -> Result<(), StartError> {
    let path = dir.join(FILE);
    match read(&path) {
        Err(ReadError::Newer { path, found }) => {
            Err(StartError::Newer { path, found, known: FORMAT })
        }
        Err(ReadError::Io { path, source }) if source.kind() != std::io::ErrorKind::NotFound => {
            Err(StartError::io(path)(source))
        }
        _ => Ok(()),
    }
}

/// Durably renames `path` to the first free name of the form `<name>.bad-<n>`.
///
/// # Errors
/// Fails if the rename or the directory sync fails.
pub fn move_aside(disk: &Disk, path: &Path) -> Result<PathBuf, StartError> {
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let target = (1..u32::MAX)
        .map(|number| path.with_file_name(format!("{name}.bad-{number}")))
        .find(|candidate| !fs::exists(candidate));
    let target = target.unwrap_or_else(|| path.with_file_name(format!("{name}.bad")));

    let dir = path.parent().unwrap_or(path);
    let moved = disk.rename(path, &target).and_then(|()| disk.sync_dir(dir, SyncReason::Replace));
    moved.map_err(StartError::io(path))?;
    Ok(target)
}

/// Encodes the content of a snapshot file.
pub(in crate::raft) fn encode(meta: &pb::SnapshotMeta, body: &Bytes) -> Bytes {
    let meta = meta.encode_to_vec();
    let mut out = BytesMut::with_capacity(HEADER_BYTES + meta.len() + body.len());

    out.put_slice(MAGIC);
    out.put_u32_le(FORMAT);
    out.put_u32_le(u32::try_from(meta.len()).unwrap_or(u32::MAX));
    out.put_u64_le(body.len() as u64);
    out.put_u32_le(crc32c::crc32c_append(crc32c::crc32c(&meta), body));
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);

    out.put_slice(&meta);
    out.put_slice(body);
    out.freeze()
}

/// Reads and verifies a snapshot file.
pub(in crate::raft) fn read(path: &Path) -> Result<(SnapshotMeta, Image), ReadError> {
    let corrupt = |what| ReadError::Corrupt { path: path.to_owned(), what };
    let bytes = fs::read(path).map_err(|source| ReadError::Io { path: path.to_owned(), source })?;
    let mut bytes = Bytes::from(bytes);
    if bytes.len() < HEADER_BYTES || &bytes[..8] != MAGIC {
        return Err(corrupt("it does not begin like a snapshot"));
    }

    // The format is checked before the checksums, so that a newer file is not reported as corrupt.
    let header = bytes.split_to(HEADER_BYTES);
    let mut fields = &header[8..];
    let format = fields.get_u32_le();
    if format > FORMAT {
        return Err(ReadError::Newer { path: path.to_owned(), found: format });
    }

    let meta_len = fields.get_u32_le() as usize;
    let body_len = fields.get_u64_le();
    let crc = fields.get_u32_le();
    if fields.get_u32_le() != crc32c::crc32c(&header[..HEADER_BYTES - 4]) {
        return Err(corrupt("checksum of the header"));
    }
    if bytes.len() as u64 != (meta_len as u64).saturating_add(body_len)
        || crc32c::crc32c(&bytes) != crc
    {
        return Err(corrupt("length or checksum"));
    }

    let meta = pb::SnapshotMeta::decode(bytes.split_to(meta_len)).map_err(|_| corrupt("meta"))?;
    let meta = codec::decode_snapshot_meta(&meta).map_err(|_| corrupt("meta"))?;
    Ok((meta, Image::from(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::log_id;

    fn meta(index: u64) -> SnapshotMeta {
        SnapshotMeta { last_log_id: Some(log_id(1, 1, index)), ..Default::default() }
    }

    #[test]
    fn older_snapshot_is_ignored_and_corrupt_one_is_renamed() {
        let dir = tempfile::tempdir().unwrap();
        let (snapshots, stored) = Snapshots::open(Disk::real(), dir.path()).unwrap();
        assert!(stored.is_none() && snapshots.meta().is_none());

        let image = |text: &'static str| Image::from(Bytes::from_static(text.as_bytes()));
        snapshots.store(&meta(5), &image("five")).unwrap();
        snapshots.store(&meta(4), &image("four")).unwrap();
        assert_eq!(snapshots.load(&meta(5)).unwrap().bytes, "five");
        assert!(matches!(snapshots.load(&meta(4)), Err(ReadError::Replaced { .. })));

        let (snapshots, stored) = Snapshots::open(Disk::real(), dir.path()).unwrap();
        assert_eq!(stored.unwrap().1.bytes, "five");
        assert_eq!(snapshots.meta(), Some(meta(5)));

        let path = dir.path().join(FILE);
        let mut bytes = fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&path, &bytes).unwrap();
        let (_, stored) = Snapshots::open(Disk::real(), dir.path()).unwrap();
        assert!(stored.is_none());
        assert!(fs::exists(dir.path().join("snapshot.bad-1")) && !fs::exists(&path));
    }
}
