mod health;
mod placement;
mod quorum;
mod splits;

use std::collections::BTreeSet;

use stela_common::fs;
use stela_proto::common::Table;
use stela_proto::nameserver::{MemberRow, OpRow, PartitionRow, ReplicaRow, TableRow, TabletRow};

use super::*;
use crate::survival::{QUORUM_ROW, TABLE_ROW};

const HEALTHY: &str = "stela_info{role=\"tablet\",version=\"1\"} 1\nstela_clock_seconds 100\n\
    stela_tablet_disk_free_bytes 50\nstela_tablet_disk_bytes 100\nprocess_max_fds 1000000\n\
    stela_auto_failover 1\nstela_login_required 1\nstela_backup_interval_seconds 3600\n\
    stela_backup_age_seconds 10\nstela_format_level 3\nstela_backup_newest_age_seconds 9\n\
    stela_raft_round_trip_seconds 0.06\nstela_raft_deadline_seconds 0.1\n\
    stela_backup_elsewhere 1\nstela_backup_proven_age_seconds 9\nstela_tablet_sync_seconds_count 1000\n\
    stela_tablet_sync_seconds_bucket{le=\"0.1\"} 1000\n";

fn healthy() -> Facts {
    let member = |n: u64| MemberRow {
        id: n,
        endpoint: format!("n{n}:1"),
        voter: true,
        answers: true,
        ..MemberRow::default()
    };
    let replica = |offset| ReplicaRow { offset, known: true, in_sync: true, ..Default::default() };
    let partition = PartitionRow {
        replicas: vec![replica(7), replica(6)],
        serving: true,
        ..Default::default()
    };
    let table = Table { db: "d".into(), name: "t".into(), replica_num: 2, ..Table::default() };
    let metrics = |text: &str| Ok(ServerMetrics::parse(text.to_owned(), 100.0));
    Facts {
        members: (1..=3).map(member).collect(),
        tablets: vec![TabletRow { endpoint: "t1:1".into(), healthy: true, ..Default::default() }],
        tables: vec![TableRow {
            table: Some(table),
            partitions: vec![partition],
            complete_until: None,
            replica_change: None,
        }],
        servers: [("t1:1".to_owned(), metrics(HEALTHY))].into(),
        ..Facts::default()
    }
}

fn found(facts: &Facts) -> Vec<String> {
    findings(facts).into_iter().map(|finding| finding.title).collect()
}

#[test]
fn reports_each_problem_and_none_when_healthy() {
    assert_eq!(found(&healthy()), [""; 0]);

    // Each change to a healthy server's metrics causes exactly one finding.
    let text = |from: &str, to: &str| {
        let text = HEALTHY.replace(from, to);
        assert_ne!(text, HEALTHY, "{from}");
        let mut facts = healthy();
        facts.servers.insert("t1:1".into(), Ok(ServerMetrics::parse(text, 100.0)));
        found(&facts)
    };
    for (from, to, title) in [
        ("clock_seconds 100", "clock_seconds 98", "the clock of t1:1 is -2.0 s off"),
        ("free_bytes 50", "free_bytes 9", "the disk of t1:1 is nearly full: 9 % are free"),
        ("max_fds 1000000", "max_fds 1024", "t1:1 may open only 1024 files"),
        ("failover 1", "failover 0", "auto_failover is off"),
        ("backup_age_seconds 10", "backup_age_seconds 36000", "the last backup is 10h old"),
        (
            "newest_age_seconds 9",
            "newest_age_seconds 9\nstela_backup_gap_seconds 36000",
            "the newest backup follows a gap of 10h in the log",
        ),
        ("newest_age_seconds 9", "other 9", "there is no backup of the cluster"),
        (
            "newest_age_seconds 9",
            "newest_age_seconds 900000",
            "the newest backup of the cluster is 10d old",
        ),
        ("elsewhere 1", "elsewhere 0", "the newest backup is on a disk of the servers"),
        (
            "proven_age_seconds 9",
            "other 9",
            "no backup of the last 30 days was restored for a test",
        ),
        ("le=\"0.1\"} 1000", "le=\"0.1\"} 900", "10 % of the syncs at t1:1 took longer than 0.1 s"),
        ("required 1", "required 0", "authentication is disabled"),
        (
            "trip_seconds 0.06",
            "trip_seconds 0.11",
            "nameservers are 110 ms away from each other: t1:1",
        ),
    ] {
        assert_eq!(text(from, to), [title]);
    }

    let mut facts = healthy();
    facts.members[1].answers = false;
    facts.tablets[0].healthy = false;
    facts.tables[0].partitions[0].replicas[1].in_sync = false;
    facts.servers.insert("t2:1".into(), Err(anyhow::anyhow!("it does not answer")));
    assert_eq!(found(&facts).len(), 5, "{:?}", found(&facts));

    let mut facts = healthy();
    let build = |commit| format!("{HEALTHY}stela_build_info{{commit=\"{commit}\"}} 1\n");
    let metrics = |text| Ok(ServerMetrics::parse(text, 100.0));
    facts.servers.insert("t2:1".into(), metrics(build("a")));
    facts.servers.insert("t3:1".into(), metrics(build("a")));
    facts.servers.insert("t4:1".into(), Err(anyhow::anyhow!("404 Not Found: ")));
    let [differ] = &findings(&facts)[..] else { panic!("{:?}", found(&facts)) };
    let versions = "1 (an earlier one) at t1:1; 1+a at t2:1, t3:1; the first release at t4:1";
    assert_eq!(differ.title, format!("the servers run different versions: {versions}"));
    assert_eq!(differ.level, Level::Note);

    let mut facts = healthy();
    facts.tables[0].partitions[0].serving = false;
    assert_eq!(found(&facts), ["1 partition is not served: d/t 0"]);

    let old = ReplicaRow {
        last_epoch: 2,
        commit: 5,
        ..facts.tables[0].partitions[0].replicas[0].clone()
    };
    let lead = ReplicaRow { endpoint: "a:1".into(), leader: true, alive: true, ..old.clone() };
    let diverged = ReplicaRow { endpoint: "b:1".into(), offset: 9, set_aside: true, ..old };
    facts.tables[0].partitions[0].replicas = vec![lead, diverged];
    assert_eq!(
        found(&facts),
        [
            "1 partition has diverged replicas: d/t 0 (a:1 leads: epoch 2, offset 7, commit 5; b:1 diverged: epoch 2, offset 9, commit 5)"
        ]
    );
}

#[test]
fn every_finding_has_its_row_in_the_manual() {
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/findings.md");
    let manual = fs::read_to_string(manual).unwrap();
    let anchor = |line: &str| Some(line.split_once("<a id=\"")?.1.split_once('"')?.0.to_owned());
    let listed: BTreeSet<String> = manual.lines().filter_map(anchor).collect();
    let rows = ROWS.into_iter().chain([TABLE_ROW, QUORUM_ROW]);
    assert_eq!(rows.map(str::to_owned).collect::<BTreeSet<_>>(), listed);
}

#[test]
fn successfully_retried_operation_is_not_reported() {
    let op = |id, status: &str, pid| OpRow {
        id,
        r#type: "kMigrateOP".into(),
        name: "t".into(),
        status: status.into(),
        pid: Some(pid),
        ..OpRow::default()
    };
    let mut facts = healthy();
    facts.ops = vec![op(1, "kFailed", 0), op(2, "kDone", 0)];
    assert_eq!(found(&facts), [""; 0]);
    facts.ops.push(op(3, "kFailed", 1));
    assert_eq!(found(&facts), ["failed operations: 1, the last one: kMigrateOP ()"]);
}

#[test]
fn commands_name_the_servers_and_the_cluster() {
    let mut facts = healthy();
    facts.nameservers = vec!["n1:1".into(), "n2:1".into()];
    facts.tablets[0].healthy = false;
    facts.tables[0].partitions[0].serving = false;
    facts.tables[0].partitions[0].replicas[0].endpoint = "t1:1".into();
    let commands = |facts: &Facts| -> Vec<String> {
        findings(facts).into_iter().flat_map(|finding| finding.commands).collect()
    };

    let by_scripts = ServerMetrics::parse("stela_supervisor_info{kind=\"scripts\"} 1".into(), 0.0);
    facts.servers.insert("n1:1".into(), Ok(by_scripts));
    assert_eq!(commands(&facts), ["deploy/start-all.sh t1:1"; 2]);

    let mut facts = Facts { nameservers: facts.nameservers, ..healthy() };
    facts.tables[0].partitions[0].replicas[1].in_sync = false;
    assert_eq!(commands(&facts), ["stela ops recoverdata --wait --nameservers n1:1,n2:1"]);
    facts.tables[0].partitions[0].replicas.pop();
    assert_eq!(commands(&facts), ["stela table set d/t replicas=2 --wait --nameservers n1:1,n2:1"]);
}

#[test]
fn slow_syncs_are_counted_since_previous_sample() {
    let metrics = |all: u32, fast: u32| {
        let text = format!(
            "stela_tablet_sync_seconds_count {all}\nstela_tablet_sync_seconds_bucket{{le=\"0.1\"}} {fast}\n"
        );
        ServerMetrics::parse(text, 0.0)
    };
    assert_eq!(slow_syncs(&metrics(1000, 500), None), 0.5);
    assert_eq!(slow_syncs(&metrics(1010, 910), Some(&metrics(1000, 900))), 0.0);
    assert_eq!(slow_syncs(&metrics(1010, 905), Some(&metrics(1000, 900))), 0.5);
    assert_eq!(slow_syncs(&metrics(1000, 900), Some(&metrics(1000, 900))), 0.0);
}

/// Table names are chosen by users, and operators paste the suggested commands into a shell.
#[test]
fn names_are_shell_quoted() {
    assert_eq!(quoted("db1/t.1"), "db1/t.1");
    assert_eq!(quoted("a;b$(c)'d"), "'a;b$(c)'\\''d'");
    let mut facts = healthy();
    let table = facts.tables[0].table.as_mut().unwrap();
    table.name = "t;reboot".into();
    for replica in &mut facts.tables[0].partitions[0].replicas {
        (replica.set_aside, replica.endpoint) = (true, "t1:1".into());
    }
    let commands = &findings(&facts)[0].commands;
    assert!(
        commands[0].starts_with("stela ops elect --unclean 'd/t;reboot' 0 t1:1 "),
        "{commands:?}"
    );
}

#[test]
fn a_table_from_before_declared_counts_gets_the_command_for_its_replicas() {
    let mut facts = healthy();
    facts.tablets.resize(3, facts.tablets[0].clone());
    let [finding] = &findings(&facts)[..] else { panic!("{:?}", found(&facts)) };
    assert_eq!((finding.row, finding.level), ("few-replicas", Level::Note));
    assert!(finding.commands[0].contains("replicas=3 --wait"), "{finding:?}");

    facts.tables[0].table.as_mut().unwrap().declared_replicas = 2;
    assert_eq!(found(&facts), [""; 0]);
}

#[test]
fn advice_is_a_problem_that_does_not_change_the_state() {
    use crate::diagnosis::HealthState;

    let mut facts = healthy();
    let without_backup = HEALTHY.replace("newest_age_seconds 9", "other 9");
    facts.servers.insert("t1:1".into(), Ok(ServerMetrics::parse(without_backup, 100.0)));
    let health = crate::health::assess(&facts);
    assert_eq!((health.state, health.problems().count()), (HealthState::Good, 1));

    facts.tables[0].partitions[0].replicas[1].in_sync = false;
    let health = crate::health::assess(&facts);
    assert_eq!((health.state, health.advice().count()), (HealthState::Warning, 1));
}
