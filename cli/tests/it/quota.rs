//! `stela quota`, and how bulk writers behave under a quota.

use serde_json::json;
use stela_common::fs;

use crate::process::{Outcome, run};
use crate::settings::cluster::{Cluster, rows, wait_until};

/// Imports this many rows of 1,000 bytes into the table `t`.
fn import(cluster: &Cluster, count: usize) -> Outcome {
    let (file, value) = (cluster.root().join("rows.csv"), "x".repeat(1_000));
    let lines: String = (0..count).map(|n| format!("k{n},1700000000000,{value}\n")).collect();
    fs::write(&file, format!("key,time,value\n{lines}")).unwrap();
    let nameservers = format!("--nameservers={}", cluster.nameserver_endpoint());
    run(&["import", &nameservers, "--table=t", "--batch=20", file.to_str().unwrap()])
}

#[test]
fn limits_are_set_shown_and_removed_separately() {
    let cluster = Cluster::start(0);
    cluster.command("createdb shop");
    let set = |flags: &[&str]| {
        let row = rows(&cluster.stela(&[&["quota", "set", "shop"], flags].concat())).remove(0);
        json!([row["max_bytes"], row["write_rate"]])
    };
    assert_eq!(set(&["--max-bytes=10GiB"]), json!([10_u64 << 30, null]));
    assert_eq!(set(&["--write-rate=5MB/s"]), json!([10_u64 << 30, 5_000_000]));
    assert_eq!(set(&["--max-bytes=unlimited"]), json!([null, 5_000_000]));
    assert_eq!(rows(&cluster.stela(&["quota", "show"]))[0]["db"], "shop");
    assert_eq!(set(&["--write-rate=0"]), json!([null, null]));
    assert!(rows(&cluster.stela(&["quota", "show"])).is_empty());

    for (args, status, text) in [
        (&["none", "--max-bytes=1"][..], 1, "cannot set the quota of database 'none'"),
        (&["shop", "--max-bytes=lots"], 2, "such as 1000, 500MB or 10GiB"),
        (&["shop"], 2, "--max-bytes"),
        (&["--max-bytes=1"], 2, "<DB>"),
    ] {
        let outcome = cluster.try_stela(&[&["quota", "set"], args].concat());
        assert!(outcome.status == status && outcome.err.contains(text), "{args:?}: {outcome:?}");
    }
}

#[test]
fn import_completes_under_a_rate_quota_and_stops_at_a_storage_quota() {
    let cluster = Cluster::start(1);
    cluster.stela(&["quota", "set", "--default-database", "--write-rate=100KB"]);
    cluster.command("create t 0 4 1");
    let outcome = import(&cluster, 400);
    assert!(outcome.status == 0 && outcome.out.starts_with("400 rows stored"), "{outcome:?}");

    cluster.stela(&["quota", "set", "--default-database", "--max-bytes=1KB", "--write-rate=0"]);
    wait_until("the doctor reports the quota", || cluster.finding("quota-full").is_some());
    wait_until("the tablet enforces the quota", || import(&cluster, 1).status != 0);
    let outcome = import(&cluster, 40);
    let cause = "not stored: the default database has reached its storage quota of 1000 bytes";
    assert!(outcome.status == 1 && outcome.err.contains(cause), "{outcome:?}");
}

#[test]
fn bench_stops_at_a_storage_quota() {
    let cluster = Cluster::start(1);
    cluster.stela(&["quota", "set", "--default-database", "--max-bytes=1KB"]);
    // A run that continued until its end would be killed by the timeout of the test.
    let flags = ["--replicas=1", "--partitions=1", "--callers=1", "--warmup=0", "--duration=3600"];
    let outcome = cluster.try_stela(&[&["bench"], &flags[..]].concat());
    assert!(
        outcome.status == 1 && outcome.err.contains("has reached its storage quota"),
        "{outcome:?}"
    );
}
