//! The tablet that leads the most partitions is killed again and again, and stays down until the others have deleted
//! the log entries that it lacks. Snapshots are made every 200 entries, and the log keeps as little as it can.
//!
//! Pass: nothing lost, and a replica that falls behind catches up each time, from the log or from a snapshot.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cluster::{Extra, Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::stage::{Scene, Stage};
use crate::drills::{Outcome, Plan};
use crate::workload::Parties;

/// The longest time that a tablet stays down.
const AWAY: Duration = Duration::from_secs(12);
/// The size of a value: large enough to fill the segments of the log.
const VALUE: usize = 4 << 10;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let flags = vec!["--snapshot_every=200".into(), "--log_keep_mb=1".into()];
    let tablet = Extra { flags, ..Extra::default() };
    let scene = Scene {
        setup: Setup { tablet, ..Setup::default() },
        parties: Parties { value: VALUE, ..Parties::default() },
        ..Scene::default()
    };
    let mut stage = Stage::begin(plan, scene).await?;
    let (mut gaps, mut wholes, mut rounds, mut fetched) = (Gaps::default(), Gaps::default(), 0, 0);
    while rounds < 2 || plan.goes_on(rounds, stage.elapsed(), 60) {
        rounds += 1;
        let (at, led) = stage.busiest().await?;
        let killed = Instant::now();
        stage.cluster.kill(at)?;
        let cause = format!("kill {rounds}");
        let gap = stage.await_gaps(&led, killed, &cause, &mut gaps).await?;
        // Odd rounds: an early return, with entries from the log. Even rounds: a late return, with a snapshot.
        let away = if rounds % 2 == 1 { Duration::from_secs(1) } else { AWAY };
        tokio::time::sleep_until((killed + away).into()).await;
        let before = snapshots_fetched(&stage);
        let started = Instant::now();
        stage.cluster.launch(at)?;
        stage.cluster.await_ready(at).await?;
        stage.await_whole().await?;
        let whole = started.elapsed();
        let now = snapshots_fetched(&stage) - before;
        fetched += now;
        println!(
            "{cause}: it led {}, longest gap {gap:.3?}; back after {away:.0?}, fully replicated {whole:.3?} later, {now} snapshots \
             fetched",
            led.len()
        );
        wholes.add(whole, cause);
    }
    println!(
        "{gaps}\nuntil fully replicated: {wholes}\n{fetched} replicas were rebuilt from snapshots"
    );
    stage.conclude(&[]).await
}

/// How often the tablets report that a copy came from a snapshot.
fn snapshots_fetched(stage: &Stage) -> usize {
    let tablets = stage.cluster.of(Role::Tablet).into_iter();
    let printed = tablets.map(|at| stage.cluster.servers[at].printed());
    printed.map(|text| text.matches("a leader's snapshot is installed").count()).sum()
}
