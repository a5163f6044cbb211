//! Changes the columns, indexes and time to live of a table.

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, ColumnType, Ttl};

use super::DB;
use super::data::{self, HOUR_MS, ROOF, START, Sample};

/// Creates the table `name`, and changes it in every way.
pub async fn run(client: &Client, name: &str) -> Result<()> {
    client.create_table(data::samples(name).partitions(1)).await?;
    let table = client.table(DB, name).await?;
    table.put_all(&[0, 1, 2].map(|hour| Sample::roof(hour, 1.5))).await?;
    table.delete(ROOF).start(START + HOUR_MS).end(START + 2 * HOUR_MS).await?;
    let left: Vec<Sample> = table.scan(ROOF).await?;
    ensure!(left == [2, 0].map(|hour| Sample::roof(hour, 1.5)), "the deletion left {left:?}");

    table.add_column("note", ColumnType::Varchar).await?;
    table.add_index("room_only", &["room"], Some("at")).await?;
    ensure!(table.count(ROOF.1).index("room_only").await? == 2);
    table.drop_index("by_site").await?;
    ensure!(table.count(ROOF.0).index("by_site").await.is_err());
    table.set_ttl(Ttl::either(0, 50), None).await?;
    table.set_ttl(Ttl::either(0, 40), Some("room_only")).await?;
    ensure!(!table.refresh().await?, "the handle did not know its own change");
    ensure!(table.schema().columns.last().is_some_and(|column| column.name == "note"));
    let tables = client.tables(DB).await?;
    let listed = tables.iter().find(|table| table.definition.name == name);
    let schema = &listed.context("the table is not listed")?.definition;
    let live = schema.indexes.iter().filter(|index| !index.deleted);
    ensure!(live.map(|index| index.ttl.lat).eq([50, 40]), "the indexes are {:?}", schema.indexes);
    Ok(())
}
