//! Repeatedly partitions the tablet that leads the most partitions, together with half of the clients, from the rest of
//! the cluster. Redis Sentinel loses writes in this scenario.
//!
//! Pass: no write is lost. The isolated leader rejects writes within 2.5 s, which is the lease plus a margin. No client
//! on either side gets a stale read from a leader. The median write gap on the majority side is under a second.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use stela_client::TableHandle;
use stela_proto::tablet as pb;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_types::wire;
use tonic::transport::Channel;

use crate::cluster::Setup;
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};
use crate::workload::{DB, TablePartition};

/// The client group on the isolated leader's side of the network partition.
const MINORITY_CLIENT_GROUP: u8 = 1;
const MAX_TIME_TO_REJECT: Duration = Duration::from_millis(2500);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { links: true, ..Setup::production() };
    let config = StageConfig { setup, two_groups: true, ..StageConfig::default() };
    let mut stage = Stage::start(plan, config).await?;
    let phase_duration = Duration::from_secs(plan.max_fault_seconds.unwrap_or(8));

    let mut gaps = Gaps::default();
    let mut rejection_times = Gaps::default();
    let mut cycles = 0;
    while plan.should_continue(cycles, stage.elapsed(), 60) {
        cycles += 1;
        let (leader, led) = stage.busiest_tablet().await?;
        let minority = [Party::Server(leader), Party::Clients(MINORITY_CLIENT_GROUP)];
        let majority: Vec<Party> = (0..stage.cluster.servers.len())
            .filter(|other| *other != leader)
            .map(Party::Server)
            .chain([Party::Clients(0)])
            .collect();

        let isolated_at = Instant::now();
        stage.cluster.net()?.set(between(&minority, &majority, Flow::Hold));
        let rejected_after = time_until_writes_rejected(&stage, leader, &led, isolated_at).await?;
        rejection_times.add(rejected_after, format!("cycle {cycles}"));

        // The writers on the majority side observe the failover.
        let cause = format!("cut {cycles} of a leader of {} partitions", led.len());
        let gap = stage.await_gaps(&led, isolated_at, &cause, &mut gaps).await?;
        tokio::time::sleep_until((isolated_at + phase_duration).into()).await;

        stage.cluster.net()?.heal();
        let healed_at = Instant::now();
        let recovery_time = stage.await_fully_replicated().await?;
        println!(
            "{cause}: it refuses after {rejected_after:.3?}, longest gap {gap:.3?}, \
             fully replicated {recovery_time:.3?} after the heal"
        );
        tokio::time::sleep_until((healed_at + phase_duration).into()).await;
    }

    println!("{gaps}\nuntil the cut-off leader refuses, {rejection_times}");
    let promises = [
        Promise::within(
            "until a cut-off leader refuses",
            rejection_times.worst(),
            MAX_TIME_TO_REJECT,
        ),
        Promise::within("the median gap", gaps.median(), Duration::from_secs(1)),
        Promise::within("every gap", gaps.worst(), Duration::from_secs(4)),
    ];
    stage.conclude(&promises).await
}

/// Writes to each partition of the isolated leader from the minority side. Returns the time from `isolated_at` until
/// the leader has rejected a write to every partition.
async fn time_until_writes_rejected(
    stage: &Stage,
    leader: usize,
    led: &BTreeSet<TablePartition>,
    isolated_at: Instant,
) -> Result<Duration> {
    let mut rejections = FuturesUnordered::new();
    for (table, pid) in led {
        let handle = stage.client.table(DB, TABLES[*table]).await?;
        rejections.push(write_until_rejected(
            stage.cluster.tablet_at(leader, MINORITY_CLIENT_GROUP)?,
            handle,
            *pid,
        ));
    }

    while let Some(outcome) = rejections.next().await {
        outcome?;
    }
    Ok(isolated_at.elapsed())
}

/// Writes to partition `pid` until the tablet rejects a write.
async fn write_until_rejected(
    mut tablet: TabletClient<Channel>,
    table: Arc<TableHandle>,
    pid: u32,
) -> Result<()> {
    let mut keys = (0u64..).map(|n| format!("asked{n}"));
    let key = keys.find(|key| table.partition_of(key.as_bytes()) == pid).unwrap_or_default();

    for n in 0..100 {
        let dimension = pb::Dimension { index: 0, key: key.clone().into() };
        let row = pb::Row { time: n, dimensions: vec![dimension], value: "asked".into() };
        let mut request = tonic::Request::new(pb::PutRequest {
            target: Some(pb::Target {
                tid: table.tid(),
                pid,
                epoch: 0,
                partition_num: 0,
                created: 0,
                signature: 0,
            }),
            session: rand::random(),
            seq: 1,
            rows: vec![row],
            ..Default::default()
        });
        request.set_timeout(Duration::from_secs(20));

        let reply = tablet.put(request).await?.into_inner();
        if wire::outcome(reply.status.as_ref()).is_err() {
            return Ok(());
        }
    }
    bail!("an isolated leader still accepts writes")
}
