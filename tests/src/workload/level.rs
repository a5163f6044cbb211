//! The format level of a drill's cluster.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_client::Client;
use stela_types::level::Level;

const RAISE_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until this format level is active. Call it before the first table is created: a new cluster raises its level
/// within half a second, but one with a table waits for seconds, and a fast drill would end at level 1.
///
/// # Errors
/// The level is not raised within a minute.
pub async fn await_level(client: &Client, level: Level) -> Result<()> {
    let started = Instant::now();
    loop {
        let replies = client.admin().show_level().await;
        if replies.iter().any(|(_, reply)| reply.as_ref().is_ok_and(|r| r.level >= level.0)) {
            return Ok(());
        }
        ensure!(started.elapsed() < RAISE_TIMEOUT, "the format level is not raised: {replies:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
