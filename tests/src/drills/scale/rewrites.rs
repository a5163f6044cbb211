//! Measures write amplification. A tablet writes each byte once to the log, and again in each snapshot of its
//! partition.
//!
//! One tablet stores rows of 1,000 bytes with ascending timestamps, in 24 partitions with one replica each. At several
//! checkpoints, the drill waits until the tablet has finished its snapshots and reads how many bytes the process has
//! written.
//!
//! Pass: the cumulative write amplification is below 4 (`--most-written`) at 10 %, 50 % and 100 % of `--stored-mb`. The
//! same limit applies to the last 10 % on their own.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use stela_common::fs;
use stela_proto::tablet as pb;

use crate::cluster::{Cluster, Extra, Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan};
use crate::workload::{create_table, fill};

const PARTITIONS: u32 = 24;
const KEYS: u64 = 24_000;
/// The value of every row. Keys and timestamps do not count as stored bytes.
const VALUE: &[u8] = &[b'x'; 1000];
/// The number of rows per request.
const BATCH: usize = 1000;
/// The free disk space that the drill requires, as a multiple of the stored bytes.
const ROOM: u64 = 3;
/// The tablet counts as idle once it has written nothing for this long. It checks once per second whether to take a
/// snapshot.
const QUIET: Duration = Duration::from_secs(3);
/// How long to wait for the tablet to become idle.
const FINISHED: Duration = Duration::from_secs(600);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let sizes = plan.sizes;
    let flags = sizes.log_keep_mb.iter().map(|mb| format!("--log_keep_mb={mb}")).collect();
    let tablet = Extra { flags, ..Extra::default() };
    let setup = Setup { nameservers: 1, tablets: 1, tablet, ..Setup::default() };
    let cluster = Cluster::start(&setup).await?;
    let total = sizes.stored_mb * 1_000_000;
    let free = fs::free_bytes(cluster.root())?.available;
    ensure!(
        free > total * ROOM,
        "not enough disk space for {total} bytes of rows: only {free} bytes are free"
    );

    let client = cluster.client().await?;
    let table = create_table(&client, "rewrites", PARTITIONS, 1).await?;
    let row = |n: u64| table.plain(format!("key{}", n % KEYS), Bytes::from_static(VALUE), 1 + n);
    let size = VALUE.len() as u64;
    let (mut before, mut promises) = (Mark::default(), Vec::new());
    for tenths in [1, 5, 9, 10] {
        let (started, stored) = (Instant::now(), total / 10 * tenths);
        fill(&client, &table, (before.stored / size..stored / size).map(row), BATCH).await?;
        let loaded = started.elapsed();
        let checkpoint = Mark { stored, written: await_finished(&cluster).await? };
        ensure!(
            checkpoint.written >= stored / 2,
            "the kernel counted {} bytes written for {stored} bytes of rows: set TMPDIR to a directory on a disk",
            checkpoint.written
        );
        let (all, last) = (checkpoint.since(Mark::default()), checkpoint.since(before));
        println!(
            "{}: {all:.2} bytes written per byte, {last:.2} since the line before; loaded in {loaded:.1?}, finished after {:.1?}",
            checkpoint.name(),
            started.elapsed()
        );
        // The checkpoint at 90 % serves only as the baseline for the last 10 %.
        if tenths != 9 {
            promises.push(below(&checkpoint.name(), all, sizes.most_written));
        }
        if tenths == 10 {
            promises.push(below("the last tenth alone", last, sizes.most_written));
        }
        before = checkpoint;
    }
    promises.iter().for_each(|promise| println!("{promise}"));
    ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());
    let broken = promises.iter().any(|promise| promise.broken(plan.times));
    Ok(if broken { Outcome::Fail } else { Outcome::Pass })
}

/// The bytes of rows stored so far, and the bytes that the tablet's process had written at that point.
#[derive(Clone, Copy, Default)]
struct Mark {
    stored: u64,
    written: u64,
}

impl Mark {
    fn name(self) -> String {
        format!("{} MB stored", self.stored / 1_000_000)
    }

    /// Returns the bytes written per byte stored since `before`.
    fn since(self, before: Self) -> f64 {
        (self.written - before.written) as f64 / (self.stored - before.stored) as f64
    }
}

fn below(what: &str, amplification: f64, limit: f64) -> Promise {
    Promise::new(
        format!("{what}: less than {limit} bytes written per byte ({amplification:.2})"),
        amplification < limit,
    )
}

/// Waits until the tablet has finished its snapshots and stopped writing. Returns the total bytes that its process has
/// written.
async fn await_finished(cluster: &Cluster) -> Result<u64> {
    let at = cluster.of(Role::Tablet)[0];
    let read_counter = |name| cluster.figure(at, "io", name).context("the tablet is not running");
    let (started, mut changed, mut last) = (Instant::now(), Instant::now(), 0);
    while changed.elapsed() < QUIET {
        ensure!(started.elapsed() < FINISHED, "the tablet still writes after {FINISHED:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
        let written = read_counter("write_bytes:")? - read_counter("cancelled_write_bytes:")?;
        if written != last || makes_snapshot(cluster, at).await? {
            (changed, last) = (Instant::now(), written);
        }
    }
    Ok(last)
}

async fn makes_snapshot(cluster: &Cluster, at: usize) -> Result<bool> {
    let all = pb::GetTableStatusRequest::default();
    let reply = cluster.tablet_at(at, 0)?.get_table_status(all).await?.into_inner();
    Ok(reply.rows.iter().any(|replica| replica.state == "kMakingSnapshot"))
}
