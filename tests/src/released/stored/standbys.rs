//! Manages the replication from the cluster `east` to the cluster `west`, and lists its state.

use anyhow::{Context as _, Result};
use stela_client::Client;
use stela_proto::nameserver::AddStandby;
use stela_proto::nameserver::change_replication_request::Change;

/// Adds the cluster with these nameservers as the standby `west`.
pub async fn add(east: &Client, nameservers: &str) -> Result<()> {
    let add = AddStandby {
        alias: "west".into(),
        nameservers: vec![nameservers.into()],
        primary_alias: "east".into(),
        ..AddStandby::default()
    };
    east.admin().change_replication(Change::Add(add)).await?;
    Ok(())
}

/// Promotes a standby.
pub async fn fail_over(standby: &Client) -> Result<()> {
    let admin = standby.admin();
    let generation = admin.show_replication().await?.generation.context("it is not a standby")?;
    admin.change_replication(Change::Failover(generation)).await?;
    Ok(())
}

/// Lists the role of a cluster and the members of its group, one fact per line.
pub async fn read(client: &Client) -> Result<String> {
    let status = client.admin().show_replication().await?;
    let generation = status.generation.context("the cluster belongs to no group")?;
    let mut facts = format!(
        "{:?} after {} failovers and {} switchovers\n",
        status.mode(),
        generation.failovers,
        generation.switchovers
    );
    for row in status.clusters {
        facts += &format!(
            "member {} at {:?}, primary: {}\n",
            row.alias, row.nameservers, row.is_primary
        );
    }
    Ok(facts)
}
