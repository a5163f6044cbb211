//! Skews the clock of one server per round, either the leading nameserver or the tablet that leads the most partitions.
//! The wall clock runs an hour ahead, runs an hour behind, or jumps by half a second ten times per second; or all
//! clocks of the server run 5 % too fast or too slow.
//!
//! Pass: no write is lost and no read is stale. Leases are unaffected, so there is no election and no partition stalls.
//! Rows that have not expired by the correct time are still on every replica at the end.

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
use crate::drills::stage::{Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::faults::{Clock, Faults};
use crate::workload::{DB, plain};

const HOUR_MS: i64 = 3_600_000;
/// How long each skew lasts. This is longer than two leases.
const SKEW_DURATION: Duration = Duration::from_secs(5);
/// The number of rows written with a TTL of half an hour. A clock that is an hour ahead must not expire them.
const EXPIRING_ROWS: u64 = 20;
/// The longest allowed pause in the writes to a partition. Losing a lease would cause a longer pause.
const MAX_WRITE_PAUSE: Duration = Duration::from_millis(1500);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { faults: true, ..Setup::production() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;
    let expiring = put_expiring_rows(&stage).await?;
    let initial_epochs = epochs(&stage).await?;
    let started = Instant::now();

    let accurate = Clock::default();
    let clocks = [
        ("an hour ahead", Clock { offset_ms: HOUR_MS, ..accurate }),
        ("an hour behind", Clock { offset_ms: -HOUR_MS, ..accurate }),
        ("jumping by half a second", Clock { strobe_ms: 500, ..accurate }),
        ("5 % too fast", Clock { rate_ppm: 50_000, ..accurate }),
        ("5 % too slow", Clock { rate_ppm: -50_000, ..accurate }),
    ];

    let mut rounds = 0;
    while plan.should_continue(rounds, stage.elapsed(), 60) {
        let (name, clock) = clocks[rounds % clocks.len()];
        rounds += 1;
        let target = if stage.random.random_bool(0.5) {
            stage.leading_nameserver().await?
        } else {
            stage.busiest_tablet().await?.0
        };

        let skewed_at = Instant::now();
        stage.cluster.inject_faults(target, Faults { clock, ..Faults::default() }).await?;
        tokio::time::sleep(SKEW_DURATION).await;
        let pause = stage.load.tally.lock().longest_pause(skewed_at, Instant::now());
        stage.cluster.inject_faults(target, Faults::default()).await?;

        let server = &stage.cluster.servers[target];
        println!(
            "round {rounds}: {:?} {} is {name}: longest pause {pause:.3?}",
            server.role, server.endpoint
        );
    }

    let pause = stage.load.tally.lock().longest_pause(started, Instant::now());
    let promises = [
        Promise::new("no election", epochs(&stage).await? == initial_epochs),
        Promise::new(
            "no row expires by a wrong clock",
            all_replicas_have_rows(&stage, &expiring).await?,
        ),
        Promise::within("pause of a partition", pause, MAX_WRITE_PAUSE),
    ];
    stage.conclude(&promises).await
}

async fn put_expiring_rows(stage: &Stage) -> Result<Arc<TableHandle>> {
    let mut table = plain("perishable", 1, 3, Options::default());
    table.indexes[0].ttl = Ttl { kind: TtlKind::Absolute, abs: 30, lat: 0 };
    stage.client.admin().create(&table).await?;
    let table = stage.client.table(DB, "perishable").await?;
    let now = wall_ms();
    let rows = (0..EXPIRING_ROWS).map(|n| table.plain("k", "v", now + n)).collect();
    stage.client.put(&table, rows).await?;
    Ok(table)
}

/// Returns whether every replica has all rows of the table.
async fn all_replicas_have_rows(stage: &Stage, table: &TableHandle) -> Result<bool> {
    for endpoint in table.replicas(0) {
        let page = stage.client.scan_at(&endpoint, table, 0, b"k", Range::default()).await?;
        if page.rows.len() as u64 != EXPIRING_ROWS {
            println!(
                "{endpoint} has {} of {EXPIRING_ROWS} rows that expire later",
                page.rows.len()
            );
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the epoch of every partition.
async fn epochs(stage: &Stage) -> Result<BTreeMap<(&'static str, u32), u64>> {
    let mut epochs = BTreeMap::new();
    for table in TABLES {
        let listing = stage.client.admin().show_table(DB, table, false).await?;
        for partition in listing.tables.iter().flat_map(|row| &row.partitions) {
            epochs.insert((table, partition.pid), partition.epoch);
        }
    }
    Ok(epochs)
}
