//! A model test of sorted runs: no result may depend on whether a row is in the memtable or in a run.
//!
//! A random history is applied to two stores. The oracle keeps all rows in its memtable. The subject is flushed, merged
//! and reloaded at random, and meets simulated page faults. `STELA_SEED` sets the first seed, and `STELA_HISTORIES` the
//! number of histories per test.

mod column_scans;
mod lookups;
mod many_keys;
mod reads;
mod rules;
mod summaries;
mod writes;

use std::io::{self, Write};
use std::path::PathBuf;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use stela_types::schema::Replace;

use super::*;
use crate::expiry::ttl::ExpiryRules;
use crate::format::{EXPIRY_RULES_LEVEL, RUNS_LEVEL};
use crate::merge::{merge_runs, rows_removed_during_merge};
use crate::read::row_cache::RowCache;
use crate::snapshot::{IndexRuns, Layer, RunFile, RunSink, Snapshot, files, manifest};

const MINUTE_MS: u64 = 60_000;
const STEPS_PER_HISTORY: usize = 250;

/// The kind of table that a history uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TableKind {
    Plain,
    Replacing,
    Schemaless,
}

/// A merge that has written its run, but has not replaced its inputs yet.
struct PendingMerge {
    index: usize,
    inputs: Vec<Layer>,
    output: RunFile,
}

/// How often the histories reached the paths that they are meant to cover.
#[derive(Debug, Default)]
struct Coverage {
    page_faults: u64,
    merges: u64,
    rows_removed_during_merges: u64,
    unmet_conditions: u64,
    rows_read: u64,
    /// The rules that were lifted while their rows were stored: by age, and by position.
    lifted_rules: [u64; 2],
    /// The flushes that left a pass over the runs unfinished.
    unfinished_passes: u64,
}

struct History<'a> {
    rng: StdRng,
    kind: TableKind,
    /// The definition from which rows and keys are built. The stores of a schemaless table do not get its columns.
    schema: Table,
    fixture: LogFixture,
    run_dir: tempfile::TempDir,
    oracle: Store,
    subject: Store,
    /// The cache of the subject's gets, which outlives its flushes, merges and restarts.
    row_cache: RowCache,
    /// The wall-clock time in milliseconds.
    now: u64,
    /// All rows that were put, including those that are gone.
    rows: Vec<pb::Row>,
    manifest: Option<PathBuf>,
    merge: Option<PendingMerge>,
    /// The expiry rules in force, if the history is at format level 5.
    rules: Option<Vec<ExpiryRules>>,
    coverage: &'a mut Coverage,
}

/// Writes a run with the content that `fill` produces, and opens it.
pub(super) fn create_run(
    dir: &std::path::Path,
    id: u64,
    fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
) -> io::Result<RunFile> {
    let path = files::run(dir, id);
    let mut sink = RunSink::create(&Disk::real(), &path, &|_| Ok(()))?;
    fill(&mut sink)?;
    sink.finish()?;
    RunFile::open(&Disk::real(), &path, id)
}

impl<'a> History<'a> {
    fn new(kind: TableKind, seed: u64, coverage: &'a mut Coverage) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (log, _) = open_with(dir.path(), 1 << 20);
        let schema = writes::initial_schema(kind);
        let mut history = Self {
            rng: StdRng::seed_from_u64(seed),
            kind,
            fixture: LogFixture { log, dir, entries: vec![], session: (0, 0) },
            run_dir: tempfile::tempdir().unwrap(),
            oracle: Store::new(Arc::new(schema.clone())),
            subject: Store::new(Arc::new(schema.clone())),
            schema,
            row_cache: RowCache::new(1 << 20),
            now: 20 * MINUTE_MS,
            rows: Vec::new(),
            manifest: None,
            merge: None,
            rules: None,
            coverage,
        };
        history.change_ttl();
        history
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).unwrap().clone()
    }

    /// Appends an entry, applies it to both stores, and compares the outcomes.
    fn apply(&mut self, body: &Bytes) {
        let at = self.fixture.entry(1, 0, body.clone());
        let expected = self.apply_to_oracle(at, body);

        let log = &self.fixture.log;
        let applied = loop {
            // Some steps have no faults, so that a step with many residency checks eventually succeeds.
            PAGE_FAULTS.set(if self.rng.random_ratio(2, 3) { self.rng.random() } else { 0 });
            let applied = self.subject.apply_step(log, at, body, DiskAccess::NoWait);
            PAGE_FAULTS.set(0);
            match (applied.unwrap(), self.subject.take_pending_read()) {
                (Applied::Partly, Some(read)) => {
                    read.load();
                    self.coverage.page_faults += 1;
                }
                (Applied::Partly, None) => {}
                (applied, None) => break applied,
                (applied, Some(read)) => panic!("{applied:?} with a pending read: {read:?}"),
            }
        };

        assert_eq!(applied, expected);
        assert_eq!(self.subject.take_skipped_rows(), self.oracle.take_skipped_rows());
        assert!(!self.subject.is_partly_applied() && !self.subject.is_put_interrupted());
        self.coverage.unmet_conditions += u64::from(applied == Applied::Existed);
    }

    fn flush(&mut self) {
        self.trim_subject();
        let max_merged_bytes = self.pick(&[0, 0, 0, 4 << 10]);
        let id = self.rng.random();
        let dir = self.run_dir.path();
        let log = &self.fixture.log;
        let mut create = |fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>| {
            create_run(dir, self.rng.random(), fill)
        };
        let runs = self.subject.flush(log, Level::KNOWN, max_merged_bytes, &mut create).unwrap();

        for (index, (runs, memtable)) in runs.iter().zip(&self.oracle.memtables).enumerate() {
            if self.is_trimmed(index) {
                assert_eq!((runs.keys, runs.rows()), (memtable.keys(), memtable.rows()));
            }
        }

        let mut header = self.fixture.header();
        header.expiry = self.subject.expiry_to_save();
        let path = files::installed(dir, id);
        manifest::write(&Disk::real(), &path, header, &runs).unwrap();
        self.manifest = Some(path);
        self.reload();
    }

    /// Flushes a slice: the subject continues with the new runs, which no manifest lists. They have no summaries.
    fn flush_slice(&mut self) {
        self.subject.trim_memtable_keys(&|| false).unwrap();
        let dir = self.run_dir.path();
        let log = &self.fixture.log;
        let runs = self
            .subject
            .flush(log, RUNS_LEVEL, 0, &mut |fill| create_run(dir, self.rng.random(), fill));
        self.subject.adopt_flushed_runs(runs.unwrap());
    }

    /// Rebuilds the subject from its last manifest and the later entries, as a restart does.
    fn reload(&mut self) {
        let Some(path) = &self.manifest else { return };
        let manifest = Arc::new(Snapshot::open(&Disk::real(), path).unwrap());
        self.subject = Store::load(self.oracle.table().clone(), manifest).unwrap();
        for (_, at, body) in &self.fixture.entries[self.subject.base().0 as usize..] {
            self.subject.apply(&self.fixture.log, Position(*at), body).unwrap();
        }
    }

    /// Reloads the subject, and aborts its merge. The reload revives the rows that a slice has trimmed from the merge's
    /// inputs. A tablet's merges never see that, because they take their inputs from a manifest.
    fn restart(&mut self) {
        self.merge = None;
        self.reload();
    }

    fn start_merge(&mut self) {
        let index = self.rng.random_range(0..self.subject.runs().len());
        let layers = self.subject.runs()[index].layers();
        let start = self.rng.random_range(0..layers.len().max(1));
        let inputs: Vec<Layer> =
            layers.iter().skip(start).take(self.rng.random_range(1..5)).cloned().collect();
        if inputs.iter().any(|layer| layer.live_rows() > 0) {
            let mut fill = |sink: &mut dyn Write| {
                merge_runs(sink, self.subject.table(), Level::KNOWN, &inputs)
            };
            let output = create_run(self.run_dir.path(), self.rng.random(), &mut fill).unwrap();
            self.merge = Some(PendingMerge { index, inputs, output });
        }
    }

    /// Replaces the inputs of a merge with its output, unless one of them is gone.
    fn finish_merge(&mut self, PendingMerge { index, inputs, output }: PendingMerge) {
        let runs = &mut self.subject.runs[index];
        let ids = |layers: &[Layer]| layers.iter().map(|layer| layer.file.id()).collect::<Vec<_>>();
        let mut layers = runs.layers().to_vec();
        let Some(start) =
            layers.windows(inputs.len()).position(|candidates| ids(candidates) == ids(&inputs))
        else {
            return;
        };

        let replaced = start..start + inputs.len();
        let dead = rows_removed_during_merge(&inputs, &layers[replaced.clone()]).unwrap();
        self.coverage.merges += 1;
        self.coverage.rows_removed_during_merges += dead.len();

        layers.splice(replaced, [Layer { file: Arc::new(output), dead }]);
        *runs = IndexRuns::new(layers, runs.keys);
        self.subject.same_time_rows = None;
    }

    /// Performs a random action, and returns its name.
    fn step(&mut self) -> &'static str {
        let (name, action): (_, fn(&mut Self)) = match self.rng.random_range(0..100) {
            0..34 => ("put", Self::put),
            34 => ("bulk put", Self::bulk_put),
            35..43 => ("put if absent", Self::put_if_absent),
            43..48 => ("put if newest", Self::put_if_newest),
            48..58 => ("delete keys", Self::delete_keys),
            58..63 => ("delete rows", Self::delete_rows),
            63..65 => ("delete times", Self::delete_times),
            65..69 if self.rules.is_some() => ("set rules", Self::set_rules),
            65..69 => ("expire", Self::expire),
            69..72 => ("change TTL", Self::change_ttl),
            72..74 => ("change schema", Self::change_schema),
            74..78 => ("advance time", |history| history.now += MINUTE_MS),
            78..85 => ("flush", Self::flush),
            85..87 => ("flush a slice", Self::flush_slice),
            87 => ("restart", Self::restart),
            _ => ("merge", |history| match history.merge.take() {
                Some(merge) => history.finish_merge(merge),
                None => history.start_merge(),
            }),
        };
        action(self);
        name
    }

    fn run(&mut self) {
        self.put();
        for step in 1..=STEPS_PER_HISTORY {
            let action = self.step();
            let context = format!("after step {step} ({action})");
            if self.rules.is_none() {
                self.compare_totals(&context);
            }
            (0..3).for_each(|_| self.compare_key_reads(&context));
            if step.is_multiple_of(5) {
                self.compare_aggregate(&context);
            }
            if step.is_multiple_of(25) {
                self.compare_traversals(&context);
                self.compare_column_scan(&context);
            }
        }
    }
}

fn check_histories(kind: TableKind, level: Level) {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first_seed = number("STELA_SEED").unwrap_or_else(rand::random);
    let histories = number("STELA_HISTORIES").unwrap_or(4);

    let mut coverage = Coverage::default();
    let is_covered = |coverage: &Coverage| {
        let Coverage { page_faults, rows_removed_during_merges, unmet_conditions, .. } = coverage;
        let mut counts = vec![page_faults, rows_removed_during_merges, unmet_conditions];
        counts.push(&coverage.rows_read);
        if level >= EXPIRY_RULES_LEVEL {
            counts.extend(&coverage.lifted_rules);
            counts.push(&coverage.unfinished_passes);
        }
        counts.iter().all(|count| **count > 0)
    };

    // Additional histories run until every path has been covered.
    let mut done = 0;
    while done < histories || !is_covered(&coverage) {
        assert!(done < histories + 60, "the histories miss a path: {coverage:?}");
        let seed = first_seed.wrapping_add(done);
        println!("seed {seed}");
        let mut history = History::new(kind, seed, &mut coverage);
        history.rules = (level >= EXPIRY_RULES_LEVEL).then(Vec::new);
        history.run();
        done += 1;
    }
    println!("{coverage:?}");
}

#[test]
fn runs_match_the_memtable() {
    check_histories(TableKind::Plain, RUNS_LEVEL);
}

#[test]
fn runs_match_the_memtable_when_rows_replace_each_other() {
    check_histories(TableKind::Replacing, RUNS_LEVEL);
}

#[test]
fn runs_match_the_memtable_without_a_schema() {
    check_histories(TableKind::Schemaless, RUNS_LEVEL);
}

#[test]
fn expiry_rules_match_the_immediate_removal_of_rows() {
    check_histories(TableKind::Plain, EXPIRY_RULES_LEVEL);
}

#[test]
fn expiry_rules_match_the_immediate_removal_of_rows_that_replace_each_other() {
    check_histories(TableKind::Replacing, EXPIRY_RULES_LEVEL);
}
