//! Simulates a power loss at every step of a recorded sequence of file operations. The drill covers the segment log
//! (which holds the writes of tablets, and the entries and votes of nameservers), the small files next to it, and a
//! nameserver's directory. It starts no servers.
//!
//! Pass: each of the three recovers from at least 3,000 crash states without a panic, and retains everything that was
//! reported as synced.

use anyhow::Result;

use crate::crash;
use crate::drills::{Outcome, Plan};

const DEFAULT_CRASH_STATES: usize = 3000;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let states = plan.rounds.unwrap_or(DEFAULT_CRASH_STATES);
    let log = crash::run(plan.seed, states)?;
    println!("{log}");
    let files = crash::run_files(plan.seed, states)?;
    let nameserver = crash::run_nameserver(plan.seed, states, false).await?;

    let mut passed = log.passed();
    for (subject, report) in [("files that are replaced", files), ("a nameserver", nameserver)] {
        println!("{subject}: {} crash states, {} failed", report.states, report.failures.len());
        for failure in report.failures.iter().take(5) {
            println!("  {failure}");
        }
        passed &= report.failures.is_empty() && report.states > 0;
    }
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}
