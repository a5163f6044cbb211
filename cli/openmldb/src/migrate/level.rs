//! Checks that the cluster's format level supports idempotent writes.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use stela_client::{Client, Code};
use tokio::time::sleep;

/// The first format level with request ids that another process can reuse in a retry.
const REQUIRED_LEVEL: u32 = 2;
/// How long a new cluster may take to reach its format level.
const LEVEL_UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);

/// Rejects a cluster with servers of the first release, before anything is created in it.
pub(super) async fn check_format_level(client: &Client) -> Result<()> {
    let started = Instant::now();
    loop {
        let answers = client.admin().show_level().await;
        let known = answers.iter().find_map(|(_, answer)| answer.as_ref().ok());
        let waits = match known {
            Some(reply) if reply.level >= REQUIRED_LEVEL => return Ok(()),
            Some(reply) if reply.waits.is_empty() && started.elapsed() < LEVEL_UPGRADE_TIMEOUT => {
                sleep(Duration::from_millis(100)).await;
                continue;
            }
            Some(reply) => reply.waits.clone(),
            // Servers of the first release do not support this request.
            None if answers
                .iter()
                .any(|(_, a)| a.as_ref().is_err_and(|e| e.code == Code::Malformed)) =>
            {
                "a nameserver is too old".into()
            }
            // The user may lack permission to ask. If the level is too low, a later request fails.
            None => return Ok(()),
        };
        let reason = if waits.is_empty() { String::new() } else { format!(": {waits}") };
        bail!(
            "the cluster has format level 1, and an import from OpenMLDB needs level {REQUIRED_LEVEL}: upgrade all servers first{reason}"
        );
    }
}
