//! The `sim` command: one run, a batch of runs, or a search for a seed that detects a mutation.

use std::time::Instant;

use stela_sim::mistake::{self, Mistake};
use stela_sim::profile::{self, Profile};
use stela_sim::report::run_batch;
use stela_sim::run::{find_detecting_seed, run};

use crate::check::Outcome;

/// The arguments of `sim`.
#[derive(clap::Args)]
pub struct Args {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds (default: 2000; with --mistake or --mistakes at most 5000)
    #[arg(long)]
    seeds: Option<u64>,
    /// Print each step of the run (for one seed)
    #[arg(long)]
    trace: bool,
    /// Run with one rule broken on purpose (B1 ... B37); the simulation must detect it
    #[arg(long)]
    mistake: Option<String>,
    /// Run with each rule broken on purpose in turn; the simulation must detect all of them
    #[arg(long, conflicts_with_all = ["mistake", "trace"])]
    mistakes: bool,
    /// Use this profile for all seeds, instead of deriving the profile from the seed
    #[arg(long)]
    profile: Option<String>,
    /// Split the table's partitions in every run
    #[arg(long, conflicts_with_all = ["mistake", "mistakes"])]
    splits: bool,
}

/// Runs the command and prints the result.
///
/// # Errors
/// Fails if the named mistake or profile does not exist.
pub fn run_command(args: &Args) -> anyhow::Result<Outcome> {
    let mistake = args.mistake.as_deref().map(find_mistake).transpose()?;
    let forced = args
        .profile
        .as_deref()
        .map(find_profile)
        .transpose()?
        .or(mistake.map(|mistake| mistake.profile));
    let choose = |seed| match forced {
        Some(forced) if args.splits => profile::with_splits(forced, seed),
        Some(forced) => forced,
        None if args.splits => profile::for_split_seed(seed),
        None => profile::for_seed(seed),
    };

    let outcome = if args.trace {
        println!("seed {}, profile {}", args.seed, choose(args.seed).name);
        let result = run(args.seed, choose(args.seed), mistake, true);
        println!("{}", result.violation.as_deref().unwrap_or("all promises were kept"));
        outcome_of(result.violation.is_some() == mistake.is_some())
    } else if args.mistakes || mistake.is_some() {
        let planted = mistake.map_or(mistake::ALL, std::slice::from_ref);
        let max_seeds = args.seeds.unwrap_or(5000);
        // Every mistake is tried, even if an earlier one was not detected.
        let detected = planted
            .iter()
            .filter(|mistake| search_and_report(mistake, args.seed, max_seeds))
            .count();
        println!("{detected} of {} deliberate mistakes detected", planted.len());
        outcome_of(detected == planted.len())
    } else {
        let report = run_batch(args.seed, args.seeds.unwrap_or(2000), None, choose);
        println!("{report}");
        let coverage_gaps = if forced.is_some() { Vec::new() } else { report.coverage_gaps() };
        Outcome::of_simulation(report.violations.len(), &coverage_gaps)
    };

    println!("{outcome}");
    Ok(outcome)
}

/// Searches for a seed that detects the mistake, prints the result, and returns whether one was found.
fn search_and_report(mistake: &Mistake, first_seed: u64, seeds: u64) -> bool {
    let started = Instant::now();
    let detected = find_detecting_seed(mistake, first_seed, seeds);
    print!("{:<4} {}: ", mistake.name, mistake.description);
    match &detected {
        Some(violation) => {
            println!("detected after {} runs: {violation}", violation.seed - first_seed + 1)
        }
        None => println!("NOT detected in {seeds} runs ({:.1} s)", started.elapsed().as_secs_f64()),
    }
    detected.is_some()
}

fn outcome_of(passed: bool) -> Outcome {
    if passed { Outcome::Pass } else { Outcome::Fail }
}

fn find_mistake(name: &str) -> anyhow::Result<&'static Mistake> {
    let names = || mistake::ALL.iter().map(|mistake| mistake.name).collect::<Vec<_>>().join(", ");
    let matching = mistake::ALL.iter().find(|mistake| mistake.name.eq_ignore_ascii_case(name));
    matching.ok_or_else(|| anyhow::anyhow!("no mistake named {name}; known: {}", names()))
}

fn find_profile(name: &str) -> anyhow::Result<Profile> {
    let profiles = || profile::ALL.iter().chain(&profile::SPLIT_ONLY).chain(&profile::BY_NAME);
    let names = || profiles().map(|profile| profile.name).collect::<Vec<_>>().join(", ");
    let matching = profiles().find(|profile| profile.name == name).copied();
    matching.ok_or_else(|| anyhow::anyhow!("no profile named {name}; known: {}", names()))
}
