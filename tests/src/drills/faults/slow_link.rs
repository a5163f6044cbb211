//! Sends a row of almost 8 MB over links limited to 10 Mbit/s. The transfer takes longer than any timeout between
//! tablets.
//!
//! Pass: the row is stored and can be read back, each follower receives it only once, and all replicas are in sync
//! afterwards.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::{Rng as _, SeedableRng as _};
use stela_client::ReadFrom;

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::net::{Flow, Party, between};
use crate::workload::{DB, await_fully_replicated, create_table};

const BYTES_PER_SECOND: u32 = 1_250_000;
const ROW_BYTES: usize = 8_000_000;
const TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let cluster =
        Cluster::start(&Setup { links: true, nameservers: 1, ..Setup::default() }).await?;
    let client = cluster.client_of(0, TIMEOUT).await?;
    create_table(&client, "large", 1, 3).await?;
    await_fully_replicated(&client, TIMEOUT).await?;
    let (table, tablets, net) =
        (client.table(DB, "large").await?, cluster.servers_with_role(Role::Tablet), cluster.net()?);
    let parties: Vec<Party> =
        tablets.iter().copied().map(Party::Server).chain([Party::Clients(0)]).collect();
    net.set(between(&parties, &parties, Flow::Slow(BYTES_PER_SECOND)));

    // Random bytes cannot be compressed.
    let mut value = vec![0; ROW_BYTES];
    rand::rngs::StdRng::seed_from_u64(plan.seed).fill_bytes(&mut value);
    let started = Instant::now();
    client.put(&table, vec![table.plain("key", value.clone(), 1)]).await?;
    println!("the row was acknowledged after {:.1?}", started.elapsed());
    let found = client.get(&table, 0, b"key", 0, ReadFrom::Leader).await?;
    ensure!(found.is_some_and(|(_, found)| found == value), "the row was not read back");
    await_fully_replicated(&client, TIMEOUT).await?;
    let copies: Vec<f64> =
        tablets.iter().map(|at| net.received(*at) as f64 / ROW_BYTES as f64).collect();
    println!(
        "all replicas are in sync after {:.1?}, and received the row {copies:.1?} times",
        started.elapsed()
    );
    let passed = copies.iter().sum::<f64>() >= 2.0
        && copies.iter().all(|copies| *copies < 1.5)
        && cluster.panics().is_empty();
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}
