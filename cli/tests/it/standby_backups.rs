//! Tests that the backups of a standby state the time up to which they are complete.

use stela_common::clock::wall_ms;

use crate::settings::cluster::{Cluster, rows, wait_until};

fn primary() -> Cluster {
    let east = Cluster::start(1);
    east.command("createdb db");
    east.command_in_db("create t 0 1 1");
    east
}

#[test]
fn lagging_backup_covers_only_the_writes_that_it_has() {
    let mut east = primary();
    let mut west = east.start_standby();
    west.command("create local 0 1 1");
    west.command("put local k 1 own");
    let directory = tempfile::tempdir().unwrap();
    let location = directory.path().to_str().unwrap();
    let create = ["backup", "create", "--log", "--to", location];

    west.tablets[0].kill();
    let outage = wall_ms();
    east.command_in_db("put t k 1 late");
    east.tablets[0].kill();
    west.tablets[0] = west.start_tablet(0, &[]);
    let at = wall_ms();
    let restore = |table, name| {
        west.try_stela(&[
            "restore",
            "--from",
            location,
            "--table",
            table,
            "--as",
            name,
            &format!("--at={at}"),
        ])
    };

    // The schedule's backup is as old as its rows.
    west.stela(&["backup", "schedule", "--log", "--every=1h", "--to", location]);
    wait_until("the schedule has run", || {
        rows(&west.stela(&["backup", "schedule"]))[0]["newest_op"] == "kDone"
    });
    for metric in ["stela_backup_age_seconds", "stela_backup_newest_age_seconds"] {
        let lag_s = (wall_ms() - outage) / 1000;
        assert!(west.nameserver_metric(metric) >= Some(lag_s as f64), "{metric}");
    }

    let lagging = west.stela(&create);
    assert!(rows(&lagging)[0]["state_of"].as_u64().unwrap() <= outage, "{lagging:?}");
    let refused = restore("db/t", "/copy");
    assert!(refused.status == 1 && refused.err.contains("complete only until"), "{refused:?}");
    assert_eq!(restore("local", "own").status, 0);
    assert_eq!(west.scan("own", "k"), ["own"]);

    east.tablets[0] = east.start_tablet(0, &[]);
    wait_until("a backup covers the time", || {
        rows(&west.stela(&create))[0]["state_of"].as_u64() > Some(at)
    });
    assert_eq!(restore("db/t", "/copy").status, 0);
    assert_eq!(west.scan("copy", "k"), ["late"]);
}

#[test]
fn table_from_an_outage_is_reported_until_it_is_copied() {
    let mut east = primary();
    let mut west = east.start_standby();
    let directory = tempfile::tempdir().unwrap();
    let location = directory.path().to_str().unwrap();
    let create = ["backup", "create", "--log", "--to", location];

    // The standby learns of the table only after the time to which it is restored.
    west.nameserver.pause();
    west.tablets[0].kill();
    east.command_in_db("create young 0 1 1");
    east.command_in_db("put young k 1 v");
    east.tablets[0].kill();
    let at = wall_ms();
    west.nameserver.resume();
    west.tablets[0] = west.start_tablet(0, &[]);
    wait_until("the standby has the table", || {
        west.try_stela(&["table", "show", "db/young"]).status == 0
    });

    let partial = west.try_stela(&create);
    assert!(partial.status == 1 && partial.err.contains("no complete copy"), "{partial:?}");
    assert!(rows(&partial)[0]["state_of"].is_null(), "{partial:?}");
    assert_eq!(west.nameserver_metric("stela_backup_newest_age_seconds"), None);
    let restore = ["restore", "--from", location, "--table=db/young"];
    assert_eq!(west.try_stela(&[&restore[..], &["--as=/empty"]].concat()).status, 1);

    east.tablets[0] = east.start_tablet(0, &[]);
    wait_until("a backup covers the time", || {
        rows(&west.try_stela(&create))[0]["state_of"].as_u64() > Some(at)
    });
    west.stela(&[&restore[..], &["--as=/copy", &format!("--at={at}")]].concat());
    assert_eq!(west.scan("copy", "k"), ["v"]);
}
