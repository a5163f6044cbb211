//! Tests of what a rolling restart relies on: the handover at SIGTERM, and the readiness of a restarted tablet.

use stela_test_support::slots::{self, Demand};

use crate::process::{Server, address, run, spawn};
use crate::settings::cluster::{Cluster, rows, wait_until};
use crate::settings::http::{Request, metric};

fn probe(endpoint: &str, path: &str) -> (u16, String) {
    let (status, text) = Request::send(endpoint, "GET", path, "").json();
    (status, text.as_str().unwrap().to_owned())
}

fn is_fully_replicated(cluster: &Cluster) -> bool {
    rows(&cluster.command("showtable t")).iter().all(|replica| replica["is_alive"] == true)
}

fn cluster_with_table() -> Cluster {
    let cluster = Cluster::start(3);
    cluster.command("create t 0 6 3");
    cluster.command("put t key 1 value");
    cluster
}

#[test]
fn a_tablet_hands_over_its_leaders_before_it_stops() {
    slots::reserve(Demand::TimedCluster);
    let mut cluster = cluster_with_table();
    assert!(cluster.led_by(0, "t") > 0);
    // A handover needs the followers, so this one cannot finish while they are paused.
    cluster.tablets[1..].iter().for_each(Server::pause);
    cluster.tablets[0].terminate();
    let endpoint = cluster.tablet_endpoint(0);
    wait_until("the tablet reports that it is stopping", || {
        probe(&endpoint, "/readyz") == (503, "this tablet is stopping\n".into())
    });
    cluster.tablets[1..].iter().for_each(Server::resume);
    let (status, log) = cluster.tablets.remove(0).wait();
    // At startup, the tablet may have waited for the nameserver.
    let is_timeout = |line: &str| line.contains("timed out") && !line.contains("first_contact");
    assert!(status == 0 && !log.lines().any(is_timeout), "{status}: {log}");
    assert_eq!(cluster.led_by(1, "t") + cluster.led_by(2, "t"), 6);
    assert_eq!(cluster.scan("t", "key"), ["value"]);
}

#[test]
fn a_restarted_tablet_is_ready_once_it_is_reachable_and_in_sync() {
    let mut cluster = cluster_with_table();
    assert_eq!(cluster.tablets.remove(2).stop().0, 0);
    // The tablet registers, but its endpoint does not lead to it, as with a stale DNS record.
    let elsewhere = format!("{}:9527", address());
    let unreachable = cluster.start_tablet(2, &[&format!("--listen={elsewhere}")]);
    wait_until("the tablet reports the cause", || {
        let (status, reason) = probe(&elsewhere, "/readyz");
        assert_eq!(status, 503);
        reason.starts_with("6 of this tablet's replicas") && reason.contains("--endpoint")
    });
    assert_eq!(probe(&elsewhere, "/readyz?exclude=in-sync").0, 200);
    drop(unreachable);

    let _tablet = cluster.start_tablet(2, &[]);
    wait_until("the tablet is ready", || probe(&cluster.tablet_endpoint(2), "/readyz").0 == 200);
    assert!(is_fully_replicated(&cluster));
}

#[test]
fn the_first_tablet_of_a_cold_start_becomes_ready_alone() {
    let mut cluster = cluster_with_table();
    cluster.tablets.clear();
    let _tablet = cluster.start_tablet(0, &[]);
    wait_until("the tablet is ready", || probe(&cluster.tablet_endpoint(0), "/readyz").0 == 200);
}

#[test]
fn all_tablets_become_ready_after_a_cold_start_with_idle_partitions() {
    let mut cluster = cluster_with_table();
    cluster.tablets.iter().for_each(Server::pause);
    cluster.tablets.clear();
    let _tablets = [0, 1, 2].map(|number| cluster.start_tablet(number, &[]));
    for number in 0..3 {
        wait_until("the tablet is ready", || {
            probe(&cluster.tablet_endpoint(number), "/readyz").0 == 200
        });
    }
}

#[test]
fn the_leading_nameserver_hands_over_before_it_stops() {
    slots::reserve(Demand::TimedCluster);
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let endpoints = [6527, 6528, 6529].map(|port| format!("{ip}:{port}"));
    let list = format!("--nameservers={}", endpoints.join(","));
    let start = |endpoint: &String| {
        let dir = format!("--db_root_path={}/{endpoint}", root.path().display());
        spawn(&[
            "nameserver",
            &format!("--endpoint={endpoint}"),
            &list,
            &dir,
            "--bootstrap",
            "--log=info",
            // Long timeouts keep a busy machine from causing an election during the test.
            "--nameserver_round_trip_ms=200",
        ])
    };

    let mut servers: Vec<Server> = endpoints.iter().map(start).collect();
    servers.iter_mut().for_each(|server| server.wait_for_line("nameserver ready"));

    // A transfer succeeds only once another member votes and has caught up.
    wait_until("leadership can be transferred", || {
        run(&["cluster", "transfer-leader", &list]).status == 0
    });

    let mut leader = None;
    wait_until("one nameserver leads", || {
        let leads = |endpoint: &String| metric(endpoint, "stela_raft_is_leader") == Some(1.0);
        leader = endpoints.iter().position(leads);
        endpoints.iter().filter(|endpoint| leads(endpoint)).count() == 1 && leader.is_some()
    });

    let (status, log) = servers.remove(leader.unwrap()).stop();
    assert!(status == 0 && log.contains("transferred leadership"), "{status}: {log}");
}
