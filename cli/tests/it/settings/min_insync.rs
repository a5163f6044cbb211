//! The effect of `default_min_insync`, and the reports of writes that missing replicas affect.

use serde_json::json;

use super::cluster::{Cluster, wait_until};
use super::http::Request;
use super::options::wait_for_rejection;

pub fn default_min_insync() {
    let mut cluster = Cluster::start(3);
    cluster.command("create earlier 0 1 3");
    cluster.confset("default_min_insync", "majority");
    cluster.command("create later 0 1 3");
    await_reports(&cluster, false);

    cluster.tablets[1].kill();
    cluster.tablets[2].kill();
    await_reports(&cluster, true);
    cluster.command("put earlier key 1 value");
    wait_for_rejection(&cluster, "later");

    cluster.tablets[1] = cluster.start_tablet(1, &[]);
    await_reports(&cluster, false);
    cluster.command("put later key 1 value");
}

/// Waits until the doctor and the metrics report one partition of each kind, or none.
fn await_reports(cluster: &Cluster, is_degraded: bool) {
    for (finding, metric) in [
        ("single-disk", "stela_partitions_on_single_disk"),
        ("writes-rejected", "stela_partitions_rejecting_writes"),
    ] {
        wait_until(&format!("the presence of {finding} is {is_degraded}"), || {
            cluster.nameserver_metric(metric) == Some(is_degraded.into())
                && cluster.finding(finding).is_some() == is_degraded
        });
    }
}

#[test]
fn every_new_table_gets_a_majority_unless_it_specifies_a_minimum() {
    let cluster = Cluster::start(3);
    cluster.confset("default_min_insync", "majority");

    cluster.command("create plain 0 1 3");
    cluster.command("create explicit 0 1 3 min_insync=1");
    cluster.command("create pair 0 1 2");
    for body in [json!({"name": "posted"}), json!({"name": "posted_explicit", "min_insync": 1})] {
        cluster.http("POST", "/tables", &body.to_string());
    }
    cluster.command("createdb metrics");
    Request::send(&cluster.nameserver_endpoint(), "POST", "/write?db=metrics", "cpu usage=1")
        .expect_ok();

    for (path, expected) in [
        ("/tables/plain", 2),
        ("/tables/explicit", 1),
        ("/tables/pair", 1),
        ("/tables/posted", 2),
        ("/tables/posted_explicit", 1),
        ("/dbs/metrics/tables/cpu", 2),
    ] {
        let response = cluster.http("GET", path, "");
        assert_eq!(response["table"]["min_insync"], expected, "{path}");
    }
}

#[test]
fn a_held_leader_is_reported_until_it_is_released() {
    let cluster = Cluster::start(1);
    cluster.command("create held 0 1 1");
    cluster.confset("auto_failover", false);

    for (alive, is_reported) in [("yes", false), ("no", true), ("yes", false)] {
        cluster.command(&format!("updatetablealive held 0 {} {alive}", cluster.tablet_endpoint(0)));
        wait_until(&format!("the presence of the report is {is_reported}"), || {
            let leaderless = cluster.nameserver_metric(r#"stela_partitions{state="leaderless"}"#);
            leaderless == Some(is_reported.into())
                && cluster.finding("partition-not-served").is_some() == is_reported
        });
    }
}

#[test]
fn the_doctor_gives_the_command_that_lets_a_lone_replica_serve() {
    let mut cluster = Cluster::start(3);
    cluster.confset("leaders_together", true);
    cluster.command("create t 0 1 3 min_insync=majority");
    cluster.command("put t key 1 acknowledged");

    for follower in &cluster.tablets[1..] {
        follower.pause();
    }
    let put =
        cluster.run_command("put t key 2 unknown", &["--strict_exit", "--request_timeout_ms=500"]);
    assert_ne!(put.status, 0, "{put:?}");
    for tablet in &mut cluster.tablets {
        tablet.kill();
    }
    cluster.wait_for_online_tablets(0);

    cluster.tablets[0] = cluster.start_tablet(0, &[]);
    wait_until("the doctor gives the reason and the command", || {
        let finding = cluster.finding("partition-not-served").unwrap_or_default().to_string();
        finding.contains("cannot know whether") && finding.contains("table set t min_insync=1")
    });

    cluster.stela(&["table", "set", "t", "min_insync=1"]);
    assert_eq!(cluster.scan("t", "key").last().unwrap(), "acknowledged");
}
