//! Tests of the findings and statements that are derived from the placement and the quotas.

use stela_proto::common::{Locality, Quota, Resources};
use stela_proto::nameserver::Survival::{
    SurvivesHost, SurvivesNothing, SurvivesServer, SurvivesZone,
};
use stela_proto::nameserver::{
    Move, NameserverPlacement, QuotaRow, ShowPlacementReply, Survival, TablePlacement,
    TabletPlacement,
};

use super::*;
use crate::health::assess;
use crate::report::{format_statements, text};

/// Returns a healthy cluster with a tablet and a nameserver at each `zone/host`.
fn placed(localities: &str, survives: Survival) -> Facts {
    let mut reply = ShowPlacementReply {
        quorum_survives: survives.into(),
        repairs: true,
        ..Default::default()
    };
    for (n, names) in (1..).zip(localities.split(' ')) {
        let (zone, host) = names.split_once('/').unwrap();
        let locality = Some(Locality { zone: zone.into(), host: host.into() });
        reply.tablets.push(TabletPlacement {
            endpoint: format!("t{n}:1"),
            locality: locality.clone(),
            healthy: true,
            ..Default::default()
        });
        let endpoint = format!("n{n}:1");
        reply.nameservers.push(NameserverPlacement {
            endpoint,
            locality,
            voter: true,
            responsive: true,
        });
    }
    reply.tables.push(TablePlacement {
        db: "d".into(),
        name: "t".into(),
        survives: survives.into(),
        accepts_writes: survives.into(),
        insync_zones: 1,
        ..Default::default()
    });
    Facts {
        placement: Some(reply),
        nameservers: vec!["n1:1".into()],
        now_secs: 10_000,
        ..healthy()
    }
}

fn in_three_zones() -> Facts {
    placed("a/1 b/2 c/3", SurvivesZone)
}

fn placement(facts: &mut Facts) -> &mut ShowPlacementReply {
    facts.placement.as_mut().unwrap()
}

fn definition(facts: &mut Facts) -> &mut Table {
    facts.tables[0].table.as_mut().unwrap()
}

/// Returns the only finding, which must have this row and level.
#[track_caller]
fn only_finding(facts: &Facts, row: &str, level: Level) -> Finding {
    let [finding] = &findings(facts)[..] else { panic!("{:?}", found(facts)) };
    assert_eq!((finding.row, finding.level), (row, level), "{finding:?}");
    finding.clone()
}

#[test]
fn a_cluster_on_one_machine_gets_only_the_statements() {
    assert_eq!(found(&in_three_zones()), [""; 0]);
    let facts = placed("/1 /1 /1", SurvivesServer);
    assert_eq!(
        text(&assess(&facts), &facts),
        "All is well: 1 server, 1 tables.\n\n1 table survives the loss of any tablet: d/t\n\
         The nameservers' quorum survives the loss of any nameserver.\n"
    );
}

#[test]
fn without_a_placement_nothing_is_claimed() {
    assert_eq!(text(&assess(&healthy()), &healthy()), "All is well: 1 server, 1 tables.\n");
    let facts = Facts { placement_error: Some("timeout".into()), ..healthy() };
    assert_eq!(format_statements(&facts), "What the tables survive is unknown: timeout\n");
}

#[test]
fn statements_group_tables_and_are_bounded() {
    let mut facts = in_three_zones();
    let unreplicated = |n| TablePlacement { name: format!("\x1b{n}"), ..Default::default() };
    placement(&mut facts).tables.extend((0..1_000).map(unreplicated));
    assert_eq!(
        format_statements(&facts).lines().collect::<Vec<_>>(),
        [
            r"1000 tables survive nothing: \x1b0, \x1b1, \x1b2, \x1b3, \x1b4 and 995 more",
            "1 table survives the loss of any zone: d/t",
            "The nameservers' quorum survives the loss of any zone.",
        ]
    );
}

#[test]
fn misplaced_replicas_are_reported_with_the_state_of_their_repair() {
    let mut facts = in_three_zones();
    definition(&mut facts).partition_num = 12;
    placement(&mut facts).tables[0].misplaced_partitions = 6;
    let finding = only_finding(&facts, "misplaced-replicas", Level::Warning);
    assert!(finding.title.ends_with("d/t (6 of 12 partitions)"), "{finding:?}");
    assert!(finding.remedy.contains("being repaired"), "{finding:?}");
    placement(&mut facts).repairs = false;
    assert!(
        only_finding(&facts, "misplaced-replicas", Level::Warning).remedy.contains("auto_balance")
    );
}

#[test]
fn too_few_failure_domains_are_a_note() {
    for (localities, domains) in [("/1 /1 /2", "hosts (2)"), ("a/1 a/2 b/3", "zones (2)")] {
        let mut facts = placed(localities, SurvivesHost);
        assert_eq!(found(&facts), [""; 0]);
        definition(&mut facts).replica_num = 3;
        let replicas = &mut facts.tables[0].partitions[0].replicas;
        replicas.push(replicas[0].clone());
        let finding = only_finding(&facts, "few-domains", Level::Note);
        assert!(finding.title.contains(domains), "{finding:?}");
    }
}

#[test]
fn running_servers_without_a_zone_are_reported() {
    let mut facts = placed("a/1 b/2 /3", SurvivesHost);
    let title = only_finding(&facts, "zones-incomplete", Level::Warning).title;
    assert_eq!(title, "2 servers have no zone, although others have one: t3:1, n3:1");
    placement(&mut facts).tablets[2].leaving = true;
    placement(&mut facts).nameservers[2].responsive = false;
    assert_eq!(found(&facts), [""; 0]);
}

#[test]
fn a_vulnerable_quorum_is_reported_unless_its_cause_is() {
    let mut facts = in_three_zones();
    placement(&mut facts).set_quorum_survives(SurvivesHost);
    only_finding(&facts, "quorum-less-safe", Level::Warning);
    facts.members[0].answers = false;
    only_finding(&facts, "nameserver-down", Level::Warning);
}

#[test]
fn writes_that_would_stop_are_a_note_until_they_do() {
    let mut facts = in_three_zones();
    definition(&mut facts).min_insync_zones = 2;
    placement(&mut facts).tables[0].set_accepts_writes(SurvivesNothing);
    placement(&mut facts).tables[0].insync_zones = 2;
    only_finding(&facts, "writes-less-safe", Level::Note);
    assert_eq!(assess(&facts).problems().count(), 0);
    placement(&mut facts).tables[0].insync_zones = 1;
    assert!(only_finding(&facts, "few-insync-zones", Level::Bad).title.ends_with("d/t (1 of 2)"));
}

#[test]
fn a_running_drained_tablet_is_a_note() {
    let mut facts = in_three_zones();
    facts.tablets[0].leaving = true;
    facts.tablets[0].replicas = 1;
    assert_eq!(found(&facts), [""; 0]);
    facts.tablets[0].replicas = 0;
    only_finding(&facts, "tablet-drained", Level::Note);
}

#[test]
fn a_leader_zone_needs_a_tablet() {
    let mut facts = in_three_zones();
    definition(&mut facts).leader_zone = "c".into();
    assert_eq!(found(&facts), [""; 0]);
    definition(&mut facts).leader_zone = "C".into();
    let commands = only_finding(&facts, "leader-zone-missing", Level::Warning).commands;
    assert_eq!(commands, ["stela table set d/t leader_zone=ZONE --nameservers n1:1"]);
}

#[test]
fn low_space_and_slow_disks_are_reported_once() {
    let with_metrics = |facts: &mut Facts, from: &str, to: &str| {
        facts
            .servers
            .insert("t1:1".into(), Ok(ServerMetrics::parse(HEALTHY.replace(from, to), 100.0)));
    };

    let mut facts = in_three_zones();
    let mut resources = Resources { memory_limit: 100, memory_used: 95, ..Default::default() };
    placement(&mut facts).tablets[0].low_on_space = true;
    placement(&mut facts).tablets[0].resources = Some(resources);
    let title = only_finding(&facts, "low-on-space", Level::Warning).title;
    assert_eq!(title, "t1:1 is low on memory: its indexes use 95 B of 100 B");

    resources.memory_used = 1;
    placement(&mut facts).tablets[0].resources = Some(resources);
    assert!(only_finding(&facts, "low-on-space", Level::Warning).title.contains("disk space"));

    with_metrics(&mut facts, "free_bytes 50", "free_bytes 9");
    assert!(
        only_finding(&facts, "disk-nearly-full", Level::Warning).impact.contains("leaders move")
    );

    let mut facts = in_three_zones();
    placement(&mut facts).tablets[0].slow_disk = true;
    assert_eq!(only_finding(&facts, "slow-disk", Level::Warning).server, "t1:1");

    with_metrics(&mut facts, "\"} 1000", "\"} 900");
    assert!(only_finding(&facts, "slow-disk", Level::Warning).title.contains("of the syncs"));
}

#[test]
fn only_automatic_moves_that_are_slow_for_their_size_are_reported() {
    let mut facts = in_three_zones();
    let overdue = Move { op: 7, start_time: 6_000, automatic: true, ..Default::default() };
    placement(&mut facts).moves = vec![
        Move { op: 1, start_time: 9_900, ..overdue.clone() },
        Move { op: 2, start_time: 0, ..overdue.clone() },
        Move { op: 3, bytes: 100 << 30, ..overdue.clone() },
        Move { op: 4, automatic: false, ..overdue.clone() },
        overdue,
    ];
    let commands = only_finding(&facts, "long-move", Level::Warning).commands;
    assert_eq!(commands, ["stela ns-client --nameservers=n1:1 --cmd='cancelop 7'"]);
}

#[test]
fn storage_quotas_are_reported_from_90_percent() {
    let using = |db: &str, stored_bytes, max_bytes| {
        let quota = Some(Quota { max_bytes, write_bytes_per_second: 5 });
        Facts { quotas: vec![QuotaRow { db: db.into(), quota, stored_bytes }], ..in_three_zones() }
    };
    assert_eq!(found(&using("d", 89, 100)), [""; 0]);
    assert_eq!(found(&using("d", 89, 0)), [""; 0]);
    let commands =
        only_finding(&using("a;b", 91, 100), "quota-nearly-full", Level::Warning).commands;
    assert_eq!(commands, ["stela quota set 'a;b' --max-bytes SIZE --nameservers n1:1"]);
    let finding = only_finding(&using("", 100, 100), "quota-full", Level::Bad);
    assert_eq!(finding.title, "1 storage quota is reached: the default database (100 B of 100 B)");
    assert!(finding.commands[0].starts_with("stela quota set --default-database "), "{finding:?}");
}
