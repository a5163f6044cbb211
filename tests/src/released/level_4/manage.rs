//! Zones, quotas, table options and the cluster ID. The cluster has one tablet in each of the [`ZONES`].

use anyhow::{Context as _, Result, ensure};
use stela_client::{
    Ack, Client, Code, NewTable, ReadFrom, ReadMode, SyncMode, retry_after, with_idempotency_key,
};
use stela_proto::nameserver::Survival;

use super::DB;
use crate::site::WAIT_TIMEOUT;
use crate::wait::until_ok;

pub const ZONES: [&str; 2] = ["east", "west"];
const ZONED: &str = "zoned";
/// A database whose quota is used up.
const FULL_DB: &str = "full";
const LATER: u64 = 4_102_444_800_000;

/// Creates a table with zone options, a quota that is far away, and one that is used up.
pub async fn write(client: &Client) -> Result<()> {
    let table = NewTable::new(ZONED).in_db(DB).partitions(1).replicas(2);
    client.create_table(table.min_insync_zones(2).leader_zone("west")).await?;
    let zoned = client.table(DB, ZONED).await?;
    client.put(&zoned, vec![zoned.plain("key", "in both zones", LATER)]).await?;
    client.admin().set_quota(DB, Some(1 << 30), Some(100 << 20)).await?;

    client.create_db(FULL_DB).await?;
    client.create_table(NewTable::new("filled").in_db(FULL_DB).partitions(1)).await?;
    let filled = client.table(FULL_DB, "filled").await?;
    client.put(&filled, vec![filled.plain("key", "more than the quota", LATER)]).await?;
    client.admin().set_quota(FULL_DB, Some(10), None).await?;
    Ok(())
}

/// Lists the cluster ID, the zones and the quotas, one fact per line.
pub async fn read(client: &Client) -> Result<String> {
    let admin = client.admin();
    let mut lines = vec![format!("cluster ID {}", client.cluster_id())];
    for tablet in admin.show_placement().await?.tablets {
        let locality = tablet.locality.context("a tablet has no locality")?;
        lines.push(format!("zone of {}: {}", tablet.endpoint, locality.zone));
    }
    for row in admin.show_quotas().await?.quotas {
        let quota = row.quota.context("a database is listed without its quota")?;
        let rate = quota.write_bytes_per_second;
        lines.push(format!("quota of {}: {} bytes, {rate} per second", row.db, quota.max_bytes));
    }
    let options = client.table(DB, ZONED).await?.schema().options;
    let leader_zone = options.leader_zone.as_str();
    lines.push(format!("zones of {ZONED}: {}, led from {leader_zone}", options.min_insync_zones));
    Ok(lines.join("\n") + "\n")
}

/// Checks that the stored zones and quotas take effect, and changes them.
pub async fn run(client: &Client) -> Result<()> {
    zones(client).await?;
    quotas(client).await?;
    table_options(client).await
}

async fn zones(client: &Client) -> Result<()> {
    let admin = client.admin();
    let tables = admin.show_placement().await?.tables;
    let row = tables.iter().find(|row| row.name == ZONED).context("the table is not listed")?;
    ensure!(row.survives() == Survival::SurvivesZone && row.insync_zones == 2, "{row:?}");
    ensure!(admin.plan_job("scaleout", &[]).await?.blocked_replicas == 0);

    let zoned = client.table(DB, ZONED).await?;
    client.set_zone("east")?;
    ensure!(client.get(&zoned, 0, b"key", 0, ReadFrom::Any).await?.is_some());
    client.put(&zoned, vec![zoned.plain("key", "again", LATER + 1)]).await?;
    zoned.set_options(&[("min_insync_zones", "1")]).await?;
    ensure!(zoned.staleness().await?.is_some_and(|age| age.is_zero()));
    Ok(())
}

async fn quotas(client: &Client) -> Result<()> {
    let filled = client.table(FULL_DB, "filled").await?;
    let put = async || client.put(&filled, vec![filled.plain("key", "value", LATER)]).await;
    until_ok("the storage quota rejects puts", WAIT_TIMEOUT, async || {
        let error = put().await.err().context("a put succeeded")?.refusal();
        ensure!(error.code == Code::QuotaExceeded && retry_after(&error).is_none(), "{error}");
        Ok(())
    })
    .await?;

    client.admin().set_quota(FULL_DB, Some(0), None).await?;
    until_ok("puts resume", WAIT_TIMEOUT, async || Ok(put().await.map(drop)?)).await
}

async fn table_options(client: &Client) -> Result<()> {
    let table = || {
        let table = NewTable::new("tuned").in_db(DB).partitions(1).replicas(2).ack(Ack::All);
        table
            .sync(SyncMode::Interval(100))
            .read(ReadMode::Confirm)
            .min_insync(1)
            .option("min_insync", "2")
    };
    for _ in 0..2 {
        let create = Box::pin(client.create_table(table()));
        with_idempotency_key("create tuned".into(), create).await?;
    }
    let options = client.table(DB, "tuned").await?.schema().options;
    ensure!(options.sync == SyncMode::Interval(100) && options.min_insync == 2, "{options:?}");

    client.drop_table(DB, "tuned").await?;
    ensure!(client.admin().show_dropped_in(DB).await?.tables.len() == 1);
    Ok(())
}
