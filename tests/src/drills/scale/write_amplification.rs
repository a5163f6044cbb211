//! Measures write amplification. A tablet writes each byte once to the log, and again in each flush or merge of
//! its row.
//!
//! One tablet stores rows of 1,000 random bytes with ascending timestamps, in 24 partitions with one replica each. At several
//! checkpoints, the drill waits until the tablet has finished its snapshots and reads how many bytes the process has
//! written.
//!
//! Pass: the cumulative write amplification is below 4 (`--most-written`) at 10 %, 50 % and 100 % of `--stored-mb`. The
//! same limit applies to the last 10 % on their own, and the table has every row. The merges that a tablet chooses depend
//! on how fast the rows arrive, so an untimed run checks only the rows.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use stela_common::fs;
use stela_proto::tablet as pb;

use crate::cluster::{Cluster, ExtraSettings, Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan};
use crate::workload::{RowDigest, create_table, fill};

const TABLE: &str = "rewrites";
const PARTITIONS: u32 = 24;
const KEYS: u64 = 24_000;
/// The size of every value. Keys and timestamps do not count as stored bytes.
const VALUE_BYTES: usize = 1000;
/// The number of rows per request.
const BATCH_ROWS: usize = 1000;
/// The free disk space that the drill requires, as a multiple of the stored bytes.
const FREE_SPACE_FACTOR: u64 = 3;
/// The tablet counts as idle once it has written nothing for this long. It checks once per second whether to take a
/// snapshot.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// How long to wait for the tablet to become idle.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let sizes = plan.sizes;
    let flags = sizes.log_keep_mb.iter().map(|mb| format!("--log_keep_mb={mb}")).collect();
    let tablet = ExtraSettings { flags, ..ExtraSettings::default() };
    let setup = Setup { nameservers: 1, tablets: 1, tablet, ..Setup::default() };
    let cluster = Cluster::start(&setup).await?;

    let total = sizes.stored_mb * 1_000_000;
    let free = fs::free_bytes(cluster.root())?.available;
    ensure!(
        free > total * FREE_SPACE_FACTOR,
        "not enough disk space for {total} bytes of rows: only {free} bytes are free"
    );

    let client = cluster.client().await?;
    let table = create_table(&client, TABLE, PARTITIONS, 1).await?;
    let mut digest = RowDigest::default();

    let size = VALUE_BYTES as u64;
    let mut previous = Checkpoint::default();
    let mut promises = Vec::new();
    for tenths in [1, 5, 9, 10] {
        let started = Instant::now();
        let stored = total / 10 * tenths;
        let row = |n: u64| digest.row(&table, format!("key{}", n % KEYS), random_value(n), 1 + n);
        fill(&client, &table, (previous.stored / size..stored / size).map(row), BATCH_ROWS).await?;
        let load_time = started.elapsed();
        let checkpoint = Checkpoint { stored, written: await_idle(&cluster).await? };
        ensure!(
            checkpoint.written >= stored / 2,
            "the kernel counted {} bytes written for {stored} bytes of rows: set TMPDIR to a directory on a disk",
            checkpoint.written
        );

        let cumulative = checkpoint.amplification_since(Checkpoint::default());
        let incremental = checkpoint.amplification_since(previous);
        println!(
            "{}: {cumulative:.2} bytes written per byte, {incremental:.2} since the line before; \
             loaded in {load_time:.1?}, finished after {:.1?}",
            checkpoint.name(),
            started.elapsed()
        );

        // The checkpoint at 90 % serves only as the baseline for the last 10 %.
        let limit = sizes.most_written;
        if tenths != 9 {
            promises.push(amplification_promise(&checkpoint.name(), cumulative, limit));
        }
        if tenths == 10 {
            promises.push(amplification_promise("the last tenth alone", incremental, limit));
        }
        previous = checkpoint;
    }

    digest.verify(&client, TABLE, "").await?;
    if !plan.enforce_time_limits {
        promises.clear();
    }
    for promise in &promises {
        println!("{promise}");
    }
    ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());
    let is_violated = promises.iter().any(|promise| promise.is_violated(plan.enforce_time_limits));
    Ok(if is_violated { Outcome::Fail } else { Outcome::Pass })
}

/// Returns the value of row `n`. Compressible values would hide the cost of merges.
fn random_value(n: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(n).fill_bytes(&mut value);
    value
}

/// The bytes of rows stored so far, and the bytes that the tablet's process had written at that point.
#[derive(Clone, Copy, Default)]
struct Checkpoint {
    stored: u64,
    written: u64,
}

impl Checkpoint {
    fn name(self) -> String {
        format!("{} MB stored", self.stored / 1_000_000)
    }

    /// Returns the bytes written per byte stored since `before`.
    fn amplification_since(self, before: Self) -> f64 {
        (self.written - before.written) as f64 / (self.stored - before.stored) as f64
    }
}

fn amplification_promise(subject: &str, amplification: f64, limit: f64) -> Promise {
    Promise::new(
        format!("{subject}: less than {limit} bytes written per byte ({amplification:.2})"),
        amplification < limit,
    )
}

/// Waits until the tablet has finished its snapshots and stopped writing. Returns the total bytes that its process has
/// written.
async fn await_idle(cluster: &Cluster) -> Result<u64> {
    let tablet = cluster.servers_with_role(Role::Tablet)[0];
    let read_counter =
        |name| cluster.proc_stat(tablet, "io", name).context("the tablet is not running");

    let started = Instant::now();
    let mut changed_at = Instant::now();
    let mut last_written = 0;
    while changed_at.elapsed() < QUIET_PERIOD {
        ensure!(
            started.elapsed() < IDLE_WAIT_TIMEOUT,
            "the tablet still writes after {IDLE_WAIT_TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;

        let written = read_counter("write_bytes:")? - read_counter("cancelled_write_bytes:")?;
        if written != last_written || is_making_snapshot(cluster, tablet).await? {
            changed_at = Instant::now();
            last_written = written;
        }
    }
    Ok(last_written)
}

async fn is_making_snapshot(cluster: &Cluster, tablet: usize) -> Result<bool> {
    let request = pb::GetTableStatusRequest::default();
    let reply = cluster.tablet_at(tablet, 0)?.get_table_status(request).await?.into_inner();
    Ok(reply.rows.iter().any(|replica| replica.state == "kMakingSnapshot"))
}
