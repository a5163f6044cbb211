//! Adapts the zone options of restored tables to the target cluster, so that a restore is possible after the loss of a
//! zone.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use stela_client::Client;
use stela_proto::nameserver::TabletPlacement;
use stela_types::level::Level;
use stela_types::locality::Zone;
use stela_types::schema::Table;

use crate::location::Error;
use crate::manifest::TableBackup;
use crate::source;

/// The format level that introduced the zone options.
const ZONE_LEVEL: Level = Level(4);
/// How long to wait for a cluster that has just started to raise its level and to register its tablets.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Lowers the options that the cluster cannot satisfy. Returns a note for the operator about each change.
pub(crate) async fn lower_options(
    client: &Client,
    tables: &mut [TableBackup],
) -> Result<Vec<String>, Error> {
    let zoned_tables = tables.iter().map(|saved| &saved.table).filter(|table| uses_zones(table));
    let Some(required_zones) =
        zoned_tables.map(|table| table.options.min_insync_zones.min(table.replica_num)).max()
    else {
        return Ok(Vec::new());
    };

    // A cluster that has just started may not have registered all of its tablets yet.
    let started_at = Instant::now();
    let mut zones = available_zones(client).await?;
    while zones.is_none_or(|count| count < required_zones) && started_at.elapsed() < STARTUP_TIMEOUT
    {
        tokio::time::sleep(POLL_INTERVAL).await;
        zones = available_zones(client).await?;
    }

    Ok(tables.iter_mut().flat_map(|saved| lower(&mut saved.table, zones)).collect())
}

fn uses_zones(table: &Table) -> bool {
    table.options.min_insync_zones != 1 || !table.options.leader_zone.is_none()
}

/// Returns the number of zones that can take new replicas, or `None` if the cluster's level has no zones.
async fn available_zones(client: &Client) -> Result<Option<u32>, Error> {
    if source::format_level(client).await? < ZONE_LEVEL {
        return Ok(None);
    }
    match client.admin().show_placement().await {
        Ok(placement) => Ok(Some(count_zones(&placement.tablets))),
        Err(e) => Err(Error::Rejected(format!("cannot list the zones: {}", e.text))),
    }
}

fn count_zones(tablets: &[TabletPlacement]) -> u32 {
    let usable = tablets.iter().filter(|tablet| tablet.healthy && !tablet.leaving);
    let names = usable.filter_map(|tablet| Some(tablet.locality.as_ref()?.zone.as_str()));
    let zones: BTreeSet<_> = names.filter(|name| !name.is_empty()).collect();
    u32::try_from(zones.len().max(1)).unwrap_or(u32::MAX)
}

/// Lowers the options of one table. A `leader_zone` without tablets is kept, because it is only a preference.
fn lower(table: &mut Table, zones: Option<u32>) -> Vec<String> {
    let level_reason = format!("the cluster is below format level {ZONE_LEVEL}");
    let (limit, reason) = match zones {
        None => (1, level_reason.clone()),
        Some(zones) if zones < table.replica_num => {
            (zones, format!("the number of zones with healthy tablets is {zones}"))
        }
        Some(_) => (table.replica_num, format!("its replica count is {}", table.replica_num)),
    };

    let name = table.full_name();
    let options = &mut table.options;
    let mut notes = Vec::new();
    if options.min_insync_zones > limit {
        let saved = std::mem::replace(&mut options.min_insync_zones, limit);
        notes.push(format!(
            "table {name} has min_insync_zones={limit} instead of {saved}, because {reason}: raise it later with stela table set"
        ));
    }

    if zones.is_none() && !options.leader_zone.is_none() {
        let saved = std::mem::replace(&mut options.leader_zone, Zone::NONE);
        notes.push(format!(
            "table {name} lacks leader_zone={saved}, because {level_reason}: set it later with stela table set"
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use stela_proto::common::Locality;
    use stela_types::options::{Options, TableOption};

    use super::*;
    use crate::location::BackupLocation;
    use crate::manifest::{self, Backup};

    #[test]
    fn options_are_lowered_only_as_far_as_necessary_and_each_change_is_reported() {
        let options = Options::parse(&["min_insync_zones=3", "leader_zone=west"]).unwrap();
        for (replicas, zones, expected, reasons) in [
            (3, Some(3), (3, "west"), &[][..]),
            (3, Some(2), (2, "west"), &["=2 instead of 3, because the number of zones"]),
            (1, Some(3), (1, "west"), &["=1 instead of 3, because its replica count is 1"]),
            (3, None, (1, ""), &["below format level 4", "lacks leader_zone=west"]),
        ] {
            let mut table = Table { options, ..Table::new("t", 1, replicas) };
            let notes = lower(&mut table, zones);
            let lowered = (table.options.min_insync_zones, table.options.leader_zone.as_str());
            assert_eq!((lowered, notes.len()), (expected, reasons.len()), "{notes:?}");
            assert!(notes.iter().zip(reasons).all(|(note, why)| note.contains(why)), "{notes:?}");
        }
    }

    #[test]
    fn only_zones_that_can_take_replicas_count() {
        let tablet = |zone: &str, healthy, leaving| TabletPlacement {
            locality: Some(Locality { zone: zone.into(), host: String::new() }),
            healthy,
            leaving,
            ..TabletPlacement::default()
        };
        let usable = ["a", "a", "b", ""].map(|zone| tablet(zone, true, false));
        let unusable = [tablet("c", false, false), tablet("d", true, true)];
        assert_eq!(count_zones(&[&usable[..], &unusable[..]].concat()), 2);
        assert_eq!(count_zones(&unusable), 1);
    }

    #[tokio::test]
    async fn every_option_survives_the_manifest_and_is_kept_for_an_equal_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let location =
            BackupLocation::open(dir.path().to_str().unwrap(), Default::default()).unwrap();
        for option in TableOption::ALL {
            let mut backup = manifest::tests::backup("b", &[]);
            backup.tables[0].table.options.set(option.name, option.example).unwrap();
            backup.write(&location).await.unwrap();

            let mut table = Backup::read(&location, "b").await.unwrap().tables.remove(0).table;
            assert!(lower(&mut table, Some(3)).is_empty(), "{}", option.name);
            assert_eq!(option.value(&table.options), option.example);
        }
    }
}
