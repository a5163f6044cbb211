//! The result of one workload, as text and as JSON.

use std::fmt::Write as _;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::json;
use stela_types::plural::pluralize;

use super::Args;
use super::cpu::CpuUsage;
use super::measure::LatencyRecorder;
use super::workload::Workload;
use crate::local::screen::count;

/// The quantiles of latency that are reported.
const QUANTILES: [(&str, f64); 5] =
    [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999)];

/// The result of one workload.
pub(super) struct Report {
    /// A short description of the workload and its parameters.
    pub(super) title: String,
    workload: Workload,
    /// The number of requests that were due during the measurement, and have a latency.
    requests: u64,
    /// The requests that completed during the measurement. At a fixed rate that is too high, these are fewer.
    completions: u64,
    /// The rows of the completed requests.
    rows: u64,
    time: Duration,
    /// The latencies in microseconds, corrected for coordinated omission.
    latency: Histogram<u64>,
    /// The uncorrected latencies of each time slice.
    pub(super) slices: Vec<Histogram<u64>>,
    /// The CPU time per request in microseconds, summed over all tablets.
    tablet_cpu_us: Option<f64>,
    client_cpu_us: f64,
}

impl Report {
    /// Creates a report. `sampled_requests` have completed in the period that `cpu` covers.
    pub(super) fn new(
        args: &Args,
        workload: Workload,
        mut latencies: LatencyRecorder,
        cpu: &CpuUsage,
        sampled_requests: u64,
    ) -> Self {
        let requests = latencies.total.len();
        let completions = latencies.completions;
        // With a fixed rate, latencies already count from the scheduled send time.
        if args.rate.is_none() {
            latencies.correct_omission();
        }

        let per_request = |time: Duration| time.as_secs_f64() * 1e6 / sampled_requests as f64;
        let rows = match workload {
            Workload::Put => args.batch,
            Workload::Scan => args.scan,
            Workload::Get | Workload::Mixed | Workload::Metadata => 1,
        };

        Self {
            title: title(args, workload, rows),
            workload,
            requests,
            completions,
            rows: completions * u64::from(rows),
            time: args.duration(),
            latency: latencies.total,
            slices: latencies.slices,
            tablet_cpu_us: cpu.tablets.map(per_request),
            client_cpu_us: per_request(cpu.process),
        }
    }

    /// Returns the duration of the measurement in seconds.
    pub(super) fn seconds(&self) -> f64 {
        self.time.as_secs_f64()
    }

    fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.time.as_secs_f64()
    }

    /// Formats the report as text.
    pub(super) fn text(&self) -> String {
        let mut text = format!("{}\n", self.title);
        let mut line = |name: &str, value: String| {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "  {name:<10}  {value}");
        };

        let mut rate = format!("{} requests/s", count(self.per_second(self.completions) as u64));
        if self.rows != self.completions {
            rate += &format!(", {} rows/s", count(self.per_second(self.rows) as u64));
        }
        line("throughput", rate);

        let quantiles = QUANTILES.map(|(name, quantile)| {
            format!("{name} {}", milliseconds(self.latency.value_at_quantile(quantile)))
        });
        let worst = milliseconds(self.latency.max());
        line("latency", format!("{}  worst {worst} ms", quantiles.join("  ")));

        let tablets = match self.tablet_cpu_us {
            // This workload involves only the nameservers.
            _ if self.workload == Workload::Metadata => String::new(),
            Some(us) => format!("{us:.1} us in the tablets, "),
            None => "not known for the tablets, ".into(),
        };
        line(
            "processor",
            format!("{tablets}{:.1} us in the client, for each request", self.client_cpu_us),
        );
        text
    }

    /// Returns the report as JSON. Latencies and CPU times are in microseconds.
    pub(super) fn json(&self) -> serde_json::Value {
        let mut latency: serde_json::Map<String, serde_json::Value> = QUANTILES
            .iter()
            .map(|(name, quantile)| {
                ((*name).to_owned(), json!(self.latency.value_at_quantile(*quantile)))
            })
            .collect();
        latency.insert("worst".into(), json!(self.latency.max()));

        json!({
            "workload": self.workload.word(),
            "seconds": self.time.as_secs_f64(),
            "requests": self.requests,
            "requests_per_second": self.per_second(self.completions),
            "rows_per_second": self.per_second(self.rows),
            "latency_us": latency,
            "tablet_cpu_us": self.tablet_cpu_us,
            "client_cpu_us": self.client_cpu_us,
        })
    }
}

/// Describes a workload whose requests each carry `rows` rows.
fn title(args: &Args, workload: Workload, rows: u32) -> String {
    let in_flight = match args.pipeline {
        1 => String::new(),
        depth => format!(" x {depth} requests"),
    };
    let mut title = format!("{}: {} callers{in_flight}", workload.word(), args.callers);

    if workload != Workload::Metadata {
        title += &format!(
            ", {} each, values of {} bytes; {} partitions x {} replicas{}",
            pluralize(rows, "row", "rows"),
            args.value_size,
            args.partitions,
            args.replicas,
            args.options.iter().fold(String::new(), |text, option| text + ", " + option),
        );
    }
    title
}

fn milliseconds(us: u64) -> String {
    let ms = us as f64 / 1000.0;
    if ms < 10.0 { format!("{ms:.2}") } else { format!("{ms:.0}") }
}
