//! How often a tablet writes each byte: in the log, and again in each snapshot of its partition.
//!
//! One tablet stores rows of 1000 bytes, in ascending times, in 24 partitions with one replica. Several times the drill
//! waits until the tablet has finished its snapshots, and counts the bytes that its process has written.
//!
//! Pass: at a tenth, at half and at all of `--stored-mb`, these are less than 4 bytes per byte of rows since the start,
//! and also for the last tenth alone (`--most-written`).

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
/// A row's value. Keys and times are not counted.
const VALUE: &[u8] = &[b'x'; 1000];
/// The rows of a request.
const BATCH: usize = 1000;
/// The disk needs room for the rows, this often.
const ROOM: u64 = 3;
/// The tablet has finished if it writes nothing for this time: it looks every second whether a snapshot is due.
const QUIET: Duration = Duration::from_secs(3);
/// The longest time until it has finished.
const FINISHED: Duration = Duration::from_secs(600);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let sizes = plan.sizes;
    let flags = sizes.log_keep_mb.iter().map(|mb| format!("--log_keep_mb={mb}")).collect();
    let tablet = Extra { flags, ..Extra::default() };
    let setup = Setup { nameservers: 1, tablets: 1, tablet, ..Setup::default() };
    let cluster = Cluster::start(&setup).await?;
    let total = sizes.stored_mb * 1_000_000;
    let free = fs::free_bytes(cluster.root())?.available;
    ensure!(free > total * ROOM, "{free} bytes are free: too few for {total} bytes of rows");

    let client = cluster.client().await?;
    let table = create_table(&client, "rewrites", PARTITIONS, 1).await?;
    let row = |n: u64| table.plain(format!("key{}", n % KEYS), Bytes::from_static(VALUE), 1 + n);
    let size = VALUE.len() as u64;
    let (mut before, mut promises) = (Mark::default(), Vec::new());
    for tenths in [1, 5, 9, 10] {
        let (begun, stored) = (Instant::now(), total / 10 * tenths);
        fill(&client, &table, (before.stored / size..stored / size).map(row), BATCH).await?;
        let loaded = begun.elapsed();
        let mark = Mark { stored, written: await_finished(&cluster).await? };
        ensure!(
            mark.written >= stored / 2,
            "the kernel counted {} bytes written for {stored} bytes of rows: set TMPDIR to a directory on a disk",
            mark.written
        );
        let (all, last) = (mark.since(Mark::default()), mark.since(before));
        println!(
            "{}: {all:.2} bytes written per byte, {last:.2} since the line before; loaded in {loaded:.1?}, finished after {:.1?}",
            mark.name(),
            begun.elapsed()
        );
        // Nine tenths are only there to see the last one alone.
        if tenths != 9 {
            promises.push(below(&mark.name(), all, sizes.most_written));
        }
        if tenths == 10 {
            promises.push(below("the last tenth alone", last, sizes.most_written));
        }
        before = mark;
    }
    promises.iter().for_each(|promise| println!("{promise}"));
    ensure!(cluster.panics().is_empty(), "panics: {:?}", cluster.panics());
    let broken = promises.iter().any(|promise| promise.broken(plan.times));
    Ok(if broken { Outcome::Fail } else { Outcome::Pass })
}

/// The bytes of rows that were stored, and the bytes that the tablet's process had written then.
#[derive(Clone, Copy, Default)]
struct Mark {
    stored: u64,
    written: u64,
}

impl Mark {
    fn name(self) -> String {
        format!("{} MB stored", self.stored / 1_000_000)
    }

    /// The bytes written per byte stored since then.
    fn since(self, before: Self) -> f64 {
        (self.written - before.written) as f64 / (self.stored - before.stored) as f64
    }
}

fn below(what: &str, times: f64, most: f64) -> Promise {
    Promise::new(
        format!("{what}: less than {most} bytes written per byte ({times:.2})"),
        times < most,
    )
}

/// Waits until the tablet makes no snapshots and writes nothing any more. Returns the bytes that its process has
/// written.
async fn await_finished(cluster: &Cluster) -> Result<u64> {
    let at = cluster.of(Role::Tablet)[0];
    let figure = |name| cluster.figure(at, "io", name).context("the tablet does not run");
    let (begun, mut changed, mut last) = (Instant::now(), Instant::now(), 0);
    while changed.elapsed() < QUIET {
        ensure!(begun.elapsed() < FINISHED, "the tablet still writes after {FINISHED:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
        let written = figure("write_bytes:")? - figure("cancelled_write_bytes:")?;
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
