//! `stela bench`: generates load on a cluster and measures throughput, latency and CPU usage.
//!
//! [`target`] provides a running cluster or starts one. [`load`] runs the callers of each [`workload`], while
//! [`measure`] and [`cpu`] record them. [`report`] and [`chart`] present the results.
//!
//! Invariants:
//! * A result is reported only if it is valid: every request succeeded, every replica was in sync before and after, no
//!   leader changed, and the client was not the bottleneck.
//! * The benchmark drops its tables, and removes its local cluster.

mod chart;
mod cpu;
mod load;
mod measure;
mod report;
mod target;
#[cfg(test)]
mod tests;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use self::report::Report;
use self::target::Target;
use self::workload::Workload;
use crate::local::screen::Screen;
use stela_terminal::signals::Signals;

/// The maximum number of in-flight requests across all callers.
const MAX_IN_FLIGHT: u64 = 100_000;

/// The arguments of `stela bench`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Args {
    /// The workloads to run, in order
    #[arg(value_name = "WORKLOAD", default_value = "put", value_enum)]
    workloads: Vec<Workload>,
    /// A running cluster, in which a temporary table is created (default: start a local cluster)
    #[arg(long, alias = "zk_cluster", value_name = "HOST:PORT,...", value_delimiter = ',')]
    nameservers: Vec<String>,
    /// The directory of the local cluster: empty or new, on the disk to be measured (default: a temporary one)
    #[arg(long, value_name = "DIR", conflicts_with = "nameservers")]
    dir: Option<PathBuf>,
    /// Co-locate leaders in the local cluster (confset leaders_together true)
    #[arg(long, conflicts_with = "nameservers")]
    leaders_together: bool,
    /// Concurrent callers, each of which waits for its responses
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    callers: u32,
    /// In-flight requests per caller
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pipeline: u32,
    /// Clients among which the callers are divided, each with its own thread and connections
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    clients: u32,
    /// Total requests per second, evenly spaced (default: as fast as possible)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Rows per put, all with the same key
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    batch: u32,
    /// Rows that each scan returns
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    scan: u32,
    /// Percentage of puts in the workload "mixed"; the other requests are gets
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = clap::value_parser!(u32).range(0..=100))]
    puts: u32,
    /// Bytes in each value
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    value_size: u32,
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    keys: u32,
    /// Key distribution: uniform, or Zipf (the n-th key is chosen 1/n as often as the first)
    #[arg(long, value_name = "NAME", default_value = "uniform", value_enum)]
    distribution: load::Distribution,
    /// Rows to preload per key; raised if the workloads read more
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    rows: u32,
    /// Partitions of the table
    #[arg(long, value_name = "N", default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    partitions: u32,
    /// Replicas of each partition
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=9))]
    replicas: u32,
    /// Options of the table: ack=all|leader, sync=commit|interval:MS, read=permit|confirm; may be repeated
    #[arg(long = "option", value_name = "OPTION=VALUE")]
    options: Vec<String>,
    /// Seconds of load before the measurement
    #[arg(long, value_name = "S", default_value_t = 2, value_parser = clap::value_parser!(u64).range(0..=3600))]
    warmup: u64,
    /// Seconds of measurement
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    duration: u64,
    /// json: one object for each workload, with times in microseconds
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "json"])]
    output: String,
    /// Write a chart of latency over time to this file
    #[arg(long, alias = "picture", value_name = "FILE.svg")]
    chart: Option<PathBuf>,
}

impl Args {
    fn warmup(&self) -> Duration {
        Duration::from_secs(self.warmup)
    }

    fn duration(&self) -> Duration {
        Duration::from_secs(self.duration)
    }
}

/// Runs the benchmark.
///
/// # Errors
/// Fails if the cluster is unavailable or the measurement is invalid.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    ensure!(args.clients <= args.callers, "--clients must be at most --callers");
    let in_flight = u64::from(args.callers) * u64::from(args.pipeline);
    ensure!(
        in_flight <= MAX_IN_FLIGHT,
        "--callers times --pipeline must be at most {MAX_IN_FLIGHT}, and is {in_flight}"
    );
    let options = crate::options::parse_new(&args.options)?;

    // One thread must be the parent of all servers, because the kernel kills them when the thread that started them
    // exits.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start")?;

    if let Some(path) = &args.chart {
        // Detect an unwritable path before the measurement.
        draw(path, &[])?;
    }

    runtime.block_on(Box::pin(async {
        let mut signals = Signals::listen().context("cannot listen for signals")?;
        let mut screen = (args.output == "text").then(Screen::new);
        let mut target = Target::open(args)?;

        let outcome = tokio::select! {
            outcome = Box::pin(measure_all(args, options, &mut target, &mut screen)) => outcome,
            signal = signals.next() => {
                if let Some(screen) = &mut screen {
                    screen.clear_live();
                }
                crate::eprint_error(&format!("bench: {}", signal.name()));
                target.close().await?;
                return Ok(ExitCode::from(signal.status()));
            }
        };
        if let Some(screen) = &mut screen {
            screen.clear_live();
        }

        // Only one error can be returned, so a failed cleanup after a failed measurement is printed here.
        let cleanup = target.close().await;
        if let (Err(_), Err(error)) = (&outcome, &cleanup) {
            crate::eprint_error(&format!("bench: {error:#}"));
        }
        outcome.and(cleanup)?;
        Ok(ExitCode::SUCCESS)
    }))
}

/// Prepares the cluster and the table, then measures and reports each workload.
async fn measure_all(
    args: &Args,
    options: stela_types::schema::Options,
    target: &mut Target,
    screen: &mut Option<Screen>,
) -> Result<()> {
    let mut live = |text: &str| match screen {
        Some(screen) => screen.live(text),
        None => Ok(()),
    };
    live("starting")?;
    target.start(args.leaders_together).await?;
    load::prepare(args, options, target, &mut live).await?;

    let mut reports: Vec<Report> = Vec::new();
    for workload in &args.workloads {
        let mut live = |text: &str| match screen {
            Some(screen) => screen.live(&format!("{}: {text}", workload.word())),
            None => Ok(()),
        };
        let report = load::measure(args, *workload, target, &mut live)
            .await
            .with_context(|| format!("no figure for {}", workload.word()))?;

        match screen {
            Some(screen) => screen.block(&report.text())?,
            None => crate::print_stdout(&format!("{}\n", report.json())),
        }
        reports.push(report);
    }

    args.chart.as_deref().map_or(Ok(()), |path| draw(path, &reports))
}

fn draw(path: &Path, reports: &[Report]) -> Result<()> {
    stela_common::fs::write(path, chart::draw(reports).as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}
