//! Runs the simulation of replication between clusters.

use stela_sim::standby::{Mistake, run_batch};

const SEEDS: u64 = 200;

#[test]
fn invariants_hold_under_all_faults() {
    let report = run_batch(1, SEEDS);
    assert!(report.violations.is_empty() && report.coverage_gaps().is_empty(), "{report}");
}

#[test]
fn every_mistake_is_detected() {
    for mistake in Mistake::ALL {
        // The rarest violations start at a seed that is known to detect them, which only saves time.
        let first_seed = match mistake {
            Mistake::NoMarkerAfterCleanElection => 834,
            Mistake::WatermarkAfterSeal => 270,
            Mistake::ReportUncommittedSeal => 918,
            _ => 1,
        };
        let detected = mistake.find_detecting_seed(first_seed, 20_000);
        assert!(detected.is_some(), "{mistake:?} was not detected");
    }
}
