//! Zones, quotas and the cluster ID, from level 4 on. The cluster has one tablet in each of the [`ZONES`].

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, Code, NewTable};
use stela_proto::nameserver::Survival;

use super::level_4::DB;
use super::{LATER, WAIT_TIMEOUT};
use crate::wait::until_ok;

pub const ZONES: [&str; 2] = ["east", "west"];
const ZONED: &str = "zoned";
/// A database whose quota is used up.
const FULL_DB: &str = "full";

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
    let options = client.table(DB, ZONED).await?.schema().options;
    let leader_zone = options.leader_zone.as_str();
    lines.push(format!("zones of {ZONED}: {}, led from {leader_zone}", options.min_insync_zones));
    Ok(lines.join("\n") + "\n" + &read_quotas(client).await?)
}

/// Lists the quotas, one fact per line.
pub async fn read_quotas(client: &Client) -> Result<String> {
    let mut facts = String::new();
    for row in client.admin().show_quotas().await?.quotas {
        let quota = row.quota.context("a database is listed without its quota")?;
        let rate = quota.write_bytes_per_second;
        facts += &format!("quota of {}: {} bytes, {rate} per second\n", row.db, quota.max_bytes);
    }
    Ok(facts)
}

/// Checks that the stored zones and quotas take effect, and changes them.
pub async fn change(client: &Client) -> Result<()> {
    zones(client).await?;
    quotas(client).await
}

async fn zones(client: &Client) -> Result<()> {
    let admin = client.admin();
    until_ok("the table survives the loss of a zone", WAIT_TIMEOUT, async || {
        let tables = admin.show_placement().await?.tables;
        let row = tables.iter().find(|row| row.name == ZONED).context("it is not listed")?;
        ensure!(row.survives() == Survival::SurvivesZone && row.insync_zones == 2, "{row:?}");
        Ok(())
    })
    .await?;

    let zoned = client.table(DB, ZONED).await?;
    client.put(&zoned, vec![zoned.plain("key", "again", LATER + 1)]).await?;
    ensure!(zoned.count("key").await? == 2, "the table in both zones lacks a row");
    Ok(())
}

async fn quotas(client: &Client) -> Result<()> {
    let filled = client.table(FULL_DB, "filled").await?;
    let put = async || client.put(&filled, vec![filled.plain("key", "value", LATER)]).await;
    until_ok("the storage quota rejects puts", WAIT_TIMEOUT, async || {
        let error = put().await.err().context("a put succeeded")?.refusal();
        ensure!(error.code == Code::QuotaExceeded, "{error}");
        Ok(())
    })
    .await?;

    client.admin().set_quota(FULL_DB, Some(0), None).await?;
    until_ok("puts resume", WAIT_TIMEOUT, async || Ok(put().await.map(drop)?)).await
}
