//! Appends: one batch is one `pwrite`, under a lock that is held for nothing else.
//!
//! **Invariants**
//! * An append is atomic. The end moves, and readers see the batch, only after the whole write has succeeded. The next
//!   batch overwrites what a failed write left.
//! * To start a new segment, the header, the log's own first batch and the owner's batch are written to a spare, which
//!   then gets the segment's name. The old segment and the directory are queued for sync before the end moves (R24,
//!   H36).

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::batch::{self, BATCH_HEADER, Seed};
use super::ends::Ends;
use super::record::{self, CHECKPOINT, CLEAN, Kind, Malformed, NewRecord};
use super::segment::{HEADER, Header, Segment};
use super::shared::Shared;
use super::{AppendError, LogId, Map, Position};
use stela_types::ids::{Offset, PartitionKey};

/// One record of a batch.
#[derive(Clone, Copy, Debug)]
pub enum Piece<'a> {
    /// A record that is encoded here.
    New(NewRecord<'a>),
    /// The bytes of exactly one record, encoded elsewhere and verified by [`parse`](super::parse). They go to disk
    /// unchanged.
    Raw(&'a [u8]),
}

/// The result of an append. The records are not synced yet.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Appended {
    /// The position of each record.
    pub positions: Vec<Position>,
    /// The end of the batch. The records are durable once [`Log::synced`](super::Log::synced) reaches it.
    pub end: Position,
}

/// A batch while it is built. The space of its header is still empty.
#[derive(Default)]
pub(super) struct Draft {
    bytes: Vec<u8>,
    /// The start of each record.
    starts: Vec<usize>,
    crc: u32,
}

impl Draft {
    fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.resize(BATCH_HEADER, 0);
        self.starts.clear();
        self.crc = 0;
    }

    fn empty() -> Self {
        let mut draft = Self::default();
        draft.clear();
        draft
    }

    fn piece(&mut self, piece: &Piece<'_>) -> Result<(), Malformed> {
        let start = self.bytes.len();
        let crc = match piece {
            Piece::New(NewRecord { kind: Kind::Ends, .. }) => {
                return Err(Malformed("a kind that only the log writes"));
            }
            Piece::New(new) => record::encode(&mut self.bytes, new, 0)?,
            Piece::Raw(raw) => {
                let one =
                    record::decode(raw).map_err(|_| Malformed("a raw piece is not a record"))?;
                if one.raw.len() != raw.len() {
                    return Err(Malformed("a raw piece is more than one record"));
                }
                if one.kind == Kind::Ends {
                    return Err(Malformed("a kind that only the log writes"));
                }
                self.bytes.extend_from_slice(raw);
                record::stored_crc(raw)
            }
        };
        self.added(start, crc);
        Ok(())
    }

    fn own(&mut self, flags: u8, offset: Offset, body: &[u8]) -> Result<(), Malformed> {
        let start = self.bytes.len();
        let record = NewRecord {
            kind: Kind::Ends,
            partition: PartitionKey::default(),
            offset,
            epoch: stela_types::ids::Epoch(0),
            commit_lag: 0,
            body: &[body],
        };
        let crc = record::encode(&mut self.bytes, &record, flags)?;
        self.added(start, crc);
        Ok(())
    }

    fn added(&mut self, start: usize, crc: u32) {
        self.starts.push(start);
        self.crc = batch::add(self.crc, crc);
    }

    fn seal(&mut self, seed: Seed, at: Position, mark: Position) {
        // A batch is shorter than 4 GiB, so the number of its records fits.
        batch::seal(&mut self.bytes, self.starts.len() as u32, self.crc, seed, at, mark);
    }

    fn len(&self) -> u64 {
        self.bytes.len() as u64
    }
}

/// The log's own first batch of each segment: the end of the previous segment, the ends of all partitions (R30), and
/// the owner's checkpoint.
fn opening(previous: Position, ends: &Ends, checkpoint: Option<&[u8]>) -> Result<Draft, Malformed> {
    let mut draft = Draft::empty();
    draft.own(0, Offset(previous.0), &ends.encode())?;
    if let Some(blob) = checkpoint {
        draft.own(CHECKPOINT, Offset(0), blob)?;
    }
    Ok(draft)
}

/// The bytes of a segment that has only its header and first batch.
pub(super) fn first_bytes(
    id: LogId,
    length: u64,
    number: u64,
    ends: &Ends,
    checkpoint: Option<&[u8]>,
) -> Result<Vec<u8>, Malformed> {
    let mut draft = opening(Position(0), ends, checkpoint)?;
    draft.seal(Seed::new(id, number), Position(number * length + HEADER), Position(0));
    let mut bytes = Header { id, number, length }.encode();
    bytes.extend_from_slice(&draft.bytes);
    Ok(bytes)
}

/// The place of the next batch, and what is known of the previous ones.
pub(super) struct Appender {
    pub(super) segment: Arc<Segment>,
    /// The next free byte of the segment.
    pub(super) at: u64,
    pub(super) seed: Seed,
    pub(super) ends: Ends,
    pub(super) closed: bool,
}

/// Bytes that stay free after each batch, so that an idle mark always fits.
const RESERVE: u64 = BATCH_HEADER as u64;
/// Longer buffers are freed instead of reused.
const KEPT_BUFFER: usize = 4 << 20;

thread_local! {
    /// The buffer of the last batch, for reuse. Buffers do not move between processors.
    static DRAFT: Cell<Draft> = Cell::default();
}

impl Shared {
    pub(super) fn append(
        &self,
        pieces: &[Piece<'_>],
        patience: Duration,
    ) -> Result<Appended, AppendError> {
        let mut draft = DRAFT.take();
        draft.clear();
        let appended = self.append_draft(&mut draft, pieces, patience);
        if draft.bytes.capacity() <= KEPT_BUFFER {
            DRAFT.set(draft);
        }
        appended
    }

    fn append_draft(
        &self,
        draft: &mut Draft,
        pieces: &[Piece<'_>],
        patience: Duration,
    ) -> Result<Appended, AppendError> {
        for piece in pieces {
            draft.piece(piece)?;
        }
        if pieces.is_empty() {
            return Ok(Appended { positions: Vec::new(), end: self.end() });
        }
        let mut appender = self.append.lock();
        if appender.closed {
            return Err(AppendError::Closed);
        }
        let begun = Instant::now();
        let at = self.put(&mut appender, draft)?;
        let held = u64::try_from(begun.elapsed().as_nanos()).unwrap_or_default();
        self.appending.fetch_add(held, Ordering::Relaxed);
        drop(appender);
        self.syncing.wake(patience);
        let positions = draft.starts.iter().map(|start| Position(at.0 + *start as u64)).collect();
        Ok(Appended { positions, end: Position(at.0 + draft.len()) })
    }

    /// Writes the batch and returns its start.
    fn put(&self, appender: &mut Appender, draft: &mut Draft) -> Result<Position, AppendError> {
        if let Some(fatal) = self.syncing.fatal() {
            return Err(fatal.into());
        }
        let room = self.length - HEADER - RESERVE;
        if draft.len() > room {
            return Err(AppendError::TooLarge { bytes: draft.len(), max: room });
        }
        let at = if appender.at + draft.len() + RESERVE > self.length {
            self.roll(appender, draft)?
        } else {
            self.put_here(appender, draft)?
        };
        for start in &draft.starts {
            if let Ok(record) = record::decode(&draft.bytes[*start..]) {
                appender.ends.apply(&record);
            }
        }
        self.end.store(appender.segment.base + appender.at, Ordering::Release);
        Ok(at)
    }

    fn put_here(
        &self,
        appender: &mut Appender,
        draft: &mut Draft,
    ) -> Result<Position, AppendError> {
        let at = appender.segment.position(appender.at);
        draft.seal(appender.seed, at, self.syncing.synced());
        if let Err(error) = appender.segment.file.write_at(&draft.bytes, appender.at) {
            // Best effort: without its header the batch is invalid, even after a crash before the next batch.
            let _ = appender.segment.file.write_at(&[0; BATCH_HEADER], appender.at);
            return Err(error.into());
        }
        appender.at += draft.len();
        Ok(at)
    }

    /// Starts a new segment with this batch, right after the log's own first batch.
    fn roll(&self, appender: &mut Appender, draft: &mut Draft) -> Result<Position, AppendError> {
        let number = appender.segment.number + 1;
        let base = number * self.length;
        let seed = Seed::new(self.id, number);
        let mark = self.syncing.synced();
        let checkpoint = self.checkpoint.lock().clone();
        let mut first =
            opening(appender.segment.position(appender.at), &appender.ends, checkpoint.as_deref())?;
        let at = HEADER + first.len();
        let end = at + draft.len();
        if end + RESERVE > self.length {
            let max = (self.length - RESERVE).saturating_sub(at);
            return Err(AppendError::TooLarge { bytes: draft.len(), max });
        }
        first.seal(seed, Position(base + HEADER), mark);
        draft.seal(seed, Position(base + at), mark);
        let mut bytes = Header { id: self.id, number, length: self.length }.encode();
        bytes.reserve(first.bytes.len() + draft.bytes.len());
        bytes.extend_from_slice(&first.bytes);
        bytes.extend_from_slice(&draft.bytes);

        let spare = self.spares.take()?;
        let map =
            spare.file.write_at(&bytes, 0).and_then(|()| Map::new(&spare.file)).and_then(|map| {
                self.disk.rename(&spare.path, &super::files::segment(&self.dir, number))?;
                Ok(map)
            });
        let map = match map {
            Ok(map) => map,
            Err(error) => {
                self.spares.discard(spare);
                return Err(error.into());
            }
        };
        if !spare.filled {
            self.spares.fill(number);
        }
        let segment = Arc::new(Segment::new(number, self.length, spare.file, map));
        // Queued before the end moves: a sync up to the new end then syncs these first.
        self.syncing.rolled(appender.segment.clone(), segment.clone());
        appender.segment.seal(appender.at);
        self.segments.insert(segment.clone());
        appender.segment = segment;
        appender.seed = seed;
        appender.at = end;
        Ok(Position(base + at))
    }

    /// Appends an empty batch that records how far the log is synced (R24), unless an append is running, which records
    /// it too.
    pub(super) fn mark_idle(&self) -> Option<Position> {
        let mut appender = self.append.try_lock()?;
        let here = appender.segment.position(appender.at);
        if appender.closed || self.syncing.synced() != here || appender.at + RESERVE > self.length {
            return None;
        }
        let mut mark = Draft::empty();
        match self.put_here(&mut appender, &mut mark) {
            Ok(_) => {
                let end = appender.segment.position(appender.at);
                self.end.store(end.0, Ordering::Release);
                Some(end)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot write the mark of an idle log");
                None
            }
        }
    }

    /// Refuses appends from now on. `false`: the log was closed before.
    pub(super) fn shut(&self) -> bool {
        !std::mem::replace(&mut self.append.lock().closed, true)
    }

    /// Writes the last record of a clean stop to a log that refuses appends. Its mark says that everything before it is
    /// synced.
    pub(super) fn put_clean(&self) -> Result<(), AppendError> {
        let mut appender = self.append.lock();
        let mut draft = Draft::empty();
        draft.own(CLEAN, Offset(0), &appender.ends.encode())?;
        self.put(&mut appender, &mut draft)?;
        drop(appender);
        self.syncing.wake(Duration::ZERO);
        Ok(())
    }
}
