//! The round-trip time between the nameservers of a running cluster suddenly rises to 220 ms.
//!
//! Pass: a nameserver logs the flag that is needed for this latency. After a restart with that flag, the nameservers
//! can create tables, transfer leadership on request, and fail over when the leader is killed.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, NewTable};
use stela_proto::nameserver::ChangeMembersRequest;
use stela_proto::nameserver::change_members_request::Change;

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};

const ONE_WAY_DELAY: Duration = Duration::from_millis(110);
const ROUND_TRIP_FLAG: &str = "--nameserver_round_trip_ms=";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let setup = Setup { links: true, tablets: 1, ..Setup::production() };
    let mut cluster = Cluster::start(&setup).await?;
    let nameservers = cluster.servers_with_role(Role::Nameserver);
    let parties: Vec<Party> = nameservers.iter().copied().map(Party::Server).collect();
    cluster.net()?.set(between(&parties, &parties, Flow::Late(ONE_WAY_DELAY)));

    let flag = await_suggested_flag(&cluster).await?;
    for nameserver in &nameservers {
        cluster.kill(*nameserver)?;
        cluster.servers[*nameserver].extra.flags.push(flag.clone());
    }
    let started = Instant::now();
    cluster.launch_all().await?;
    println!("ready {:.1?} after the start with {flag}", started.elapsed());

    // With the flag, commits, leadership transfers and failovers must all work.
    let client = cluster.client().await?;
    create_table_with_retries(&client, "before").await?;
    let transfer_leadership =
        ChangeMembersRequest { change: Change::Lead.into(), ..Default::default() };
    client.admin().change_members(transfer_leadership).await?;
    let leader = cluster
        .find(&client.leader().await?)
        .context("the leader is not a nameserver of this cluster")?;
    cluster.kill(leader)?;
    create_table_with_retries(&client, "after").await?;
    Ok(if cluster.panics().is_empty() { Outcome::Pass } else { Outcome::Fail })
}

/// Waits until a nameserver logs a round-trip flag that covers the injected delay, and returns that flag.
async fn await_suggested_flag(cluster: &Cluster) -> Result<String> {
    let started = Instant::now();
    loop {
        // The first measurement may have started before the delay was injected, so ignore values that are too low.
        let suggested =
            cluster.log_lines_containing(ROUND_TRIP_FLAG).into_iter().filter_map(|line| {
                let ms =
                    line.split(ROUND_TRIP_FLAG).nth(1)?.split_whitespace().next()?.parse().ok()?;
                Some((Duration::from_millis(ms), line))
            });
        if let Some((round_trip, line)) =
            suggested.max().filter(|(suggested, _)| *suggested >= ONE_WAY_DELAY * 2)
        {
            println!("after {:.1?}: {line}", started.elapsed());
            return Ok(format!("{ROUND_TRIP_FLAG}{}", round_trip.as_millis()));
        }

        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "no nameserver logged the round-trip flag that it needs"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Creates a table, retrying while the nameservers elect a leader.
async fn create_table_with_retries(client: &Client, name: &str) -> Result<()> {
    let started = Instant::now();
    let table = NewTable::new(name).partitions(1).replicas(1);
    while let Err(refusal) = client.create_table(table.clone()).await {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "'{name}' cannot be created: {refusal}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    println!("a table was created in {:.1?}", started.elapsed());
    Ok(())
}
