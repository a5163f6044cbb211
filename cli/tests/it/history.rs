//! The log that a copied replica inherits, and the report of a backup that cannot continue the log.

use std::time::Duration;

use serde_json::{Value, json};
use stela_client::{Client, WatchToken};
use stela_common::clock::wall_ms;
use stela_common::fs;
use tokio::runtime::Runtime;

use crate::process::run;
use crate::settings::cluster::{Cluster, rows, wait_until};

const ROWS_PER_PUT: u64 = 50;

fn put(cluster: &Cluster, time: u64) {
    let row = |n| json!({"key": format!("k{n}"), "time": time, "value": "v"});
    let batch: Value = (0..ROWS_PER_PUT).map(row).collect();
    cluster.http("POST", "/tables/t/rows", &batch.to_string());
}

/// Returns a time that is clearly after the previous put and before the next one.
fn pass_point_in_time() -> u64 {
    let time = wall_ms() + 500;
    wait_until("the time has passed", || wall_ms() > time + 500);
    time
}

fn location(cluster: &Cluster) -> String {
    let dir = cluster.root().join("backups");
    fs::create_dir_all(&fs::Disk::real(), &dir).unwrap();
    dir.display().to_string()
}

#[test]
fn a_moved_child_keeps_its_log_for_backups_across_flushes_and_restarts() {
    let mut cluster = Cluster::start(1);
    let location = location(&cluster);
    let back_up = ["backup", "create", "--log", "--to", &location];
    cluster.command("create t 0 1 1");
    put(&cluster, 1);
    cluster.stela(&back_up);

    // A child's log starts at its split point, so a new replica of it always needs a snapshot.
    wait_until("the split", || {
        cluster.try_stela(&["table", "split", "t", "--partitions=2", "--wait"]).status == 0
    });
    put(&cluster, 2);
    let time = pass_point_in_time().to_string();
    put(&cluster, 3);
    cluster.stela(&["table", "merge", "t"]);

    cluster.add_tablet();
    cluster.stela(&["ops", "scalein", "--endpoints", &cluster.tablet_endpoint(0), "--wait"]);
    for flushes in [false, true] {
        if flushes {
            put(&cluster, 4);
            cluster.stela(&["table", "merge", "t"]);
        }
        cluster.tablets[1].kill();
        cluster.tablets[1] = cluster.start_tablet(1, &[]);
        wait_until("the tablet leads", || cluster.led_by(1, "t") == 2);
    }

    assert_eq!(rows(&cluster.stela(&back_up))[0]["status"], "complete");
    cluster.stela(&["restore", "--from", &location, "--table=t", "--as=before", "--at", &time]);
    let count = cluster.http("GET", "/tables/before/rows?count=true", "");
    assert_eq!(count["rows"][0]["count"], 2 * ROWS_PER_PUT);
}

#[test]
fn tokens_from_before_the_standby_and_from_the_former_primary_are_valid_after_a_switchover() {
    #[derive(serde::Deserialize)]
    struct Seen {
        time: u64,
    }
    async fn next(cluster: &Cluster, token: WatchToken) -> (u64, WatchToken) {
        let client = Client::connect(cluster.nameserver_endpoint()).await.unwrap();
        let table = client.table("db", "t").await.unwrap();
        let mut watch = table.watch::<Seen>().after(token).await.unwrap();
        let new = watch.next().await.unwrap().unwrap();
        (new.row.time, (*new.token).clone())
    }

    // The standby does not get the first table, so it has another ID for the second.
    let east = Cluster::start(1);
    east.command("create local 0 1 1");
    east.command("createdb db");
    east.command_in_db("create t 0 1 1");
    let runtime = Runtime::new().unwrap();
    let first_token = runtime.block_on(async {
        let client = Client::connect(east.nameserver_endpoint()).await.unwrap();
        let table = client.table("db", "t").await.unwrap();
        table.watch::<Seen>().await.unwrap().token().clone()
    });
    east.command_in_db("put t k 1 v");
    east.stela(&["table", "merge", "db.t"]);

    let west = east.start_standby();
    east.stela(&["replication", "switchover", "west"]);

    // A poll passes the markers of both clusters before it waits for a row.
    runtime.block_on(async {
        let client = Client::connect(west.nameserver_endpoint()).await.unwrap();
        let table = client.table("db", "t").await.unwrap();
        let watch = table.watch::<Seen>().key("idle").after(first_token.clone());
        let mut watch = watch.await.unwrap();
        let outcome = tokio::time::timeout(Duration::from_secs(1), watch.next()).await;
        assert!(outcome.is_err(), "the watch of a key without rows has ended");
    });

    west.command_in_db("put t k 2 v");
    west.command_in_db("put t k 3 v");

    runtime.block_on(async {
        let mut token = first_token;
        for (cluster, expected) in [(&west, 1), (&east, 2), (&west, 3)] {
            let time;
            (time, token) = next(cluster, token).await;
            assert_eq!(time, expected);
        }
    });
}

#[test]
fn a_gap_fails_the_backup_and_is_reported_until_the_next_one() {
    let cluster = Cluster::start(1);
    let location = location(&cluster);
    let back_up = ["backup", "create", "--log", "--to", &location];
    cluster.command("create t 0 1 1");
    put(&cluster, 1);
    cluster.stela(&["table", "merge", "t"]);
    cluster.stela(&back_up);

    // The log of a restored table starts at its snapshot. That is no gap, because no earlier backup has the table.
    cluster.stela(&["restore", "--from", &location, "--table=t", "--as=r"]);
    let name = rows(&cluster.stela(&back_up))[0]["backup"].as_str().unwrap().to_owned();
    assert_eq!(cluster.nameserver_metric("stela_backup_gap_seconds"), Some(0.0));

    // Once the copy of that snapshot is lost, nothing has the table's rows up to now.
    for path in fs::read_dir(format!("{location}/{name}")).unwrap() {
        if path.to_string_lossy().ends_with(".snapshot.zst") {
            fs::remove_file(&path).unwrap();
        }
    }
    pass_point_in_time();
    let outcome = cluster.try_stela(&back_up);
    assert!(outcome.status == 1 && outcome.err.contains("r cannot be restored"), "{outcome:?}");
    assert!(cluster.nameserver_metric("stela_backup_gap_seconds").unwrap() > 0.0);
    assert!(cluster.finding("backup-gap").is_some());

    let listed = rows(&run(&["backup", "list", "--from", &location, "--output=json"]));
    assert!(listed.iter().any(|backup| backup["status"].to_string().contains("gap")), "{listed:?}");
    cluster.stela(&back_up);
    assert!(cluster.finding("backup-gap").is_none());
}

#[test]
fn the_backups_of_a_standby_continue_after_its_promotion() {
    let mut east = Cluster::start(1);
    east.command("createdb db");
    east.command_in_db("create t 0 1 1");
    east.command_in_db("put t k 1 v");
    let west = east.start_standby();
    let location = location(&west);
    let back_up = ["backup", "create", "--log", "--to", &location];
    west.stela(&back_up);

    east.tablets[0].kill();
    east.nameserver.kill();
    wait_until("the failover", || {
        west.try_stela(&["replication", "failover", "--yes"]).status == 0
    });
    west.command_in_db("put t k 2 v");
    assert_eq!(rows(&west.stela(&back_up))[0]["status"], "complete");
}
