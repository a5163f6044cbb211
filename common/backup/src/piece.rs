//! The files with rows: blocks that are compressed by zstd one by one, with a checksum of all compressed bytes.
//!
//! `zstd -d` unpacks one. A snapshot is then the file that a tablet has, and a log its records one after the other: both
//! are formats of the storage, which every later version reads.

use std::io::{self, Read};

use bytes::Bytes;
use futures::StreamExt as _;
use serde::{Deserialize, Serialize};
use stela_proto::tablet as pb;
use tokio::sync::{mpsc, oneshot};
use zstd::bulk::Compressor;
use zstd::zstd_safe::CParameter;

use crate::layout::is_name;
use crate::place::{Error, Large, Place, Upload};
use crate::steady_file::SteadyFile;

/// Fast: a tablet serves requests meanwhile.
const LEVEL: i32 = 1;
/// For bytes that do not become smaller. It looks for repetitions at few places.
const HARDLY: i32 = -1000;
/// The bytes of a block by which that is decided.
const SAMPLE: usize = 16 << 10;
/// A thread with this niceness gets about a tenth of what one without it gets.
const NICE: i32 = 10;
/// The bytes that are asked for at a time. A request that fails is repeated.
const BLOCK: u64 = 8 << 20;
/// The most received blocks that wait to be unpacked.
const WAITING: usize = 2;

/// A file with rows of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Piece {
    /// Its name in the place.
    pub path: String,
    /// It has all rows up to `last`. Otherwise it has the entries of the log from `first` to `last`.
    pub rows: bool,
    /// Its length in bytes.
    pub bytes: u64,
    /// The checksum of these.
    pub crc32c: u32,
    /// Its length when it is unpacked.
    pub content: u64,
    /// The first entry.
    pub first: u64,
    /// The last entry.
    pub last: u64,
    /// When the first entry was written, wall time in ms; 0: not known.
    #[serde(default)]
    pub since: u64,
    /// When the last entry was written; 0: not known.
    #[serde(default)]
    pub until: u64,
    /// Of a snapshot, the length of its body.
    #[serde(default)]
    pub body: u64,
}

impl From<&Piece> for pb::BackupPiece {
    fn from(p: &Piece) -> Self {
        Self {
            path: p.path.clone(),
            rows: p.rows,
            bytes: p.bytes,
            crc32c: p.crc32c,
            content: p.content,
            first: p.first,
            last: p.last,
            since: p.since,
            until: p.until,
            body: p.body,
        }
    }
}

impl From<pb::BackupPiece> for Piece {
    fn from(p: pb::BackupPiece) -> Self {
        Self {
            path: p.path,
            rows: p.rows,
            bytes: p.bytes,
            crc32c: p.crc32c,
            content: p.content,
            first: p.first,
            last: p.last,
            since: p.since,
            until: p.until,
            body: p.body,
        }
    }
}

impl Piece {
    /// Whether its path is that of a file of a backup. Descriptions of backups come from outside.
    pub(crate) fn is_in_a_backup(&self) -> bool {
        let file = |name: &str| !name.is_empty() && !name.starts_with('.') && !name.contains('/');
        self.path.split_once('/').is_some_and(|(folder, name)| is_name(folder) && file(name))
    }
}

/// Where a piece is written.
enum To {
    Store(Box<Upload>),
    File(SteadyFile),
}

/// A piece that is being written. If it is dropped, nothing appears in the place.
pub struct Writer {
    place: Place,
    path: String,
    to: Option<To>,
    compressor: Option<Compressor<'static>>,
    bytes: u64,
    crc32c: u32,
    content: u64,
}

impl Writer {
    /// Begins a piece of about `expected` bytes.
    ///
    /// # Errors
    /// The place refuses.
    pub async fn create(place: &Place, path: String, expected: u64) -> Result<Self, Error> {
        let to = match place.large(&path, expected).await? {
            Large::File(file) => {
                let file = SteadyFile::create(file).map_err(|e| place.io(&path, &e))?;
                place.share(&path);
                To::File(file)
            }
            Large::Upload(upload) => To::Store(upload),
        };
        let failed = |e: io::Error| Error::Place(format!("cannot compress: {e}"));
        let mut compressor = Compressor::new(LEVEL).map_err(failed)?;
        compressor.set_parameter(CParameter::ChecksumFlag(true)).map_err(failed)?;
        Ok(Self {
            place: place.clone(),
            path,
            to: Some(to),
            compressor: Some(compressor),
            bytes: 0,
            crc32c: 0,
            content: 0,
        })
    }

    /// Appends what `fill` writes: a megabyte at a time is best. It runs on a thread that may wait for the disk, and that
    /// leaves the processors to others.
    ///
    /// # Errors
    /// `fill` failed, or the place refuses. Then the piece has ended.
    pub async fn write<T: Send + 'static>(
        &mut self,
        fill: impl FnOnce(&mut Vec<u8>) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let mut compressor = self.compressor.take().ok_or_else(ended)?;
        // An upload stays here, and is given up if this fails.
        let mut file = match self.to.take() {
            Some(To::File(file)) => Some(file),
            upload => {
                self.to = upload;
                None
            }
        };
        let (place, path, before) = (self.place.clone(), self.path.clone(), self.crc32c);
        let written = giving_way(move || {
            let mut content = Vec::new();
            let told = fill(&mut content).map_err(|e| Error::Damaged(e.to_string()))?;
            let packed = pack(&mut compressor, &content);
            let packed = packed.map_err(|e| Error::Place(format!("cannot compress: {e}")))?;
            let crc32c = crc32c::crc32c_append(before, &packed);
            if let Some(file) = &mut file {
                file.append(&packed).map_err(|e| place.io(&path, &e))?;
            }
            Ok((told, compressor, file, content.len(), crc32c, packed))
        });
        let written = written.await.map_err(|e| Error::Place(e.to_string()))?;
        let (told, compressor, file, content, crc32c, packed) = written?;
        self.crc32c = crc32c;
        self.content += content as u64;
        self.bytes += packed.len() as u64;
        if let Some(file) = file {
            self.to = Some(To::File(file));
        }
        if let Some(To::Store(upload)) = &mut self.to {
            upload.put(&packed).await?;
        }
        self.compressor = Some(compressor);
        Ok(told)
    }

    /// The length of what was written, unpacked.
    #[must_use]
    pub fn content(&self) -> u64 {
        self.content
    }

    /// Completes the piece. It is in the place, on disk, when this returns.
    ///
    /// # Errors
    /// The place refuses, or a part was not written.
    pub async fn finish(mut self) -> Result<Piece, Error> {
        if self.compressor.is_none() {
            return Err(ended());
        }
        match self.to.take() {
            Some(To::Store(to)) => {
                to.finish().await?;
            }
            Some(To::File(file)) => {
                let ended = tokio::task::spawn_blocking(|| file.finish()).await;
                let ended = ended.unwrap_or_else(|e| Err(io::Error::other(e)));
                ended.map_err(|e| self.place.io(&self.path, &e))?;
                self.place.share(&self.path);
            }
            None => {}
        }
        Ok(Piece {
            path: std::mem::take(&mut self.path),
            bytes: self.bytes,
            crc32c: self.crc32c,
            content: self.content,
            ..Piece::default()
        })
    }
}

fn ended() -> Error {
    Error::Place("a part of the piece was not written".into())
}

/// Compresses a block. One that would not become smaller costs almost nothing.
fn pack(compressor: &mut Compressor<'_>, block: &[u8]) -> io::Result<Vec<u8>> {
    let middle = block.len() / 2;
    let sample = &block[middle..block.len().min(middle + SAMPLE)];
    compressor.set_compression_level(LEVEL)?;
    if compressor.compress(sample)?.len() * 16 > sample.len() * 15 {
        compressor.set_compression_level(HARDLY)?;
    }
    compressor.compress(block)
}

/// Runs work on a thread of its own, which gets the processors when nobody else needs them.
async fn giving_way<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (send, receive) = oneshot::channel();
    std::thread::Builder::new().name("backup".into()).spawn(move || {
        // On Linux this is about the calling thread. If it is refused, the work still gets done.
        let _ = rustix::process::setpriority_process(None, NICE);
        let _ = send.send(work());
    })?;
    receive.await.map_err(io::Error::other)
}

/// The packed bytes of a piece, as they arrive. The last read fails if they are not those that were written.
struct Received {
    blocks: mpsc::Receiver<Result<Bytes, Error>>,
    block: Bytes,
    left: u64,
    crc32c: u32,
    piece: Piece,
}

impl Read for Received {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let damaged = |what: &str| {
            let text = format!("{} is damaged: {what}", self.piece.path);
            io::Error::new(io::ErrorKind::InvalidData, text)
        };
        while self.block.is_empty() {
            match self.blocks.blocking_recv() {
                Some(Ok(block)) => {
                    if block.len() as u64 > self.left {
                        return Err(damaged("it is longer than it was"));
                    }
                    self.left -= block.len() as u64;
                    self.crc32c = crc32c::crc32c_append(self.crc32c, &block);
                    self.block = block;
                }
                Some(Err(e)) => return Err(io::Error::other(e)),
                None if self.left > 0 => return Err(damaged("it is truncated")),
                None if self.crc32c != self.piece.crc32c => {
                    return Err(damaged("its bytes were altered"));
                }
                None => return Ok(0),
            }
        }
        let len = to.len().min(self.block.len());
        to[..len].copy_from_slice(&self.block.split_to(len));
        Ok(len)
    }
}

/// Unpacks a piece while it arrives. `take` runs on a thread that may wait for the disk. What it returns counts only if
/// this returns it, since the checksum is known at the end.
///
/// # Errors
/// The piece is damaged or gone, the place does not answer, or `take` failed.
pub async fn read<T: Send + 'static>(
    place: &Place,
    piece: &Piece,
    take: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    if !piece.is_in_a_backup() {
        let text = format!("'{}' is not a file of a backup: somebody has altered it", piece.path);
        return Err(Error::Damaged(text));
    }
    let length = place.length(&piece.path).await?;
    if length != piece.bytes {
        let text =
            format!("{} is damaged: it has {length} bytes instead of {}", piece.path, piece.bytes);
        return Err(Error::Damaged(text));
    }
    let (send, blocks) = mpsc::channel(WAITING);
    let (left, path, piece) = (piece.bytes, piece.path.clone(), piece.clone());
    let taken = tokio::task::spawn_blocking(move || {
        let received = Received { blocks, block: Bytes::new(), left, crc32c: 0, piece };
        let mut unpacked = zstd::stream::read::Decoder::new(received)?;
        let taken = take(&mut unpacked)?;
        // Whatever was not needed is verified, too.
        io::copy(&mut unpacked, &mut io::sink())?;
        Ok(taken)
    });
    let ranges = (0..length).step_by(BLOCK as usize).map(|from| from..length.min(from + BLOCK));
    let blocks = futures::stream::iter(ranges).map(|range| place.range(&path, range));
    let mut blocks = std::pin::pin!(blocks.buffered(WAITING));
    while let Some(block) = blocks.next().await {
        if send.send(block).await.is_err() {
            break;
        }
    }
    drop(send);
    let taken = taken.await.unwrap_or_else(|e| Err(io::Error::other(e)));
    taken.map_err(|e| match e.downcast::<Error>() {
        Ok(place) => place,
        Err(e) if e.to_string().contains(&path) => Error::Damaged(e.to_string()),
        Err(e) => Error::Damaged(format!("{path} is damaged: {e}")),
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::place::Settings;

    const NAME: &str = "20261220T060000Z-aaaa";

    fn place(dir: &tempfile::TempDir) -> Place {
        Place::open(dir.path().to_str().unwrap(), Settings::default()).unwrap()
    }

    async fn write(place: &Place, content: &[u8]) -> Piece {
        let mut writer = Writer::create(place, format!("{NAME}/piece.zst"), 0).await.unwrap();
        for part in content.chunks(1 << 20) {
            let part = part.to_vec();
            writer.write(move |to| to.write_all(&part)).await.unwrap();
        }
        writer.finish().await.unwrap()
    }

    async fn all(place: &Place, piece: &Piece) -> Result<Vec<u8>, Error> {
        let whole = |from: &mut dyn Read| {
            let mut all = Vec::new();
            from.read_to_end(&mut all).map(|_| all)
        };
        read(place, piece, whole).await
    }

    #[tokio::test]
    async fn what_is_written_comes_back_and_damage_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let place = place(&dir);
        let content: Vec<u8> = (0..3_000_000u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
        let piece = write(&place, &content).await;
        assert_eq!(piece.content, content.len() as u64);
        assert_eq!(place.length(&piece.path).await.unwrap(), piece.bytes);
        assert_eq!(all(&place, &piece).await.unwrap(), content);

        // zstd itself rejects the changes below. Only the checksum of the piece detects another valid file of its length.
        let other = Piece { crc32c: !piece.crc32c, ..piece.clone() };
        assert!(matches!(all(&place, &other).await, Err(Error::Damaged(_))));

        let packed = place.read(&piece.path).await.unwrap().to_vec();
        let mut altered = packed.clone();
        altered[packed.len() / 2] ^= 1;
        let longer = [&packed[..], b"x"].concat();
        for (wrong, bytes) in
            [("altered", altered), ("cut", packed[..packed.len() - 1].to_vec()), ("longer", longer)]
        {
            place.write(&piece.path, bytes).await.unwrap();
            let damaged = all(&place, &piece).await;
            assert!(matches!(damaged, Err(Error::Damaged(_))), "{wrong}: {damaged:?}");
        }
        place.delete(&piece.path).await.unwrap();
        assert!(matches!(all(&place, &piece).await, Err(Error::Missing(_))));
    }

    #[tokio::test]
    async fn only_files_of_backups_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let place = place(&dir);
        place.write("mine", "secret").await.unwrap();
        for path in ["mine", "/etc/passwd", "../x", &format!("{NAME}/../mine"), "x/y"] {
            let piece = Piece { path: path.into(), bytes: 6, ..Piece::default() };
            let refused = all(&place, &piece).await.unwrap_err().to_string();
            assert!(refused.contains("is not a file of a backup"), "{refused}");
        }
    }

    #[tokio::test]
    async fn a_piece_that_is_given_up_does_not_appear() {
        let dir = tempfile::tempdir().unwrap();
        let place = place(&dir);
        let mut writer = Writer::create(&place, format!("{NAME}/piece.zst"), 0).await.unwrap();
        writer.write(|to| to.write_all(b"some")).await.unwrap();
        let failed = writer.write(|_| io::Result::<()>::Err(io::Error::other("the disk"))).await;
        assert!(failed.unwrap_err().to_string().contains("the disk"));
        assert!(writer.finish().await.is_err(), "it has a hole");
        assert!(matches!(place.length(&format!("{NAME}/piece.zst")).await, Err(Error::Missing(_))));
    }
}
