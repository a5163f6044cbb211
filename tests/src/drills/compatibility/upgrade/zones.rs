//! Checks zone options and quotas during an upgrade.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::{Client, Code, WriteError};
use stela_proto::nameserver::Survival;
use stela_types::schema::{OptionChanges, Options, Table};

use crate::cluster::Cluster;
use crate::wait::until_ok;
use crate::workload::create_defined_table;

const ZONES: [&str; 3] = ["east", "north", "west"];
const ZONE_OPTIONS: [&str; 2] = ["min_insync_zones=2", "leader_zone=west"];

const NEW_TABLE: &str = "zoned";
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the zone of the server with this index.
pub fn zone_of(server: usize) -> &'static str {
    ZONES[server % ZONES.len()]
}

/// Checks in a new database that the zones which the tablets have reported take effect, and that a quota does.
pub async fn check_supported(cluster: &Cluster, client: &Client, database: &str) -> Result<()> {
    let admin = client.admin();
    let changes = OptionChanges::parse(&ZONE_OPTIONS)?;
    let table =
        create_defined_table(client, &new_table(database, changes.apply(Options::default())))
            .await?;
    client.put(&table, vec![table.plain("key", "value", 1)]).await?;

    until_ok("the new table survives a zone and is led from its zone", WAIT_TIMEOUT, async || {
        let placement = admin.show_placement().await?;
        for tablet in &placement.tablets {
            let expected =
                cluster.find(&tablet.endpoint).and_then(|server| cluster.servers[server].zone);
            let reported = tablet.locality.as_ref().map(|locality| locality.zone.as_str());
            ensure!(reported == expected, "the zone must be {expected:?}: {tablet:?}");
        }

        let row =
            placement.tables.iter().find(|table| table.db == database && table.name == NEW_TABLE);
        let row = row.context("ShowPlacement does not list the table")?;
        ensure!(
            row.accepts_writes() == Survival::SurvivesZone && row.leaders_outside_zone == 0,
            "{row:?}"
        );
        Ok(())
    })
    .await?;

    admin
        .change_options(database, NEW_TABLE, &OptionChanges::parse(&["leader_zone=east"])?)
        .await?;

    admin.set_quota(database, Some(1), None).await?;
    check_kept(client, database).await
}

/// Checks that a database still has the zone options and the quota that [`check_supported`] left.
pub async fn check_kept(client: &Client, database: &str) -> Result<()> {
    let tables = client.tables(database).await?;
    let listed = tables.iter().find(|table| table.definition.name == NEW_TABLE);
    let options = listed.context("the table is not listed")?.definition.options;
    ensure!(options.min_insync_zones == 2 && options.leader_zone.as_str() == "east", "{options:?}");

    let table = client.table(database, NEW_TABLE).await?;
    until_ok("the storage quota rejects puts", WAIT_TIMEOUT, async || {
        match client.put(&table, vec![table.plain("key", "value", 2)]).await {
            Err(WriteError::Refused(error)) if error.code == Code::QuotaExceeded => Ok(()),
            other => bail!("a put returned {other:?}"),
        }
    })
    .await
}

fn new_table(database: &str, options: Options) -> Table {
    Table { db: database.into(), options, ..Table::new(NEW_TABLE, 2, 3) }
}
