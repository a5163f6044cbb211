//! Stores a table that is larger than memory. The tablet's heap is limited with `RLIMIT_DATA`, and the table is four
//! times as large as the limit.
//!
//! Pass: every row is acknowledged, is returned by a scan, and is returned again after a restart. The drill prints the
//! tablet's memory use after each phase. `--longest` sets the limit in MiB.

use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, Range, ReadFrom, TableHandle};

use crate::cluster::{AS_STELA, Cluster, Role, Setup};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_fully_replicated, create_table, fill};

/// The heap limit, unless `--longest` overrides it.
const DEFAULT_HEAP_LIMIT_MIB: u64 = 256;
/// The size of the table, as a multiple of the limit.
const TABLE_SIZE_FACTOR: u64 = 4;
const VALUE_BYTES: usize = 8 << 10;
const ROWS_PER_KEY: u64 = 64;
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let limit_mib = plan.max_fault_seconds.unwrap_or(DEFAULT_HEAP_LIMIT_MIB);
    let mut cluster =
        Cluster::start(&Setup { nameservers: 1, tablets: 1, ..Setup::default() }).await?;
    let tablet = cluster.servers_with_role(Role::Tablet)[0];

    // A shell script sets the limit and then starts the tablet.
    let wrapper = cluster.servers[tablet].dir.with_extension("sh");
    let executable = std::env::current_exe()?;
    let script = format!(
        "#!/bin/sh\nulimit -d {} || exit 1\nexec '{}' {AS_STELA} \"$@\"\n",
        limit_mib << 10,
        executable.display()
    );
    stela_common::fs::write(&wrapper, script)?;
    #[allow(clippy::disallowed_methods)] // The drill owns this script.
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;

    cluster.servers[tablet].program = Some(wrapper);
    cluster.stop(tablet)?;
    cluster.launch(tablet)?;
    cluster.await_ready(tablet).await?;

    let client = cluster.client().await?;
    create_table(&client, "larger", 4, 1).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    let table = client.table(DB, "larger").await?;

    let rows = (limit_mib << 20) * TABLE_SIZE_FACTOR / VALUE_BYTES as u64;
    let keys = rows.div_ceil(ROWS_PER_KEY);
    let started = Instant::now();
    let row = |n| table.plain(key(n % keys), value(n), 1 + n / keys);
    fill(&client, &table, (0..keys * ROWS_PER_KEY).map(row), 1).await?;
    let bytes = keys * ROWS_PER_KEY * VALUE_BYTES as u64;
    println!(
        "{} MiB in {} rows written in {:.1?} by a tablet limited to {limit_mib} MiB; it uses {}",
        bytes >> 20,
        keys * ROWS_PER_KEY,
        started.elapsed(),
        format_memory_usage(&cluster, tablet)?
    );

    let started = Instant::now();
    read_all(&client, &table, keys).await?;
    println!(
        "all read in {:.1?}; it uses {}",
        started.elapsed(),
        format_memory_usage(&cluster, tablet)?
    );

    cluster.stop(tablet)?;
    let started = Instant::now();
    cluster.launch(tablet)?;
    cluster.await_ready(tablet).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    println!("serves {:.1?} after its restart", started.elapsed());
    read_all(&client, &table, keys).await?;
    println!("all read again; it uses {}", format_memory_usage(&cluster, tablet)?);
    ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());
    Ok(Outcome::Pass)
}

fn key(n: u64) -> String {
    format!("key{n}")
}

/// Returns a value that is unique to row `n`.
fn value(n: u64) -> Vec<u8> {
    n.to_le_bytes().into_iter().cycle().take(VALUE_BYTES).collect()
}

async fn read_all(client: &Client, table: &TableHandle, keys: u64) -> Result<()> {
    for key_number in 0..keys {
        let mut range = Range::default();
        let mut row_count = 0;
        loop {
            let index = table.first_index();
            let page = client
                .scan(table, index, key(key_number).as_bytes(), range, ReadFrom::Leader)
                .await?;
            for (ts, bytes) in &page.rows {
                ensure!(
                    *bytes == value(key_number + (ts - 1) * keys),
                    "{} at {ts} has an unexpected value",
                    key(key_number)
                );
            }

            row_count += page.rows.len() as u64;
            match page.rows.last() {
                Some((ts, _)) if !page.finished => range.st = ts - 1,
                _ => break,
            }
        }
        ensure!(
            row_count == ROWS_PER_KEY,
            "{row_count} of {ROWS_PER_KEY} rows of {} were found",
            key(key_number)
        );
    }
    Ok(())
}

/// Formats a server's anonymous resident memory, and the size of its data segment, to which the limit applies.
fn format_memory_usage(cluster: &Cluster, tablet: usize) -> Result<String> {
    let read_kib =
        |name| cluster.proc_stat(tablet, "status", name).context("the tablet is not running");
    let resident = read_kib("RssAnon:")?;
    let data = read_kib("VmData:")?;
    Ok(format!("{} MiB of its own in use, {} MiB that count", resident >> 10, data >> 10))
}
