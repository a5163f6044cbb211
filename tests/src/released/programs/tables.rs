//! Table options, time units, composite keys, and changes of a table.

use anyhow::{Result, ensure};
use serde_json::json;
use stela_client::ColumnType::{BigInt, Varchar};
use stela_client::{Client, Code, NewTable, SyncMode, TableHandle, TimeUnit, Ttl, TtlKind};

/// 2100-01-01 at midnight UTC in seconds.
const AT: u64 = 4_102_444_800;

pub async fn run(client: &Client) -> Result<()> {
    let definition = || {
        NewTable::new("meters")
            .column("site", Varchar)
            .column("meter", BigInt)
            .column("at", BigInt)
            .index("by_meter", &["site", "meter"], Some("at"))
            .time_unit(TimeUnit::Seconds)
            .ttl(Ttl { kind: TtlKind::Absolute, abs: 24 * 60, lat: 0 })
            .sync(SyncMode::Interval(100))
            .min_insync(1)
            .min_insync_zones(1)
            .option("read", "confirm")
            .allow_missing_replicas()
    };
    client.create_table(definition()).await?;
    let again = client.create_table(definition()).await;
    ensure!(again.is_err_and(|refusal| refusal.code == Code::TableExists));

    let meters = client.table("", "meters").await?;
    meters.put(&json!({"site": "lisbon", "meter": 7, "at": AT})).await?;
    ensure!(meters.count(("lisbon", 7)).start(AT).end(AT + 1).await? == 1);
    change(&meters).await
}

async fn change(meters: &TableHandle) -> Result<()> {
    meters.add_column("note", Varchar).await?;
    meters.add_index("by_site", &["site"], Some("at")).await?;
    meters.add_index_in_unit("by_number", &["meter"], Some("at"), Some(TimeUnit::Seconds)).await?;
    ensure!(meters.count("lisbon").index("by_site").await? == 1);

    meters.drop_index("by_site").await?;
    ensure!(meters.count("lisbon").index("by_site").await.is_err());
    meters.set_ttl(Ttl { kind: TtlKind::Absolute, abs: 48 * 60, lat: 0 }, None).await?;
    meters.set_options(&[("replicas", "1")]).await?;
    ensure!(meters.count(7).index("by_number").await? == 1);
    Ok(())
}
