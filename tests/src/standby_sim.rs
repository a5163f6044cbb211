//! The `standby-sim` command: simulates replication between clusters.

use stela_sim::standby::{Mistake, run_batch, trace};

use crate::check::Outcome;

/// The arguments of `standby-sim`.
#[derive(clap::Args)]
pub struct Args {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Run only the first seed, and print its events
    #[arg(long, conflicts_with_all = ["seeds", "mistakes"])]
    trace: bool,
    /// Break one rule at a time, and fail unless a seed detects each violation
    #[arg(long)]
    mistakes: bool,
}

/// Runs the command and prints the result.
pub fn run_command(args: &Args) -> Outcome {
    let outcome = if args.trace {
        match trace(args.seed) {
            Some(violation) => {
                println!("{violation}");
                Outcome::Fail
            }
            None => Outcome::Pass,
        }
    } else if args.mistakes {
        Mistake::ALL
            .map(|mistake| detect(mistake, args))
            .into_iter()
            .max()
            .unwrap_or(Outcome::Unknown)
    } else {
        batch(args)
    };

    println!("{outcome}");
    outcome
}

fn batch(args: &Args) -> Outcome {
    let report = run_batch(args.seed, args.seeds);
    print!("{report}");
    Outcome::of_simulation(report.violations.len(), &report.coverage_gaps())
}

fn detect(mistake: Mistake, args: &Args) -> Outcome {
    let Some((seed, violation)) = mistake.find_detecting_seed(args.seed, args.seeds) else {
        println!("{mistake:?} was not detected");
        return Outcome::Fail;
    };
    println!("{mistake:?} was detected by seed {seed}: {violation}");
    Outcome::Pass
}
