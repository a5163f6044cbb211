//! Records a run of the real log on real files: appends, segment rollovers, truncations, purges that recycle segments,
//! clean and unclean shutdowns, and bursts in which a slow disk lets unsynced batches span several segments.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use stela_common::fs::{Disk, Op, Recorder};
use stela_common::log::{Kind, Log, NewRecord, Options, Position};
use stela_test_support::Poller;
use stela_types::ids::{Epoch, Offset, PartitionKey};

/// Marks that everything before this position was reported as synced.
pub const SYNCED: u32 = 1;
/// Marks that everything before this position may be purged from now on.
pub const PURGED: u32 = 2;
/// Marks the end of recovery.
pub const OPENED: u32 = 3;

/// Marks the number of records appended so far.
pub const APPENDED: u32 = 4;

/// The length of a batch header and of a record header. Record bodies are multiples of it.
const UNIT_BYTES: usize = 40;

/// The length of a segment.
pub const SEGMENT_BYTES: u64 = 64 << 10;

/// One appended record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The record's position in the log.
    pub at: Position,
    /// The encoded record.
    pub raw: Arc<[u8]>,
}

/// A recorded run.
pub struct RecordedWorkload {
    /// The recorded operations.
    pub ops: Vec<Op>,
    /// All appended records, in order.
    pub entries: Vec<Entry>,
}

/// Returns the log options for the crash test.
pub fn options(mark_idle: bool) -> Options {
    Options { segment_bytes: SEGMENT_BYTES, mark_idle, ..Options::default() }
}

/// Generates records: entries of a few partitions without gaps, and other records between them.
pub struct RecordGenerator {
    random: StdRng,
    lasts: [u64; 4],
}

impl RecordGenerator {
    /// Creates a generator whose records depend only on `random`.
    pub fn new(random: StdRng) -> Self {
        Self { random, lasts: [0; 4] }
    }

    /// Appends a random batch and adds it to `entries`. All lengths are multiples of one unit, so that after a power
    /// cut a new batch often ends exactly where a lost one began. The lost batch must not reappear after the new one
    /// (H6).
    pub fn append(&mut self, log: &Log, entries: &mut Vec<Entry>) -> anyhow::Result<Position> {
        let (count, units) = match self.random.random_range(0..20) {
            0 => (1, 500),
            1..10 => (self.random.random_range(1..6), 50),
            _ => (self.random.random_range(1..3), 4),
        };
        let lengths: Vec<usize> =
            (0..count).map(|_| UNIT_BYTES * self.random.random_range(0..units)).collect();
        self.batch(log, entries, &lengths)
    }

    /// Almost fills the current segment, so that the log soon rolls over.
    pub fn fill(&mut self, log: &Log, entries: &mut Vec<Entry>) -> anyhow::Result<Position> {
        let free_units = usize::try_from(SEGMENT_BYTES - log.end().0 % SEGMENT_BYTES)? / UNIT_BYTES;
        let length =
            UNIT_BYTES * free_units.saturating_sub(self.random.random_range(3..10)).min(1500);
        self.batch(log, entries, &[length])
    }

    fn batch(
        &mut self,
        log: &Log,
        entries: &mut Vec<Entry>,
        lengths: &[usize],
    ) -> anyhow::Result<Position> {
        log.set_checkpoint((entries.len() as u64).to_le_bytes().to_vec());
        let mut bodies = Vec::new();
        for length in lengths {
            let mut body = vec![0; *length];
            self.random.fill(&mut body[..]);
            bodies.push(body);
        }

        let parts: Vec<[&[u8]; 1]> = bodies.iter().map(|body| [body.as_slice()]).collect();
        let records: Vec<NewRecord<'_>> = parts.iter().map(|body| self.record(body)).collect();
        let appended = log.append(&records)?;
        for at in appended.positions {
            entries.push(Entry { at, raw: log.read(at)?.raw().into() });
        }
        Ok(appended.end)
    }

    fn record<'a>(&mut self, body: &'a [&'a [u8]]) -> NewRecord<'a> {
        let pid = self.random.random_range(0..self.lasts.len());
        let last = &mut self.lasts[pid];
        let kind = match self.random.random_range(0..20) {
            0 => Kind::EpochStart,
            1 => Kind::Truncate,
            2 => Kind::Vote,
            3 => Kind::Note,
            _ => Kind::Entry,
        };

        match kind {
            Kind::Entry => *last += 1,
            Kind::Truncate => *last -= self.random.random_range(0..=(*last).min(5)),
            _ => {}
        }

        let partition = PartitionKey::new(1, u32::try_from(pid).unwrap_or_default());
        NewRecord { kind, partition, offset: Offset(*last), epoch: Epoch(1), commit_lag: 0, body }
    }
}

/// Opens the log. A failed sync is a failure of the test itself.
pub fn open(
    recorder: &Arc<Recorder>,
    dir: &Path,
    mark_idle: bool,
) -> anyhow::Result<(Log, stela_common::log::Recovery)> {
    Ok(Log::open(Disk::recording(recorder.clone()), dir, options(mark_idle), |_| {})?)
}

/// Records how many entries have been appended, and up to where the log reports them as synced.
pub fn mark_progress(recorder: &Recorder, log: &Log, entries: &[Entry]) {
    recorder.mark(APPENDED, entries.len() as u64);
    recorder.mark(SYNCED, log.synced().0);
}

/// Polls until `done` returns true, for at most 30 seconds.
pub fn wait_until(what: &str, mut done: impl FnMut() -> bool) -> anyhow::Result<()> {
    let poller = Poller::start(Duration::from_secs(30), Duration::from_micros(50));
    while !done() {
        ensure!(poller.next_attempt(), "waited too long: {what}");
    }
    Ok(())
}

/// Performs the run and records it.
pub fn record(
    dir: &Path,
    recorder: Arc<Recorder>,
    random: StdRng,
) -> anyhow::Result<RecordedWorkload> {
    let mut generator = RecordGenerator::new(random);
    let mut entries: Vec<Entry> = Vec::new();

    let lives = 7;
    for life in 0..lives {
        let (log, recovery) = open(&recorder, dir, life == 2)?;
        ensure!(
            recovery.corruption.is_empty() && recovery.torn.is_none(),
            "a run without a power cut: {recovery:?}"
        );
        mark_progress(&recorder, &log, &entries);

        for _ in 0..60 {
            random_event(&mut generator, &recorder, &log, &mut entries)?;
            mark_progress(&recorder, &log, &entries);

            // A record that has not been purged must read back unchanged.
            if let Some(entry) = entries.get(generator.random.random_range(0..entries.len().max(1)))
                && entry.at >= log.start()
            {
                ensure!(
                    log.read(entry.at)?.raw() == &*entry.raw,
                    "a record is not what was appended"
                );
            }
        }

        if life == 2 {
            let end = log.end();
            wait_until("an idle log is marked", || log.end() > end && log.synced() == log.end())?;
            mark_progress(&recorder, &log, &entries);
        }

        if life % 3 == 1 {
            log.close().context("clean stop")?;
        } else {
            // Drop the log without closing it, while the sync thread may be busy.
            recorder.slow(true);
            for _ in 0..3 {
                generator.append(&log, &mut entries)?;
                mark_progress(&recorder, &log, &entries);
            }
            let stopping = std::thread::spawn(move || drop(log));
            recorder.slow(false);
            ensure!(stopping.join().is_ok(), "the log panicked");
        }
    }

    Ok(RecordedWorkload { ops: recorder.ops(), entries })
}

/// Performs one random event: a burst on a slow disk, a purge, an append to a full disk, or an ordinary append.
fn random_event(
    generator: &mut RecordGenerator,
    recorder: &Recorder,
    log: &Log,
    entries: &mut Vec<Entry>,
) -> anyhow::Result<()> {
    match generator.random.random_range(0..100) {
        0..5 => {
            // Unsynced data may grow over several segments.
            recorder.slow(true);
            for _ in 0..generator.random.random_range(2..40) {
                generator.append(log, entries)?;
                mark_progress(recorder, log, entries);
                if generator.random.random_bool(0.05) {
                    // Purge up to the end of the log while it is not yet synced.
                    recorder.mark(PURGED, log.end().0);
                    log.purge(log.end())?;
                }
            }
            recorder.slow(false);
        }
        5..12 => {
            let retained = generator.random.random_range(20..100);
            let first_retained = entries.len().checked_sub(retained);
            let upto = first_retained.map_or(0, |index| entries[index].at.0);
            recorder.mark(PURGED, upto);
            log.purge(Position(upto))?;
        }
        12..15 => {
            // The append fails atomically, and the log stays usable.
            recorder.inject(|op| {
                matches!(op, Op::Write { .. }).then(|| io::ErrorKind::StorageFull.into())
            });
            ensure!(generator.append(log, entries).is_err(), "an append to a full disk");
            recorder.heal();
        }
        15..60 => {
            let end = generator.append(log, entries)?;
            wait_until("an append is synced", || log.synced() >= end)?;
        }
        _ => drop(generator.append(log, entries)?),
    }
    Ok(())
}
