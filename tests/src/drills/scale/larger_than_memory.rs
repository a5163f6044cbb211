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
    let limit = plan.max_fault_seconds.unwrap_or(DEFAULT_HEAP_LIMIT_MIB);
    let mut cluster =
        Cluster::start(&Setup { nameservers: 1, tablets: 1, ..Setup::default() }).await?;
    let at = cluster.servers_with_role(Role::Tablet)[0];
    // A shell script sets the limit and then starts the tablet.
    let wrapper = cluster.servers[at].dir.with_extension("sh");
    let executable = std::env::current_exe()?;
    let text = format!(
        "#!/bin/sh\nulimit -d {} || exit 1\nexec '{}' {AS_STELA} \"$@\"\n",
        limit << 10,
        executable.display()
    );
    stela_common::fs::write(&wrapper, text)?;
    #[allow(clippy::disallowed_methods)] // The drill owns this script.
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;
    cluster.servers[at].program = Some(wrapper);
    cluster.stop(at)?;
    cluster.launch(at)?;
    cluster.await_ready(at).await?;

    let client = cluster.client().await?;
    create_table(&client, "larger", 4, 1).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    let table = client.table(DB, "larger").await?;
    let rows = (limit << 20) * TABLE_SIZE_FACTOR / VALUE_BYTES as u64;
    let keys = rows.div_ceil(ROWS_PER_KEY);
    let started = Instant::now();
    let row = |n| table.plain(key(n % keys), value(n), 1 + n / keys);
    fill(&client, &table, (0..keys * ROWS_PER_KEY).map(row), 1).await?;
    let bytes = keys * ROWS_PER_KEY * VALUE_BYTES as u64;
    println!(
        "{} MiB in {} rows written in {:.1?} by a tablet limited to {limit} MiB; it uses {}",
        bytes >> 20,
        keys * ROWS_PER_KEY,
        started.elapsed(),
        format_memory_usage(&cluster, at)?
    );
    let started = Instant::now();
    read_all(&client, &table, keys).await?;
    println!(
        "all read in {:.1?}; it uses {}",
        started.elapsed(),
        format_memory_usage(&cluster, at)?
    );

    cluster.stop(at)?;
    let started = Instant::now();
    cluster.launch(at)?;
    cluster.await_ready(at).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    println!("serves {:.1?} after its restart", started.elapsed());
    read_all(&client, &table, keys).await?;
    println!("all read again; it uses {}", format_memory_usage(&cluster, at)?);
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
    for k in 0..keys {
        let (mut range, mut seen) = (Range::default(), 0);
        loop {
            let index = table.first_index();
            let found =
                client.scan(table, index, key(k).as_bytes(), range, ReadFrom::Leader).await?;
            for (ts, bytes) in &found.rows {
                ensure!(
                    *bytes == value(k + (ts - 1) * keys),
                    "{} at {ts} has an unexpected value",
                    key(k)
                );
            }
            seen += found.rows.len() as u64;
            match found.rows.last() {
                Some((ts, _)) if !found.finished => range.st = ts - 1,
                _ => break,
            }
        }
        ensure!(seen == ROWS_PER_KEY, "{seen} of {ROWS_PER_KEY} rows of {} were found", key(k));
    }
    Ok(())
}

/// Formats a server's anonymous resident memory, and the size of its data segment, to which the limit applies.
fn format_memory_usage(cluster: &Cluster, at: usize) -> Result<String> {
    let read_kib =
        |name| cluster.proc_stat(at, "status", name).context("the tablet is not running");
    let (resident, data) = (read_kib("RssAnon:")?, read_kib("VmData:")?);
    Ok(format!("{} MiB of its own in use, {} MiB that count", resident >> 10, data >> 10))
}
