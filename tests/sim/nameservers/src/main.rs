//! A deterministic simulation of the nameservers. It runs three or five real members in one thread: openraft, the Raft
//! layer, the controller and the gRPC services, down to HTTP/2. The tablets are those of [`stela_sim::replication`].
//!
//! * The machines: [`system`] (clocks and random numbers), [`process`], [`network`], [`socket`] and [`disk`].
//! * What runs on them: [`nameserver`], [`tablet`] and [`client`], which together form the [`cluster`].
//! * What happens to them: [`scenario`], [`broken_links`], [`tablet_failures`] and [`faults`].
//! * What must hold: [`oracle`] and [`history`].
//! * Running seeds: [`batch`] and [`trace`].
//!
//! A seed determines an execution of one build. Any change to the code changes what a seed does.

mod batch;
mod broken_links;
mod client;
mod cluster;
mod disk;
mod faults;
mod history;
mod nameserver;
mod network;
mod oracle;
mod process;
mod scenario;
mod socket;
mod system;
mod tablet;
mod tablet_failures;
mod trace;

use std::ops::Range;
use std::process::{Command, ExitCode};

use clap::Parser;
use stela_meta::host::Mistake;
use tracing_subscriber::filter::Targets;

use crate::network::network;
use crate::oracle::{Violation, report};

const MISTAKES: &[(&str, Mistake)] = &[
    ("no-pre-vote", Mistake::NoPreVote),
    ("leader-without-quorum", Mistake::LeaderWithoutQuorum),
    ("no-stall-timeout", Mistake::NoStallTimeout),
    ("no-vote-padding", Mistake::NoVotePadding),
    ("no-vote-delay", Mistake::NoVoteDelay),
    ("short-append-deadline", Mistake::ShortAppendDeadline),
    ("adaptive-timeout", Mistake::AdaptiveTimeout),
    ("no-witnesses", Mistake::NoWitnesses),
    ("no-tablet-probes", Mistake::NoTabletProbes),
    ("no-link-checks", Mistake::NoLinkChecks),
    ("no-exit-probes", Mistake::NoExitProbes),
    ("no-suspicions", Mistake::NoSuspicions),
    ("no-reachability", Mistake::NoReachability),
    ("no-mass-failure", Mistake::NoMassFailure),
    ("no-handover", Mistake::NoHandover),
    ("no-leader-timeout", Mistake::NoLeaderTimeout),
];

/// Runs real nameservers under simulated faults. The exit status is 1 if a seed violates a guarantee.
#[derive(Parser)]
struct Arguments {
    /// Runs this many consecutive seeds.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// The first of those seeds.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Runs only this seed.
    #[arg(long, conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// Prints the logs of that seed. The filter is a list such as stela=debug,openraft=info.
    #[arg(long, requires = "seed", value_name = "FILTER", num_args = 0..=1)]
    #[arg(default_missing_value = "warn,stela=info,openraft=off")]
    trace: Option<Targets>,
    /// Runs that seed in this process, with its files in the current directory.
    #[arg(long, requires = "seed", hide = true)]
    in_process: bool,
    /// Plants a mistake in the nameservers, and stops at the first seed that detects it.
    #[arg(long, value_parser = MISTAKES.iter().map(|(name, _)| *name).collect::<Vec<_>>())]
    mistake: Option<String>,
    /// Plants each mistake in turn. The exit status is 1 unless all are detected.
    #[arg(long, conflicts_with_all = ["seed", "mistake"])]
    mistakes: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(seed) = arguments.seed {
        if arguments.in_process {
            run_seed(seed, &arguments);
            return ExitCode::SUCCESS;
        }
        let child_arguments: Vec<String> = std::env::args().skip(1).collect();
        let status = batch::with_child(&child_arguments, Command::status);
        return if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }

    let seeds = arguments.from..arguments.from.saturating_add(arguments.seeds);
    if arguments.mistakes {
        return find_mistakes(&seeds);
    }

    let mistake = Vec::from_iter(arguments.mistake.map(|name| format!("--mistake={name}")));
    let mut summary = batch::run(seeds, &mistake, !mistake.is_empty());
    summary.print();
    if summary.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn find_mistakes(seeds: &Range<u64>) -> ExitCode {
    let mut status = ExitCode::SUCCESS;
    for (name, mistake) in MISTAKES {
        println!("with {name}:");
        let relevant = seeds.clone().filter(|seed| scenario::may_detect(*seed, *mistake));
        let summary = batch::run(relevant, &[format!("--mistake={name}")], true);

        // A seed that also fails without the mistake proves nothing.
        let passes = |seed: &u64| batch::run(*seed..seed + 1, &[], false).violations.is_empty();
        if !summary.violations.keys().any(passes) {
            println!("no seed detects this mistake");
            status = ExitCode::FAILURE;
        }
    }
    status
}

fn run_seed(seed: u64, arguments: &Arguments) {
    if let Some(filter) = &arguments.trace {
        trace::start(filter.clone());
    }
    // Tokio would catch the panic of a task, and the nameserver might continue without it.
    std::panic::set_hook(Box::new(|panic| report(Violation::Safety, &panic.to_string())));

    let mistake = MISTAKES.iter().find(|(name, _)| Some(*name) == arguments.mistake.as_deref());
    let mistake = mistake.map(|(_, mistake)| *mistake);
    let is_traced = arguments.trace.is_some();
    let figures = system::simulate(seed, move || scenario::run(seed, mistake, is_traced));

    for (name, value) in figures {
        println!("{name}: {value}");
    }
    println!("trace: #{:016x}", network().trace_hash());
}
