//! `stela table split`, and the other commands on a split table.

use serde_json::{Value, json};
use stela_common::fs;
use stela_types::route::partition_of;

use crate::process::run;
use crate::settings::cluster::{Cluster, rows, tables, wait_until};

const KEYS: usize = 64;

/// Asserts that both a split and its dry run fail with this text.
#[track_caller]
fn assert_rejected(cluster: &Cluster, table: &str, partitions: &str, text: &str) {
    for mode in ["--dry-run", "--wait"] {
        let outcome =
            cluster.try_stela(&["table", "split", table, "--partitions", partitions, mode]);
        assert!(
            outcome.status == 1 && outcome.err.contains(text),
            "{partitions} {mode}: {outcome:?}"
        );
    }
}

/// Waits until the nameserver finds the table `t` healthy enough to split.
fn wait_until_splittable(cluster: &Cluster, partitions: &str) {
    let dry_run = ["table", "split", "t", "--partitions", partitions, "--dry-run"];
    wait_until("the table can split", || cluster.try_stela(&dry_run).status == 0);
}

/// Runs a command of the first tablet's shell, and returns its output.
fn tablet_command(cluster: &Cluster, command: &str) -> String {
    let endpoint = format!("--endpoint={}", cluster.tablet_endpoint(0));
    run(&["--role=client", &endpoint, "--interactive=false", &format!("--cmd={command}")]).out
}

#[test]
fn the_commands_find_every_row_once_after_a_split() {
    let cluster = Cluster::start(1);
    cluster.command("create t 0 1 1 a:string:index b:string:index");
    let row = |n| json!({"a": format!("a{n}"), "b": format!("b{n}")});
    let batch: Value = (0..KEYS).map(row).collect();
    cluster.http("POST", "/tables/t/rows", &batch.to_string());
    wait_until_splittable(&cluster, "4");

    let preview = cluster.stela(&["table", "split", "t", "--partitions=4", "--dry-run"]);
    let [tablets, totals] = tables::<2>(&preview);
    assert_eq!(tablets[0]["endpoint"], cluster.tablet_endpoint(0));
    assert_eq!(totals[0]["partitions"], 1);
    assert_eq!(totals[0]["target_partitions"], 4);
    assert!(rows(&cluster.stela(&["ops", "list"])).is_empty());

    let split = cluster.stela(&["table", "split", "t", "--partitions=4", "--wait"]);
    assert!(split.out.contains("t has 4 of 4 partitions"), "{split:?}");
    assert_eq!(cluster.led_by(0, "t"), 4);
    assert_eq!(rows(&cluster.command("preview t")).len(), KEYS);
    cluster.stela(&["table", "check-indexes", "t"]);

    let replicas = rows(&cluster.command("showtable t"));
    let tid = &replicas[0]["tid"];
    let mut keys = (0..KEYS).map(|n| format!("a{n}"));
    let moved_key = keys.find(|key| partition_of(key.as_bytes(), 4).0 == 1).unwrap();
    for (command, pid, expected) in [
        ("count", 0, "count: 0"),
        ("count", 1, "count: 1"),
        ("delete", 1, "Delete ok"),
        ("count", 1, "count: 0"),
    ] {
        let output = tablet_command(&cluster, &format!("{command} {tid} {pid} {moved_key}"));
        assert!(output.contains(expected), "{command} in {pid}: {output}");
    }
}

#[test]
fn an_impossible_split_is_rejected_before_anything_changes() {
    let cluster = Cluster::start(1);
    cluster.command("create t 0 2 1");
    wait_until_splittable(&cluster, "4");

    for partitions in ["0", "1", "3", "6"] {
        assert_rejected(&cluster, "t", partitions, "power of two");
    }
    assert_rejected(&cluster, "t", "131072", "65536");
    assert_rejected(&cluster, "t", "32768", "indexes");
    assert_rejected(&cluster, "none", "4", "none");

    let implausible = cluster.try_stela(&["table", "split", "t", "--partitions=1024"]);
    let has_all = ["would have only", "undrop", "--yes"].map(|text| implausible.err.contains(text));
    assert!(implausible.status == 1 && has_all == [true; 3], "{implausible:?}");

    cluster.command("create replacing 0 1 1 a:string:index b:string:index replace=time");
    assert_rejected(&cluster, "replacing", "2", "replace=time");

    cluster.command("create openmldb_import 0 1 1");
    assert_rejected(&cluster, "t", "4", "OpenMLDB");

    assert!(rows(&cluster.stela(&["ops", "list"])).is_empty());
    assert_eq!(cluster.replicas("t").len(), 2);
}

#[test]
fn a_split_that_may_exceed_the_storage_quota_is_rejected() {
    let cluster = Cluster::start(1);
    cluster.command("createdb db");
    cluster.command_in_db("create t 0 1 1 a:string:index b:string:index");
    let row = |n| json!({"a": format!("{n:0500}"), "b": format!("b{n}")});
    let batch: Value = (0..KEYS).map(row).collect();
    cluster.http("POST", "/dbs/db/tables/t/rows", &batch.to_string());
    let dry_run = || cluster.try_stela(&["table", "split", "db.t", "--partitions=2", "--dry-run"]);

    cluster.stela(&["quota", "set", "db", "--max-bytes=100KB"]);
    wait_until("the split is rejected", || dry_run().err.contains("storage quota"));
    cluster.stela(&["quota", "set", "db", "--max-bytes=200KB"]);
    wait_until("the split is accepted", || dry_run().status == 0);
}

#[test]
fn a_table_that_cannot_split_gets_no_split_size() {
    let cluster = Cluster::start(1);
    let columns = "0 1 1 a:string:index b:string:index replace=time";
    let try_command = |command: &str| {
        let outcome = cluster.try_stela(&["ns-client", &format!("--cmd={command}")]);
        format!("{}{}", outcome.out, outcome.err)
    };

    let created = try_command(&format!("create t {columns} split_size_mb=64"));
    assert!(created.contains("cannot have split_size_mb"), "{created}");

    cluster.command(&format!("create t {columns}"));
    let changed = cluster.try_stela(&["table", "set", "t", "split_size_mb=64"]);
    assert!(changed.status == 1 && changed.err.contains("single partition"), "{changed:?}");

    cluster.command("create u 0 1 1 a:string:index b:string replace=time split_size_mb=64");
    let indexed = try_command("addindex u b");
    assert!(indexed.contains("set split_size_mb=0"), "{indexed}");
}

#[test]
fn a_tablet_that_cannot_create_the_new_replica_is_named() {
    let cluster = Cluster::start(1);
    cluster.command("create t 0 1 1");
    cluster.http("POST", "/tables/t/rows", r#"{"key": "k", "value": "v"}"#);
    wait_until_splittable(&cluster, "2");

    // A file takes the place of the child's directory.
    let snapshots = cluster.root().join("tablet0/snapshots");
    let obstacle = snapshots.join("1_1");
    fs::create_dir_all(&fs::Disk::real(), &snapshots).unwrap();
    fs::write(&obstacle, "").unwrap();
    cluster.stela(&["table", "split", "t", "--partitions=2"]);

    wait_until("the doctor reports it", || cluster.finding("split-stalled").is_some());
    let job = cluster.stela(&["ops", "show", "1"]);
    let reason = format!("partition 1 is being created on {}", cluster.tablet_endpoint(0));
    assert!(job.out.contains(&reason), "{job:?}");

    fs::remove_file(&obstacle).unwrap();
    cluster.stela(&["ops", "show", "1", "--wait"]);
}
