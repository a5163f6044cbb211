//! Runs a heavy load while busy loops oversubscribe every core fourfold. No server fails.
//!
//! Pass: no write is lost, the nameservers declare a tablet offline at most once, and no in-sync set falls below a
//! majority. The nameservers hold at most one election per minute.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use stela_client::Client;

use crate::drills::http::HttpClient;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::workload::LoadOptions;

const BUSY_LOOPS_PER_CORE: usize = 4;
const DEFAULT_SECONDS: u64 = 600;
const MAX_WRONG_FAILOVERS: usize = 1;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Stops the busy loops when it is dropped.
struct BusyLoops(Arc<AtomicBool>);

impl BusyLoops {
    fn start(until: Instant) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        for _ in 0..std::thread::available_parallelism()?.get() * BUSY_LOOPS_PER_CORE {
            let stop = stop.clone();
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) && Instant::now() < until {
                    std::hint::spin_loop();
                }
            });
        }
        Ok(Self(stop))
    }
}

impl Drop for BusyLoops {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let parties = LoadOptions { writers: 32, readers: 16, ..LoadOptions::default() };
    let stage = Stage::start(plan, StageConfig { parties, ..StageConfig::production() }).await?;
    let seconds = plan.seconds.unwrap_or(DEFAULT_SECONDS);
    let first_term = raft_term(&stage.client).await?;

    let until = Instant::now() + Duration::from_secs(seconds);
    let busy_loops = BusyLoops::start(until)?;
    let in_sync_promise = sample_in_sync_sets(&stage.client, until).await;
    drop(busy_loops);

    let elections = raft_term(&stage.client).await? - first_term;
    let description = format!("the nameservers held at most one election per minute ({elections})");
    let election_promise = Promise::new(description, elections <= seconds.div_ceil(60) as f64);

    let offline = stage.cluster.log_lines_containing("tablet is offline");
    for line in &offline {
        println!("{line}");
    }
    let description =
        format!("at most {MAX_WRONG_FAILOVERS} tablet was declared offline ({})", offline.len());
    let offline_promise = Promise::new(description, offline.len() <= MAX_WRONG_FAILOVERS);
    stage.conclude(&[offline_promise, in_sync_promise, election_promise]).await
}

async fn raft_term(client: &Client) -> Result<f64> {
    HttpClient::new(&client.leader().await?).metric("stela_raft_term", &[]).await
}

/// Lists the partitions repeatedly, and requires a majority in every in-sync set that it sees.
async fn sample_in_sync_sets(client: &Client, until: Instant) -> Promise {
    let mut samples = 0;
    let mut minorities = 0;
    while Instant::now() < until {
        // The nameservers may be too starved to respond.
        let tables = client.admin().show_table("", "", true).await.map(|reply| reply.tables);
        for partition in tables.unwrap_or_default().iter().flat_map(|table| &table.partitions) {
            let in_sync = partition.replicas.iter().filter(|replica| replica.in_sync).count();
            samples += 1;
            minorities += usize::from(2 * in_sync <= partition.replicas.len());
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }

    let description =
        format!("no in-sync set fell below a majority ({minorities} of {samples} samples)");
    Promise::new(description, samples > 0 && minorities == 0)
}
