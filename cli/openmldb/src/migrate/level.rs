//! Whether a cluster can tell rows that are sent again from new ones.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use stela_client::{Client, Code};
use tokio::time::sleep;

/// The format level from which on requests have ids that another process can repeat.
const NEEDED: u32 = 2;
/// A new cluster reaches its level in this time.
const RISES: Duration = Duration::from_secs(10);

/// Refuses a cluster with servers of the first release, before anything is created there.
pub(super) async fn check(client: &Client) -> Result<()> {
    let begun = Instant::now();
    loop {
        let answers = client.admin().show_level().await;
        let known = answers.iter().find_map(|(_, answer)| answer.as_ref().ok());
        let waits = match known {
            Some(reply) if reply.level >= NEEDED => return Ok(()),
            Some(reply) if reply.waits.is_empty() && begun.elapsed() < RISES => {
                sleep(Duration::from_millis(100)).await;
                continue;
            }
            Some(reply) => reply.waits.clone(),
            // Servers of the first release do not know the question.
            None if answers
                .iter()
                .any(|(_, a)| a.as_ref().is_err_and(|e| e.code == Code::Malformed)) =>
            {
                "a nameserver is too old".into()
            }
            // Whoever may not ask can see later whether it works.
            None => return Ok(()),
        };
        let why = if waits.is_empty() { String::new() } else { format!(": {waits}") };
        bail!(
            "the cluster has format level 1, and an import from OpenMLDB needs level {NEEDED}: upgrade all servers first{why}"
        );
    }
}
