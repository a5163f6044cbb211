//! A constant load runs for ten times the lifetime of its rows: new keys, one hot key, overwrites with a TTL of one row,
//! `replace=time`, and deletions. All tables but that of the hot key have two indexes, and all have two replicas.
//!
//! Pass: no replica stores more than 1.5 times its live rows plus a memtable. On each tablet, the size of the runs, the
//! heap and the number of memory maps level off, and the log stays within its limit. After the load, the expired rows
//! and their runs disappear. `--seconds` sets the duration.

mod loads;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use stela_client::Client;
use stela_common::fs;

use self::loads::{Load, LoadKind};
use crate::cluster::{Cluster, ExtraSettings, Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::wait::until_ok;

/// With this duration, rows live for the shortest TTL, which is one minute.
const DEFAULT_SECONDS: u64 = 600;
const LIFETIMES: u32 = 10;
/// The small memtables let rows reach the runs within a second.
const MEMTABLE_MIB: u64 = 1;
/// A row takes at least 16 bytes of a memtable.
const MEMTABLE_ROWS: u64 = (MEMTABLE_MIB << 20) / 16;
const LOG_KEEP_MIB: u64 = 64;
/// Besides the retained log, a tablet has the current segment, a partly covered one, and spares.
const MAX_LOG_BYTES: u64 = (LOG_KEEP_MIB + 4 * 64) << 20;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// How long after their expiry the last rows may still be stored.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(45);

/// A resource of a tablet that must level off.
struct Resource {
    name: &'static str,
    measure: fn(&Cluster, usize) -> Result<u64>,
    /// The growth that is put down to noise, in addition to a quarter.
    tolerance: u64,
}

const RESOURCES: [Resource; 3] = [
    Resource { name: "KiB of runs", measure: runs_kib, tolerance: 1 << 10 },
    Resource { name: "KiB of heap", measure: heap_kib, tolerance: 8 << 10 },
    Resource { name: "memory maps", measure: memory_maps, tolerance: 20 },
];

/// The measurements at one point in time.
struct Sample {
    /// The elapsed share of the duration.
    progress: f64,
    /// For each load, the rows that its fullest replica set stores, and the rows that are live.
    rows: Vec<(u64, u64)>,
    /// For each of [`RESOURCES`], the most that a tablet uses.
    usage: Vec<u64>,
    log_bytes: u64,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let flags =
        vec![format!("--memtable_mb={MEMTABLE_MIB}"), format!("--log_keep_mb={LOG_KEEP_MIB}")];
    let tablet = ExtraSettings { flags, ..ExtraSettings::default() };
    let setup = Setup { nameservers: 1, tablets: 2, tablet, ..Setup::default() };
    let cluster = Cluster::start(&setup).await?;

    let duration =
        Duration::from_secs(plan.seconds.unwrap_or(DEFAULT_SECONDS).min(DEFAULT_SECONDS));
    let scenario = Box::pin(run_scenario(&cluster, duration)).await;
    Ok(verdict::conclude_all(plan, [cluster], scenario))
}

async fn run_scenario(cluster: &Cluster, duration: Duration) -> Result<Vec<Promise>> {
    let client = cluster.client().await?;
    let lifetime = duration / LIFETIMES;
    let mut loads = Vec::new();
    for kind in LoadKind::ALL {
        loads.push(Load::create(&client, kind, lifetime).await?);
    }

    let began = Instant::now();
    let writers = try_join_all(loads.iter().map(|load| load.run(duration)));
    let sampler = async {
        let mut samples = Vec::new();
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        while began.elapsed() < duration {
            ticks.tick().await;
            let progress = began.elapsed().div_duration_f64(duration);
            samples.push(take_sample(cluster, &client, &loads, progress).await?);
        }
        Ok(samples)
    };
    let (_, samples) = tokio::try_join!(writers, sampler)?;

    let mut promises = check_rows(&loads, &samples);
    promises.extend(check_resources(&samples));
    promises.push(await_cleanup(cluster, &client, &loads, lifetime).await);
    Ok(promises)
}

async fn take_sample(
    cluster: &Cluster,
    client: &Client,
    loads: &[Load],
    progress: f64,
) -> Result<Sample> {
    let mut rows = Vec::new();
    for load in loads {
        rows.push((load.stored_rows(client).await?, load.live_rows()));
    }

    let max_usage = |measure: fn(&Cluster, usize) -> Result<u64>| {
        let tablets = cluster.servers_with_role(Role::Tablet).into_iter();
        tablets
            .map(|tablet| measure(cluster, tablet))
            .try_fold(0, |peak, used| Ok::<_, anyhow::Error>(used?.max(peak)))
    };
    let usage =
        RESOURCES.iter().map(|resource| max_usage(resource.measure)).collect::<Result<_>>()?;
    let log_bytes =
        max_usage(|cluster, tablet| Ok(directory_bytes(&cluster.servers[tablet].dir.join("log"))))?;
    Ok(Sample { progress, rows, usage, log_bytes })
}

fn check_rows(loads: &[Load], samples: &[Sample]) -> Vec<Promise> {
    let check = |(number, load): (usize, &Load)| {
        let rows = samples.iter().map(|sample| sample.rows[number]);
        let surplus =
            |(stored, live): &(u64, u64)| stored.cast_signed() - (live * 3 / 2).cast_signed();
        let (stored, live) =
            rows.clone().skip(samples.len() / 5).max_by_key(surplus).unwrap_or_default();
        let is_bounded = rows.clone().all(|rows| surplus(&rows) <= MEMTABLE_ROWS.cast_signed());
        // A load that has written little more than the limit could not have exceeded it.
        let is_significant = load.written_rows() > 2 * live + 2 * MEMTABLE_ROWS;

        let description = format!(
            "{}: at worst {stored} rows are stored where {live} are live, of {} written",
            load.name(),
            load.written_rows()
        );
        Promise::new(description, is_bounded && is_significant && stored > 0)
    };
    loads.iter().enumerate().map(check).collect()
}

/// Compares the peak of each resource in the last four lifetimes with that in the four before them.
fn check_resources(samples: &[Sample]) -> Vec<Promise> {
    let check = |(number, resource): (usize, &Resource)| {
        let peak = |period: std::ops::Range<f64>| {
            let inside = samples.iter().filter(|sample| period.contains(&sample.progress));
            inside.map(|sample| sample.usage[number]).max().unwrap_or(0)
        };
        let earlier = peak(0.2..0.6);
        let later = peak(0.6..f64::INFINITY);
        let description = format!("{} level off: {earlier}, and then {later}", resource.name);
        Promise::new(
            description,
            earlier > 0 && later <= earlier + earlier / 4 + resource.tolerance,
        )
    };
    let mut promises: Vec<Promise> = RESOURCES.iter().enumerate().map(check).collect();

    let log_bytes = samples.iter().map(|sample| sample.log_bytes).max().unwrap_or(0);
    let description =
        format!("the log takes at most {} MiB ({})", MAX_LOG_BYTES >> 20, log_bytes >> 20);
    promises.push(Promise::new(description, log_bytes <= MAX_LOG_BYTES));
    promises
}

/// Waits until the tables whose rows expire by age have neither rows nor runs.
async fn await_cleanup(
    cluster: &Cluster,
    client: &Client,
    loads: &[Load],
    lifetime: Duration,
) -> Promise {
    let began = Instant::now();
    let is_empty = async || {
        for load in loads.iter().filter(|load| load.expires_by_age()) {
            let rows = load.stored_rows(client).await?;
            let runs = load.run_files(cluster);
            ensure!(rows == 0 && runs == 0, "{} has {rows} rows and {runs} runs", load.name());
        }
        Ok(())
    };

    match until_ok("the expired rows are freed", lifetime + CLEANUP_TIMEOUT, is_empty).await {
        Ok(()) => {
            Promise::new(format!("the last rows are freed after {:.0?}", began.elapsed()), true)
        }
        Err(error) => Promise::new(format!("{error:#}"), false),
    }
}

fn runs_kib(cluster: &Cluster, tablet: usize) -> Result<u64> {
    let dir = cluster.servers[tablet].dir.join("snapshots");
    let replica_dirs = fs::read_dir(dir).unwrap_or_default();
    let bytes: u64 = replica_dirs.iter().map(|dir| directory_bytes(dir)).sum();
    Ok(bytes >> 10)
}

fn heap_kib(cluster: &Cluster, tablet: usize) -> Result<u64> {
    cluster.proc_stat(tablet, "status", "RssAnon:").context("a tablet has exited")
}

fn memory_maps(cluster: &Cluster, tablet: usize) -> Result<u64> {
    let pid = cluster.servers[tablet].pid().context("a tablet has exited")?;
    Ok(fs::read_to_string(format!("/proc/{pid}/maps"))?.lines().count() as u64)
}

/// Returns the total size of the files in a directory. Files that are removed meanwhile count as empty.
fn directory_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).unwrap_or_default();
    files.iter().filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}
