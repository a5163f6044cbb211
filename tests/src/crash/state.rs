//! Tests one crash state: opens the log, checks it, appends to it, and simulates a second power loss.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stela_common::fs::{self, Op, Recorder, Skip};
use stela_common::log::{Log, Position, Recovery};

use super::image::{Cut, Files, Image};
use super::recording::{self, APPENDED, Entry, OPENED, RecordGenerator, SYNCED};

/// The content that a recovered log must have.
#[derive(Clone, Copy)]
pub struct Expected<'a> {
    /// The appended entries, in order. The log contains a contiguous part of them.
    pub entries: &'a [Entry],
    /// All entries before this position must survive.
    pub synced: u64,
    /// The log must start at or before this position.
    pub purged: u64,
    /// The number of entries that had been appended when the power was cut.
    pub appended: u64,
}

/// A point in the recorded run, and the kind of power cut to simulate there.
pub struct State<'a> {
    pub image: Image,
    pub expected: Expected<'a>,
    /// Where temporary directories are created.
    pub base: &'a Path,
    pub cut: Cut,
    pub skip: Option<Skip>,
}

/// The result of testing one crash state.
#[derive(Default)]
pub struct StateResult {
    /// The number of second power cuts.
    pub second: usize,
    /// The number of synced records that are missing or corrupt.
    pub lost: usize,
    pub failure: Option<String>,
}

/// A failed check of a crash state.
struct Violation {
    lost: usize,
    text: String,
}

impl From<anyhow::Error> for Violation {
    fn from(error: anyhow::Error) -> Self {
        Self { lost: 0, text: format!("{error:#}") }
    }
}

fn violation<T>(text: impl Into<String>) -> Result<T, Violation> {
    Err(Violation { lost: 0, text: text.into() })
}

impl State<'_> {
    /// Opens the log and checks it.
    pub fn verify(self, random: StdRng) -> StateResult {
        let mut result = StateResult::default();
        match catch_unwind(AssertUnwindSafe(|| self.check(random, &mut result.second))) {
            Ok(Ok(())) => {}
            Ok(Err(violation)) => {
                result.lost = violation.lost;
                result.failure = Some(violation.text);
            }
            Err(_) => result.failure = Some("it panicked".into()),
        }
        result
    }

    fn check(self, mut random: StdRng, second: &mut usize) -> Result<(), Violation> {
        let dir = tempfile::tempdir_in(self.base).map_err(anyhow::Error::from)?;
        let files = self.image.cut(self.cut, &mut random);
        let image = match self.cut {
            // After a kill the next process sees everything, although the disk does not have all of it.
            Cut::Keep => self.image.killed(dir.path()),
            _ => Image::with_files(dir.path(), &files),
        };
        write_files(dir.path(), &files)?;

        let recorder = Arc::new(Recorder::new().skip(self.skip).without_physical_sync());
        let (log, recovery) = recording::open(&recorder, dir.path(), false)?;
        recorder.mark(OPENED, 0);
        let reported = compare(&log, &recovery, self.expected)?;
        let mut entries = self.expected.entries[..reported].to_vec();
        let start = log.start();
        recording::mark_progress(&recorder, &log, &entries);

        // The recovered log must accept appends. Its sync progress is recorded for the second power cut.
        append_and_sync(&log, &recorder, &mut entries, &mut random)?;
        drop(log);

        // The power fails again: right after recovery, during it, and some time later.
        let ops = recorder.ops();
        let opened = ops
            .iter()
            .position(|op| matches!(op, Op::Mark { what: OPENED, .. }))
            .map_or(0, |index| index + 1);
        let recovered = RecoveredWorkload {
            image: &image,
            ops: &ops,
            opened,
            first: self.expected,
            start,
            reported,
            entries: &entries,
        };

        let any_cut = |random: &mut StdRng| Cut::ALL[random.random_range(0..Cut::ALL.len())];
        let immediate_cut = if random.random_bool(0.5) { Cut::Drop } else { Cut::Tear };
        let cuts = [
            (opened, immediate_cut),
            (random.random_range(0..=opened), any_cut(&mut random)),
            (random.random_range(opened..=ops.len()), any_cut(&mut random)),
        ];
        for (step, cut) in cuts {
            *second += 1;
            recovered.check(self.base, step, cut, self.skip, &mut random).map_err(|violation| {
                Violation {
                    lost: violation.lost,
                    text: format!(
                        "second power cut at step {step} of {} ({opened} in recovery), {cut:?}: {}",
                        ops.len(),
                        violation.text
                    ),
                }
            })?;
        }
        Ok(())
    }
}

/// Appends a few batches, sometimes across the end of a segment, and waits until they are synced.
fn append_and_sync(
    log: &Log,
    recorder: &Recorder,
    entries: &mut Vec<Entry>,
    random: &mut StdRng,
) -> anyhow::Result<()> {
    let mut generator = RecordGenerator::new(StdRng::seed_from_u64(random.random()));
    let roll = random.random_bool(0.4);
    for index in 0..random.random_range(1..8) {
        if index == 1 && roll {
            generator.fill(log, entries)?;
        } else {
            generator.append(log, entries)?;
        }
        recording::mark_progress(recorder, log, entries);
    }

    let end = log.end();
    recording::wait_until("a recovered log syncs", || log.synced() >= end)?;
    recording::mark_progress(recorder, log, entries);
    Ok(())
}

/// The run after the first power cut.
struct RecoveredWorkload<'a> {
    image: &'a Image,
    ops: &'a [Op],
    /// The number of operations that belong to recovery.
    opened: usize,
    /// The content that the first recovery had to find.
    first: Expected<'a>,
    /// The start position of the recovered log.
    start: Position,
    /// The number of entries that recovery reported. Later ones were appended afterwards.
    reported: usize,
    entries: &'a [Entry],
}

impl RecoveredWorkload<'_> {
    fn check(
        &self,
        base: &Path,
        step: usize,
        cut: Cut,
        skip: Option<Skip>,
        random: &mut StdRng,
    ) -> Result<(), Violation> {
        let mut image = self.image.clone();
        let mut expected = self.first;

        // Once recovery has ended, everything that it reported must survive.
        if step >= self.opened {
            let synced =
                self.entries.get(self.reported.wrapping_sub(1)).map_or(0, |last| last.at.0 + 1);
            let appended = self.reported as u64;
            expected = Expected { entries: self.entries, synced, purged: self.start.0, appended };
        }

        for op in &self.ops[..step] {
            image.apply(op);
            match op {
                Op::Mark { what: SYNCED, value } => expected.synced = expected.synced.max(*value),
                Op::Mark { what: APPENDED, value } => expected.appended = *value,
                _ => {}
            }
        }

        let dir = tempfile::tempdir_in(base).map_err(anyhow::Error::from)?;
        write_files(dir.path(), &image.cut(cut, random))?;
        let recorder = Arc::new(Recorder::new().skip(skip).without_physical_sync());
        let (log, recovery) = recording::open(&recorder, dir.path(), false)?;
        compare(&log, &recovery, expected).map(drop)
    }
}

fn write_files(dir: &Path, files: &Files) -> anyhow::Result<()> {
    for (name, bytes) in files {
        fs::write(dir.join(name), bytes)?;
    }
    Ok(())
}

/// Compares the log with the expected entries. Returns the index of the first expected entry after the end of the log.
fn compare(log: &Log, recovery: &Recovery, expected: Expected<'_>) -> Result<usize, Violation> {
    let mut records = Vec::new();
    let mut walk = log.walk(Position(0));
    loop {
        let at = walk.position();
        let Some(record) = walk.next() else { break };
        records.push(Entry { at, raw: record.raw.into() });
    }

    // Every synced record must be present, unless it was purged.
    let start = log.start();
    let from = expected.entries.partition_point(|entry| entry.at < start);
    let possible = &expected.entries[from..];
    let synced = possible.partition_point(|entry| entry.at.0 < expected.synced);
    let matching = records.iter().zip(possible).take_while(|(a, b)| a == b).count();
    if matching < synced {
        let at = possible[matching].at;
        return Err(Violation {
            lost: synced - matching,
            text: format!(
                "{} records up to {} were synced, from {at} on {} are lost",
                synced,
                expected.synced,
                synced - matching
            ),
        });
    }
    if recovery.end.0 < expected.synced {
        return violation(format!(
            "the log ends at {}, and was synced up to {}: this disk would count as an older image",
            recovery.end, expected.synced
        ));
    }

    // Recovery must not invent corruption, records or a clean shutdown.
    if !recovery.corruption.is_empty() {
        return violation(format!("damage where there is none: {:?}", recovery.corruption));
    }
    if matching < records.len() {
        return violation(format!(
            "a record at {} that was never appended there",
            records[matching].at
        ));
    }
    if recovery.clean && ((from + records.len()) as u64) < expected.appended {
        return violation("a clean stop, it says, but appended records are missing");
    }

    let first = expected.entries.first().map_or(0, |entry| entry.at.0);
    if start.0 > expected.purged.max(first) {
        return violation(format!(
            "the log begins at {start}, but was purged only up to {}",
            expected.purged
        ));
    }
    if let Some(checkpoint) = &recovery.checkpoint {
        let checkpointed = checkpoint
            .first_chunk()
            .map_or(u64::MAX, |checkpointed| u64::from_le_bytes(*checkpointed))
            as usize;
        if checkpointed > from || from - checkpointed > 6 {
            return violation(format!(
                "a checkpoint of record {checkpointed} in front of record {from}"
            ));
        }
    }
    Ok(from + records.len())
}
