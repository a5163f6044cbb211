//! The disk of a nameserver. The Raft log is kept in memory, where a power cut can lose its unsynced batches. The
//! identity and the snapshot are real files.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use stela_common::fs;
use stela_common::log::{self, Kind, NewRecord, Position, Record, Recovery};
use stela_common::metrics::Histogram;
use stela_meta::host::SegmentLog;
use stela_meta::raft::storage::stored::LOG;
use stela_sim::random::Random;
use stela_types::clock::{Millis, ms};
use tokio::sync::{Notify, watch};

/// A position consists of the number of a batch, and the number of a record in these low bits.
const RECORD_BITS: u32 = 16;
/// Segments are short, so that most executions delete some and restart from a checkpoint.
const BATCHES_PER_SEGMENT: usize = 8;
const HUNG_POLL_INTERVAL_MS: u64 = 20;

/// What a log has promised to the other members.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LogSummary {
    /// The term of the last vote.
    pub term: u64,
    /// The term of the last entry.
    pub last_term: u64,
    /// The index of the last entry, plus one.
    pub length: u64,
}

#[derive(Clone)]
struct Batch {
    records: Vec<Bytes>,
    /// The checkpoint, if the batch starts a segment.
    checkpoint: Option<Vec<u8>>,
    /// The summary of the log up to and including this batch.
    summary: LogSummary,
}

#[derive(Clone, Default)]
struct Batches {
    all: Vec<Batch>,
    /// The number of batches in deleted segments.
    purged: usize,
    synced: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Speed {
    /// Each operation takes this many ms, but at least one.
    Latency(u64),
    Hung,
}

/// The contents of a disk at some time.
#[derive(Clone, Default)]
pub struct Image {
    batches: Batches,
    files: Vec<(OsString, Vec<u8>)>,
    has_log: bool,
}

pub struct Disk {
    pub dir: PathBuf,
    batches: Mutex<Batches>,
    speed: Mutex<Speed>,
}

impl Disk {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, batches: Mutex::default(), speed: Mutex::new(Speed::Latency(0)) }
    }

    pub fn set_speed(&self, speed: Speed) {
        *self.speed.lock() = speed;
    }

    /// Waits for as long as one operation takes.
    pub async fn wait(&self) {
        let latency_ms = match *self.speed.lock() {
            Speed::Latency(latency_ms) => latency_ms.max(1),
            Speed::Hung => HUNG_POLL_INTERVAL_MS,
        };
        tokio::time::sleep(ms(latency_ms)).await;
        while *self.speed.lock() == Speed::Hung {
            tokio::time::sleep(ms(HUNG_POLL_INTERVAL_MS)).await;
        }
    }

    /// Summarizes everything that was written.
    pub fn written(&self) -> LogSummary {
        self.batches.lock().all.last().map(|batch| batch.summary).unwrap_or_default()
    }

    /// Summarizes what would survive a power cut.
    pub fn durable(&self) -> LogSummary {
        let batches = self.batches.lock();
        batches.all[..batches.synced].last().map(|batch| batch.summary).unwrap_or_default()
    }

    /// Loses a random suffix of the unsynced batches.
    pub fn cut_power(&self, random: &mut Random) {
        let mut batches = self.batches.lock();
        let kept = random.between(batches.synced as u64, batches.all.len() as u64);
        batches.all.truncate(kept as usize);
    }

    pub fn image(&self) -> Image {
        let paths = fs::read_dir(&self.dir).unwrap_or_default();
        let files = paths
            .into_iter()
            .filter_map(|path| Some((path.file_name()?.to_owned(), fs::read(&path).ok()?)));
        let has_log = fs::exists(self.dir.join(LOG));
        Image { batches: self.batches.lock().clone(), files: files.collect(), has_log }
    }

    /// Replaces the contents of the disk. The default image wipes it.
    pub fn restore(&self, image: Image) {
        let real = fs::Disk::real();
        if fs::exists(&self.dir) {
            fs::remove_dir_all(&self.dir).expect("the directory can be removed");
        }

        let deepest_dir = if image.has_log { self.dir.join(LOG) } else { self.dir.clone() };
        fs::create_dir_all(&real, &deepest_dir).expect("the directory can be created");
        for (name, bytes) in image.files {
            fs::write(self.dir.join(name), bytes).expect("the file can be written");
        }
        *self.batches.lock() = image.batches;
    }

    /// Opens the log for the running process. As in the real log, recovery makes everything durable.
    pub fn open_log(self: Arc<Self>, dir: &Path) -> (Box<dyn SegmentLog>, Recovery) {
        fs::create_dir_all(&fs::Disk::real(), dir).expect("the directory can be created");

        let mut batches = self.batches.lock();
        batches.synced = batches.all.len();
        let checkpoint = batches.all.get(batches.purged).and_then(|batch| batch.checkpoint.clone());
        let (report, synced) = watch::channel(position(batches.synced, 0));
        drop(batches);

        let appended = Arc::new(Notify::new());
        tokio::spawn(self.clone().sync_log(appended.clone(), report));
        let log = OpenLog { disk: self, checkpoint: Mutex::default(), appended, synced };
        (Box::new(log), Recovery { checkpoint, ..Recovery::default() })
    }

    /// Runs one sync at a time. Each covers the batches that were appended before it started.
    async fn sync_log(self: Arc<Self>, appended: Arc<Notify>, report: watch::Sender<Position>) {
        loop {
            appended.notified().await;
            let count = self.batches.lock().all.len();
            self.wait().await;
            self.batches.lock().synced = count;
            report.send_replace(position(count, 0));
        }
    }
}

fn position(batch: usize, record: usize) -> Position {
    Position((batch << RECORD_BITS | record) as u64)
}

fn parse(bytes: &[u8]) -> Record<'_> {
    log::parse(bytes).next().and_then(Result::ok).expect("an encoded record can be parsed")
}

impl LogSummary {
    fn add(&mut self, record: &NewRecord<'_>) {
        let extends_log = match record.kind {
            Kind::Entry => true,
            Kind::Purge => record.offset.0 > self.length,
            _ => false,
        };
        if extends_log {
            self.last_term = record.epoch.0;
            self.length = record.offset.0;
        }
        if record.kind == Kind::Vote {
            self.term = record.epoch.0;
        }
    }
}

struct OpenLog {
    disk: Arc<Disk>,
    checkpoint: Mutex<Vec<u8>>,
    appended: Arc<Notify>,
    synced: watch::Receiver<Position>,
}

impl SegmentLog for OpenLog {
    fn append(&self, records: &[NewRecord<'_>]) -> io::Result<Vec<Position>> {
        let mut summary = self.disk.written();
        let mut encoded = Vec::new();
        for record in records {
            summary.add(record);
            encoded.push(Bytes::from(record.to_bytes().map_err(io::Error::other)?));
        }

        let mut batches = self.disk.batches.lock();
        let number = batches.all.len();
        let starts_segment = number > 0 && number.is_multiple_of(BATCHES_PER_SEGMENT);
        let checkpoint = starts_segment.then(|| self.checkpoint.lock().clone());
        batches.all.push(Batch { records: encoded, checkpoint, summary });

        self.appended.notify_one();
        Ok((0..records.len()).map(|record| position(number, record)).collect())
    }

    fn read(&self, position: Position) -> io::Result<Bytes> {
        let batches = self.disk.batches.lock();
        let number = (position.0 >> RECORD_BITS) as usize;
        if number < batches.purged {
            return Err(io::Error::other("the record was purged"));
        }
        let record = &batches.all[number].records[(position.0 % (1 << RECORD_BITS)) as usize];
        Ok(record.slice_ref(parse(record).body))
    }

    fn visit(&self, visitor: &mut dyn FnMut(&Record<'_>, Position)) {
        let batches = self.disk.batches.lock();
        for (number, batch) in batches.all.iter().enumerate().skip(batches.purged) {
            for (index, record) in batch.records.iter().enumerate() {
                visitor(&parse(record), position(number, index));
            }
        }
    }

    fn end(&self) -> Position {
        position(self.disk.batches.lock().all.len(), 0)
    }

    fn watch_synced(&self) -> watch::Receiver<Position> {
        self.synced.clone()
    }

    fn set_checkpoint(&self, checkpoint: Vec<u8>) {
        *self.checkpoint.lock() = checkpoint;
    }

    fn purge(&self, upto: Position) -> io::Result<()> {
        // The segment that becomes the first one must have a synced checkpoint.
        let mut batches = self.disk.batches.lock();
        let kept = ((upto.0 >> RECORD_BITS) as usize).min(batches.synced.saturating_sub(1));
        batches.purged = batches.purged.max(kept - kept % BATCHES_PER_SEGMENT);
        Ok(())
    }

    fn bytes(&self) -> u64 {
        let batches = self.disk.batches.lock();
        let records = batches.all[batches.purged..].iter().flat_map(|batch| &batch.records);
        records.map(|record| record.len() as u64).sum()
    }

    fn syncing_since(&self) -> Option<Millis> {
        None
    }

    fn sync_times(&self) -> Histogram {
        Histogram::default()
    }

    fn close(&self) -> io::Result<()> {
        let mut batches = self.disk.batches.lock();
        batches.synced = batches.all.len();
        Ok(())
    }
}
