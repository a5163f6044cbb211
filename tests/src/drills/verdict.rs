//! The verdict of a drill that records no history.

use anyhow::Result;

use super::promise::Promise;
use super::{Outcome, Plan};
use crate::cluster::Cluster;

/// Prints the results of a scenario that ran on `cluster`, and returns the verdict. An error of the scenario, a
/// violated promise and a panic of a server each fail the drill, which keeps the servers' directories.
pub fn conclude(plan: Plan, cluster: Cluster, scenario: Result<Vec<Promise>>) -> Outcome {
    conclude_all(plan, [cluster], scenario)
}

/// Like [`conclude`], for a scenario with several clusters.
pub fn conclude_all<const N: usize>(
    plan: Plan,
    clusters: [Cluster; N],
    scenario: Result<Vec<Promise>>,
) -> Outcome {
    let mut promises = scenario.unwrap_or_else(|e| vec![Promise::new(format!("{e:#}"), false)]);
    promises
        .extend(clusters.iter().flat_map(Cluster::panics).map(|panic| Promise::new(panic, false)));
    for promise in &promises {
        println!("{promise}");
    }

    if !promises.iter().any(|promise| promise.is_violated(plan.enforce_time_limits)) {
        // Dropping one cluster would change the state that the others report.
        for cluster in &clusters {
            cluster.check_recovery();
        }
        return Outcome::Pass;
    }

    for cluster in clusters {
        println!("the servers' directories and output are in {}", cluster.keep().display());
    }
    Outcome::Fail
}
