//! The processor time of servers and clients.

use std::time::Duration;

use stela_client::Client;
use stela_client::secure::Security;
use stela_common::clock::thread_time;

/// The standard name of the metric.
const NAME: &str = "process_cpu_seconds_total ";

/// The processor time that these servers have used in total. `None`: one of them does not say so.
pub(super) async fn of_servers(endpoints: &[String]) -> Option<Duration> {
    let mut total = Duration::ZERO;
    for endpoint in endpoints {
        total += read(&Security::of_process().get(endpoint, "/metrics").await.ok()?)?;
    }
    Some(total)
}

fn read(metrics: &str) -> Option<Duration> {
    let seconds = metrics.lines().find_map(|line| line.strip_prefix(NAME))?;
    Duration::try_from_secs_f64(seconds.trim().parse().ok()?).ok()
}

/// The processor time of a client's thread.
pub(super) async fn of_client(client: &Client) -> Duration {
    let read = client.runtime().spawn(async { thread_time() });
    read.await.unwrap_or_default()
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
