//! Tests of the overall state, of root causes, and of the remedies for each kind of deployment.

use stela_proto::nameserver::SiteRow;

use super::*;
use crate::diagnosis::HealthState;
use crate::health::assess;
use crate::report::text;

/// Returns each root cause, followed by its consequences.
fn outline(facts: &Facts) -> Vec<Vec<&'static str>> {
    assess(facts)
        .causes
        .iter()
        .map(|cause| cause.findings().map(|finding| finding.row).collect())
        .collect()
}

fn with_metrics(lines: &str) -> Facts {
    let metrics = ServerMetrics::parse(format!("{HEALTHY}{lines}\n"), 100.0);
    Facts { servers: [("t1:1".to_owned(), Ok(metrics))].into(), ..healthy() }
}

fn add_dead_tablet(facts: &mut Facts, endpoint: &str) {
    facts.tablets.push(TabletRow { endpoint: endpoint.into(), replicas: 1, ..Default::default() });
    facts.tables[0].partitions[0].replicas[1] =
        ReplicaRow { endpoint: endpoint.into(), ..Default::default() };
}

#[test]
fn a_tablet_that_completes_no_writes_is_bad() {
    assert_eq!(
        assess(&with_metrics("stela_tablet_write_pause_ratio 0.9")).state,
        HealthState::Good
    );
    for (metric, row) in [
        ("refuses_for_disk 1", "disk-full"),
        ("refuses_for_memory 1", "memory-full"),
        ("log_failing 1", "log-failing"),
        ("leaders_without_lease 2", "lease-expired"),
        ("sync_running_seconds 4", "writes-stalled"),
        ("oldest_write_seconds 4", "writes-stalled"),
        ("write_pause_ratio 1", "writes-stalled"),
    ] {
        let facts = with_metrics(&format!("stela_tablet_{metric}"));
        assert_eq!(outline(&facts), [[row]]);
        assert_eq!(assess(&facts).state, HealthState::Bad, "{metric}");
    }

    let mut facts = healthy();
    facts.servers.insert("t1:1".into(), Err(anyhow::anyhow!("invalid peer certificate: Expired")));
    assert_eq!(assess(&facts).state, HealthState::Bad);
}

#[test]
fn full_buffers_count_only_if_they_last() {
    let mut facts = with_metrics("stela_buffer_bytes 100\nstela_buffer_limit_bytes 100");
    assert_eq!(assess(&facts).state, HealthState::Good);
    facts.earlier = facts.samples();
    assert_eq!(outline(&facts), [["buffers-full"]]);
}

#[test]
fn incomplete_facts_and_unusable_clusters_are_never_good() {
    for (facts, row) in [
        (Facts { missing: vec!["the quotas: timeout".into()], ..healthy() }, "not-examined"),
        (Facts { connect_error: Some("refused".into()), ..Facts::default() }, "not-examined"),
        (Facts { waiting: Some("no peers".into()), ..healthy() }, "not-a-member"),
        (Facts { tablets: Vec::new(), ..healthy() }, "no-tablets"),
    ] {
        assert_eq!(outline(&facts), [[row]]);
        assert_ne!(assess(&facts).state, HealthState::Good, "{row}");
    }
}

#[test]
fn a_lost_quorum_is_one_finding_that_names_the_silent_nameservers() {
    let mut facts = Facts { leader_error: Some("n1:1: no answer".into()), ..Facts::default() };
    facts.nameservers = ["n1:1", "n2:1", "n3:1"].map(String::from).to_vec();
    facts.servers = facts
        .nameservers
        .iter()
        .map(|endpoint| (endpoint.clone(), Err(anyhow::anyhow!("refused"))))
        .collect();
    facts
        .servers
        .insert("n1:1".into(), Ok(ServerMetrics::parse("stela_rules_age_seconds 99".into(), 0.0)));
    assert_eq!(outline(&facts), [["no-majority", "old-rules", "no-figures", "no-figures"]]);
    assert_eq!(
        found(&facts)[0],
        "the nameservers have no quorum: 2 of 3 do not answer: n2:1, n3:1"
    );
}

#[test]
fn a_dead_tablet_explains_only_its_own_partitions() {
    let mut facts = healthy();
    add_dead_tablet(&mut facts, "t2:1");
    facts.tablets[1].leaving = true;
    assert_eq!(outline(&facts), [["tablet-offline", "replicas-missing", "single-disk"]]);
    assert_eq!(assess(&facts).state, HealthState::Warning);

    facts.tables[0].partitions[0].serving = false;
    assert_eq!(outline(&facts), [["tablet-offline", "partition-not-served"]]);
    assert_eq!(assess(&facts).state, HealthState::Bad);

    let unrelated = PartitionRow { serving: false, ..healthy().tables[0].partitions[0].clone() };
    facts.tables[0].partitions.push(unrelated);
    assert_eq!(outline(&facts), [["partition-not-served"], ["tablet-offline"]]);
}

#[test]
fn an_extra_replica_must_be_in_sync_unless_it_is_being_copied() {
    let mut facts = healthy();
    facts.tables[0].partitions[0].replicas.push(ReplicaRow::default());
    assert_eq!(outline(&facts), [["replicas-missing"]]);

    facts.ops.push(OpRow {
        db: "d".into(),
        name: "t".into(),
        pid: Some(0),
        status: "kDoing".into(),
        ..OpRow::default()
    });
    assert_eq!(assess(&facts).state, HealthState::Good);
}

#[test]
fn a_full_disk_and_an_unreachable_standby_are_each_reported_once() {
    let mut facts = with_metrics("stela_tablet_refuses_for_disk 1\nstela_tablet_disk_free_bytes 1");
    facts.replication.clusters.push(SiteRow { alias: "west".into(), ..SiteRow::default() });
    assert_eq!(
        outline(&facts),
        [["disk-full", "disk-nearly-full"], ["site-unreachable", "standby-lag"]]
    );
}

#[test]
fn a_healthy_standby_says_that_it_is_one() {
    let facts = Facts { standby_of: Some("east".into()), ..healthy() };
    let report = text(&assess(&facts), &facts);
    assert!(
        report.starts_with("All is well: 1 server, 1 tables.\nThis cluster is a STANDBY of east."),
        "{report}"
    );
}

#[test]
fn the_start_command_suits_the_deployment() {
    for (kind, endpoint, expected) in [
        ("systemd", "t2:1", Some("sudo systemctl start stela-tablet  # on t2")),
        ("systemd", "t2\nreboot:1", Some("sudo systemctl start stela-tablet  # on t2\\nreboot")),
        ("scripts", "t2:1", Some("deploy/start-all.sh t2:1")),
        ("kubernetes", "t2:1", Some("kubectl get pods --all-namespaces --output wide")),
        (
            "",
            "s-tablet-2.s-tablet.prod.svc.cluster.local:1",
            Some("kubectl --namespace prod describe pod s-tablet-2"),
        ),
        ("other", "t2:1", None),
    ] {
        let mut facts = with_metrics(&format!("stela_supervisor_info{{kind=\"{kind}\"}} 1"));
        add_dead_tablet(&mut facts, endpoint);
        assert_eq!(assess(&facts).causes[0].finding.commands.first().map(String::as_str), expected);
    }
}

#[test]
fn offline_tablets_that_run_have_one_cause_and_are_not_told_to_start() {
    let mut facts = healthy();
    for endpoint in ["t2:1", "t3:1"] {
        add_dead_tablet(&mut facts, endpoint);
        facts.running_offline.insert(endpoint.into(), ServerMetrics::default());
    }
    facts.tables[0].partitions[0].serving = false;
    assert_eq!(
        outline(&facts),
        [["tablets-cut-off", "partition-not-served", "tablet-offline", "tablet-offline"]]
    );
    assert!(findings(&facts).iter().all(|finding| !finding.remedy.contains("start ")));

    let report = text(&assess(&facts), &facts);
    assert!(report.contains("\nWARNING: 2 tablets are running"), "{report}");
    assert!(report.contains("\nBAD: 1 partition is not served"), "{report}");

    let full = ServerMetrics::parse("stela_tablet_refuses_for_disk 1".into(), 0.0);
    facts.running_offline.insert("t3:1".into(), full);
    assert_eq!(outline(&facts)[0], ["disk-full", "partition-not-served", "tablet-offline"]);
}

#[test]
fn a_silent_tablet_is_bad_only_if_it_leads() {
    for (leader, error, state) in [
        (true, "it does not answer", HealthState::Bad),
        (false, "it does not answer", HealthState::Warning),
        (true, "403 Forbidden", HealthState::Warning),
    ] {
        let mut facts = healthy();
        let replica = &mut facts.tables[0].partitions[0].replicas[0];
        replica.endpoint = "t1:1".into();
        replica.leader = leader;
        replica.alive = true;
        facts.servers.insert("t1:1".into(), Err(anyhow::Error::msg(error)));
        assert_eq!(assess(&facts).state, state, "{error}");
        assert_eq!(outline(&facts).len(), 1);
    }
}

#[test]
fn an_unclean_election_is_the_last_resort() {
    for (reason, advice) in [
        ("auto_failover is off", "recoverdata"),
        ("run stela cluster adopt", "adopt"),
        ("t1:1 is loading its copy", "wait"),
        ("see stela ops elect --unclean", "elect"),
    ] {
        let mut facts = healthy();
        facts.tables[0].partitions[0].serving = false;
        facts.tables[0].partitions[0].waits = reason.into();
        let remedy = &findings(&facts)[0].remedy;
        assert!(remedy.contains(advice), "{remedy}");
        assert_eq!(remedy.contains("elect"), advice == "elect", "{remedy}");
    }
}

#[test]
fn long_round_trips_do_not_hide_an_outage() {
    let mut facts = with_metrics("stela_raft_round_trip_seconds 0.11\nstela_raft_has_leader 1");
    add_dead_tablet(&mut facts, "t2:1");
    assert_eq!(outline(&facts)[0][0], "tablet-offline");

    facts.leader_error = Some("timeout".into());
    assert_eq!(outline(&facts)[0], ["no-majority"]);
}
