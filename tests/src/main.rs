//! The test harness for Stela's guarantees: fault drills on real processes, crash tests of the log, and the
//! deterministic simulation.

mod check;
mod cluster;
mod comparison_load;
mod crash;
mod drills;
mod faults;
mod fleet;
mod history;
mod net;
mod nightly;
mod placement;
mod put_cost;
mod released;
mod sim;
mod site;
mod standby_sim;
mod stopped;
mod suite;
mod truthfulness;
mod wait;
mod watchdog;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;

use crate::drills::{Drill, Outcome, Plan, Sizes};
use crate::history::StoredHistory;

/// If this environment variable is set, the servers of this binary use short log segments. `cargo test` sets it, and the
/// drills tier uses the default length.
const SHORT_SEGMENTS_VARIABLE: &str = "STELA_TESTS_SHORT_SEGMENTS";

/// Fault drills and checks for Stela. Each prints its progress and then a verdict: PASS (exit status 0), FAIL (1) or
/// UNKNOWN (2, too little evidence). Exit status 3 means invalid arguments, or an error before the verdict.
#[derive(Parser)]
#[command(name = "stela-tests", version, max_term_width = 100)]
enum Command {
    /// Run a fault drill on real processes on loopback
    Drill {
        /// Name of the drill
        #[arg(ignore_case = true)]
        drill: Drill,
        /// Seed for the drill's random choices
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Number of faults to inject (default: as many as time allows)
        #[arg(long)]
        rounds: Option<usize>,
        /// Duration in seconds (default: depends on the drill)
        #[arg(long)]
        seconds: Option<u64>,
        /// Maximum duration of a fault, in seconds (default: depends on the drill)
        #[arg(long)]
        longest: Option<u64>,
        /// Report timings without checking their limits, for use on a busy machine
        #[arg(long)]
        untimed: bool,
        /// Fail if the drill takes longer than this many seconds
        #[arg(long, value_name = "SECONDS")]
        timeout: Option<u64>,
        #[command(flatten)]
        sizes: Sizes,
    },
    /// Run the checkers again on a stored history
    Recheck {
        /// The file, or its directory
        history: PathBuf,
    },
    /// Simulate replication and failover by running the real decision logic under a seeded scheduler
    Sim(sim::Args),
    /// Simulate the placement of replicas and leaders in random clusters by running the real controller
    Placement(placement::Args),
    /// Simulate replication, switchovers and failovers between clusters
    #[command(alias = "sites")]
    StandbySim(standby_sim::Args),
    /// Run the short form of every drill, including an upgrade from the previous release
    Suite(suite::Args),
    /// Build the last release, which the drills with mixed versions need, unless it is cached
    BuildPreviousRelease,
    /// Run every drill and the simulation with many seeds, resume after an interruption, and print a summary table
    Nightly(nightly::Args),
    /// Run puts through the leader and follower code in one thread, without a network, for tests/bench/cost
    #[command(alias = "put")]
    PutCost {
        /// Number of puts
        puts: u64,
    },
    /// Generate load on Redis or etcd for tests/bench/throughput, and print the requests per second
    #[command(subcommand, alias = "peer")]
    ComparisonLoad(comparison_load::System),
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();

    // The servers of a drill are this binary too.
    if args.get(1).is_some_and(|a| a == cluster::AS_STELA) {
        if let Err(e) = faults::start_injection() {
            eprintln!("the harness failed: {e:#}");
            return ExitCode::from(3);
        }
        stela::shorten_log_segments_if_requested();
        return stela::main_with(args.into_iter().skip(1).map(Into::into));
    }

    let command = match Command::try_parse() {
        Ok(command) => command,
        // By default clap exits with status 2, which here means an inconclusive drill.
        Err(error) if error.use_stderr() => {
            let _ = error.print();
            return ExitCode::from(3);
        }
        Err(help) => help.exit(),
    };

    match run(command) {
        Ok(Outcome::Pass) => ExitCode::SUCCESS,
        Ok(Outcome::Fail) => ExitCode::from(1),
        Ok(Outcome::Unknown) => ExitCode::from(2),
        Err(e) => {
            eprintln!("the harness failed, so there is no verdict: {e:#}");
            ExitCode::from(3)
        }
    }
}

fn run(command: Command) -> anyhow::Result<Outcome> {
    match command {
        Command::Drill { drill, seed, rounds, seconds, longest, untimed, timeout, sizes } => {
            let plan = Plan {
                drill,
                seed,
                rounds,
                seconds,
                max_fault_seconds: longest,
                enforce_time_limits: !untimed,
                sizes,
            };
            let timeout = timeout.map_or(Duration::MAX, Duration::from_secs);
            watchdog::start(timeout);

            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            // Dropping the drill kills its servers.
            let result = runtime.block_on(async {
                let mut running = Box::pin(Drill::run(plan));
                let result = tokio::time::timeout(timeout, &mut running).await;
                result.inspect_err(|_| truthfulness::allow_broken_ends("the drill has timed out"))
            });
            result.with_context(|| format!("the drill {drill} did not end within {timeout:?}"))?
        }
        Command::Recheck { history } => {
            let stored = StoredHistory::read(&history)?;
            let history::Head { drill, seed, commit, .. } = &stored.head;
            println!("history of drill {drill}, seed {seed}, commit {commit}");

            let results = check::all(&stored);
            for result in &results {
                println!("{result}");
            }
            Ok(results.iter().map(|result| result.outcome).max().unwrap_or(Outcome::Unknown))
        }
        Command::Sim(args) => sim::run_command(&args),
        Command::Placement(args) => Ok(placement::run_command(&args)),
        Command::StandbySim(args) => Ok(standby_sim::run_command(&args)),
        Command::Suite(args) => suite::run(&args),
        Command::BuildPreviousRelease => drills::previous_binary().map(|_| Outcome::Pass),
        Command::Nightly(args) => nightly::run(&args),
        Command::PutCost { puts } => put_cost::run(puts).map(|()| Outcome::Pass),
        Command::ComparisonLoad(system) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(comparison_load::run(system)).map(|()| Outcome::Pass)
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::Command;

    #[test]
    fn former_names_select_the_same_subcommands() {
        let command = Command::command();
        for (former, current) in
            [("peer", "comparison-load"), ("put", "put-cost"), ("sites", "standby-sim")]
        {
            assert_eq!(command.find_subcommand(former).map(clap::Command::get_name), Some(current));
        }
    }
}
