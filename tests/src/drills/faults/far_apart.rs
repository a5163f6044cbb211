//! The nameservers of a running cluster are suddenly 220 ms apart, there and back.
//!
//! Pass: one of them says which flag they need. Started with it, they create tables, another one can be told to lead,
//! and they go on when the leading one is killed.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, NewTable};
use stela_proto::nameserver::ChangeMembersRequest;
use stela_proto::nameserver::change_members_request::Change;

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};

/// The delay in each direction.
const DELAY: Duration = Duration::from_millis(110);
const FLAG: &str = "--nameserver_round_trip_ms=";
const LIMIT: Duration = Duration::from_secs(60);

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let setup = Setup { links: true, tablets: 1, ..Setup::default() };
    let mut cluster = Cluster::start(&setup).await?;
    let nameservers = cluster.of(Role::Nameserver);
    let parties: Vec<Party> = nameservers.iter().copied().map(Party::Server).collect();
    cluster.net()?.set(between(&parties, &parties, Flow::Late(DELAY)));
    let begun = Instant::now();
    let flag = loop {
        // The first measurement may have begun before.
        let named = cluster.said(FLAG).into_iter().filter_map(|line| {
            let ms = line.split(FLAG).nth(1)?.split_whitespace().next()?.parse().ok()?;
            Some((Duration::from_millis(ms), line))
        });
        if let Some((round_trip, line)) = named.max().filter(|(named, _)| *named >= DELAY * 2) {
            println!("after {:.1?}: {line}", begun.elapsed());
            break format!("{FLAG}{}", round_trip.as_millis());
        }
        ensure!(begun.elapsed() < LIMIT, "nobody says what is wrong");
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    for at in &nameservers {
        cluster.kill(*at)?;
        cluster.servers[*at].extra.flags.push(flag.clone());
    }
    let begun = Instant::now();
    cluster.launch_all().await?;
    println!("ready {:.1?} after the start with {flag}", begun.elapsed());
    let client = cluster.client().await?;
    create(&client, "before").await?;
    let other = ChangeMembersRequest { change: Change::Lead.into(), ..Default::default() };
    client.admin().change_members(other).await?;
    let leader = cluster.find(&client.leader().await?).context("a leader that is not ours")?;
    cluster.kill(leader)?;
    create(&client, "after").await?;
    Ok(if cluster.panics().is_empty() { Outcome::Pass } else { Outcome::Fail })
}

/// Creates a table, however long the nameservers need to elect a leader.
async fn create(client: &Client, name: &str) -> Result<()> {
    let begun = Instant::now();
    let table = NewTable::new(name).partitions(1).replicas(1);
    while let Err(refusal) = client.create_table(table.clone()).await {
        ensure!(begun.elapsed() < LIMIT, "'{name}' cannot be created: {refusal}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    println!("a table was created in {:.1?}", begun.elapsed());
    Ok(())
}
