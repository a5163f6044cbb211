//! Waits for a drill's cluster to reach a format level.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_client::Client;
use stela_proto::nameserver::ShowLevelReply;
use stela_types::level::Level;

const RAISE_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until this format level is active. Call it before the first table is created: a new cluster raises its level
/// within half a second, but one with a table waits for seconds, and a fast drill would end at level 1.
///
/// # Errors
/// Fails if the level is not raised within a minute.
pub async fn await_level(client: &Client, level: Level) -> Result<()> {
    await_reply(client, |reply| reply.level >= level.0).await
}

/// Waits until the highest format level that the nameservers support is active.
///
/// # Errors
/// Fails if no nameserver reports its level, or if the level is not raised within a minute.
pub async fn await_supported_level(client: &Client) -> Result<()> {
    await_reply(client, |reply| reply.next > 0 && reply.level >= reply.next).await
}

/// Polls the nameservers for their format level until the reply of one satisfies the predicate.
async fn await_reply(client: &Client, predicate: impl Fn(&ShowLevelReply) -> bool) -> Result<()> {
    let started = Instant::now();
    loop {
        let replies = client.admin().show_level().await;
        if replies.iter().any(|(_, reply)| reply.as_ref().is_ok_and(&predicate)) {
            return Ok(());
        }
        ensure!(started.elapsed() < RAISE_TIMEOUT, "the format level is not raised: {replies:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
