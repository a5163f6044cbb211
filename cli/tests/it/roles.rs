//! Tests the commands of a user who has a role in only one database.

use std::os::unix::fs::PermissionsExt as _;

use stela_common::fs;

use crate::process::{Outcome, address, pipe, run, spawn};
use crate::servers::{as_strs, nameserver, tablet};
use crate::settings::cluster::wait_until;
use crate::settings::http::Request;

#[test]
fn a_role_covers_its_database_and_a_denial_selects_no_other_target() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let secrets = root.path().join("secrets");
    fs::write(&secrets, "0123456789abcdef0123456789abcdef\n").unwrap();
    fs::open_read(&secrets)
        .unwrap()
        .set_permissions(std::fs::Permissions::from_mode(0o600))
        .unwrap();
    let secrets = format!("--peer_secrets={}", secrets.display());

    let _servers = [nameserver(&ip, root.path()), tablet(&ip, root.path())]
        .map(|flags| spawn(&[&as_strs(&flags)[..], &[&secrets]].concat()));
    let (endpoint, at) = (format!("{ip}:6527"), format!("--nameservers={ip}:6527"));
    let stela = |args: &[&str]| run(&[args, &[&at]].concat());
    wait_until("users can be added", || {
        stela(&["user", "add", "root", "--role=admin", "--no-password"]).status == 0
    });

    let post = |path, body| Request::send(&endpoint, "POST", path, body).json().0 == 200;
    assert!(post("/dbs", r#"{"name": "lab"}"#));
    for path in ["/dbs/lab/tables", "/tables"] {
        wait_until("a table is created", || post(path, r#"{"name": "runs", "partitions": 1}"#));
    }

    let token = |user, role| {
        assert_eq!(stela(&["user", "add", user, role, "--no-password"]).status, 0);
        format!("--token={}", stela(&["user", "token", user, "test"]).out.trim())
    };
    let (inside, outside) = (token("kim", "--role=lab=operator"), token("lee", "--role==operator"));
    let admin = format!("--token={}", stela(&["user", "token", "root", "test"]).out.trim());
    wait_until("access control can be enabled", || stela(&["access", "on", &admin]).status == 0);

    let shell = |token: &str, db: &str, command: &str| -> Outcome {
        let (db, command) = (format!("--database={db}"), format!("--cmd={command}"));
        stela(&["ns-client", "--interactive=false", "--strict_exit", token, &db, &command])
    };
    wait_until("authentication is enabled", || shell(&inside, "", "showtablet").status != 0);

    for command in ["showtable", "showtable runs", "info runs", "showschema runs", "showdropped"] {
        let outcome = shell(&inside, "lab", command);
        assert_eq!(outcome.status, 0, "{command}: {outcome:?}");
    }
    assert_eq!(stela(&["table", "set", "lab.runs", "read=confirm", &inside]).status, 0);
    for command in [&["backup", "schedule", &inside][..], &["doctor", &inside]] {
        let outcome = stela(command);
        assert!(outcome.status != 0 && outcome.err.contains("reader"), "{outcome:?}");
    }

    // This user may start a split, but not follow jobs.
    let split =
        |mode: &str| stela(&["table", "split", "lab.runs", "--partitions=2", mode, &inside]);
    wait_until("the table can split", || split("--dry-run").status == 0);
    let outcome = split("--wait");
    assert!(outcome.err.contains("split has started"), "{outcome:?}");

    // A failure to select a database must not redirect the drop to the table in the default database.
    for db in ["lab", "misspelled"] {
        assert_ne!(shell(&outside, db, "drop runs").status, 0);
    }
    pipe(
        &["ns-client", "--interactive=false", &outside, &at],
        "use lab\ndrop runs\nuse\nuse misspelled\ndrop runs\n",
    );
    assert_eq!(shell(&outside, "", "info runs").status, 0);
}
