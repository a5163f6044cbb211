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
    let mut stage = Stage::start(plan, StageConfig::production()).await?;
    let mut gaps = Gaps::default();
    let mut switches = 0;
    let admin = stage.client.admin();

    'all: loop {
        for (table, name) in TABLES.iter().enumerate() {
            for pid in 0..PARTITIONS {
                if !plan.should_continue(switches, stage.elapsed(), 60) {
                    break 'all;
                }
                switches += 1;

                let before = leader_status(&stage, name, pid).await?;
                let requested_at = Instant::now();
                admin.change_leader(DB, name, pid, "").await?;
                let after = await_new_leader(&stage, name, pid, before.epoch, requested_at).await?;

                let cause =
                    format!("switch {switches} from {} to {}", before.endpoint, after.endpoint);
                ensure!(before.endpoint != after.endpoint, "{cause}: no switch");
                let partitions = [(table, pid)].into();
                stage.await_gaps(&partitions, requested_at, &cause, &mut gaps).await?;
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

/// The leadership of a partition.
#[derive(Default)]
struct LeaderStatus {
    epoch: u64,
    endpoint: String,
    is_serving: bool,
}

/// Waits until a leader serves the partition in an epoch after `old_epoch`.
async fn await_new_leader(
    stage: &Stage,
    name: &str,
    pid: u32,
    old_epoch: u64,
    requested_at: Instant,
) -> Result<LeaderStatus> {
    loop {
        let status = leader_status(stage, name, pid).await?;
        if status.epoch > old_epoch && status.is_serving {
            return Ok(status);
        }

        ensure!(
            requested_at.elapsed() < Duration::from_secs(30),
            "partition {pid} of '{name}' does not change its leader"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Returns the status of a partition's leader, or default values if it has no live leader.
async fn leader_status(stage: &Stage, table: &str, pid: u32) -> Result<LeaderStatus> {
    let reply = stage.client.admin().show_table(DB, table, false).await?;
    let partitions = reply.tables.into_iter().flat_map(|table| table.partitions);
    let status =
        partitions.into_iter().find(|partition| partition.pid == pid).and_then(|partition| {
            let leader =
                partition.replicas.iter().find(|replica| replica.leader && replica.alive)?;
            Some(LeaderStatus {
                epoch: partition.epoch,
                endpoint: leader.endpoint.clone(),
                is_serving: partition.serving,
            })
        });
    Ok(status.unwrap_or_default())
}
