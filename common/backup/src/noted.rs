//! What a cluster notes of its last backups, for `stela doctor` and monitoring.

use serde::{Deserialize, Serialize};
use stela_client::Client;

/// The setting with the last backup of the whole cluster.
const MADE: &str = "backup_made";
/// The setting with the last one that was restored for a test.
const PROVEN: &str = "backup_proven";

/// The last backup of the whole cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Made {
    /// It has the state of that time, ms since 1970.
    pub time: u64,
    /// It is surely not on a disk of a server alone.
    pub elsewhere: bool,
}

/// The last backup that was restored for a test, and had everything.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Proven {
    /// It has the state of that time, ms since 1970.
    pub time: u64,
    /// When it was tested.
    pub at: u64,
}

impl Made {
    pub(crate) async fn note(&self, client: &Client) {
        note(client, MADE, self).await;
    }
}

impl Proven {
    pub(crate) async fn note(&self, client: &Client) {
        note(client, PROVEN, self).await;
    }
}

async fn note(client: &Client, key: &str, value: &impl Serialize) {
    let text = serde_json::to_string(value).unwrap_or_default();
    if let Err(refusal) = client.admin().conf_set(key, &text).await {
        tracing::warn!(key, error = refusal.text, "the cluster does not note its backup");
    }
}
