//! Checks that the cluster's format level supports idempotent writes.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use stela_client::{Client, Code};
use tokio::time::sleep;

/// The first format level with request ids that another process can reuse in a retry.
const REQUIRED_LEVEL: u32 = 2;
/// How long a new cluster may take to reach its format level.
const LEVEL_UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);
const LEVEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Rejects a cluster with servers of the first release, before anything is created in it.
pub(super) async fn check_format_level(client: &Client) -> Result<()> {
    let started = Instant::now();
    loop {
        let replies = client.admin().show_level().await;
        let first_reply = replies.iter().find_map(|(_, reply)| reply.as_ref().ok());
        let obstacle = match first_reply {
            Some(reply) if reply.level >= REQUIRED_LEVEL => return Ok(()),
            // Nothing blocks the next level, so it is about to be raised.
            Some(reply) if reply.waits.is_empty() && started.elapsed() < LEVEL_UPGRADE_TIMEOUT => {
                sleep(LEVEL_POLL_INTERVAL).await;
                continue;
            }
            Some(reply) => reply.waits.clone(),
            // Servers of the first release do not support this request.
            None if replies
                .iter()
                .any(|(_, reply)| reply.as_ref().is_err_and(|e| e.code == Code::Malformed)) =>
            {
                "a nameserver is too old".into()
            }
            // The user may lack permission to ask. If the level is too low, a later request fails.
            None => return Ok(()),
        };

        let reason = if obstacle.is_empty() { String::new() } else { format!(": {obstacle}") };
        bail!(
            "the cluster has format level 1, and an import from OpenMLDB needs level {REQUIRED_LEVEL}: upgrade all servers first{reason}"
        );
    }
}
