//! Sends a row of almost 8 MB over links limited to 10 Mbit/s. The transfer takes longer than any timeout between
//! tablets. One client then starts so many reads at once that their replies take 6 s to send.
//!
//! Pass: the row is stored and can be read back, each follower receives it only once, and all replicas are in sync
//! afterwards. Every read succeeds, and the client receives each reply only once.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rand::{Rng as _, SeedableRng as _};
use stela_client::{Client, ReadFrom};

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};
use crate::truthfulness::observe;
use crate::workload::{DB, await_fully_replicated, create_table};

const BYTES_PER_SECOND: u32 = 1_250_000;
const ROW_BYTES: usize = 8_000_000;
const TIMEOUT: Duration = Duration::from_secs(90);

/// At this rate, complete messages arrive all the time, so the client cannot infer the backlog from a partial one.
const BACKLOG_BYTES_PER_SECOND: u32 = 50_000_000;
const BACKLOG_READS: usize = 300;
const REPLY_BYTES: usize = 1_000_000;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let cluster =
        Cluster::start(&Setup { links: true, nameservers: 1, ..Setup::production() }).await?;
    let client = cluster.client_of(0, TIMEOUT).await?;
    create_table(&client, "large", 1, 3).await?;
    await_fully_replicated(&client, TIMEOUT).await?;

    let table = client.table(DB, "large").await?;
    let tablets = cluster.servers_with_role(Role::Tablet);
    let net = cluster.net()?;
    let parties: Vec<Party> =
        tablets.iter().copied().map(Party::Server).chain([Party::Clients(0)]).collect();
    cluster.audit.allow_failing_writes("the row takes that long to cross two slow links");
    net.set(between(&parties, &parties, Flow::Slow(BYTES_PER_SECOND)));

    // Random bytes cannot be compressed.
    let mut value = vec![0; ROW_BYTES];
    rand::rngs::StdRng::seed_from_u64(plan.seed).fill_bytes(&mut value);
    let started = Instant::now();
    observe(&table, None, client.put(&table, vec![table.plain("key", value.clone(), 1)])).await?;
    println!("the row was acknowledged after {:.1?}", started.elapsed());
    let row = client.get(&table, 0, b"key", 0, ReadFrom::Leader).await?;
    ensure!(row.is_some_and(|(_, row)| row == value), "the row was not read back");

    await_fully_replicated(&client, TIMEOUT).await?;
    let copies: Vec<f64> =
        tablets.iter().map(|tablet| net.received(*tablet) as f64 / ROW_BYTES as f64).collect();
    println!(
        "all replicas are in sync after {:.1?}, and received the row {copies:.1?} times",
        started.elapsed()
    );

    net.set(between(&parties, &parties, Flow::Bottleneck(BACKLOG_BYTES_PER_SECOND)));
    let reply_copies = read_backlog(&cluster, &client, &value[..REPLY_BYTES]).await?;
    println!("the client received each of {BACKLOG_READS} large replies {reply_copies:.2} times");

    let passed = copies.iter().sum::<f64>() >= 2.0
        && copies.iter().all(|copies| *copies < 1.5)
        && (1.0..1.1).contains(&reply_copies)
        && cluster.panics().is_empty();
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}

/// Stores `value` and reads it many times at once. Returns how often the client received each reply, on average.
async fn read_backlog(cluster: &Cluster, client: &Client, value: &[u8]) -> Result<f64> {
    let table = client.table(DB, "large").await?;
    client.put(&table, vec![table.plain("backlog", value.to_vec(), 1)]).await?;

    let net = cluster.net()?;
    let before = net.delivered_to(Party::Clients(0));
    let reads = (0..BACKLOG_READS).map(|_| client.get(&table, 0, b"backlog", 0, ReadFrom::Leader));
    for row in try_join_all(reads).await? {
        ensure!(row.is_some_and(|(_, row)| row == value), "a read returned a wrong row");
    }

    let received = net.delivered_to(Party::Clients(0)) - before;
    Ok(received as f64 / (BACKLOG_READS * value.len()) as f64)
}
