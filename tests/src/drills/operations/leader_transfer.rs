//! Repeatedly switches the leader of every partition under load. In a planned switch, the old leader stops accepting
//! writes and lets its log commit before the next one is elected (R12).
//!
//! Pass: no data is lost, no client sees an error, and the median of the partitions' longest write gaps around a switch
//! is at most 100 ms.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{PARTITIONS, Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::workload::DB;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::default()).await?;
    let (mut gaps, mut switches) = (Gaps::default(), 0);
    let admin = stage.client.admin();
    'all: loop {
        for (table, name) in TABLES.iter().enumerate() {
            for pid in 0..PARTITIONS {
                if !plan.should_continue(switches, stage.elapsed(), 60) {
                    break 'all;
                }
                switches += 1;
                let before = leader_status(&stage, name, pid).await?;
                let requested = Instant::now();
                admin.change_leader(DB, name, pid, "").await?;
                let after = loop {
                    let now = leader_status(&stage, name, pid).await?;
                    if now.0 > before.0 && now.2 {
                        break now;
                    }
                    ensure!(
                        requested.elapsed() < Duration::from_secs(30),
                        "partition {pid} of '{name}' does not change its leader"
                    );
                    tokio::time::sleep(Duration::from_millis(2)).await;
                };
                let cause = format!("switch {switches} from {} to {}", before.1, after.1);
                ensure!(before.1 != after.1, "{cause}: no switch");
                let partitions = [(table, pid)].into();
                stage.await_gaps(&partitions, requested, &cause, &mut gaps).await?;
            }
        }
    }
    println!("{switches} switches, {gaps}");
    let errors: usize = stage.load.tally.lock().write_errors.values().sum();
    let promises = [
        Promise::strictly_within(
            "median of the longest pauses",
            gaps.median(),
            Duration::from_millis(100),
        ),
        Promise::new(format!("no error seen by a client ({errors})"), errors == 0),
    ];
    stage.conclude(&promises).await
}

/// Returns a partition's epoch, its leader's endpoint and whether it is serving, or default values if it has no live
/// leader.
async fn leader_status(stage: &Stage, table: &str, pid: u32) -> Result<(u64, String, bool)> {
    let reply = stage.client.admin().show_table(DB, table, false).await?;
    let partitions = reply.tables.into_iter().flat_map(|t| t.partitions);
    let found = partitions.into_iter().find(|p| p.pid == pid).and_then(|p| {
        let leader = p.replicas.iter().find(|r| r.leader && r.alive)?;
        Some((p.epoch, leader.endpoint.clone(), p.serving))
    });
    Ok(found.unwrap_or_default())
}
