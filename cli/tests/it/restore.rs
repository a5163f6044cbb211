//! A restore gives the rows that the operator has asked for, to those who may read them, or fails.

use stela_common::fs::{self, Disk};

use crate::process::run;
use crate::settings::cluster::{Cluster, rows};

fn empty_location(cluster: &Cluster) -> String {
    let location = cluster.root().join("backups");
    fs::create_dir_all(&Disk::real(), &location).unwrap();
    location.to_str().unwrap().to_owned()
}

#[test]
fn an_unreadable_newest_backup_is_never_passed_over() {
    let cluster = Cluster::start(1);
    let location = empty_location(&cluster);
    cluster.command("create t 0 1 1");
    cluster.command("put t k 1 v");
    cluster.stela(&["backup", "create", "--to", &location]);
    let listed = rows(&run(&["backup", "list", "--from", &location, "--output=json"]));
    let readable = listed[0]["backup"].as_str().unwrap();

    let newest = "29990101T000000Z-0000";
    fs::create_dir_all(&Disk::real(), format!("{location}/{newest}")).unwrap();
    fs::write(format!("{location}/{newest}/backup.json"), r#"{"format": 1, "na"#).unwrap();

    for outcome in [
        run(&["backup", "verify", "--from", &location]),
        cluster.try_stela(&["backup", "verify", "--restore", "--from", &location]),
        cluster.try_stela(&["restore", "--from", &location, "--table=t", "--as=copy"]),
    ] {
        let names_both = outcome.err.contains(newest) && outcome.err.contains(readable);
        assert!(outcome.status == 1 && names_both, "{outcome:?}");
    }

    cluster.stela(&["restore", readable, "--from", &location, "--table=t", "--as=copy"]);
    assert_eq!(cluster.scan("copy", "k"), ["v"]);
}
