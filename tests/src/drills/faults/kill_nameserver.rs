//! Kills the leading nameserver with `kill -9` every 5 s, while a client creates and drops tables using request ids.
//!
//! Pass: no write is lost, and each acknowledged create or drop takes effect exactly once. After 95 % of the kills, the
//! next metadata write succeeds within 1.5 s. Data writes never pause for longer than 0.5 s.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use stela_client::Client;
use tokio_util::sync::CancellationToken;

use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, create_table};

const KILL_INTERVAL: Duration = Duration::from_secs(5);

/// The replies that the catalog client has received.
#[derive(Default)]
struct CatalogHistory {
    /// The last acknowledged state of each table, by name: `true` if it was created, and `false` if it was dropped.
    acknowledged: BTreeMap<String, bool>,
    writes: usize,
    errors: BTreeMap<String, usize>,
    ack_times: Vec<Instant>,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut stage = Stage::start(plan, StageConfig::production()).await?;
    let catalog = Arc::new(Mutex::new(CatalogHistory::default()));
    let stop = CancellationToken::new();
    let client = stage.cluster.client().await?;
    let ddl = tokio::spawn(create_and_drop(client, catalog.clone(), stop.clone()));

    let mut metadata = Gaps::default();
    let mut data = Gaps::default();
    let mut kills = 0;
    while plan.should_continue(kills, stage.elapsed(), 60) {
        kills += 1;

        // Both loads must be making progress when the leader dies.
        stage.load.await_acked(1000).await?;
        let writes_before = catalog.lock().writes;
        while catalog.lock().writes < writes_before + 2 {
            anyhow::ensure!(!ddl.is_finished(), "the catalog client stopped unexpectedly");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }

        let leader = stage.leading_nameserver().await?;
        let endpoint = stage.cluster.servers[leader].endpoint.clone();
        let killed_at = Instant::now();
        stage.cluster.kill(leader)?;
        let gap = await_metadata_write(&catalog, killed_at).await?;

        stage.load.await_acked(500).await?;
        stage.cluster.launch(leader)?;
        stage.cluster.await_ready(leader).await?;
        let pause = stage.load.tally.lock().longest_pause(killed_at, Instant::now());
        println!(
            "kill {kills:>2} of {endpoint}: next metadata write after {gap:>7.3?}, \
             longest pause of data writes {pause:>7.3?}"
        );
        metadata.add(gap, format!("kill {kills}"));
        data.add(pause, format!("kill {kills}"));
        tokio::time::sleep_until((killed_at + KILL_INTERVAL).into()).await;
    }

    stop.cancel();
    ddl.await?;
    let catalog = std::mem::take(&mut *catalog.lock());
    let mismatches = check_catalog(&stage.client, &catalog).await?;
    for mismatch in mismatches.iter().take(10) {
        println!("  {mismatch}");
    }

    println!("metadata writes, {metadata}\npauses of data writes, {data}");
    stage.conclude(&promises(&metadata, &data, &catalog, &mismatches)).await
}

/// Evaluates the pauses of metadata and data writes, and the final state of the catalog.
fn promises(
    metadata: &Gaps,
    data: &Gaps,
    catalog: &CatalogHistory,
    mismatches: &[String],
) -> [Promise; 3] {
    [
        Promise::within(
            "95th percentile of metadata writes",
            metadata.quantile(950),
            Duration::from_millis(1500),
        ),
        Promise::within("pause of data writes", data.worst(), Duration::from_millis(500)),
        Promise::new(
            format!(
                "each of {} acknowledged creates and drops is there exactly once",
                catalog.writes
            ),
            mismatches.is_empty(),
        ),
    ]
}

/// Waits for the first metadata write that is acknowledged after `killed_at`, and returns the time between the two.
async fn await_metadata_write(
    catalog: &Mutex<CatalogHistory>,
    killed_at: Instant,
) -> Result<Duration> {
    loop {
        if let Some(acked_at) = catalog.lock().ack_times.iter().find(|time| **time > killed_at) {
            return Ok(acked_at.duration_since(killed_at));
        }
        anyhow::ensure!(
            killed_at.elapsed() < Duration::from_secs(60),
            "no metadata write for a minute"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Creates tables one at a time, and drops every second one again.
async fn create_and_drop(
    client: Client,
    catalog: Arc<Mutex<CatalogHistory>>,
    stop: CancellationToken,
) {
    for n in 0u64..100_000 {
        if stop.is_cancelled() {
            return;
        }
        let name = format!("t{n}");
        let created = create_table(&client, &name, 1, 3).await.map(drop);
        record_outcome(&catalog, &name, true, created.map_err(|e| e.to_string()));
        if n % 2 == 0 && catalog.lock().acknowledged.contains_key(&name) {
            let dropped = client.admin().drop_table(DB, &name).await.map(drop);
            record_outcome(&catalog, &name, false, dropped.map_err(|e| e.to_string()));
        }
    }
}

fn record_outcome(
    catalog: &Mutex<CatalogHistory>,
    name: &str,
    exists: bool,
    outcome: Result<(), String>,
) {
    let mut catalog = catalog.lock();
    match outcome {
        Ok(()) => {
            catalog.acknowledged.insert(name.into(), exists);
            catalog.writes += 1;
            catalog.ack_times.push(Instant::now());
        }
        Err(e) => {
            // The outcome is unknown, so the table is not checked.
            catalog.acknowledged.remove(name);
            *catalog.errors.entry(e).or_default() += 1;
        }
    }
}

async fn check_catalog(client: &Client, catalog: &CatalogHistory) -> Result<Vec<String>> {
    let listing = client.admin().show_table(DB, "", false).await?;
    let mut count: BTreeMap<String, usize> = BTreeMap::new();
    for table in listing.tables.iter().filter_map(|row| row.table.as_ref()) {
        *count.entry(table.name.clone()).or_default() += 1;
    }

    for (error, times) in &catalog.errors {
        println!("  catalog: {times} x {error}");
    }

    let mismatches = catalog.acknowledged.iter().filter_map(|(name, exists)| {
        let occurrences = count.get(name).copied().unwrap_or(0);
        (occurrences != usize::from(*exists)).then(|| {
            format!("table {name}: listed {occurrences} times, expected to exist: {exists}")
        })
    });
    Ok(mismatches.collect())
}
