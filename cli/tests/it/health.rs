//! The doctor, the console and the health metric show the same state of real processes.

use crate::settings::cluster::{Cluster, rows, wait_until};

/// Waits until the metric, the console and the doctor all report this state.
fn await_state(cluster: &Cluster, state: &str, gauge: f64) {
    wait_until(&format!("the state is {state} everywhere"), || {
        let data = cluster.http("GET", "/console/data", "");
        data["verdict"]["level"] == state
            && data["verdict"]["unknown"] == false
            && cluster.nameserver_metric("stela_cluster_health") == Some(gauge)
            && rows(&cluster.try_stela(&["doctor"]))[0]["state"] == state
    });
}

#[test]
fn the_state_is_bad_only_while_puts_are_rejected() {
    let cluster = Cluster::start(1);
    cluster.http("POST", "/tables", r#"{"name":"t"}"#);
    cluster.http("POST", "/tables/t/rows", r#"{"key":"k","value":"v"}"#);
    cluster.stela(&["quota", "set", "--default-database", "--max-bytes=1"]);
    await_state(&cluster, "bad", 2.0);

    // The single nameserver and the missing backup remain, but they are only advice.
    cluster.stela(&["quota", "set", "--default-database", "--max-bytes=unlimited"]);
    await_state(&cluster, "good", 0.0);
    assert!(cluster.nameserver_metric("stela_cluster_advice") >= Some(1.0));
    assert_eq!(cluster.try_stela(&["doctor"]).status, 1);
    cluster.stela(&["doctor", "--wait=30"]);
}
