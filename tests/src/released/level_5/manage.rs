//! The defaults of a database, `default_min_insync` and the timeline.

use anyhow::{Result, ensure};
use stela_client::{Client, NewTable, TableDefaults};
use stela_proto::nameserver::ShowTimelineRequest;

use super::DB;
use super::data::TRADES;

/// Sets the cluster's default for `min_insync`, which the listing of the first release includes.
pub async fn write(client: &Client) -> Result<()> {
    client.admin().conf_set("default_min_insync", "majority").await?;
    Ok(())
}

/// Lists the events of the split table's definition, one fact per line.
pub async fn read(client: &Client) -> Result<String> {
    let filter = ShowTimelineRequest {
        kinds: vec!["table".into()],
        table: format!("{DB}/{TRADES}"),
        ..ShowTimelineRequest::default()
    };
    let events = client.admin().show_timeline(&filter).await?.events;
    ensure!(!events.is_empty(), "the timeline has no event of {DB}.{TRADES}");

    let mut facts = String::new();
    for event in events {
        facts += &format!("event at {} of {:?}, {}\n", event.time_ms, event.tables, event.level);
    }
    Ok(facts)
}

/// Checks that the stored defaults apply to a new table, and changes them.
pub async fn run(client: &Client) -> Result<()> {
    let table = NewTable::new("inheriting").in_db(DB).replicas(2).allow_missing_replicas();
    client.create_table(table).await?;
    let inheriting = client.table(DB, "inheriting").await?;
    let schema = inheriting.schema();
    ensure!(schema.partition_num == 1 && schema.options.split_size_mb == 4096, "{schema:?}");

    client.admin().set_table_defaults(DB, &[("partitions", "2"), ("ttl_minutes", "")]).await?;
    let defaults: TableDefaults = client.table_defaults(DB).await?;
    ensure!(defaults.number("partitions") == Some(2), "{defaults:?}");
    ensure!(defaults.number("ttl_minutes").is_none() && !defaults.is_empty(), "{defaults:?}");
    Ok(())
}
