//! Checks of failure domains: how the replicas and the nameservers are spread over zones and hosts.
//!
//! **Invariant**: a healthy cluster on one machine and without zones gets no warning from these checks.

use std::collections::{BTreeMap, BTreeSet};

use stela_proto::common::{Locality, Table};
use stela_proto::nameserver::{ShowPlacementReply, TablePlacement};
use stela_types::survival::Survival;

use super::tables::out_of_sync_tablets;
use super::{Facts, Findings, Level, MAX_LISTED_NAMES, quoted, summarize};
use crate::names::table_name;

/// A table with its definition and its placement.
struct PlacedTable<'a> {
    name: String,
    definition: &'a Table,
    placement: &'a TablePlacement,
}

impl PlacedTable<'_> {
    fn lacks_zones(&self) -> bool {
        self.placement.insync_zones < self.definition.min_insync_zones
    }
}

pub(super) fn check(facts: &Facts, reply: &ShowPlacementReply, findings: &mut Findings) {
    let definitions = facts.tables.iter().filter_map(|row| row.table.as_ref());
    let definitions: BTreeMap<_, _> =
        definitions.map(|table| ((&table.db, &table.name), table)).collect();
    let tables = reply.tables.iter().filter_map(|placement| {
        let definition = *definitions.get(&(&placement.db, &placement.name))?;
        Some(PlacedTable {
            name: table_name(&placement.db, &placement.name),
            definition,
            placement,
        })
    });
    let tables: Vec<PlacedTable<'_>> = tables.collect();

    // Offline tablets count, because they have their own finding.
    let staying = reply.tablets.iter().filter(|tablet| !tablet.leaving);
    let localities: Vec<&Locality> =
        staying.filter_map(|tablet| tablet.locality.as_ref()).collect();

    check_insync_zones(facts, &tables, findings);
    check_zone_coverage(reply, findings);
    check_misplaced(facts, reply.repairs, &tables, findings);
    check_leader_zones(facts, &localities, &tables, findings);
    check_quorum(facts, reply, findings);
    check_domain_count(&localities, &tables, findings);
    check_write_survival(&tables, findings);
    check_drained(facts, findings);
}

/// Formats how many tables have a problem, followed by the first few. Returns `None` if no table has it.
fn summarize_tables(
    tables: &[PlacedTable<'_>],
    problem: &str,
    detail: impl Fn(&PlacedTable<'_>) -> Option<String>,
) -> Option<String> {
    let describe = |table: &PlacedTable<'_>| Some(format!("{} ({})", table.name, detail(table)?));
    let names: Vec<String> = tables.iter().filter_map(describe).collect();
    (!names.is_empty()).then(|| summarize(&names, "table has", "tables have", problem))
}

fn check_insync_zones(facts: &Facts, tables: &[PlacedTable<'_>], findings: &mut Findings) {
    let Some(title) =
        summarize_tables(tables, "fewer zones in sync than min_insync_zones", |table| {
            let zones = table.placement.insync_zones;
            let required = table.definition.min_insync_zones;
            table.lacks_zones().then(|| format!("{zones} of {required}"))
        })
    else {
        return;
    };

    let zoned = facts
        .tables
        .iter()
        .filter(|row| row.table.as_ref().is_some_and(|table| table.min_insync_zones > 1));
    let suspects = zoned.flat_map(|row| &row.partitions).map(out_of_sync_tablets);
    findings
        .add(
            "few-insync-zones",
            Level::Bad,
            title,
            "Writes to the affected partitions are rejected. Reads work.",
            "start tablets in the missing zones, or accept the risk and lower min_insync_zones with stela table set",
        )
        .suspecting(suspects.filter(|tablets| !tablets.is_empty()).collect())
        .suggest(facts.command("cluster placement"));
}

/// Reports running servers without a zone if other servers have one.
fn check_zone_coverage(reply: &ShowPlacementReply, findings: &mut Findings) {
    let tablets = reply.tablets.iter().filter(|tablet| tablet.healthy && !tablet.leaving);
    let nameservers = reply.nameservers.iter().filter(|server| server.responsive);
    let servers = tablets
        .map(|tablet| (&tablet.endpoint, &tablet.locality))
        .chain(nameservers.map(|server| (&server.endpoint, &server.locality)));
    let (with_zone, without_zone): (Vec<_>, Vec<_>) = servers.partition(|(_, locality)| {
        locality.as_ref().is_some_and(|locality| !locality.zone.is_empty())
    });
    if with_zone.is_empty() || without_zone.is_empty() {
        return;
    }

    let names: Vec<String> =
        without_zone.into_iter().map(|(endpoint, _)| endpoint.clone()).collect();
    findings.add(
        "zones-incomplete",
        Level::Warning,
        summarize(&names, "server has", "servers have", "no zone, although others have one"),
        "A server without a zone is assumed to fail with every zone. While a tablet has none, replicas are not moved to other zones.",
        "restart these servers with --zone, one at a time",
    );
}

fn check_misplaced(
    facts: &Facts,
    repairs: bool,
    tables: &[PlacedTable<'_>],
    findings: &mut Findings,
) {
    let problem = "replicas that needlessly share the same host or zone, or none in leader_zone";
    let Some(title) = summarize_tables(tables, problem, |table| {
        let misplaced = table.placement.misplaced_partitions;
        let total = table.definition.partition_num;
        (misplaced > 0).then(|| format!("{misplaced} of {total} partitions"))
    }) else {
        return;
    };

    let remedy = if repairs {
        "they are being repaired automatically, if they fit elsewhere; scaleout starts immediately"
    } else {
        "automatic repair is off, because it needs auto_failover and auto_balance; scaleout repairs them once"
    };
    let impact = "One failure can take several replicas of these partitions.";
    let finding = findings.add("misplaced-replicas", Level::Warning, title, impact, remedy);
    finding.suggest(facts.command("ops scaleout --dry-run"));
    finding.suggest(facts.command("ops scaleout --wait"));
}

fn check_leader_zones(
    facts: &Facts,
    localities: &[&Locality],
    tables: &[PlacedTable<'_>],
    findings: &mut Findings,
) {
    let zones: BTreeSet<&String> = localities.iter().map(|locality| &locality.zone).collect();
    let missing_zone = |table: &PlacedTable<'_>| {
        let zone = &table.definition.leader_zone;
        (!zone.is_empty() && !zones.contains(zone)).then(|| zone.clone())
    };
    let Some(title) = summarize_tables(tables, "a leader_zone without a tablet", missing_zone)
    else {
        return;
    };

    let finding = findings.add(
        "leader-zone-missing",
        Level::Warning,
        title,
        "The option has no effect, and the leaders are in other zones.",
        "start a tablet in that zone, or correct the option; an empty value removes it",
    );
    for table in tables.iter().filter(|table| missing_zone(table).is_some()).take(MAX_LISTED_NAMES)
    {
        finding
            .suggest(facts.command(&format!("table set {} leader_zone=ZONE", quoted(&table.name))));
    }
}

/// Reports a quorum that would be lost in a failure that some table survives.
fn check_quorum(facts: &Facts, reply: &ShowPlacementReply, findings: &mut Findings) {
    // These findings report the cause more precisely.
    if findings
        .0
        .iter()
        .any(|finding| ["few-nameservers", "nameserver-down"].contains(&finding.row))
    {
        return;
    }

    // Survival levels are ordered by the size of the failure. Only the loss of a host or a zone is reported here.
    let quorum = Survival::from(reply.quorum_survives());
    let best = reply.tables.iter().map(|table| Survival::from(table.survives())).max();
    let Some(best) = best.filter(|best| *best > quorum.max(Survival::Server)) else { return };

    let domain = if best == Survival::Zone { "zone" } else { "host" };
    findings
        .add(
            "quorum-less-safe",
            Level::Warning,
            format!("tables survive the loss of any {domain}, but the nameservers' quorum does not"),
            "Without a quorum nothing fails over, so partitions that lose their leader in that failure are not served.",
            format!("spread the nameservers so that a majority remains without any one {domain}: stela cluster replace OLD NEW"),
        )
        .suggest(facts.command("cluster placement"));
}

/// Notes tables that have more replicas than the cluster has zones or, without zones, hosts.
fn check_domain_count(
    localities: &[&Locality],
    tables: &[PlacedTable<'_>],
    findings: &mut Findings,
) {
    let has_zones = localities.iter().all(|locality| !locality.zone.is_empty());
    // Equal host names in different zones denote different hosts.
    let hosts =
        localities.iter().map(|locality| (has_zones.then_some(&locality.zone), &locality.host));
    let hosts = hosts.collect::<BTreeSet<_>>().len();
    if hosts <= 1 {
        return;
    }

    let zones = localities.iter().map(|locality| &locality.zone).collect::<BTreeSet<_>>().len();
    let (domain, count) = if has_zones { ("zone", zones) } else { ("host", hosts) };
    let problem = format!("more replicas than there are {domain}s ({count})");
    let Some(title) = summarize_tables(tables, &problem, |table| {
        let replicas = table.definition.replica_num;
        (replicas as usize > count).then(|| format!("{replicas} replicas"))
    }) else {
        return;
    };

    findings.add(
        "few-domains",
        Level::Note,
        title,
        &format!(
            "The replicas are spread as evenly as possible, but some of them must share a {domain}."
        ),
        format!("start a tablet in another {domain}; replicas then move there"),
    );
}

/// Notes drained tablets that still run, because they look usable but do not count for new tables or repairs.
fn check_drained(facts: &Facts, findings: &mut Findings) {
    let drained = facts
        .tablets
        .iter()
        .filter(|tablet| tablet.healthy && tablet.leaving && tablet.replicas == 0);
    let names: Vec<String> = drained.map(|tablet| tablet.endpoint.clone()).collect();
    if names.is_empty() {
        return;
    }

    findings.add(
        "tablet-drained",
        Level::Note,
        summarize(&names, "tablet is", "tablets are", "drained but still running"),
        "A drained tablet gets no replicas, even if a new table or a repair needs it.",
        "stop it and run stela cluster forget, or use it again with stela ops scaleout",
    );
}

/// Notes tables whose writes would stop in a failure that their data survives. Their options ask for that.
fn check_write_survival(tables: &[PlacedTable<'_>], findings: &mut Findings) {
    let problem = "writes that would stop in a failure that the data survives";
    let Some(title) = summarize_tables(tables, problem, |table| {
        let data = Survival::from(table.placement.survives());
        let writes = Survival::from(table.placement.accepts_writes());
        (writes < data && !table.lacks_zones())
            .then(|| format!("writes survive {}", writes.describe("tablet")))
    }) else {
        return;
    };

    findings.add(
        "writes-less-safe",
        Level::Note,
        title,
        "The remaining replicas would not meet min_insync or min_insync_zones. Reads would continue.",
        "keep more replicas in sync, in more zones or hosts, or lower these options with stela table set",
    );
}
