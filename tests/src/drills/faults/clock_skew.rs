//! The clock of one server is wrong, each server in turn: wall time an hour ahead or behind, wall time that jumps by
//! half a second ten times a second, all clocks 5 % too fast or too slow.
//!
//! Pass: nothing lost, no stale read, and leases are unaffected: no election, and no partition stops. Rows that do not
//! expire by the right time are on every replica at the end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use rand::RngExt as _;
use stela_client::{Range, TableHandle};
use stela_common::clock::wall_ms;
use stela_types::schema::{Options, Ttl, TtlKind};

use crate::cluster::Setup;
use crate::drills::promise::Promise;
use crate::drills::stage::{Scene, Stage, TABLES};
use crate::drills::{Outcome, Plan};
use crate::faults::{Clock, Faults};
use crate::workload::{DB, plain};

const HOUR: i64 = 3_600_000;
/// How long each clock is wrong: longer than two leases.
const WRONG: Duration = Duration::from_secs(5);
/// How many rows are put that expire in half an hour: a clock that is an hour ahead must not remove them.
const PERISHABLE: u64 = 20;
/// The longest pause of a partition. The loss of a lease would cause a longer one.
const PAUSE: Duration = Duration::from_millis(1500);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { faults: true, ..Setup::default() };
    let mut stage = Stage::begin(plan, Scene { setup, ..Scene::default() }).await?;
    let perishable = put_perishable(&stage).await?;
    let (before, began) = (epochs(&stage).await?, Instant::now());
    let right = Clock::default();
    let clocks = [
        ("an hour ahead", Clock { offset_ms: HOUR, ..right }),
        ("an hour behind", Clock { offset_ms: -HOUR, ..right }),
        ("jumping by half a second", Clock { strobe_ms: 500, ..right }),
        ("5 % too fast", Clock { rate_ppm: 50_000, ..right }),
        ("5 % too slow", Clock { rate_ppm: -50_000, ..right }),
    ];
    let mut rounds = 0;
    while plan.goes_on(rounds, stage.elapsed(), 60) {
        let (name, clock) = clocks[rounds % clocks.len()];
        rounds += 1;
        let at = if stage.random.random_bool(0.5) {
            stage.leading_nameserver().await?
        } else {
            stage.busiest().await?.0
        };
        let wrong = Instant::now();
        stage.cluster.order(at, Faults { clock, ..Faults::default() }).await?;
        tokio::time::sleep(WRONG).await;
        let pause = stage.load.tally.lock().longest_pause(wrong, Instant::now());
        stage.cluster.order(at, Faults::default()).await?;
        let who = &stage.cluster.servers[at];
        println!(
            "round {rounds}: {:?} {} is {name}: longest pause {pause:.3?}",
            who.role, who.endpoint
        );
    }
    let pause = stage.load.tally.lock().longest_pause(began, Instant::now());
    let promises = [
        Promise::new("no election", epochs(&stage).await? == before),
        Promise::new("no row expires by a wrong clock", are_there(&stage, &perishable).await?),
        Promise::within("pause of a partition", pause, PAUSE),
    ];
    stage.conclude(&promises).await
}

async fn put_perishable(stage: &Stage) -> Result<Arc<TableHandle>> {
    let mut table = plain("perishable", 1, 3, Options::default());
    table.indexes[0].ttl = Ttl { kind: TtlKind::Absolute, abs: 30, lat: 0 };
    stage.client.admin().create(&table).await?;
    let table = stage.client.table(DB, "perishable").await?;
    let now = wall_ms();
    let rows = (0..PERISHABLE).map(|n| table.plain("k", "v", now + n)).collect();
    stage.client.put(&table, rows).await?;
    Ok(table)
}

/// Whether every replica has all rows of the table.
async fn are_there(stage: &Stage, table: &TableHandle) -> Result<bool> {
    for endpoint in table.replicas(0) {
        let found = stage.client.scan_at(&endpoint, table, 0, b"k", Range::default()).await?;
        if found.rows.len() as u64 != PERISHABLE {
            println!("{endpoint} has {} of {PERISHABLE} rows that expire later", found.rows.len());
            return Ok(false);
        }
    }
    Ok(true)
}

/// The epoch of every partition.
async fn epochs(stage: &Stage) -> Result<BTreeMap<(&'static str, u32), u64>> {
    let mut epochs = BTreeMap::new();
    for table in TABLES {
        let shown = stage.client.admin().show_table(DB, table, false).await?;
        for partition in shown.tables.iter().flat_map(|t| &t.partitions) {
            epochs.insert((table, partition.pid), partition.epoch);
        }
    }
    Ok(epochs)
}
