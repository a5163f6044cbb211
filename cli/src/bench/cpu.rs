//! Measures the CPU time of servers and clients.

use std::sync::Arc;
use std::time::Duration;

use stela_client::secure::Security;
use stela_client::{Client, TableHandle};
use stela_common::clock::{process_time, thread_time};

/// The standard name of the metric.
const CPU_METRIC: &str = "process_cpu_seconds_total ";

/// Returns the total CPU time of these servers, or `None` if any of them does not report it.
async fn servers_cpu_time(endpoints: &[String]) -> Option<Duration> {
    let mut total = Duration::ZERO;
    for endpoint in endpoints {
        let metrics = Security::process_default().get(endpoint, "/metrics").await.ok()?;
        total += read(&metrics)?;
    }
    Some(total)
}

/// Extracts the CPU time from a server's metrics.
fn read(metrics: &str) -> Option<Duration> {
    let seconds = metrics.lines().find_map(|line| line.strip_prefix(CPU_METRIC))?;
    Duration::try_from_secs_f64(seconds.trim().parse().ok()?).ok()
}

/// Returns the CPU time of a client's thread.
async fn client_cpu_time(client: &Client) -> Duration {
    let task = client.runtime().spawn(async { thread_time() });
    task.await.unwrap_or_default()
}

/// The CPU time used by the processes of a benchmark.
pub(super) struct CpuUsage {
    /// The total of all tablets, or `None` if unknown.
    pub(super) tablets: Option<Duration>,
    /// The CPU time of this process.
    pub(super) process: Duration,
    /// The CPU time of each client's thread.
    pub(super) clients: Vec<Duration>,
}

impl CpuUsage {
    pub(super) async fn now(tablets: &[String], clients: &[(Client, Arc<TableHandle>)]) -> Self {
        let mut threads = Vec::new();
        for (client, _) in clients {
            threads.push(client_cpu_time(client).await);
        }
        let tablets = servers_cpu_time(tablets).await;
        Self { tablets, process: process_time(), clients: threads }
    }

    pub(super) fn since(self, before: &Self) -> Self {
        let clients = self.clients.iter().zip(&before.clients);
        Self {
            tablets: self.tablets.zip(before.tablets).map(|(now, then)| now.saturating_sub(then)),
            process: self.process.saturating_sub(before.process),
            clients: clients.map(|(now, then)| now.saturating_sub(*then)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metric_is_found_among_others() {
        let text =
            "# TYPE process_cpu_seconds_total counter\nx 1\nprocess_cpu_seconds_total 12.5\n";
        assert_eq!(read(text), Some(Duration::from_millis(12_500)));
        for none in ["", "not found\n", "process_cpu_seconds_total -1\n"] {
            assert_eq!(read(none), None, "{none}");
        }
    }
}
