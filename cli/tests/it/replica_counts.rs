//! Tests changes of the replica count through each interface, and the checks before a stop or a removal.

use serde_json::Value;

use crate::settings::cluster::{Cluster, rows, wait_until};

fn await_replicas(cluster: &Cluster, table: &str, count: usize) {
    wait_until(&format!("{table} has {count} replicas"), || {
        let shown = rows(&cluster.stela(&["table", "show", table]));
        let value =
            |name: &str| shown.iter().find(|row| row["option"] == name).map(|row| &row["value"]);
        value("replicas") == Some(&Value::from(count)) && value("replica_change").is_none()
    });
}

#[test]
fn every_interface_changes_the_count() {
    let cluster = Cluster::start(3);
    cluster.command("create t 0 1 1");
    cluster.command("put t key 1 value");

    cluster.stela(&["table", "set", "t", "replicas=3", "--wait"]);
    assert_eq!(cluster.replicas("t").len(), 3);

    cluster.command("settable t replicas=2");
    await_replicas(&cluster, "t", 2);

    cluster.http("PATCH", "/tables/t", r#"{"replicas": 3, "min_insync": "majority"}"#);
    await_replicas(&cluster, "t", 3);
    assert_eq!(cluster.http("GET", "/tables/t", "")["table"]["min_insync"], 2);

    cluster.stela(&["sql-client", "--cmd=ALTER TABLE t SET OPTIONS(REPLICANUM=1);"]);
    await_replicas(&cluster, "t", 1);
    assert_eq!((cluster.replicas("t").len(), cluster.scan("t", "key").len()), (1, 1));

    let refused = cluster.try_stela(&["table", "set", "t", "replicas=4"]);
    assert!(refused.err.contains("the cluster has 3 tablets: add tablets first"), "{refused:?}");
}

#[test]
fn only_a_table_without_a_count_grows_as_tablets_join() {
    let mut cluster = Cluster::start(1);
    cluster.stela(&["table", "create", "implicit", "--partitions=1"]);
    cluster.stela(&["table", "create", "explicit", "--partitions=1", "--replicas=1"]);
    cluster.command("createdb db");
    cluster.stela(&["defaults", "set", "db", "min_insync=2"]);
    cluster.stela(&["table", "create", "db/inherited", "--partitions=1"]);

    cluster.add_tablet();
    cluster.add_tablet();
    await_replicas(&cluster, "implicit", 3);
    await_replicas(&cluster, "db/inherited", 3);
    assert_eq!(cluster.http("GET", "/dbs/db/tables/inherited", "")["table"]["min_insync"], 2);
    assert_eq!(cluster.replicas("explicit").len(), 1);
    assert_eq!(cluster.finding("few-replicas"), None);
}

#[test]
fn a_standby_follows_the_count_unless_it_has_its_own() {
    let mut east = Cluster::start(1);
    east.command("createdb db");
    east.command_in_db("create t 0 1 1");
    east.command_in_db("put t key 1 value");
    let mut west = east.start_standby();
    wait_until("the standby has the table", || {
        west.try_stela(&["table", "show", "db/t"]).status == 0
    });
    for cluster in [&mut east, &mut west] {
        cluster.add_tablet();
        cluster.add_tablet();
    }

    east.stela(&["table", "set", "db/t", "replicas=3", "min_insync=majority"]);
    await_replicas(&west, "db/t", 3);

    west.stela(&["table", "set", "db/t", "replicas=1", "--wait"]);
    east.stela(&["table", "set", "db/t", "ttl_rows=5"]);
    wait_until("the standby has the TTL", || {
        west.stela(&["table", "show", "db/t"]).out.contains("ttl_rows=5")
    });
    await_replicas(&west, "db/t", 1);

    east.stela(&["table", "set", "db/t", "replicas=2", "min_insync=2", "--wait"]);
    await_replicas(&west, "db/t", 2);
    west.stela(&["table", "set", "db/t", "replicas=1", "--wait"]);
    assert!(west.command_in_db("get t key 0").out.contains("value"));
}

#[test]
fn planned_commands_refuse_to_stop_writes_until_they_are_forced() {
    let mut cluster = Cluster::start(3);
    cluster.confset("leaders_together", true);
    cluster.command("create t 0 1 3 min_insync=2");
    let follower = cluster.tablet_endpoint(1);
    cluster.stela(&["ops", "ok-to-stop", &follower, "--wait"]);

    cluster.tablets[2].kill();
    cluster.wait_for_online_tablets(2);
    cluster.stela(&["ops", "ok-to-stop", &cluster.tablet_endpoint(2)]);
    cluster.confset("auto_failover", false);

    let removal = format!("delreplica t 0 {follower}");
    for refused in [
        cluster.try_stela(&["ops", "ok-to-stop", &follower]),
        cluster.try_stela(&["ops", "pre-upgrade", "--endpoints", &follower]),
        cluster.run_command(&removal, &["--strict_exit"]),
        cluster.run_command(&format!("offlineendpoint {follower}"), &["--strict_exit"]),
    ] {
        let text = format!("{}{}", refused.out, refused.err);
        assert!(refused.status != 0 && text.contains("would reject writes"), "{refused:?}");
    }

    cluster.command(&format!("{removal} force"));
    wait_until("the replica is removed", || cluster.replicas("t").len() == 2);
}

#[test]
fn a_majority_that_falls_to_one_is_shown() {
    let cluster = Cluster::start(3);
    cluster.confset("leaders_together", true);
    cluster.command("create t 0 1 3 min_insync=majority");
    let follower = cluster.tablet_endpoint(1);
    cluster.stela(&["ops", "ok-to-stop", &follower, "--wait"]);

    let deleted = cluster.command(&format!("delreplica t 0 {follower}"));
    assert!(deleted.err.contains("falls to 1 in 1 partition"), "{deleted:?}");
    wait_until("table show has the lower minimum", || {
        let shown = rows(&cluster.stela(&["table", "show", "t"]));
        shown.iter().any(|row| row["option"] == "min_insync" && row["value"] == 1)
    });
}

#[test]
fn ok_to_stop_rejects_an_unknown_server_and_the_only_nameserver() {
    let cluster = Cluster::start(1);
    let nameserver = cluster.nameserver_endpoint();
    let unknown = cluster.try_stela(&["ops", "ok-to-stop", "nowhere:1"]);
    assert!(unknown.err.contains("no server is known at nowhere:1"), "{unknown:?}");

    let refused = cluster.try_stela(&["ops", "ok-to-stop", &nameserver]);
    assert!(refused.status == 1 && refused.out.contains("lose their quorum"), "{refused:?}");
    cluster.stela(&["ops", "ok-to-stop", &nameserver, "--allow-single-replica"]);
}

#[test]
fn a_tablet_must_not_stop_together_with_the_only_nameserver() {
    let cluster = Cluster::start(3);
    cluster.command("create t 0 1 3");
    let [nameserver, tablet] = [cluster.nameserver_endpoint(), cluster.tablet_endpoint(0)];
    cluster.stela(&["ops", "ok-to-stop", &tablet, "--wait"]);

    let refused =
        cluster.try_stela(&["ops", "ok-to-stop", &nameserver, &tablet, "--allow-single-replica"]);
    assert!(refused.status == 1 && refused.out.contains("nothing fails over"), "{refused:?}");
}

#[test]
fn the_doctor_names_a_table_that_is_weaker_than_the_default() {
    let cluster = Cluster::start(3);
    cluster.command("create t 0 1 3");
    cluster.confset("default_min_insync", "majority");
    let finding = cluster.finding("weak-min-insync").unwrap();
    assert!(finding["commands"].as_str().unwrap().contains("table set t min_insync=majority"));

    cluster.stela(&["table", "set", "t", "min_insync=majority"]);
    assert_eq!(cluster.finding("weak-min-insync"), None);
}

#[test]
fn a_dropped_table_is_not_under_replicated() {
    let mut cluster = Cluster::start(2);
    cluster.confset("leaders_together", true);
    cluster.command("create t 0 1 2");
    cluster.tablets[1].kill();
    let count = || cluster.tablet_metric(0, "stela_tablet_under_replicated");
    wait_until("the partition is under-replicated", || count() == 1.0);

    cluster.stela(&["table", "drop", "t", "--yes"]);
    wait_until("the partition no longer counts", || count() == 0.0);
}

#[test]
fn a_dropped_table_has_no_leaders() {
    let cluster = Cluster::start(1);
    let leaders = || cluster.tablet_metric(0, r#"stela_tablet_replicas{state="leading"}"#);
    cluster.command("create t 0 2 1");
    wait_until("the tablet leads both partitions", || leaders() == 2.0);

    cluster.stela(&["table", "drop", "t", "--yes"]);
    wait_until("the tablet leads nothing", || leaders() == 0.0);
}
