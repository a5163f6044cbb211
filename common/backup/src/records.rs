//! Records the latest backup and test restore in the cluster's settings, for `stela doctor` and monitoring.

use serde::{Deserialize, Serialize};
use stela_client::Client;

/// The setting that records the latest cluster-wide backup.
const LAST_BACKUP_SETTING: &str = "backup_made";
/// The setting that records the latest successful test restore.
const LAST_VERIFIED_SETTING: &str = "backup_proven";

/// The latest cluster-wide backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastBackup {
    /// The time up to which the backup is complete, in milliseconds since the Unix epoch.
    pub time: u64,
    /// Whether the backup is known to be on remote storage rather than on a server's local disk.
    pub elsewhere: bool,
    /// The longest [gap](crate::manifest::LogGap) before the backup in milliseconds, or 0. Recorded from format level 6.
    #[serde(default, skip_serializing_if = "crate::manifest::is_zero")]
    pub gap_ms: u64,
}

/// The latest backup that passed a test restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastVerifiedBackup {
    /// The time up to which the backup is complete, in milliseconds since the Unix epoch.
    pub time: u64,
    /// The time of the test restore.
    pub at: u64,
}

impl LastBackup {
    pub(crate) async fn record(&self, client: &Client) {
        store_setting(client, LAST_BACKUP_SETTING, self).await;
    }
}

impl LastVerifiedBackup {
    pub(crate) async fn record(&self, client: &Client) {
        store_setting(client, LAST_VERIFIED_SETTING, self).await;
    }
}

async fn store_setting(client: &Client, key: &str, value: &impl Serialize) {
    let text = serde_json::to_string(value).unwrap_or_default();
    if let Err(refusal) = client.admin().conf_set(key, &text).await {
        tracing::warn!(
            key,
            error = refusal.text,
            "cannot record the backup in the cluster's settings"
        );
    }
}
