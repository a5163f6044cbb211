//! The effects of `--zone` and `--host_name`. All servers of a test have the same IP address.

use serde_json::Value;

use super::cluster::{Cluster, tables, wait_until};
use crate::process::{address, run, spawn};

const PARTITIONS: usize = 6;

/// Checks that a flag separates servers into failure domains. `domain` is the name of such a domain in JSON.
pub fn check_flag(flag: &str, domain: &str) {
    check_replica_placement(flag, domain);
    assert_eq!(quorum_survival(flag, domain, ["a", "b", "c"]), domain);
    assert_eq!(quorum_survival(flag, domain, ["a", "a", "b"]), "server");
}

/// In a single domain, three tablets share the replicas evenly. If one of them is alone in a second domain, it has a
/// replica of every partition.
fn check_replica_placement(flag: &str, domain: &str) {
    for (names, expected_replicas, expected_survival) in
        [(["a", "a", "a"], PARTITIONS * 2 / 3, "server"), (["a", "a", "b"], PARTITIONS, domain)]
    {
        let mut cluster = Cluster::start(0);
        cluster.add_tablets_in(flag, &names);
        cluster.command(&format!("create t 0 {PARTITIONS} 2"));
        let (replicas, last) = (cluster.replicas("t"), cluster.tablet_endpoint(2));
        let on_last = replicas.iter().filter(|(endpoint, _)| *endpoint == last).count();
        assert_eq!(on_last, expected_replicas, "--{flag}={names:?}: {replicas:?}");
        wait_until(
            &format!("the doctor states that the table survives: {expected_survival}"),
            || {
                cluster
                    .finding("table-survival")
                    .is_some_and(|row| row["survives"] == expected_survival)
            },
        );
    }
}

/// Starts three nameservers with these values of the flag, and returns what their quorum survives.
fn quorum_survival(flag: &str, domain: &str, names: [&str; 3]) -> Value {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let endpoints = [6527, 6528, 6529].map(|port| format!("{ip}:{port}"));
    let nameservers = format!("--nameservers={}", endpoints.join(","));
    let mut servers = [0, 1, 2].map(|number| {
        spawn(&[
            "nameserver",
            "--bootstrap",
            &nameservers,
            &format!("--endpoint={}", endpoints[number]),
            &format!("--db_root_path={}/{number}", root.path().display()),
            &format!("--{flag}={}", names[number]),
        ])
    });
    servers.iter_mut().for_each(|server| server.wait_for_line("nameserver ready"));
    let mut survival = Value::Null;
    wait_until("the leader knows the locality of three responsive voters", || {
        let outcome = run(&["cluster", "placement", &nameservers, "--output=json"]);
        if outcome.status != 0 {
            return false;
        }
        let [rows, ..] = tables::<4>(&outcome);
        survival = rows[0]["quorum_survives"].clone();
        endpoints.iter().zip(names).all(|(endpoint, name)| {
            let is_ready = |row: &Value| row["voter"] == true && row["responsive"] == true;
            rows.iter()
                .any(|row| row["endpoint"] == *endpoint && row[domain] == name && is_ready(row))
        })
    });
    survival
}
