//! Receives the snapshots of partitions, file by file.
//!
//! **Invariants**
//! * Files are written only for expected partitions, and only into their directories.
//! * A file is complete once it has the length that the leader announces. Until then, its transfer may restart at any
//!   time.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::messages::{CheckFile, SendData, StatusResponse, code};
use crate::PartitionId;

/// The reason why a block of a snapshot file is rejected.
#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error("no snapshot of this partition is expected")]
    UnexpectedPartition,
    #[error("{0:?} is not a file of a snapshot in memory")]
    InvalidName(String),
    #[error("{}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
    #[error("the file has not begun")]
    NotStarted,
    #[error("expected block {expected}")]
    UnexpectedBlock { expected: u64 },
    #[error("it has {actual} of {expected} bytes")]
    LengthMismatch { actual: u64, expected: u64 },
}

impl TransferError {
    /// Returns the OpenMLDB status code that the leader receives.
    fn code(&self) -> i32 {
        match self {
            Self::UnexpectedPartition => code::NO_TABLE,
            Self::UnexpectedBlock { .. } => code::OTHER_BLOCK,
            Self::InvalidName(_)
            | Self::Write { .. }
            | Self::NotStarted
            | Self::LengthMismatch { .. } => code::NO_FILE,
        }
    }
}

/// Receives the files of the expected snapshots.
#[derive(Default)]
pub struct SnapshotReceiver {
    expected: Mutex<HashMap<PartitionId, Arc<Mutex<IncomingSnapshot>>>>,
    /// Notified on every request from a leader.
    pub(super) arrived: watch::Sender<()>,
}

/// A snapshot being received into a directory with a tablet's layout.
struct IncomingSnapshot {
    dir: PathBuf,
    /// The files being transferred, with the number of the last block written.
    in_progress: HashMap<String, (File, u64)>,
    complete: HashSet<String>,
    /// The error from the last failed write, if any.
    failure: Option<String>,
}

impl SnapshotReceiver {
    /// Starts accepting the snapshot of a partition into an empty directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub(super) fn expect_snapshot(&self, partition: PartitionId, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir.join("snapshot"))?;
        fs::create_dir_all(dir.join("binlog"))?;
        // The entries after the snapshot arrive by replication, so the binlog is empty.
        File::create(dir.join("binlog/00000000.log"))?;

        let incoming = IncomingSnapshot {
            dir: dir.into(),
            in_progress: HashMap::new(),
            complete: HashSet::new(),
            failure: None,
        };
        self.expected.lock().insert(partition, Arc::new(Mutex::new(incoming)));
        Ok(())
    }

    pub(super) fn forget(&self, partition: PartitionId) {
        self.expected.lock().remove(&partition);
    }

    /// Whether the named file has been received completely.
    pub(super) fn is_complete(&self, partition: PartitionId, name: &str) -> bool {
        self.incoming(partition).is_some_and(|incoming| incoming.lock().complete.contains(name))
    }

    /// Returns the error if a file of the partition could not be written.
    pub(super) fn failure(&self, partition: PartitionId) -> Option<String> {
        self.incoming(partition)?.lock().failure.clone()
    }

    fn incoming(&self, partition: PartitionId) -> Option<Arc<Mutex<IncomingSnapshot>>> {
        self.expected.lock().get(&partition).cloned()
    }

    pub(super) fn handle_data(&self, request: &SendData, bytes: &Bytes) -> StatusResponse {
        let answer = match self.incoming(PartitionId::new(request.tid, request.pid)) {
            None => Err(TransferError::UnexpectedPartition),
            Some(incoming) => incoming.lock().write(request, bytes),
        };
        self.answer(answer)
    }

    pub(super) fn handle_check(&self, request: &CheckFile) -> StatusResponse {
        let answer = match self.incoming(PartitionId::new(request.tid, request.pid)) {
            None => Err(TransferError::UnexpectedPartition),
            Some(incoming) => incoming.lock().check(request),
        };
        self.answer(answer)
    }

    fn answer(&self, answer: Result<(), TransferError>) -> StatusResponse {
        self.arrived.send_replace(());
        match answer {
            Ok(()) => StatusResponse { code: code::OK, msg: "ok".into() },
            Err(error) => StatusResponse { code: error.code(), msg: error.to_string() },
        }
    }
}

impl IncomingSnapshot {
    /// Returns the local path for a file that the leader sends, rejecting names that could leave the directory.
    fn path(&self, name: &str, dir: &str) -> Result<PathBuf, TransferError> {
        let is_plain = !name.is_empty() && !name.starts_with('.') && !name.contains('/');
        match name {
            "table_meta.txt" if dir.is_empty() => Ok(self.dir.join(name)),
            _ if is_plain && dir.is_empty() => Ok(self.dir.join("snapshot").join(name)),
            _ => Err(TransferError::InvalidName(name.into())),
        }
    }

    fn write(&mut self, request: &SendData, bytes: &Bytes) -> Result<(), TransferError> {
        let path = self.path(&request.file_name, &request.dir_name)?;
        let failure = &mut self.failure;
        let record_failure = |error: io::Error| {
            let error = TransferError::Write { path: path.clone(), error };
            *failure = Some(error.to_string());
            error
        };

        // Block 0 has no data. It starts or restarts the file.
        if request.block_id == 0 {
            self.complete.remove(&request.file_name);
            let file = File::create(&path).map_err(record_failure)?;
            self.in_progress.insert(request.file_name.clone(), (file, 0));
            return Ok(());
        }

        let transfer = self.in_progress.get_mut(&request.file_name);
        let (file, last_block) = transfer.ok_or(TransferError::NotStarted)?;
        if request.block_id == *last_block {
            return Ok(()); // a retry after a lost response
        }
        if request.block_id != *last_block + 1 || bytes.len() != request.block_size as usize {
            return Err(TransferError::UnexpectedBlock { expected: *last_block + 1 });
        }

        file.write_all(bytes).map_err(record_failure)?;
        *last_block = request.block_id;
        Ok(())
    }

    /// Marks a file as complete if it has the length that the leader announces.
    fn check(&mut self, request: &CheckFile) -> Result<(), TransferError> {
        let path = self.path(&request.file, &request.dir_name)?;
        let length = fs::metadata(&path).map(|file| file.len()).unwrap_or(0);
        if length != request.size {
            return Err(TransferError::LengthMismatch { actual: length, expected: request.size });
        }

        self.in_progress.remove(&request.file);
        self.complete.insert(request.file.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId::new(7, 1);

    fn data(file_name: &str, block_id: u64, bytes: &'static str) -> (SendData, Bytes) {
        let PartitionId { tid, pid } = PARTITION;
        let file_name = file_name.to_owned();
        let block_size = bytes.len() as u32;
        let dir_name = String::new();
        (SendData { tid, pid, file_name, block_id, block_size, dir_name }, bytes.into())
    }

    fn check(file: &str, size: u64) -> CheckFile {
        let PartitionId { tid, pid } = PARTITION;
        CheckFile { tid, pid, file: file.into(), size, dir_name: String::new() }
    }

    #[test]
    fn file_is_complete_at_the_announced_length() {
        let root = tempfile::tempdir().unwrap();
        let files = SnapshotReceiver::default();
        let send = |(request, bytes): (SendData, Bytes)| files.handle_data(&request, &bytes).code;
        assert_eq!(send(data("MANIFEST", 0, "")), code::NO_TABLE);

        files.expect_snapshot(PARTITION, root.path()).unwrap();
        assert_eq!(send(data("MANIFEST", 1, "ab")), code::NO_FILE);

        // After lost responses, the leader restarts the file and retries a block.
        for (block, bytes) in [(0, ""), (1, "ab"), (0, ""), (1, "ab"), (1, "ab"), (2, "c")] {
            assert_eq!(send(data("MANIFEST", block, bytes)), code::OK);
        }
        assert_eq!(send(data("MANIFEST", 4, "d")), code::OTHER_BLOCK);

        assert_eq!(files.handle_check(&check("MANIFEST", 4)).code, code::NO_FILE);
        assert!(!files.is_complete(PARTITION, "MANIFEST"));
        assert_eq!(files.handle_check(&check("MANIFEST", 3)).code, code::OK);
        assert!(files.is_complete(PARTITION, "MANIFEST"));
        assert_eq!(fs::read(root.path().join("snapshot/MANIFEST")).unwrap(), b"abc");
        assert_eq!(files.failure(PARTITION), None);

        // A file that cannot be created is recorded as the partition's failure.
        fs::remove_dir_all(root.path().join("snapshot")).unwrap();
        assert_eq!(send(data("MANIFEST", 0, "")), code::NO_FILE);
        assert!(files.failure(PARTITION).unwrap().contains("snapshot/MANIFEST"));
    }

    #[test]
    fn paths_outside_the_directory_are_rejected() {
        let root = tempfile::tempdir().unwrap();
        let files = SnapshotReceiver::default();
        files.expect_snapshot(PARTITION, &root.path().join("7_1")).unwrap();
        for name in ["", "..", "../a", "a/b", "/tmp/a", ".a"] {
            let (request, bytes) = data(name, 0, "");
            assert_eq!(files.handle_data(&request, &bytes).code, code::NO_FILE, "{name}");
        }
        let (request, bytes) = data("a", 0, "");
        let on_disk = SendData { dir_name: "..".into(), ..request };
        assert_eq!(files.handle_data(&on_disk, &bytes).code, code::NO_FILE);
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }
}
