//! Tests that a scrub finishes although the tablet restarts or grows.

use super::runs::{corrupt, run_files, start_at};
use super::*;
use crate::background::scrub::{SAVED_PASS_LEVEL, Scrubber};

const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

async fn start_leader(dir: &Path, epoch: u64) -> Running {
    let running = start_at(SAVED_PASS_LEVEL, Disk::real(), Config { scrub: WEEK, ..config(dir) });
    running.lead(KEY, epoch).await;
    running
}

async fn add_runs(running: &Running, count: u64) {
    for ts in 1..=count {
        running.put("k", ts, b"value").await;
        running.maintenance.make_snapshot(KEY).await.unwrap();
    }
}

#[tokio::test]
async fn a_tablet_that_restarts_after_every_step_finishes_its_pass() {
    const MAX_RESTARTS: u64 = 20;
    let dir = tempfile::tempdir().unwrap();
    let mut running = start_leader(dir.path(), 1).await;
    add_runs(&running, 5).await;

    let mut restarts = 0;
    while !running.node.files.scrub_pass().unwrap().is_some_and(|pass| pass.is_finished()) {
        assert!(restarts < MAX_RESTARTS, "the pass does not finish");
        Scrubber::resume(&running.node).step(&running.node);
        running.kill().await;
        restarts += 1;
        running = start_leader(dir.path(), 1 + restarts).await;
    }

    assert!(restarts > 5, "each of the five runs takes a step, but the pass took {restarts}");
    let pause = Scrubber::resume(&running.node).step(&running.node);
    assert!(pause > WEEK / 2, "the next pass begins after {pause:?}");
}

#[tokio::test]
async fn a_pass_speeds_up_when_the_data_grows_and_verifies_the_new_runs() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_leader(dir.path(), 1).await;
    let first_pause = Scrubber::resume(&running.node).step(&running.node);

    add_runs(&running, 20).await;
    corrupt(&run_files(dir.path())[7]);
    let mut scrubber = Scrubber::resume(&running.node);
    let later_pause = scrubber.step(&running.node);
    for _ in 0..30 {
        scrubber.step(&running.node);
    }

    assert!(later_pause < first_pause / 3, "{later_pause:?} after {first_pause:?}");
    assert!(running.node.shard(KEY).partitions[&KEY].health.quarantine().is_some());
}
