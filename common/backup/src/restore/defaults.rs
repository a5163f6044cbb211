//! Restores the defaults that databases have for their new tables. A restore of a single table omits them.

use stela_client::Client;
use stela_types::code::Refusal;
use stela_types::defaults::TableDefaults;

use super::{RestoreOptions, RestoreSummary};
use crate::manifest::Backup;

/// Gives the restored databases their saved defaults, and reports those that do not get them.
pub(super) async fn restore(
    client: &Client,
    backup: &Backup,
    options: &RestoreOptions,
    summary: &mut RestoreSummary,
) {
    for (source, saved) in &backup.table_defaults {
        let db = options.new_db.as_ref().unwrap_or(source);
        let is_selected = options.db.as_ref().is_none_or(|selected| selected == source);
        if !is_selected || options.table.is_some() || db.is_empty() {
            continue;
        }

        match set_unless_present(client, db, saved).await {
            Ok(true) => {}
            Ok(false) => summary.notes.push(format!("database {db} keeps its own defaults, which differ from those in the backup")),
            Err(error) => summary.omissions.push(format!("the defaults of database {db} are not restored: {}; set them with stela defaults set", error.text)),
        }
    }
}

/// Sets the defaults of a database that has none. Returns whether it has the saved ones afterwards.
async fn set_unless_present(
    client: &Client,
    db: &str,
    saved: &TableDefaults,
) -> Result<bool, Refusal> {
    let current = client.table_defaults(db).await?;
    if !current.is_empty() {
        return Ok(current == *saved);
    }

    let changes: Vec<_> = saved.iter().collect();
    client.admin().set_table_defaults(db, &changes).await?;
    Ok(true)
}
