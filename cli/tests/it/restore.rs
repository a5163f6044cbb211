//! A restore gives the rows that the operator has asked for, to those who may read them, or fails.

use stela_common::fs::{self, Disk};

use crate::deployment::{Deployment, LOGIN, NAMESERVER_PORT, PEER, SECURED, TABLET_PORT};
use crate::process::{Server, run};
use crate::settings::cluster::{Cluster, rows, wait_until};
use crate::settings::http::Request;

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

fn start_deployment(nameserver_flags: &str) -> (Deployment, [Server; 2]) {
    let cluster = Deployment::new(1);
    let nameserver = cluster.nameserver(0, nameserver_flags);
    let mut tablet = cluster.start("tablet", TABLET_PORT, PEER);
    tablet.wait_for_line("ready");
    (cluster, [nameserver, tablet])
}

#[test]
fn protected_rows_never_enter_an_open_cluster() {
    let (source, _source_servers) = start_deployment(SECURED);
    let location = source.root.path().join("backups").to_str().unwrap().to_owned();
    fs::create_dir_all(&Disk::real(), &location).unwrap();
    wait_until("the source has a table", || {
        source.run(&format!("table create payroll --partitions=1 {LOGIN}"), "").status == 0
    });
    source.expect_ok(&format!("backup create --to {location} {LOGIN}"));
    let (target, _target_servers) = start_deployment(PEER);
    target.wait_for_newest_level();

    // Only a restore of the whole cluster includes the users, and its caller must be able to log in afterwards.
    for flags in [String::new(), format!("--table=payroll {LOGIN}")] {
        let refused = target.run(&format!("restore --from {location} {flags}"), "");
        assert!(refused.status == 1 && refused.err.contains("--insecure"), "{refused:?}");
        assert!(!target.expect_ok("table list").contains("payroll"));
    }

    assert!(target.expect_ok(&format!("restore --from {location} {LOGIN}")).contains("payroll"));
    let nameserver = format!("{}:{NAMESERVER_PORT}", target.ip);
    assert_eq!(Request::send(&nameserver, "GET", "/tables/payroll/rows", "").json().0, 401);

    let scratch = Cluster::start(1);
    scratch.stela(&["restore", "--from", &location, "--insecure"]);
    assert_eq!(scratch.replicas("payroll").len(), 1);
}

#[test]
fn restoring_a_table_whose_rows_have_all_expired_fails() {
    let cluster = Cluster::start(1);
    let location = empty_location(&cluster);
    cluster.command("create t 1 1 1");
    let almost_expired = stela_common::clock::wall_ms() - 50_000;
    cluster.command(&format!("put t k {almost_expired} v"));
    cluster.stela(&["backup", "create", "--to", &location]);
    wait_until("the row expires", || {
        cluster.http("GET", "/tables/t/count?key=k", "")["count"] == 0
    });

    let empty = cluster.try_stela(&["restore", "--from", &location, "--table=t", "--as=empty"]);
    assert!(empty.status == 1 && empty.err.contains("--keep-expired"), "{empty:?}");

    cluster.stela(&["restore", "--from", &location, "--table=t", "--as=kept", "--keep-expired"]);
    assert_eq!(cluster.scan("kept", "k"), ["v"]);
}
