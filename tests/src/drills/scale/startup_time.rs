//! Measures the startup of tablets that host many partitions. Three tablets hold 1,500 tables, each with 300 columns, 8
//! partitions and 3 replicas.
//!
//! Each tablet is restarted twice: after a clean stop, and after a kill.
//!
//! Pass: the tablet is ready within 10 s, and every message that carries its assignments is smaller than 4 MiB. The
//! drill also prints how long it took to create the tables.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;
use stela_types::schema::{Column, ColumnType, Options, Table};

use crate::cluster::{Cluster, Role};
use crate::drills::promise::Promise;
use crate::drills::scale::many_tables::{await_alive_replicas, await_served};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, plain};

/// The number of tables, unless `--rounds` overrides it.
const DEFAULT_TABLES: usize = 1_500;
const PARTITIONS: u32 = 8;
const COLUMNS: usize = 300;
/// The number of tables that are created before the drill waits for them to be served.
const TABLES_PER_BATCH: usize = 100;
/// If recovery takes longer, the machine is too slow for this drill.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
const MAX_STARTUP_TIME: Duration = Duration::from_secs(10);
const MAX_MESSAGE_BYTES: usize = 4 << 20;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let tables = plan.rounds.unwrap_or(DEFAULT_TABLES);
    let partitions = tables * PARTITIONS as usize;
    let mut cluster = Cluster::start(&plan.measuring_setup()).await?;
    let client = cluster.client().await?;
    create_tables(&client, tables).await?;

    let mut slowest = Duration::ZERO;
    let mut largest = 0;
    for tablet in cluster.servers_with_role(Role::Tablet) {
        for killed in [false, true] {
            if killed {
                cluster.kill(tablet)?;
            } else {
                cluster.stop(tablet)?;
            }

            let started = Instant::now();
            cluster.launch(tablet)?;
            cluster.await_ready(tablet).await?;
            let startup_time = started.elapsed();

            let assignments = parse_assignment_stats(&cluster.servers[tablet].printed())?;
            let recovery_time =
                await_alive_replicas(&client, partitions * 3, RECOVERY_TIMEOUT).await?;
            let ending = if killed { "killed" } else { "stopped" };
            println!(
                "{ending}, {} is ready {startup_time:.1?} after its start; the largest of {} messages has {} bytes; \
                 in sync {recovery_time:.1?} later",
                cluster.servers[tablet].endpoint,
                assignments.messages,
                assignments.largest_message_bytes
            );

            // The count can be higher, because assignments that change during the transfer are sent again.
            ensure!(
                assignments.partitions >= partitions,
                "the tablet received the assignments of only {} partitions",
                assignments.partitions
            );
            slowest = slowest.max(startup_time);
            largest = largest.max(assignments.largest_message_bytes);
        }
    }

    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    let promises = [
        Promise::within("ready after a start", slowest, MAX_STARTUP_TIME),
        Promise::new(
            format!("no message of {MAX_MESSAGE_BYTES} bytes ({largest})"),
            largest < MAX_MESSAGE_BYTES,
        ),
    ];

    for promise in &promises {
        println!("{promise}");
    }
    Ok(if promises.iter().any(|promise| promise.is_violated(plan.enforce_time_limits)) {
        Outcome::Fail
    } else {
        Outcome::Pass
    })
}

/// Creates the database and its tables, and waits until all partitions are served.
async fn create_tables(client: &Client, tables: usize) -> Result<()> {
    client.admin().create_db(DB).await?;

    let started_creating = Instant::now();
    for n in 0..tables {
        client.admin().create(&wide_table(n)).await?;
        // Do not create tables faster than the tablets can open them.
        if (n + 1) % TABLES_PER_BATCH == 0 || n + 1 == tables {
            await_served(client, (n + 1) * PARTITIONS as usize, RECOVERY_TIMEOUT).await?;
        }
    }

    println!(
        "{tables} tables of {COLUMNS} columns created and served in {:.1?}",
        started_creating.elapsed()
    );
    Ok(())
}

fn wide_table(n: usize) -> Table {
    let column = |n| Column {
        name: format!("column{n}"),
        kind: if n == 0 { ColumnType::Varchar } else { ColumnType::Double },
        not_null: false,
    };
    let mut table = plain(&format!("t{n}"), PARTITIONS, 3, Options::default());
    table.columns = (0..COLUMNS).map(column).collect();
    table.indexes[0].columns = vec!["column0".into()];
    table
}

/// The statistics that a tablet logs about the assignments it received.
struct AssignmentStats {
    partitions: usize,
    messages: usize,
    largest_message_bytes: usize,
}

/// Parses the assignment statistics of the most recent start from a tablet's output.
fn parse_assignment_stats(printed: &str) -> Result<AssignmentStats> {
    let line = printed.lines().rfind(|line| line.contains("received the list of its replicas"));
    let line = line.context("the tablet did not log the assignments that it received")?;

    let field = |name: &str| -> Result<usize> {
        let value = line.split_whitespace().find_map(|word| word.strip_prefix(name));
        Ok(value.with_context(|| format!("no {name} in: {line}"))?.parse()?)
    };
    Ok(AssignmentStats {
        partitions: field("partitions=")?,
        messages: field("messages=")?,
        largest_message_bytes: field("largest=")?,
    })
}
