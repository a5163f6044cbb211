//! Runs a heavy load while busy loops oversubscribe every core fourfold. No server fails.
//!
//! Pass: no write is lost, and the nameservers declare a tablet offline at most once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::workload::LoadOptions;

const BUSY_LOOPS_PER_CORE: usize = 4;
const DEFAULT_SECONDS: u64 = 600;
const MAX_WRONG_FAILOVERS: usize = 1;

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
    let stage = Stage::start(plan, StageConfig { parties, ..StageConfig::default() }).await?;
    let until = Instant::now() + Duration::from_secs(plan.seconds.unwrap_or(DEFAULT_SECONDS));
    let busy_loops = BusyLoops::start(until)?;
    tokio::time::sleep_until(until.into()).await;
    drop(busy_loops);
    let offline = stage.cluster.log_lines_containing("tablet is offline");
    offline.iter().for_each(|line| println!("{line}"));
    let description =
        format!("at most {MAX_WRONG_FAILOVERS} tablet was declared offline ({})", offline.len());
    stage.conclude(&[Promise::new(description, offline.len() <= MAX_WRONG_FAILOVERS)]).await
}
