//! Waits until a check passes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;
use stela_proto::nameserver::PartitionRow;
use stela_test_support::Poller;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Repeats `check` until it succeeds, and returns its result. `condition` completes the sentence "waiting until".
///
/// # Errors
/// Returns the last error of `check` if it has not succeeded within `timeout`.
pub async fn until_ok<T>(
    condition: &str,
    timeout: Duration,
    mut check: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let poller = Poller::start(timeout, POLL_INTERVAL);
    loop {
        let result = check().await;
        if result.is_ok() || !poller.next_attempt_async().await {
            return result
                .with_context(|| format!("timed out after {timeout:?} waiting until {condition}"));
        }
    }
}

/// Waits until the tablet has left every in-sync set, and every partition has a leader that serves.
///
/// # Errors
/// Fails if that takes too long.
pub async fn await_out_of_sync(client: &Client, endpoint: &str) -> Result<()> {
    await_removal(client, endpoint, |partition| partition.serving).await
}

/// Like [`await_out_of_sync`], but a leader may also wait for a second replica with its last entries (R48).
///
/// # Errors
/// Fails if that takes too long.
pub async fn await_out_of_sync_below_minimum(client: &Client, endpoint: &str) -> Result<()> {
    await_removal(client, endpoint, |partition| partition.serving || partition.awaits_members).await
}

async fn await_removal(
    client: &Client,
    endpoint: &str,
    has_leader: fn(&PartitionRow) -> bool,
) -> Result<()> {
    until_ok("the tablet has left the in-sync sets", REMOVAL_TIMEOUT, async || {
        let tables = client.admin().show_table("", "", true).await?.tables;
        for partition in tables.iter().flat_map(|table| &table.partitions) {
            let is_member = partition
                .replicas
                .iter()
                .any(|replica| replica.in_sync && replica.endpoint == endpoint);
            ensure!(has_leader(partition) && !is_member, "{partition:?}");
        }
        Ok(())
    })
    .await
}
