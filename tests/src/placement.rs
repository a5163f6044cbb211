//! The `placement` command: a batch of simulated clusters, the trace of one, or the benchmark of the planner.

use stela_sim::placement::benchmark::{PASS_TIME_LIMIT, Situation, Size};
use stela_sim::placement::{run, run_batch};

use crate::check::Outcome;

/// The arguments of `placement`.
#[derive(clap::Args)]
pub struct Args {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Run only the first seed, and print each event and command
    #[arg(long)]
    trace: bool,
    /// Time planning passes for 1,000 tablets and 100,000 partitions, and fail if one takes a second
    #[arg(long, conflicts_with_all = ["seed", "seeds", "trace"])]
    benchmark: bool,
}

/// Runs the command and prints the result.
pub fn run_command(args: &Args) -> Outcome {
    let outcome = if args.benchmark {
        benchmark()
    } else if args.trace {
        trace(args.seed)
    } else {
        batch(args.seed, args.seeds)
    };
    println!("{outcome}");
    outcome
}

fn batch(first_seed: u64, seeds: u64) -> Outcome {
    let report = run_batch(first_seed, seeds);
    print!("{report}");
    Outcome::of_simulation(report.violations.len(), &report.coverage_gaps())
}

fn trace(seed: u64) -> Outcome {
    let Some(violation) = run(seed, true).violation else { return Outcome::Pass };
    print!("seed {seed} violates {violation}");
    Outcome::Fail
}

fn benchmark() -> Outcome {
    let Size { tablets, tables, partitions_per_table } = Size::FULL;
    let partitions = tables * partitions_per_table;
    println!(
        "{tablets} tablets and {partitions} partitions; the limit is {PASS_TIME_LIMIT:?} per pass"
    );
    println!("{:<32} {:>12} {:>7}  result", "situation", "slowest pass", "copies");
    Situation::ALL.map(measure).into_iter().max().unwrap_or(Outcome::Unknown)
}

/// Measures one situation, and prints its row of the table.
fn measure(situation: Situation) -> Outcome {
    let name = situation.description();
    match situation.measure(Size::FULL) {
        Ok(measured) => {
            let is_fast = measured.slowest_pass < PASS_TIME_LIMIT;
            let outcome = if is_fast { Outcome::Pass } else { Outcome::Fail };
            let millis = measured.slowest_pass.as_millis();
            let copies = measured.copies;
            println!("{name:<32} {millis:>9} ms {copies:>7}  {outcome}");
            outcome
        }
        Err(violation) => {
            println!("{name:<32} {}", violation.description);
            Outcome::Fail
        }
    }
}
