//! Creates wide tables while the links between the nameservers carry 2 Mbit/s. Each definition takes about a second to
//! send, which exceeds the election timeout. Then only the leader's links are slowed, so much that its heartbeats still
//! arrive but a definition does not (O23).
//!
//! Pass: the tables are created. The nameservers hold no election at first, and replace the slow leader afterwards.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::{ColumnType, NewTable};

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};

const BYTES_PER_SECOND: u32 = 250_000;
/// At this rate, a definition would take longer than `MAX_REPLACEMENT_TIME`.
const SLOW_LEADER_BYTES_PER_SECOND: u32 = 10_000;
const MAX_REPLACEMENT_TIME: Duration = Duration::from_secs(10);
const COLUMNS: usize = 1000;
const COLUMN_NAME_BYTES: usize = 250;
/// A faster creation means that the definition has become too small for this drill.
const MIN_TRANSFER_TIME: Duration = Duration::from_millis(900);

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let cluster = Cluster::start(&Setup { links: true, tablets: 1, ..Setup::production() }).await?;
    let client = cluster.client().await?;
    client.create_table(NewTable::new("narrow").partitions(1).replicas(1)).await?;
    let count_takeovers = || cluster.log_lines_containing("became controller").len();
    let initial_takeovers = count_takeovers();

    let nameservers = cluster.servers_with_role(Role::Nameserver);
    let parties: Vec<Party> = nameservers.into_iter().map(Party::Server).collect();
    cluster.net()?.set(between(&parties, &parties, Flow::Slow(BYTES_PER_SECOND)));

    for name in ["first", "second", "third"] {
        let started = Instant::now();
        client.create_table(wide_table(name)).await?;
        let elapsed = started.elapsed();
        println!("the {name} table was created in {elapsed:.1?}");
        ensure!(elapsed >= MIN_TRANSFER_TIME, "the links did not delay the table's definition");
    }

    cluster.net()?.set(between(&parties, &parties, Flow::Pass));
    ensure!(count_takeovers() == initial_takeovers, "the nameservers held an election");

    let leader = cluster.find(&client.leader().await?).context("the leader is unknown")?;
    let slow = Flow::Slow(SLOW_LEADER_BYTES_PER_SECOND);
    cluster.net()?.set(between(&[Party::Server(leader)], &parties, slow));
    let started = Instant::now();
    client.create_table(wide_table("fourth")).await?;
    let elapsed = started.elapsed();
    println!("with a slow leader, a table was created in {elapsed:.1?}");
    ensure!(elapsed < MAX_REPLACEMENT_TIME, "the slow leader was not replaced");

    cluster.net()?.set(between(&parties, &parties, Flow::Pass));
    Ok(if cluster.panics().is_empty() { Outcome::Pass } else { Outcome::Fail })
}

fn wide_table(name: &str) -> NewTable {
    let mut table = NewTable::new(name).column("key", ColumnType::Varchar);
    for number in 0..COLUMNS {
        table = table.column(&format!("{number:c>COLUMN_NAME_BYTES$}"), ColumnType::BigInt);
    }
    table.index("by_key", &["key"], None).partitions(1).replicas(1)
}
