//! The drills tier, which runs every drill in its short form.
//!
//! [`short_forms`] assigns each drill to a group, and [`invocation`] runs one in a process of its own. The suite has
//! three phases, so that no drill disturbs the timing of another: the failover drills run one at a time, the detection
//! drills run beside each other, and all others run concurrently at the end.

mod invocation;
mod short_forms;

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::ValueEnum as _;
use parking_lot::Mutex;
use stela_common::fs::{self, Disk};

use self::invocation::Invocation;
pub use self::invocation::drill_command;
use self::short_forms::ShortForm;
pub use self::short_forms::{Group, short_form};
use crate::check::Outcome;
use crate::drills::{Drill, previous_binary, previous_release};

/// Most drills wait for much of their time, so three for each core keep the machine busy.
const DRILLS_PER_CORE: usize = 3;
/// More drills than this would need too much memory for their servers' data.
const MAX_CONCURRENT_DRILLS: usize = 8;
/// The last release is built without optimization, so only a rolling restart of this version is timed.
const ROLLING_UPGRADE_GROUP: Group = Group::Correctness;

/// The arguments of `suite`.
#[derive(clap::Args)]
pub struct Args {
    /// Run only these drills
    drills: Vec<Drill>,
    /// Run only the drills of these groups, separated by commas
    #[arg(long, conflicts_with = "drills", value_delimiter = ',')]
    group: Vec<Group>,
    /// The number of drills that run concurrently, unless they are timed (default: three per core, at most 8)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    jobs: Option<u8>,
    /// The directory for the output of each drill
    #[arg(long, default_value = "target/suite")]
    dir: PathBuf,
}

/// A part of the suite, named after the load beside each of its drills.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Alone,
    Quiet,
    Busy,
}

impl Phase {
    fn of(run: &Invocation) -> Self {
        match run.group {
            // Servers run expensive requests at a low CPU priority, at which any other drill would starve them.
            _ if run.drill == Drill::WorstRequests => Self::Alone,
            Group::Failover => Self::Alone,
            Group::Detection => Self::Quiet,
            Group::Correctness | Group::Speed => Self::Busy,
        }
    }
}

/// Runs the drills, and prints a line for each. The suite passes only if every drill passes.
///
/// # Errors
/// Fails if a selected drill has no short form, the last release cannot be built, or the output cannot be stored.
pub fn run(args: &Args) -> Result<Outcome> {
    let mut runs = select(args)?;
    runs.sort_by_key(|run| Reverse(run.seconds));
    fs::create_dir_all(&Disk::real(), &args.dir)?;

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let default_jobs = (DRILLS_PER_CORE * cores).min(MAX_CONCURRENT_DRILLS);
    let jobs = args.jobs.map_or(default_jobs, usize::from);

    let mut failed = Vec::new();
    for (phase, jobs) in [(Phase::Alone, 1), (Phase::Quiet, jobs), (Phase::Busy, jobs)] {
        let runs: Vec<&Invocation> = runs.iter().filter(|run| Phase::of(run) == phase).collect();
        if !runs.is_empty() {
            let started = Instant::now();
            failed.extend(execute_all(&runs, jobs, &args.dir)?);
            let seconds = started.elapsed().as_secs();
            println!("{phase:?}: {} drills took {seconds} s, {jobs} at a time", runs.len());
        }
    }

    if !failed.is_empty() {
        println!("FAIL: {}", failed.join(", "));
    }
    println!("{} passed, {} failed", runs.len() - failed.len(), failed.len());
    Ok(if failed.is_empty() { Outcome::Pass } else { Outcome::Fail })
}

/// Lists the runs of the selected drills. The last release is built here, so that no compiler runs beside a drill.
fn select(args: &Args) -> Result<Vec<Invocation>> {
    let selected = &args.drills[..];
    let drills = if selected.is_empty() { Drill::value_variants() } else { selected };
    let is_selected = |group| args.group.is_empty() || args.group.contains(&group);

    let mut runs = Vec::new();
    for &drill in drills {
        let ShortForm { group, arguments, seconds } = short_form(drill);
        let Some(arguments) = arguments else {
            ensure!(selected.is_empty(), "{drill} has no short form: run `nightly {drill}`");
            continue;
        };

        if drill == Drill::RollingRestart && is_selected(ROLLING_UPGRADE_GROUP) {
            runs.push(rolling_upgrade()?);
        }
        if !is_selected(group) {
            continue;
        }
        if drill == Drill::StandbyUpgrade {
            runs.push(standby_upgrade()?);
        } else {
            let name = drill.to_string();
            runs.push(Invocation { name, drill, group, arguments, seconds, upgrade_from: None });
        }
    }

    if runs.iter().any(|run| run.drill == Drill::AuthorizationMixed) {
        previous_binary()?;
    }
    Ok(runs)
}

fn rolling_upgrade() -> Result<Invocation> {
    Ok(Invocation {
        name: format!("upgrade-from-{}", previous_release().commit),
        drill: Drill::RollingRestart,
        group: ROLLING_UPGRADE_GROUP,
        arguments: "--rounds 1",
        seconds: 130,
        upgrade_from: Some(previous_binary()?),
    })
}

fn standby_upgrade() -> Result<Invocation> {
    let drill = Drill::StandbyUpgrade;
    let ShortForm { group, arguments, seconds } = short_form(drill);
    Ok(Invocation {
        name: format!("standby-with-{}", previous_release().commit),
        drill,
        group,
        arguments: arguments.unwrap_or_default(),
        seconds,
        upgrade_from: Some(previous_binary()?),
    })
}

/// Executes the runs in order, `jobs` at a time. Returns the names of those that did not pass.
fn execute_all(runs: &[&Invocation], jobs: usize, dir: &Path) -> Result<Vec<String>> {
    let failed = Mutex::new(Vec::new());
    run_concurrently(runs, jobs, |run| {
        if !run.execute(dir)? {
            failed.lock().push(run.name.clone());
        }
        Ok(())
    })?;
    Ok(failed.into_inner())
}

/// Calls `work` for the items in order, on `jobs` threads. A thread stops at its first error.
///
/// # Errors
/// Returns an error of `work` once all threads have ended.
pub fn run_concurrently<T: Sync>(
    items: &[T],
    jobs: usize,
    work: impl Fn(&T) -> Result<()> + Sync,
) -> Result<()> {
    let queue = Mutex::new(items.iter());
    let work_off_queue = || std::iter::from_fn(|| queue.lock().next()).try_for_each(&work);

    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work_off_queue)).collect();
        workers.into_iter().try_for_each(|worker| {
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
}
