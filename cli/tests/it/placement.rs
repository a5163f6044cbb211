//! Dry runs of `scaleout` and `scalein`, and the doctor's statements, on real processes.

use serde_json::{Value, json};

use crate::process::run;
use crate::settings::cluster::{Cluster, rows, tables, wait_until};

/// Waits until the doctor states that all tables survive the loss of this failure domain.
fn wait_for_survival(cluster: &Cluster, domain: &str) {
    wait_until(&format!("the tables survive the loss of a {domain}"), || {
        cluster.finding("table-survival").is_some_and(|row| row["survives"] == domain)
    });
}

#[test]
fn a_dry_run_lists_the_moves_and_changes_nothing() {
    let mut cluster = Cluster::start(0);
    cluster.add_tablets_in("zone", &["a", "a"]);
    cluster.command("create t 0 2 2");
    wait_for_survival(&cluster, "server");
    cluster.confset("auto_balance", false);
    cluster.add_tablets_in("zone", &["b"]);
    let before = cluster.replicas("t");
    assert!(cluster.finding("misplaced-replicas").is_some());

    let [moves, changes, totals] = tables(&cluster.stela(&["ops", "scaleout", "--dry-run"]));
    let copies: Vec<&Value> = moves.iter().filter(|row| row["moves"] == "replica").collect();
    assert_eq!(totals[0]["replica_moves"], copies.len(), "{moves:?}");
    let to_zone_b = copies.iter().filter(|row| row["to"] == cluster.tablet_endpoint(2));
    assert_eq!(to_zone_b.count(), 2, "{moves:?}");
    assert_eq!(changes, [json!({"db": null, "name": "t", "before": "server", "after": "zone"})]);
    assert_eq!(cluster.replicas("t"), before);
    assert!(rows(&cluster.stela(&["ops", "list"])).is_empty());

    cluster.stela(&["ops", "scaleout", "--wait"]);
    wait_for_survival(&cluster, "zone");
    assert_eq!(cluster.finding("misplaced-replicas"), None);
}

#[test]
fn a_dry_run_of_scalein_fails_if_replicas_fit_nowhere() {
    let mut cluster = Cluster::start(0);
    cluster.add_tablets_in("zone", &["a", "b", "a"]);
    cluster.command("create t 0 3 2 min_insync_zones=2");
    let endpoints = format!("--endpoints={}", cluster.tablet_endpoint(1));
    let outcome = cluster.try_stela(&["ops", "scalein", "--dry-run", &endpoints]);
    assert!(outcome.status == 1 && outcome.err.contains("3 replicas: add a tablet"), "{outcome:?}");
    let [_, _, totals] = tables(&outcome);
    assert_eq!(totals[0]["blocked_replicas"], 3);
}

#[test]
fn a_dry_run_cannot_be_awaited() {
    let outcome = run(&["ops", "scaleout", "--dry-run", "--wait", "--nameservers=127.0.0.1:1"]);
    assert!(outcome.status == 2 && outcome.err.contains("cannot be used with"), "{outcome:?}");
}

#[test]
fn creating_a_large_table_waits_for_its_tablets() {
    const PROPAGATION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);
    let cluster = Cluster::start(1);

    cluster.tablets[0].pause();
    let created = cluster.run_command("create large 0 256 1", &["--zk_session_timeout=30000"]);
    cluster.tablets[0].resume();

    assert!(created.out.contains("Create table ok"), "{created:?}");
    assert!(created.elapsed >= PROPAGATION_TIMEOUT, "{created:?}");
}
