//! `stela cluster timeline` and `GET /console/timeline`, on real processes.

use serde_json::Value;

use crate::settings::cluster::{Cluster, rows, wait_until};

fn events(cluster: &Cluster, flags: &[&str]) -> Vec<Value> {
    rows(&cluster.stela(&[&["cluster", "timeline"], flags].concat()))
}

fn await_event(cluster: &Cluster, flags: &[&str], field: &str, expected: &str) {
    wait_until(expected, || {
        events(cluster, flags).iter().any(|event| event[field].as_str().unwrap().contains(expected))
    });
}

#[test]
fn a_failover_is_listed_with_its_reasons() {
    let mut cluster = Cluster::start(2);
    cluster.command("createdb db");
    cluster.command_in_db("create t 0 4 2");
    cluster.confset("auto_balance", false);
    let server = format!("--server={}", cluster.tablet_endpoint(0));

    cluster.tablets[0].kill();
    await_event(&cluster, &["--kind=server", &server], "reason", "its process has exited");
    await_event(
        &cluster,
        &["--kind=election", "--table=db.t"],
        "reason",
        "the leader's tablet went offline",
    );
    cluster.tablets[0] = cluster.start_tablet(0, &[]);
    await_event(&cluster, &[&server, "--since=1h"], "reason", "crashed or was killed");
    await_event(&cluster, &["--kind=in-sync", "--table=db/t"], "reason", "it caught up");

    for filter in ["--table=db/other", "--server=other:1", "--until=1h", "--kind=switchover"] {
        assert!(events(&cluster, &[filter]).is_empty(), "{filter}");
    }
    let (host, _port) = server.rsplit_once(':').unwrap();
    for filter in [host, "--since=900s", "--since=2020-01-01"] {
        assert!(!events(&cluster, &[filter]).is_empty(), "{filter}");
    }
    let newest = events(&cluster, &["--kind=setting", "--limit=1"]);
    assert_eq!(newest.len(), 1);
    assert_eq!(newest[0]["text"], "auto_balance set to false");

    let page =
        cluster.http("GET", &format!("/console/timeline?limit=1&before={}", newest[0]["id"]), "");
    assert_eq!(page["events"][0]["text"], "table created");
    assert_eq!(page["more"], true);

    assert_eq!(cluster.try_http("GET", "/console/timeline?limit=many", "").0, 400);
    for flag in ["--kind=weather", "--since=soon", "--limit=0"] {
        assert_ne!(cluster.try_stela(&["cluster", "timeline", flag]).status, 0, "{flag}");
    }
}

#[test]
fn each_cluster_records_its_own_side_of_a_switchover() {
    let primary = Cluster::start(1);
    primary.command("createdb db");
    let standby = primary.start_standby();
    primary.stela(&["replication", "switchover", "west"]);

    await_event(&primary, &["--kind=switchover"], "text", "became a standby of west");
    await_event(&standby, &["--kind=switchover"], "text", "became the primary");
    assert!(events(&standby, &["--kind=table"]).is_empty());
}
