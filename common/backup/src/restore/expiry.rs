//! Reports the restored tables whose rows have all expired since the backup.

use bytes::Bytes;
use stela_client::Client;
use stela_types::code::Refusal;

use super::{RestoreOptions, RestoreSummary, TableName};
use crate::manifest::TableBackup;

/// Returns the tables that have a TTL by age, and were not known to be empty when they were backed up.
pub(super) fn tables_at_risk(tables: &[TableBackup]) -> Vec<TableName> {
    let is_at_risk = |saved: &&TableBackup| {
        saved.table.live_indexes().any(|(_, index)| index.ttl.abs != 0)
            && saved.partitions.iter().any(|partition| partition.rows != Some(0))
    };
    let name = |saved: &TableBackup| TableName {
        db: saved.table.db.clone(),
        name: saved.table.name.clone(),
    };
    tables.iter().filter(is_at_risk).map(name).collect()
}

/// Names those of `tables` that are empty. That fails only the restore of a single table from the end of its backup,
/// because a cluster may well have short-lived tables, and a table may have been empty at an earlier time.
pub(super) async fn report(
    client: &Client,
    tables: &[TableName],
    options: &RestoreOptions,
    summary: &mut RestoreSummary,
) {
    let is_failure = options.table.is_some() && options.at.is_none();
    let messages = if is_failure { &mut summary.omissions } else { &mut summary.notes };

    for table in tables {
        if is_empty(client, table).await == Ok(true) {
            messages.push(format!(
                "table {} is empty: to get the rows that have outlived its TTL, drop it and restore it with --keep-expired",
                table.name
            ));
        }
    }
}

async fn is_empty(client: &Client, name: &TableName) -> Result<bool, Refusal> {
    let table = client.table(&name.db, &name.name).await?;
    for (index, _) in table.schema().live_indexes() {
        let index = u32::try_from(index).unwrap_or_default();
        for pid in 0..table.schema().partition_num {
            let mut cursor = Some(Bytes::new());
            while let Some(start) = cursor {
                let page = client.traverse(&table, pid, index, 1, start).await?;
                if !page.rows.is_empty() {
                    return Ok(false);
                }
                cursor = page.next;
            }
        }
    }
    Ok(true)
}
