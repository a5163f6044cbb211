//! Repeatedly kills the tablet that leads the most partitions. In every second round it stays down until the other
//! tablets have deleted the log entries that it lacks. Snapshots are taken every 200 entries, and log retention is at
//! its minimum.
//!
//! Pass: no write is lost, and the lagging replicas catch up every time, either from the log or from a snapshot.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cluster::{ExtraSettings, Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::workload::LoadOptions;

/// How long the tablet stays down in the rounds that force a snapshot transfer.
const LONG_DOWNTIME: Duration = Duration::from_secs(12);
/// Values are large so that the log segments fill up quickly.
const VALUE_BYTES: usize = 4 << 10;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let flags = vec!["--snapshot_every=200".into(), "--log_keep_mb=1".into()];
    let tablet = ExtraSettings { flags, ..ExtraSettings::default() };
    let config = StageConfig {
        setup: Setup { tablet, ..Setup::default() },
        parties: LoadOptions { min_value_bytes: VALUE_BYTES, ..LoadOptions::default() },
        ..StageConfig::default()
    };
    let mut stage = Stage::start(plan, config).await?;

    let mut gaps = Gaps::default();
    let mut recovery_times = Gaps::default();
    let mut rounds = 0;
    let mut fetched = 0;
    while rounds < 2 || plan.should_continue(rounds, stage.elapsed(), 60) {
        rounds += 1;
        let (tablet, led) = stage.busiest_tablet().await?;
        let killed_at = Instant::now();
        stage.cluster.kill(tablet)?;
        let cause = format!("kill {rounds}");
        let gap = stage.await_gaps(&led, killed_at, &cause, &mut gaps).await?;

        // In odd rounds the tablet returns early and catches up from the log. In even rounds it returns late and needs
        // a snapshot.
        let downtime = if rounds % 2 == 1 { Duration::from_secs(1) } else { LONG_DOWNTIME };
        tokio::time::sleep_until((killed_at + downtime).into()).await;

        let fetched_before = snapshots_fetched(&stage);
        let started = Instant::now();
        stage.cluster.launch(tablet)?;
        stage.cluster.await_ready(tablet).await?;
        stage.await_fully_replicated().await?;
        let recovery_time = started.elapsed();

        let newly_fetched = snapshots_fetched(&stage) - fetched_before;
        fetched += newly_fetched;
        println!(
            "{cause}: it led {}, longest gap {gap:.3?}; back after {downtime:.0?}, fully replicated {recovery_time:.3?} later, {newly_fetched} snapshots \
             fetched",
            led.len()
        );
        recovery_times.add(recovery_time, cause);
    }

    println!(
        "{gaps}\nuntil fully replicated: {recovery_times}\n{fetched} replicas were rebuilt from snapshots"
    );
    stage.conclude(&[]).await
}

/// Returns how often the tablets have logged that they installed a leader's snapshot.
fn snapshots_fetched(stage: &Stage) -> usize {
    let tablets = stage.cluster.servers_with_role(Role::Tablet).into_iter();
    let outputs = tablets.map(|tablet| stage.cluster.servers[tablet].printed());
    outputs.map(|text| text.matches("a leader's snapshot is installed").count()).sum()
}
