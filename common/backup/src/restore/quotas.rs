//! Restores the quotas of databases, once their rows and indexes are complete. A restore of a single table omits them.

use stela_client::Client;
use stela_types::code::Refusal;
use stela_types::quota::Quota;

use super::{RestoreOptions, RestoreSummary};
use crate::manifest::Backup;
use crate::source;

/// Gives the restored databases their saved quotas, and reports those that do not get them.
pub(super) async fn restore(
    client: &Client,
    backup: &Backup,
    options: &RestoreOptions,
    summary: &mut RestoreSummary,
) {
    for (source, saved) in &backup.quotas {
        let db = options.new_db.as_ref().unwrap_or(source);
        let is_selected = options.db.as_ref().is_none_or(|selected| selected == source);
        if !is_selected || options.table.is_some() {
            continue;
        }

        match set_unless_present(client, db, *saved).await {
            Ok(true) => {}
            Ok(false) => summary.notes.push(format!(
                "database {db} keeps its own quota, which differs from that in the backup"
            )),
            Err(error) => summary.omissions.push(format!(
                "the quota of database {db} is not restored: {}; set it with stela quota set",
                error.text
            )),
        }
    }
}

/// Sets the quota of a database that has none. Returns whether it has the saved one afterwards.
async fn set_unless_present(client: &Client, db: &str, saved: Quota) -> Result<bool, Refusal> {
    let quotas = source::quotas(client).await?;
    if let Some((_, current)) = quotas.iter().find(|(name, _)| name == db) {
        return Ok(*current == saved);
    }

    client.admin().set_quota(db, Some(saved.max_bytes), Some(saved.write_bytes_per_second)).await?;
    Ok(true)
}
