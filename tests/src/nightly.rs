//! The nightly tier, which runs every drill and the simulation with many seeds.
//!
//! Each seed of each test runs in its own process for a few minutes. Its output is saved to a log file, and its verdict
//! to `results`. An interrupted run resumes after the last verdict, if its binary and `--seconds` are the same. A summary
//! table is printed at the end.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use parking_lot::Mutex;
use stela_common::fs::{self, Disk};

use crate::check::Outcome;
use crate::drills::Drill;
use crate::suite::{Group, drill_command, run_concurrently, short_form};

/// The file with a header, and then a line for each verdict: part, seed, verdict and seconds, separated by tabs.
const RESULTS: &str = "results";
/// The number of simulation seeds that one process runs.
const SIM_SEEDS_PER_PROCESS: u64 = 2000;
/// A drill fails if it runs this much longer than `--seconds`. Some drills have a fixed amount of work instead.
const OVERRUN_TIMEOUT_SECONDS: u64 = 3600;
/// The name that selects the simulation instead of a drill.
const SIM: &str = "sim";

/// The arguments of `nightly`.
#[derive(clap::Args)]
pub struct Args {
    /// Run only these tests: names of drills, or sim
    parts: Vec<String>,
    /// Run only the drills of this group
    #[arg(long, conflicts_with = "parts")]
    group: Option<Group>,
    /// Number of seeds for each test
    #[arg(long, default_value_t = 3)]
    seeds: u64,
    /// Duration of each open-ended drill per seed, in seconds
    #[arg(long, default_value_t = 180)]
    seconds: u64,
    /// Number of tests that run concurrently; more than one can make a drill miss its time limits
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Directory for results and logs
    #[arg(long, default_value = "target/nightly")]
    dir: PathBuf,
    /// Discard earlier results and start over
    #[arg(long)]
    again: bool,
}

/// The result of one test with one seed.
#[derive(Clone, PartialEq, Eq, Debug)]
struct SeedResult {
    part: String,
    seed: u64,
    outcome: Outcome,
    seconds: u64,
}

impl SeedResult {
    fn line(&self) -> String {
        format!("{}\t{}\t{}\t{}\n", self.part, self.seed, self.outcome, self.seconds)
    }

    /// Parses a line of the results file. Returns `None` if the line is incomplete.
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split('\t');
        let part = current_name(fields.next()?);
        let seed = fields.next()?.parse().ok()?;
        let outcome = match fields.next()? {
            "PASS" => Outcome::Pass,
            "FAIL" => Outcome::Fail,
            "UNKNOWN" => Outcome::Unknown,
            _ => return None,
        };
        Some(Self { part, seed, outcome, seconds: fields.next()?.parse().ok()? })
    }
}

/// Runs every test and seed that has no verdict yet, prints the table, and returns the worst verdict.
///
/// # Errors
/// Fails if a test name is unknown, or if the directory cannot be written.
pub fn run(args: &Args) -> Result<Outcome> {
    let drills = Drill::value_variants().iter().map(Drill::to_string);
    let parts: Vec<String> = drills.chain([SIM.to_owned()]).collect();
    let selected: Vec<String> = match args.group {
        Some(group) => drills_of(group),
        None => args.parts.iter().map(|part| current_name(part)).collect(),
    };
    if let Some(unknown) = selected.iter().find(|part| !parts.contains(part)) {
        anyhow::bail!("there is no '{unknown}': give sim, or a drill that `drill --help` lists");
    }
    let is_selected = |part: &&String| selected.is_empty() || selected.contains(part);

    fs::create_dir_all(&Disk::real(), &args.dir)?;
    let header = header(args.seconds)?;
    let ended = resume(args, &header)?;

    // Seeds are the outer loop, so that every test has run at least once if the run is interrupted early.
    let mut pending = Vec::new();
    for seed in 1..=args.seeds {
        for part in parts.iter().filter(is_selected) {
            match ended.iter().find(|result| (&result.part, result.seed) == (part, seed)) {
                Some(result) => println!("{} {part}, seed {seed}: an earlier run", result.outcome),
                None => pending.push((part, seed)),
            }
        }
    }

    let ended = Mutex::new(ended);
    run_concurrently(&pending, args.jobs.into(), |&(part, seed)| {
        let result = run_seed(part, seed, args)?;
        println!("{} {part}, seed {seed}: {} s", result.outcome, result.seconds);

        let mut ended = ended.lock();
        ended.push(result);
        store(&args.dir, &header, &ended)
    })?;

    let mut ended = ended.into_inner();
    ended.retain(|result| is_selected(&&result.part) && result.seed <= args.seeds);
    println!("{}", table(&ended, &args.dir));
    Ok(ended.iter().map(|result| result.outcome).max().unwrap_or(Outcome::Unknown))
}

/// Returns the line that identifies what the verdicts apply to. This binary is also the server under test.
fn header(seconds: u64) -> Result<String> {
    let built = fs::open_read(std::env::current_exe()?)?.metadata()?.modified()?;
    let built_ms = built.duration_since(UNIX_EPOCH)?.as_millis();
    Ok(format!("# --seconds {seconds}, binary built at {built_ms}\n"))
}

/// Returns the stored verdicts that still apply, and deletes the others.
fn resume(args: &Args, header: &str) -> Result<Vec<SeedResult>> {
    let results = args.dir.join(RESULTS);
    let stored = if args.again || !fs::exists(&results) {
        String::new()
    } else {
        fs::read_to_string(&results)?
    };

    let verdicts = stored.strip_prefix(header).unwrap_or_default();
    let ended: Vec<SeedResult> = verdicts.lines().filter_map(SeedResult::parse).collect();
    store(&args.dir, header, &ended)?;
    Ok(ended)
}

fn store(dir: &Path, header: &str, ended: &[SeedResult]) -> Result<()> {
    let lines: String = ended.iter().map(SeedResult::line).collect();
    Ok(fs::write(dir.join(RESULTS), format!("{header}{lines}"))?)
}

fn drills_of(group: Group) -> Vec<String> {
    let drills = Drill::value_variants().iter().filter(|drill| short_form(**drill).group == group);
    drills.map(Drill::to_string).collect()
}

/// Translates the former name of a drill, and returns any other name unchanged.
fn current_name(name: &str) -> String {
    Drill::from_str(name, false).map_or_else(|_| name.to_owned(), |drill| drill.to_string())
}

fn log(dir: &Path, part: &str, seed: u64) -> PathBuf {
    dir.join(format!("{part}-{seed}.log"))
}

fn run_seed(part: &str, seed: u64, args: &Args) -> Result<SeedResult> {
    let started = Instant::now();
    let mut command;
    if part == SIM {
        let first = (seed - 1) * SIM_SEEDS_PER_PROCESS + 1;
        command = Command::new(std::env::current_exe()?);
        command.args([
            SIM,
            "--seed",
            &first.to_string(),
            "--seeds",
            &SIM_SEEDS_PER_PROCESS.to_string(),
        ]);
    } else {
        let drill = Drill::from_str(part, false).map_err(anyhow::Error::msg)?;
        let timeout = args.seconds.saturating_add(OVERRUN_TIMEOUT_SECONDS);
        command = drill_command(drill, timeout, &args.dir)?;
        command.args(["--seed", &seed.to_string(), "--seconds", &args.seconds.to_string()]);
    }

    let output = command.stdin(Stdio::null()).output().context("the part cannot be started")?;
    fs::write(log(&args.dir, part, seed), [output.stdout, output.stderr].concat())?;

    let outcome = match output.status.code() {
        Some(0) => Outcome::Pass,
        Some(2) => Outcome::Unknown,
        _ => Outcome::Fail,
    };
    Ok(SeedResult { part: part.to_owned(), seed, outcome, seconds: started.elapsed().as_secs() })
}

/// Formats one line per test, with the log file of each seed that did not pass.
fn table(ended: &[SeedResult], dir: &Path) -> String {
    let mut parts: BTreeMap<&str, Vec<&SeedResult>> = BTreeMap::new();
    for result in ended {
        parts.entry(&result.part).or_default().push(result);
    }

    let mut text = format!("{:<24} {:>5} {:>7} {:>8}  result\n", "part", "seeds", "passed", "time");
    for (part, seeds) in parts {
        let passed = seeds.iter().filter(|result| result.outcome == Outcome::Pass).count();
        let time = Duration::from_secs(seeds.iter().map(|result| result.seconds).sum());
        let worst = seeds.iter().map(|result| result.outcome).max().unwrap_or(Outcome::Unknown);
        let time = format!("{time:?}");

        let _ = write!(text, "{part:<24} {:>5} {passed:>7} {time:>8}  {worst}", seeds.len());
        for result in seeds.iter().filter(|result| result.outcome != Outcome::Pass) {
            let _ = write!(text, " {}", log(dir, part, result.seed).display());
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(part: &str, seed: u64, outcome: Outcome) -> SeedResult {
        SeedResult { part: part.into(), seed, outcome, seconds: 61 }
    }

    #[test]
    fn result_line_round_trips_unless_truncated() {
        for outcome in [Outcome::Pass, Outcome::Fail, Outcome::Unknown] {
            let it = ended("kill-leader", 7, outcome);
            assert_eq!(SeedResult::parse(it.line().trim_end()), Some(it));
        }
        assert_eq!(
            ["", "sim", "sim\t1\tPA", "sim\t1\tPASS"].map(SeedResult::parse),
            [const { None }; 4]
        );
    }

    /// Stores a verdict, and returns the arguments that resume its run.
    fn with_passed_run(dir: &Path, part: &str) -> Args {
        store(dir, &header(1).unwrap(), &[ended(part, 1, Outcome::Pass)]).unwrap();
        Args {
            parts: vec![part.into()],
            group: None,
            seeds: 1,
            seconds: 1,
            jobs: 1,
            dir: dir.into(),
            again: false,
        }
    }

    #[test]
    fn former_name_selects_and_resumes_its_drill() {
        let dir = tempfile::tempdir().unwrap();
        let args = with_passed_run(dir.path(), "old-image");
        assert_eq!(run(&args).unwrap(), Outcome::Pass);
    }

    #[test]
    fn verdicts_of_another_duration_are_not_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let args = with_passed_run(dir.path(), SIM);
        assert_eq!(resume(&args, &header(1).unwrap()).unwrap().len(), 1);
        assert_eq!(resume(&args, &header(540).unwrap()).unwrap(), []);
    }

    #[test]
    fn discarded_verdicts_do_not_return_after_an_interruption() {
        let dir = tempfile::tempdir().unwrap();
        let mut args = with_passed_run(dir.path(), SIM);
        for again in [true, false] {
            args.again = again;
            assert_eq!(resume(&args, &header(1).unwrap()).unwrap(), []);
        }
    }

    #[test]
    fn table_lists_logs_of_failed_seeds() {
        let all = [ended("sim", 1, Outcome::Pass), ended("sim", 2, Outcome::Fail)];
        let text = table(&all, Path::new("there"));
        let line = text.lines().last().unwrap();
        assert!(line.starts_with("sim ") && line.ends_with("122s  FAIL there/sim-2.log"), "{line}");
    }
}
