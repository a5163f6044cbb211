//! The append path. Each batch is one `pwrite`, under a lock that is held for nothing else.
//!
//! A *spare* is a file that is prepared to become a segment. A batch's *sync mark* is the position up to which the log
//! was synced when the batch was written.
//!
//! **Invariants**
//! * An append is atomic. The end of the log advances, and readers see the batch, only after the entire write has
//!   succeeded. The next batch overwrites the remains of a failed write.
//! * To roll to a new segment, the header, the log's opening batch and the caller's batch are written to a spare file,
//!   which is then renamed. The old segment and the directory are queued for sync before the end advances (R24, H36).

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::batch::{self, BATCH_HEADER, Seed};
use super::ends::Ends;
use super::record::{self, CHECKPOINT, CLEAN, Kind, Malformed, NewRecord};
use super::segment::{HEADER, Header, Segment};
use super::shared::Shared;
use super::spare::Spare;
use super::{AppendError, LogId, Map, Position};
use stela_types::ids::{Offset, PartitionKey};

/// One record of a batch.
#[derive(Clone, Copy, Debug)]
pub enum BatchRecord<'a> {
    /// A record for the log to encode.
    New(NewRecord<'a>),
    /// Exactly one encoded record, already verified by [`parse`](super::parse). The bytes are written unchanged.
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

/// A batch under construction. Its header is blank until it is sealed.
#[derive(Default)]
pub(super) struct BatchBuilder {
    bytes: Vec<u8>,
    /// The byte offset of each record.
    starts: Vec<usize>,
    /// The checksum of the records' checksums.
    crc: u32,
}

impl BatchBuilder {
    fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.resize(BATCH_HEADER, 0);
        self.starts.clear();
        self.crc = 0;
    }

    fn empty() -> Self {
        let mut builder = Self::default();
        builder.clear();
        builder
    }

    fn push_record(&mut self, batch_record: &BatchRecord<'_>) -> Result<(), Malformed> {
        let start = self.bytes.len();
        let crc = match batch_record {
            BatchRecord::New(NewRecord { kind: Kind::Ends, .. }) => {
                return Err(Malformed("a kind that only the log writes"));
            }
            BatchRecord::New(new) => record::encode(&mut self.bytes, new, 0)?,
            BatchRecord::Raw(raw) => {
                let decoded = record::decode(raw)
                    .map_err(|_| Malformed("raw bytes are not a valid record"))?;
                if decoded.raw.len() != raw.len() {
                    return Err(Malformed("raw bytes contain more than one record"));
                }
                if decoded.kind == Kind::Ends {
                    return Err(Malformed("a kind that only the log writes"));
                }

                self.bytes.extend_from_slice(raw);
                record::stored_crc(raw)
            }
        };

        self.register_record(start, crc);
        Ok(())
    }

    fn push_internal_record(
        &mut self,
        flags: u8,
        offset: Offset,
        body: &[u8],
    ) -> Result<(), Malformed> {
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
        self.register_record(start, crc);
        Ok(())
    }

    fn register_record(&mut self, start: usize, crc: u32) {
        self.starts.push(start);
        self.crc = batch::add_record_crc(self.crc, crc);
    }

    fn seal(&mut self, seed: Seed, position: Position, mark: Position) {
        // A batch is shorter than 4 GiB, so the number of its records fits.
        batch::seal(&mut self.bytes, self.starts.len() as u32, self.crc, seed, position, mark);
    }

    fn len(&self) -> u64 {
        self.bytes.len() as u64
    }
}

/// Builds the opening batch of a segment. It holds the end of the previous segment, the ends of all partitions (R30),
/// and the owner's checkpoint.
fn opening_batch(
    previous: Position,
    ends: &Ends,
    checkpoint: Option<&[u8]>,
) -> Result<BatchBuilder, Malformed> {
    let mut builder = BatchBuilder::empty();
    builder.push_internal_record(0, Offset(previous.0), &ends.encode())?;
    if let Some(blob) = checkpoint {
        builder.push_internal_record(CHECKPOINT, Offset(0), blob)?;
    }
    Ok(builder)
}

/// Returns the bytes of a segment that has only its header and opening batch.
pub(super) fn initial_segment_bytes(
    id: LogId,
    length: u64,
    number: u64,
    ends: &Ends,
    checkpoint: Option<&[u8]>,
) -> Result<Vec<u8>, Malformed> {
    let mut builder = opening_batch(Position(0), ends, checkpoint)?;
    builder.seal(Seed::new(id, number), Position(number * length + HEADER), Position(0));

    let mut bytes = Header { id, number, length }.encode();
    bytes.extend_from_slice(&builder.bytes);
    Ok(bytes)
}

/// The write position of the next batch, and the partition ends after all previous batches.
pub(super) struct Appender {
    pub(super) segment: Arc<Segment>,
    /// The next free byte of the segment.
    pub(super) next_byte: u64,
    pub(super) seed: Seed,
    pub(super) ends: Ends,
    pub(super) closed: bool,
}

/// Bytes kept free after each batch, so that an idle sync mark always fits.
const RESERVED_BYTES: u64 = BATCH_HEADER as u64;
/// Larger buffers are freed instead of reused.
const MAX_REUSED_BUFFER_BYTES: usize = 4 << 20;

thread_local! {
    /// The buffer of this thread's last batch. It is reused per thread, so that buffers do not move between CPU cores.
    static BATCH_BUFFER: Cell<BatchBuilder> = Cell::default();
}

impl Shared {
    pub(super) fn append(
        &self,
        records: &[BatchRecord<'_>],
        max_sync_delay: Duration,
    ) -> Result<Appended, AppendError> {
        let mut builder = BATCH_BUFFER.take();
        builder.clear();
        let appended = self.build_and_append(&mut builder, records, max_sync_delay);

        if builder.bytes.capacity() <= MAX_REUSED_BUFFER_BYTES {
            BATCH_BUFFER.set(builder);
        }
        appended
    }

    fn build_and_append(
        &self,
        builder: &mut BatchBuilder,
        records: &[BatchRecord<'_>],
        max_sync_delay: Duration,
    ) -> Result<Appended, AppendError> {
        // Records are encoded before the lock is taken, so that appends contend only for the write.
        for record in records {
            builder.push_record(record)?;
        }
        if records.is_empty() {
            return Ok(Appended { positions: Vec::new(), end: self.end() });
        }

        let mut appender = self.append.lock();
        if appender.closed {
            return Err(AppendError::Closed);
        }
        let started = Instant::now();
        let position = self.write_batch(&mut appender, builder)?;
        let lock_nanos = u64::try_from(started.elapsed().as_nanos()).unwrap_or_default();
        self.append_lock_nanos.fetch_add(lock_nanos, Ordering::Relaxed);
        drop(appender);

        self.syncing.wake(records.len(), max_sync_delay);
        let positions =
            builder.starts.iter().map(|start| Position(position.0 + *start as u64)).collect();
        Ok(Appended { positions, end: Position(position.0 + builder.len()) })
    }

    /// Writes the batch and returns its start position.
    fn write_batch(
        &self,
        appender: &mut Appender,
        builder: &mut BatchBuilder,
    ) -> Result<Position, AppendError> {
        if let Some(fatal) = self.syncing.fatal() {
            return Err(fatal.into());
        }
        let capacity = self.length - HEADER - RESERVED_BYTES;
        if builder.len() > capacity {
            return Err(AppendError::TooLarge { bytes: builder.len(), max: capacity });
        }

        let position = if appender.next_byte + builder.len() + RESERVED_BYTES > self.length {
            self.roll(appender, builder)?
        } else {
            self.write_in_current_segment(appender, builder)?
        };

        // The write has succeeded, so the batch can become visible.
        for start in &builder.starts {
            if let Ok(record) = record::decode(&builder.bytes[*start..]) {
                appender.ends.apply(&record);
            }
        }
        self.end.store(appender.segment.base + appender.next_byte, Ordering::Release);
        Ok(position)
    }

    fn write_in_current_segment(
        &self,
        appender: &mut Appender,
        builder: &mut BatchBuilder,
    ) -> Result<Position, AppendError> {
        let position = appender.segment.position(appender.next_byte);
        builder.seal(appender.seed, position, self.syncing.synced());
        if let Err(error) = appender.segment.file.write_at(&builder.bytes, appender.next_byte) {
            // Best effort: without its header the batch is invalid, even after a crash before the next batch.
            let _ = appender.segment.file.write_at(&[0; BATCH_HEADER], appender.next_byte);
            return Err(error.into());
        }

        appender.next_byte += builder.len();
        Ok(position)
    }

    /// Starts a new segment and writes this batch after its opening batch.
    fn roll(
        &self,
        appender: &mut Appender,
        builder: &mut BatchBuilder,
    ) -> Result<Position, AppendError> {
        let number = appender.segment.number + 1;
        let base = number * self.length;
        let seed = Seed::new(self.id, number);
        let mark = self.syncing.synced();
        let checkpoint = self.checkpoint.lock().clone();
        let mut opening = opening_batch(
            appender.segment.position(appender.next_byte),
            &appender.ends,
            checkpoint.as_deref(),
        )?;

        let batch_start = HEADER + opening.len();
        let end = batch_start + builder.len();
        if end + RESERVED_BYTES > self.length {
            let max = (self.length - RESERVED_BYTES).saturating_sub(batch_start);
            return Err(AppendError::TooLarge { bytes: builder.len(), max });
        }

        // The header and both batches go into one write.
        opening.seal(seed, Position(base + HEADER), mark);
        builder.seal(seed, Position(base + batch_start), mark);
        let mut bytes = Header { id: self.id, number, length: self.length }.encode();
        bytes.reserve(opening.bytes.len() + builder.bytes.len());
        bytes.extend_from_slice(&opening.bytes);
        bytes.extend_from_slice(&builder.bytes);

        let spare = self.spares.take()?;
        let map = match self.install_spare(&spare, number, &bytes) {
            Ok(map) => map,
            Err(error) => {
                self.spares.discard(spare);
                return Err(error.into());
            }
        };
        if !spare.filled {
            self.spares.request_fill(number);
        }

        let segment = Arc::new(Segment::new(number, self.length, spare.file, map));
        // Queue the roll before the end advances, so that a sync up to the new end covers the old segment and the
        // directory first.
        self.syncing.rolled(appender.segment.clone(), segment.clone());

        appender.segment.seal(appender.next_byte);
        self.segments.insert(segment.clone());
        appender.segment = segment;
        appender.seed = seed;
        appender.next_byte = end;
        Ok(Position(base + batch_start))
    }

    /// Turns a spare into segment `number`, which starts with `bytes`, and returns its map. The rename comes last, so
    /// that a failure leaves no partial segment.
    fn install_spare(&self, spare: &Spare, number: u64, bytes: &[u8]) -> std::io::Result<Map> {
        spare.file.write_at(bytes, 0)?;
        let map = Map::new(&spare.file)?;
        self.disk.rename(&spare.path, &super::files::segment(&self.dir, number))?;
        Ok(map)
    }

    /// Appends an empty batch that records how far the log is synced (R24). Does nothing during another append, which
    /// records the same.
    pub(super) fn mark_idle(&self) -> Option<Position> {
        let mut appender = self.append.try_lock()?;
        let log_end = appender.segment.position(appender.next_byte);
        if appender.closed
            || self.syncing.synced() != log_end
            || appender.next_byte + RESERVED_BYTES > self.length
        {
            return None;
        }

        let mut mark = BatchBuilder::empty();
        match self.write_in_current_segment(&mut appender, &mut mark) {
            Ok(_) => {
                let end = appender.segment.position(appender.next_byte);
                self.end.store(end.0, Ordering::Release);
                Some(end)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot write the sync mark of an idle log");
                None
            }
        }
    }

    /// Rejects all further appends. Returns `false` if the log was already closed.
    pub(super) fn reject_appends(&self) -> bool {
        !std::mem::replace(&mut self.append.lock().closed, true)
    }

    /// Writes the clean-shutdown record to a log that already rejects appends. Its sync mark shows that everything
    /// before it is synced.
    pub(super) fn write_clean_shutdown_record(&self) -> Result<(), AppendError> {
        let mut appender = self.append.lock();
        let mut builder = BatchBuilder::empty();
        builder.push_internal_record(CLEAN, Offset(0), &appender.ends.encode())?;
        self.write_batch(&mut appender, &mut builder)?;
        drop(appender);
        self.syncing.sync_now();
        Ok(())
    }
}
