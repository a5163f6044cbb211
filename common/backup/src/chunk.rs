//! Chunks, the data files of a backup. A chunk is a sequence of independently compressed zstd blocks, with a checksum
//! over all compressed bytes.
//!
//! `zstd -d` decompresses a chunk. The result is a tablet's snapshot file, a run, or a sequence of log records. All are
//! storage formats that every later version can read.

use std::io::{self, Read};

use bytes::Bytes;
use futures::StreamExt as _;
use serde::{Deserialize, Serialize};
use stela_proto::tablet as pb;
use stela_types::level::Level;
use tokio::sync::{mpsc, oneshot};
use zstd::bulk::Compressor;
use zstd::zstd_safe::CParameter;

use crate::layout::is_backup_name;
use crate::location::{BackupLocation, Error, LargeFile, Upload};
use crate::staged_file::StagedFile;

/// The format level from which snapshots consist of runs.
pub(crate) const RUNS_LEVEL: Level = Level(4);
/// The format level from which any snapshot or log chunk may have expiry rules.
pub(crate) const EXPIRY_RULES_LEVEL: Level = Level(5);
/// A fast compression level, because the tablet keeps serving requests during a backup.
const COMPRESSION_LEVEL: i32 = 1;
/// The level for incompressible data, at which zstd barely searches for matches.
const INCOMPRESSIBLE_LEVEL: i32 = -1000;
/// The size of the sample that determines whether a block is compressible.
const SAMPLE_BYTES: usize = 16 << 10;
/// The size of each range request. A failed request is retried individually.
const RANGE_REQUEST_BYTES: u64 = 8 << 20;
/// The maximum number of downloaded blocks that wait for decompression.
const MAX_QUEUED_BLOCKS: usize = 2;

/// Describes a backup file that contains a snapshot, a run or a log range of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupChunk {
    /// The path within the backup location.
    pub path: String,
    /// Whether the chunk is a snapshot at offset `last`. Otherwise it is a run, or contains the log entries from
    /// `first` to `last`.
    pub rows: bool,
    /// The compressed size in bytes.
    pub bytes: u64,
    /// The checksum of the compressed bytes.
    pub crc32c: u32,
    /// The uncompressed size in bytes.
    pub content: u64,
    /// The offset of the first entry.
    pub first: u64,
    /// The offset of the last entry.
    pub last: u64,
    /// The wall-clock time of the first entry in milliseconds, or 0 if unknown.
    #[serde(default)]
    pub since: u64,
    /// The wall-clock time of the last entry in milliseconds, or 0 if unknown.
    #[serde(default)]
    pub until: u64,
    /// For a snapshot, the length of its body.
    #[serde(default)]
    pub body: u64,
    /// For a run, its ID. A run appears only in the `runs` of snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<u64>,
    /// For a snapshot, the runs that hold its rows. Runs are immutable, so successive snapshots share their chunks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub runs: Vec<BackupChunk>,
    /// The partition that wrote the snapshot or the log, if it precedes the split that created this partition. It then
    /// also has the keys of other partitions. Recorded from format level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ancestor: Option<u32>,
}

impl From<&BackupChunk> for pb::BackupPiece {
    fn from(chunk: &BackupChunk) -> Self {
        Self {
            path: chunk.path.clone(),
            rows: chunk.rows,
            bytes: chunk.bytes,
            crc32c: chunk.crc32c,
            content: chunk.content,
            first: chunk.first,
            last: chunk.last,
            since: chunk.since,
            until: chunk.until,
            body: chunk.body,
            ancestor: chunk.ancestor,
            run: chunk.run,
            runs: chunk.runs.iter().map(Into::into).collect(),
        }
    }
}

impl From<pb::BackupPiece> for BackupChunk {
    fn from(chunk: pb::BackupPiece) -> Self {
        Self {
            path: chunk.path,
            rows: chunk.rows,
            bytes: chunk.bytes,
            crc32c: chunk.crc32c,
            content: chunk.content,
            first: chunk.first,
            last: chunk.last,
            since: chunk.since,
            until: chunk.until,
            body: chunk.body,
            ancestor: chunk.ancestor,
            run: chunk.run,
            runs: chunk.runs.into_iter().map(Into::into).collect(),
        }
    }
}

impl BackupChunk {
    /// Iterates over the chunk's runs and the chunk itself.
    pub fn with_runs(&self) -> impl Iterator<Item = &Self> {
        self.runs.iter().chain([self])
    }

    /// Returns whether the path names a file directly inside a backup folder. Manifests are untrusted input.
    pub(crate) fn has_valid_path(&self) -> bool {
        let file = |name: &str| !name.is_empty() && !name.starts_with('.') && !name.contains('/');
        self.path.split_once('/').is_some_and(|(folder, name)| is_backup_name(folder) && file(name))
    }
}

/// The destination of a chunk.
enum Destination {
    Store(Box<Upload>),
    File(StagedFile),
}

/// A block that a worker thread has compressed, with the state that the thread hands back to the writer.
struct CompressedBlock {
    bytes: Vec<u8>,
    uncompressed_len: usize,
    /// The checksum of the chunk up to the end of this block.
    crc32c: u32,
    compressor: Compressor<'static>,
    file: Option<StagedFile>,
}

/// Writes a chunk. If the writer is dropped unfinished, no file appears in the location.
pub struct ChunkWriter {
    location: BackupLocation,
    path: String,
    destination: Option<Destination>,
    compressor: Option<Compressor<'static>>,
    bytes: u64,
    crc32c: u32,
    uncompressed_bytes: u64,
}

impl ChunkWriter {
    /// Starts a chunk of about `expected` bytes.
    ///
    /// # Errors
    /// Fails if the location rejects the request.
    pub async fn create(
        location: &BackupLocation,
        path: String,
        expected: u64,
    ) -> Result<Self, Error> {
        let destination = match location.create_large_file(&path, expected).await? {
            LargeFile::File(file) => {
                let file = StagedFile::create(file).map_err(|e| location.io_error(&path, &e))?;
                location.share_with_group(&path);
                Destination::File(file)
            }
            LargeFile::Upload(upload) => Destination::Store(upload),
        };

        let failed = |e: io::Error| Error::Location(format!("cannot compress: {e}"));
        let mut compressor = Compressor::new(COMPRESSION_LEVEL).map_err(failed)?;
        compressor.set_parameter(CParameter::ChecksumFlag(true)).map_err(failed)?;
        Ok(Self {
            location: location.clone(),
            path,
            destination: Some(destination),
            compressor: Some(compressor),
            bytes: 0,
            crc32c: 0,
            uncompressed_bytes: 0,
        })
    }

    /// Compresses and appends the bytes that `fill` produces, ideally about one megabyte per call. `fill` runs on a
    /// low-priority thread and may block on disk I/O.
    ///
    /// # Errors
    /// Fails if `fill` fails or the location rejects the write. The writer is unusable afterwards.
    pub async fn write<T: Send + 'static>(
        &mut self,
        fill: impl FnOnce(&mut Vec<u8>) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let mut compressor = self.compressor.take().ok_or_else(incomplete_chunk_error)?;
        // Only a file moves to the worker thread. An upload stays in `self` and is aborted on drop.
        let mut file = match self.destination.take() {
            Some(Destination::File(file)) => Some(file),
            upload => {
                self.destination = upload;
                None
            }
        };

        let location = self.location.clone();
        let path = self.path.clone();
        let previous_crc = self.crc32c;
        let worker = run_at_low_priority(move || {
            let mut content = Vec::new();
            let output = fill(&mut content).map_err(|e| Error::Corrupt(e.to_string()))?;
            let compressed = compress_block(&mut compressor, &content);
            let compressed =
                compressed.map_err(|e| Error::Location(format!("cannot compress: {e}")))?;
            let crc32c = crc32c::crc32c_append(previous_crc, &compressed);
            if let Some(file) = &mut file {
                file.append(&compressed).map_err(|e| location.io_error(&path, &e))?;
            }
            let block = CompressedBlock {
                bytes: compressed,
                uncompressed_len: content.len(),
                crc32c,
                compressor,
                file,
            };
            Ok((output, block))
        });
        let outcome = worker.await.map_err(|e| Error::Location(e.to_string()))?;
        let (output, block) = outcome?;

        self.crc32c = block.crc32c;
        self.uncompressed_bytes += block.uncompressed_len as u64;
        self.bytes += block.bytes.len() as u64;
        if let Some(file) = block.file {
            self.destination = Some(Destination::File(file));
        }
        if let Some(Destination::Store(upload)) = &mut self.destination {
            upload.put(&block.bytes).await?;
        }

        // The compressor returns only after a success, so its absence marks the chunk as incomplete.
        self.compressor = Some(block.compressor);
        Ok(output)
    }

    /// Returns the number of uncompressed bytes written so far.
    #[must_use]
    pub fn uncompressed_len(&self) -> u64 {
        self.uncompressed_bytes
    }

    /// Completes the chunk. It is durable in the location when this returns.
    ///
    /// # Errors
    /// Fails if the location rejects the write or an earlier write failed.
    pub async fn finish(mut self) -> Result<BackupChunk, Error> {
        if self.compressor.is_none() {
            return Err(incomplete_chunk_error());
        }

        match self.destination.take() {
            Some(Destination::Store(upload)) => {
                upload.finish().await?;
            }
            Some(Destination::File(file)) => {
                let outcome = tokio::task::spawn_blocking(|| file.finish()).await;
                let outcome = outcome.unwrap_or_else(|e| Err(io::Error::other(e)));
                outcome.map_err(|e| self.location.io_error(&self.path, &e))?;
                self.location.share_with_group(&self.path);
            }
            None => {}
        }

        Ok(BackupChunk {
            path: std::mem::take(&mut self.path),
            bytes: self.bytes,
            crc32c: self.crc32c,
            content: self.uncompressed_bytes,
            ..BackupChunk::default()
        })
    }
}

fn incomplete_chunk_error() -> Error {
    Error::Location("the chunk is incomplete because an earlier write failed".into())
}

/// Compresses a block. Incompressible blocks are detected from a sample and cost almost no CPU time.
fn compress_block(compressor: &mut Compressor<'_>, block: &[u8]) -> io::Result<Vec<u8>> {
    let middle = block.len() / 2;
    let sample = &block[middle..block.len().min(middle + SAMPLE_BYTES)];
    compressor.set_compression_level(COMPRESSION_LEVEL)?;

    // Compression must save at least a sixteenth of the sample.
    if compressor.compress(sample)?.len() * 16 > sample.len() * 15 {
        compressor.set_compression_level(INCOMPRESSIBLE_LEVEL)?;
    }
    compressor.compress(block)
}

/// Runs `work` on a dedicated low-priority thread.
async fn run_at_low_priority<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (send, receive) = oneshot::channel();
    std::thread::Builder::new().name("backup".into()).spawn(move || {
        stela_common::priority::lower_current_thread();
        let _ = send.send(work());
    })?;
    receive.await.map_err(io::Error::other)
}

/// Reads the compressed bytes of a chunk as they are downloaded. The final read fails if the length or checksum does
/// not match.
struct VerifyingReader {
    blocks: mpsc::Receiver<Result<Bytes, Error>>,
    block: Bytes,
    remaining_bytes: u64,
    crc32c: u32,
    chunk: BackupChunk,
}

impl Read for VerifyingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let corrupt = |problem: &str| {
            let text = format!("{} is corrupt: {problem}", self.chunk.path);
            io::Error::new(io::ErrorKind::InvalidData, text)
        };

        while self.block.is_empty() {
            match self.blocks.blocking_recv() {
                Some(Ok(block)) => {
                    if block.len() as u64 > self.remaining_bytes {
                        return Err(corrupt("it is longer than it was"));
                    }
                    self.remaining_bytes -= block.len() as u64;
                    self.crc32c = crc32c::crc32c_append(self.crc32c, &block);
                    self.block = block;
                }
                Some(Err(e)) => return Err(io::Error::other(e)),
                None if self.remaining_bytes > 0 => return Err(corrupt("it is truncated")),
                None if self.crc32c != self.chunk.crc32c => {
                    return Err(corrupt("its bytes were altered"));
                }
                None => return Ok(0),
            }
        }

        let len = buffer.len().min(self.block.len());
        buffer[..len].copy_from_slice(&self.block.split_to(len));
        Ok(len)
    }
}

/// Downloads and decompresses a chunk, streaming it to `consume`, which runs on a blocking thread. The data is
/// unverified until this function returns `Ok`, because the checksum is only known at the end.
///
/// # Errors
/// Fails if the chunk is corrupt or missing, the location is unreachable, or `consume` fails.
pub async fn read<T: Send + 'static>(
    location: &BackupLocation,
    chunk: &BackupChunk,
    consume: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    if !chunk.has_valid_path() {
        let text = format!("'{}' is not a file of a backup: the manifest was altered", chunk.path);
        return Err(Error::Corrupt(text));
    }
    let length = location.length(&chunk.path).await?;
    if length != chunk.bytes {
        let text =
            format!("{} is corrupt: it has {length} bytes instead of {}", chunk.path, chunk.bytes);
        return Err(Error::Corrupt(text));
    }

    // A blocking thread decompresses the blocks while this task downloads the next ones.
    let (send, blocks) = mpsc::channel(MAX_QUEUED_BLOCKS);
    let remaining_bytes = chunk.bytes;
    let path = chunk.path.clone();
    let chunk = chunk.clone();
    let consumer = tokio::task::spawn_blocking(move || {
        let received =
            VerifyingReader { blocks, block: Bytes::new(), remaining_bytes, crc32c: 0, chunk };
        let mut unpacked = zstd::stream::read::Decoder::new(received)?;
        let output = consume(&mut unpacked)?;
        // Read the remainder so that the checksum is verified.
        io::copy(&mut unpacked, &mut io::sink())?;
        Ok(output)
    });

    let ranges = (0..length)
        .step_by(RANGE_REQUEST_BYTES as usize)
        .map(|from| from..length.min(from + RANGE_REQUEST_BYTES));
    let blocks = futures::stream::iter(ranges).map(|range| location.read_range(&path, range));
    let mut blocks = std::pin::pin!(blocks.buffered(MAX_QUEUED_BLOCKS));
    while let Some(block) = blocks.next().await {
        if send.send(block).await.is_err() {
            break;
        }
    }
    drop(send);

    // Errors of the location pass through the reader unchanged. Any other error counts as corruption.
    let output = consumer.await.unwrap_or_else(|e| Err(io::Error::other(e)));
    output.map_err(|e| match e.downcast::<Error>() {
        Ok(location) => location,
        Err(e) if e.to_string().contains(&path) => Error::Corrupt(e.to_string()),
        Err(e) => Error::Corrupt(format!("{path} is corrupt: {e}")),
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::location::Settings;

    const NAME: &str = "20261220T060000Z-aaaa";

    fn place(dir: &tempfile::TempDir) -> BackupLocation {
        BackupLocation::open(dir.path().to_str().unwrap(), Settings::default()).unwrap()
    }

    async fn write(location: &BackupLocation, content: &[u8]) -> BackupChunk {
        let mut writer =
            ChunkWriter::create(location, format!("{NAME}/piece.zst"), 0).await.unwrap();
        for part in content.chunks(1 << 20) {
            let part = part.to_vec();
            writer.write(move |to| to.write_all(&part)).await.unwrap();
        }
        writer.finish().await.unwrap()
    }

    async fn all(location: &BackupLocation, chunk: &BackupChunk) -> Result<Vec<u8>, Error> {
        let whole = |from: &mut dyn Read| {
            let mut all = Vec::new();
            from.read_to_end(&mut all).map(|_| all)
        };
        read(location, chunk, whole).await
    }

    #[tokio::test]
    async fn chunk_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let location = place(&dir);
        let content: Vec<u8> = (0..3_000_000u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
        let chunk = write(&location, &content).await;
        assert_eq!(chunk.content, content.len() as u64);
        assert_eq!(location.length(&chunk.path).await.unwrap(), chunk.bytes);
        assert_eq!(all(&location, &chunk).await.unwrap(), content);

        // zstd itself rejects the changes below. Only the chunk checksum detects a different valid file of the same
        // length.
        let other = BackupChunk { crc32c: !chunk.crc32c, ..chunk.clone() };
        assert!(matches!(all(&location, &other).await, Err(Error::Corrupt(_))));

        let packed = location.read(&chunk.path).await.unwrap().to_vec();
        let mut altered = packed.clone();
        altered[packed.len() / 2] ^= 1;
        let longer = [&packed[..], b"x"].concat();
        for (wrong, bytes) in
            [("altered", altered), ("cut", packed[..packed.len() - 1].to_vec()), ("longer", longer)]
        {
            location.write(&chunk.path, bytes).await.unwrap();
            let corrupt = all(&location, &chunk).await;
            assert!(matches!(corrupt, Err(Error::Corrupt(_))), "{wrong}: {corrupt:?}");
        }
        location.delete(&chunk.path).await.unwrap();
        assert!(matches!(all(&location, &chunk).await, Err(Error::Missing(_))));
    }

    #[tokio::test]
    async fn only_files_of_backups_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let location = place(&dir);
        location.write("mine", "secret").await.unwrap();
        for path in ["mine", "/etc/passwd", "../x", &format!("{NAME}/../mine"), "x/y"] {
            let chunk = BackupChunk { path: path.into(), bytes: 6, ..BackupChunk::default() };
            let refused = all(&location, &chunk).await.unwrap_err().to_string();
            assert!(refused.contains("is not a file of a backup"), "{refused}");
        }
    }

    #[tokio::test]
    async fn abandoned_chunk_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let location = place(&dir);
        let mut writer =
            ChunkWriter::create(&location, format!("{NAME}/piece.zst"), 0).await.unwrap();
        writer.write(|to| to.write_all(b"some")).await.unwrap();
        let failed = writer.write(|_| io::Result::<()>::Err(io::Error::other("the disk"))).await;
        assert!(failed.unwrap_err().to_string().contains("the disk"));
        assert!(writer.finish().await.is_err(), "it has a hole");
        assert!(matches!(
            location.length(&format!("{NAME}/piece.zst")).await,
            Err(Error::Missing(_))
        ));
    }
}
