//! The drills tier, which runs every drill in its short form and enforces its time limits.
//!
//! The drills run one at a time, each in a process of its own, so that no drill disturbs the timing of another.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use stela_common::fs::{self, Disk};
use stela_types::level::Level;

use crate::check::Outcome;
use crate::drills::{Drill, STANDBY_LEVEL, UPGRADE_FROM_VARIABLE, release_binary, releases};

/// The time limit of one drill. The longest short form takes a fraction of it.
const DRILL_TIMEOUT_SECONDS: u64 = 600;
/// The number of lines that are printed from the output of a drill that did not pass.
const FAILURE_EXCERPT_LINES: usize = 40;

/// The arguments of `suite`.
#[derive(clap::Args)]
pub struct Args {
    /// Run only these drills
    drills: Vec<Drill>,
    /// The directory for the output of each drill
    #[arg(long, default_value = "target/suite")]
    dir: PathBuf,
}

/// Returns the arguments that shorten a drill, or `None` for a drill that only `nightly` runs. The match has no
/// wildcard, so a new drill does not compile until it has a short form.
fn short_form(drill: Drill) -> Option<&'static str> {
    use Drill::*;
    Some(match drill {
        SlowCopy => "--copied-mb 150",
        // This drill runs for ten minutes and occupies every core.
        CpuOverload => return None,
        Membership | QuorumLoss | MetadataLoss | AddressChange | OpenmldbAcceptance
        | IndexBackfill | RowReplacement => "",
        OpenmldbImport | OpenmldbFaults | NameserverLatency | NameserverBandwidth
        | EnableSecurity | Authorization | AuthorizationMixed => "",
        HostileClients
        | Alerts
        | Runbook
        | CommandOutput
        | OpenmldbTool
        | OpenmldbTranscript
        | BackwardCompatibility
        | RollingRestart => "",
        SlowLink | UnreadResponses | IncrementalBackup | WriteStalls | StandbyOverWan
        | Standbys | StandbyUpgrade => "",
        FailureDetector | SecondFailures | ManualRecovery | StandbyDisasters | WanLatency => "",
        Split | SplitStandby | SplitBackup => "",
        SplitCost => "--split-rows 2000000",
        KillDuringOperations => "--rounds 9",
        KillLeader | KillNameserver | KillBothLeaders | DiskFaults | ToggleFailover => "--rounds 3",
        PowerLoss | KillAll | DiskLoss | StaleDisk | KillDuringSnapshots => "--rounds 2",
        MassFailure | TwoReplicas | OneReplica | ClientFailover | DataRoundTrip
        | CombinedFaults => "--rounds 2",
        SwizzleClog | HalfOpenConnections | SlowFollower | FailoverSetting | AggregateQueries => {
            "--rounds 1"
        }
        ZoneLoss | LeadersTogether => "--rounds 1",
        Quotas => "--rounds 2",
        NoisyNeighbor | StopBothLeaders => "--rounds 10",
        Backup | BackupS3 | BackupAzure => "--rounds 3",
        PauseLeader => "--rounds 2 --longest 5",
        IsolateLeader | IsolateNameservers => "--rounds 1 --longest 6",
        PartialPartitions => "--rounds 3 --longest 12",
        DiskCorruption => "--rounds 4",
        ClockSkew => "--rounds 5",
        OpenmldbHistory => "--rounds 24",
        LeaderTransfer => "--rounds 16",
        SnapshotInstalls => "--rounds 20",
        RandomCommands | OpenmldbFollow => "--seconds 10",
        CrashConsistency => "--rounds 1000",
        SteadyState => "--seconds 100",
        WorstRequests => "--seconds 2",
        ManyTables => "--rounds 200",
        StartupTime => "--rounds 100",
        LargerThanMemory => "--longest 128",
        WriteAmplification => "--stored-mb 1000 --log-keep-mb 64",
        // These drills compare throughputs, which a run of a few seconds cannot measure. `nightly` checks their
        // results.
        BackupSpeed => "--stored-mb 100 --untimed",
        OpenmldbSpeed => "--imported 200000 --untimed",
    })
}

/// One run of a drill.
struct Invocation {
    name: String,
    drill: Drill,
    arguments: &'static str,
    /// The binary of the release that the drill upgrades from.
    upgrade_from: Option<PathBuf>,
}

/// Runs the drills, and prints a line for each. The suite passes only if every drill passes.
///
/// # Errors
/// Fails if a selected drill has no short form, a release cannot be built, or the output cannot be stored.
pub fn run(args: &Args) -> Result<Outcome> {
    let runs = select(&args.drills)?;
    fs::create_dir_all(&Disk::real(), &args.dir)?;

    let mut failed = Vec::new();
    for run in &runs {
        if !execute(run, &args.dir)? {
            failed.push(run.name.as_str());
        }
    }

    if !failed.is_empty() {
        println!("FAIL: {}", failed.join(", "));
    }
    println!("{} passed, {} failed", runs.len() - failed.len(), failed.len());
    Ok(if failed.is_empty() { Outcome::Pass } else { Outcome::Fail })
}

/// Lists the runs of the selected drills. Releases are built here, before anything is timed.
fn select(selected: &[Drill]) -> Result<Vec<Invocation>> {
    let mut runs = Vec::new();
    for &drill in if selected.is_empty() { Drill::value_variants() } else { selected } {
        let Some(arguments) = short_form(drill) else {
            ensure!(selected.is_empty(), "{drill} has no short form: run `nightly {drill}`");
            continue;
        };

        // This drill needs a second version, so it runs once for each release that supports standbys.
        if drill == Drill::StandbyUpgrade {
            for commit in releases(STANDBY_LEVEL) {
                let upgrade_from = Some(release_binary(&commit)?);
                runs.push(Invocation {
                    name: format!("standby-with-{commit}"),
                    drill,
                    arguments,
                    upgrade_from,
                });
            }
            continue;
        }

        runs.push(Invocation { name: drill.to_string(), drill, arguments, upgrade_from: None });
        if drill == Drill::RollingRestart {
            for commit in releases(Level::FIRST) {
                let upgrade_from = Some(release_binary(&commit)?);
                let name = format!("upgrade-from-{commit}");
                // Releases are built without optimization, so only the run above checks the timing of a rolling
                // restart.
                runs.push(Invocation {
                    name,
                    drill,
                    arguments: "--rounds 1 --untimed",
                    upgrade_from,
                });
            }
        }
    }
    Ok(runs)
}

/// Builds the command that runs a drill with a time limit. A drill that needs a disk keeps its data in `dir`.
///
/// # Errors
/// Fails if the path of this binary or of `dir` cannot be determined.
pub fn drill_command(drill: Drill, timeout_seconds: u64, dir: &Path) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["drill", &drill.to_string(), "--timeout", &timeout_seconds.to_string()]);
    command.stdin(Stdio::null());
    if drill.needs_disk() {
        command.env("TMPDIR", std::path::absolute(dir)?);
    }
    Ok(command)
}

/// Runs one drill, stores its output in `dir`, and returns whether it passed.
fn execute(run: &Invocation, dir: &Path) -> Result<bool> {
    let started = Instant::now();
    let mut command = drill_command(run.drill, DRILL_TIMEOUT_SECONDS, dir)?;
    command.args(run.arguments.split_whitespace());
    match &run.upgrade_from {
        Some(binary) => command.env(UPGRADE_FROM_VARIABLE, binary),
        None => command.env_remove(UPGRADE_FROM_VARIABLE),
    };

    let output =
        command.output().with_context(|| format!("cannot start the drill {}", run.name))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let log = dir.join(format!("{}.log", run.name));
    fs::write(&log, &text)?;

    let passed = output.status.success();
    let verdict = if passed { Outcome::Pass } else { Outcome::Fail };
    println!("{verdict} {:<24} {:>4} s", run.name, started.elapsed().as_secs());
    if !passed {
        let skipped = text.lines().count().saturating_sub(FAILURE_EXCERPT_LINES);
        for line in text.lines().skip(skipped) {
            println!("    {line}");
        }
        println!("    {}; the whole output is in {}", output.status, log.display());
    }
    Ok(passed)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn every_short_form_is_a_valid_command_line() {
        for &drill in Drill::value_variants() {
            let line = format!("stela-tests drill {drill} {}", short_form(drill).unwrap_or(""));
            assert!(crate::Command::try_parse_from(line.split_whitespace()).is_ok(), "{line}");
        }
    }
}
