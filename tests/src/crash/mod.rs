//! The crash test of the segment log. It records a run of the real log on real files, simulates a power loss at every
//! step of that run, and reopens the log on the resulting files.
//!
//! In each crash state, every record that was reported as synced must be intact, the records must be the appended ones
//! in order and without gaps, recovery must neither report corruption nor panic, and the log must accept appends.
//!
//! The test then simulates a second power loss during, immediately after, or some time after recovery. Nothing that
//! recovery reported may be lost (H7), and nothing that it truncated may reappear (H6).

mod files;
mod image;
mod nameserver;
mod recording;
mod state;

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use stela_common::fs::{Op, Recorder, Skip};

pub use self::files::run as run_files;
use self::image::{Cut, Files, Image};
pub use self::nameserver::run as run_nameserver;
use self::recording::{APPENDED, PURGED, RecordedWorkload, SYNCED};
use self::state::{Expected, State, StateResult};

/// The results of a crash test.
#[derive(Debug, Default)]
pub struct Report {
    seed: u64,
    /// The number of operations in the recorded run.
    ops: usize,
    /// The number of records appended in the recorded run.
    records: usize,
    /// States that were opened after the first power cut.
    states: usize,
    /// States that were opened after the second power cut.
    second: usize,
    /// The number of synced records that were missing or corrupt, summed over all states.
    lost: usize,
    panics: usize,
    failures: usize,
    /// The first few failures.
    examples: Vec<String>,
    took: Duration,
}

/// The number of failures that are described in full.
const MAX_EXAMPLES: usize = 5;

impl Report {
    /// Whether no state failed.
    pub fn passed(&self) -> bool {
        self.failures == 0 && self.panics == 0 && self.states > 0
    }

    fn add(&mut self, result: StateResult, describe_state: impl FnOnce() -> String) {
        self.states += 1;
        self.second += result.second;
        self.lost += result.lost;
        if let Some(failure) = result.failure {
            self.failures += 1;
            if self.examples.len() < MAX_EXAMPLES {
                self.examples.push(format!("{}: {failure}", describe_state()));
            }
        }
    }

    fn join(&mut self, other: Self) {
        self.states += other.states;
        self.second += other.second;
        self.lost += other.lost;
        self.failures += other.failures;
        self.examples.extend(other.examples);
        self.examples.truncate(MAX_EXAMPLES);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for example in &self.examples {
            writeln!(f, "  {example}")?;
        }
        write!(
            f,
            "{} crash test of the segment log, seed {}: {} crash states ({} second power cuts in them) of a run of {} \
             operations and {} records; {} lost synced records, {} panics, {} states failed; {:.1} s",
            if self.passed() { "PASS" } else { "FAIL" },
            self.seed,
            self.states,
            self.second,
            self.ops,
            self.records,
            self.lost,
            self.panics,
            self.failures,
            self.took.as_secs_f64()
        )
    }
}

/// Runs the crash test with at least `states` crash states.
///
/// # Errors
/// Fails if the harness itself fails, in which case there is no verdict.
pub fn run(seed: u64, states: usize) -> anyhow::Result<Report> {
    run_without(seed, states, None)
}

/// Runs the crash test on a log that omits the durability step `skip`, if given. Such a run stops at the first lost
/// record.
fn run_without(seed: u64, states: usize, skip: Option<Skip>) -> anyhow::Result<Report> {
    let started = Instant::now();
    let panics = panics();
    let base = tempfile::tempdir()?;
    let dir = base.path().join("run");
    stela_common::fs::create_dir_all(&stela_common::fs::Disk::real(), &dir)?;
    let recorder = Arc::new(Recorder::new().skip(skip).without_physical_sync());
    let recorded = recording::record(&dir, recorder, StdRng::seed_from_u64(seed))?;

    // Use all steps or an evenly spaced sample, with enough kinds of power cut per step to reach `states`. The threads
    // take steps from a shared counter.
    let all_steps = steps(&recorded.ops);
    let count = states.clamp(1, all_steps.len());
    let steps: Vec<usize> =
        (0..count).map(|index| all_steps[index * all_steps.len() / count]).collect();
    let cuts_per_step = states.div_ceil(steps.len()).max(1);

    let next = AtomicUsize::new(0);
    let caught = AtomicBool::new(false);
    let work = || {
        let mut report = Report::default();
        let mut replay = Replay::new(&dir);
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(step) = steps.get(index).filter(|_| !caught.load(Ordering::Relaxed)) else {
                return report;
            };

            replay.advance_to(&recorded.ops, *step);
            for cut_index in 0..cuts_per_step {
                let cut = Cut::ALL[(index + cut_index) % Cut::ALL.len()];
                let random = StdRng::seed_from_u64(
                    seed ^ ((index * cuts_per_step + cut_index) as u64) << 20,
                );
                let result = replay.state(&recorded, base.path(), cut, skip).verify(random);
                report.add(result, || format!("step {step} of {}, {cut:?}", recorded.ops.len()));
            }
            caught.fetch_or(skip.is_some() && report.lost > 0, Ordering::Relaxed);
        }
    };

    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(4);
    let reports = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        threads.into_iter().map(|thread| thread.join()).collect::<Vec<_>>()
    });

    let mut report = Report {
        seed,
        ops: recorded.ops.len(),
        records: recorded.entries.len(),
        ..Report::default()
    };
    for thread_report in reports {
        report.join(thread_report.map_err(|_| anyhow::anyhow!("the harness panicked"))?);
    }
    report.panics = self::panics() - panics;
    report.took = started.elapsed();
    Ok(report)
}

/// Returns the number of panics in this process, including those in the log's threads.
fn panics() -> usize {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            COUNT.fetch_add(1, Ordering::Relaxed);
            before(panic);
        }));
    });
    COUNT.load(Ordering::Relaxed)
}

/// Returns the steps at which to cut the power: after each operation that changes what the disk may or must contain.
fn steps(ops: &[Op]) -> Vec<usize> {
    let mut last_marks = HashMap::new();
    let changes = |op: &Op| match op {
        Op::Mark { what: APPENDED, .. } => false,
        Op::Mark { what, value } => last_marks.insert(*what, *value) != Some(*value),
        Op::SyncStart { .. } | Op::SyncDirStart { .. } | Op::Open { .. } => false,
        _ => true,
    };
    let changed: Vec<bool> = ops.iter().map(changes).collect();
    (0..=ops.len()).filter(|step| *step == 0 || changed[step - 1]).collect()
}

/// The recorded run up to some step.
struct Replay {
    image: Image,
    step: usize,
    synced: u64,
    purged: u64,
    appended: u64,
}

impl Replay {
    fn new(dir: &std::path::Path) -> Self {
        Self {
            image: Image::with_files(dir, &Files::new()),
            step: 0,
            synced: 0,
            purged: 0,
            appended: 0,
        }
    }

    fn advance_to(&mut self, ops: &[Op], step: usize) {
        for op in &ops[self.step..step] {
            self.image.apply(op);
            match op {
                Op::Mark { what: SYNCED, value } => self.synced = *value,
                Op::Mark { what: APPENDED, value } => self.appended = *value,
                Op::Mark { what: PURGED, value } => self.purged = self.purged.max(*value),
                _ => {}
            }
        }
        self.step = step;
    }

    fn state<'a>(
        &self,
        recorded: &'a RecordedWorkload,
        base: &'a std::path::Path,
        cut: Cut,
        skip: Option<Skip>,
    ) -> State<'a> {
        let expected = Expected {
            entries: &recorded.entries,
            synced: self.synced,
            purged: self.purged,
            appended: self.appended,
        };
        State { image: self.image.clone(), expected, base, cut, skip }
    }
}

#[cfg(test)]
mod tests;
