//! Tests that bad input fails quickly, prints one line with the cause and the remedy, and changes nothing on disk.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use crate::process::{Outcome, PROCESS_TIMEOUT, address, run};

/// Asserts that a command exited with `status`, printed nothing on stdout, and printed one line with all `fragments` on
/// stderr.
fn assert_rejected(outcome: &Outcome, status: i32, fragments: &[&str]) {
    assert_eq!((outcome.status, outcome.out.as_str()), (status, ""), "{outcome:?}");
    assert_eq!(outcome.err.lines().count(), 1, "{outcome:?}");
    assert!(outcome.err.starts_with("stela: "), "{outcome:?}");
    for fragment in fragments {
        assert!(outcome.err.contains(fragment), "{fragment}: {outcome:?}");
    }
    // The promised limit is two seconds, but the machine may be busy with other tests.
    assert!(outcome.elapsed < PROCESS_TIMEOUT / 3, "{outcome:?}");
}

fn run_server(role: &str, endpoint: &str, list: &str, dir: &Path) -> Outcome {
    let (endpoint, list) = (format!("--endpoint={endpoint}"), format!("--nameservers={list}"));
    let dir = format!("--db_root_path={}", dir.display());
    run(&[&format!("--role={role}"), &endpoint, &list, &dir])
}

#[test]
fn invalid_flags_are_rejected() {
    assert_rejected(&run(&["tablet", "--bogus=1"]), 2, &["unknown flag --bogus", "--help"]);
    assert_rejected(
        &run(&["--role=nameserver", "--endpiont=x"]),
        2,
        &["unknown flag --endpiont", "did you mean --endpoint"],
    );
    // The OpenMLDB-compatible clients exit with status 1, as existing scripts expect.
    assert_rejected(&run(&["--bogus", "--role=ns_client"]), 1, &["unknown flag --bogus"]);
    assert_rejected(
        &run(&["--role=client", "--interactive=maybe"]),
        1,
        &["--interactive=maybe is invalid", "true or false"],
    );
    assert_rejected(
        &run(&["--role=tablet", "--flagfile=/no/such/file"]),
        2,
        &["cannot read --flagfile=/no/such/file"],
    );
    assert_rejected(&run(&["--role=tablet", "--log=a=b=c"]), 2, &["--endpoint is missing"]);
    assert_rejected(
        &run(&["tablet", "--role=nameserver"]),
        2,
        &["--role=nameserver after the command tablet"],
    );
    assert_rejected(
        &run(&["ns-client", "--cluster=a", "--zk_root_path=/b"]),
        2,
        &["name two clusters"],
    );
    assert_rejected(&run(&["demo", "--bogus"]), 2, &["--bogus", "stela demo --help"]);
    assert_rejected(&run(&["import"]), 2, &["stela import --help"]);
}

#[test]
fn unknown_roles_and_commands_are_rejected() {
    assert_rejected(
        &run(&["--role=bogus"]),
        2,
        &["Invalid role: bogus", "nameserver, tablet, ns_client, client"],
    );
    assert_rejected(&run(&["--role=apiserver"]), 2, &["Invalid role: apiserver", "ns_client"]);
    assert_rejected(&run(&["bogus"]), 2, &["unknown command 'bogus'", "stela --help"]);
    assert_rejected(&run(&["--endpoint=127.0.0.1:1"]), 2, &["no --role is given"]);
    let nothing = run(&[]);
    assert!(nothing.status == 2 && nothing.err.contains("Usage: stela"), "{nothing:?}");
}

#[test]
fn help_and_version() {
    for args in [
        &["--help"][..],
        &["help"],
        &["tablet", "--help"],
        &["--role=client", "--help"],
        &["demo", "--help"],
        &["help", "import"],
    ] {
        let outcome = run(args);
        assert_eq!((outcome.status, outcome.err.as_str()), (0, ""), "{args:?}");
        assert!(outcome.out.contains("Usage: stela"), "{outcome:?}");
    }

    for args in [&["--version"][..], &["--role=tablet", "--version"], &["nameserver", "--version"]]
    {
        let outcome = run(args);
        let prefix = format!("stela version {} (", stela::VERSION);
        assert!(outcome.status == 0 && outcome.out.starts_with(&prefix), "{outcome:?}");
        let level = format!("format level {})\n", stela_types::level::Level::KNOWN);
        assert!(outcome.out.ends_with(&level), "{outcome:?}");
    }
}

#[test]
fn nameserver_list_must_contain_own_endpoint() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let dir = root.path().join("ns");
    let outcome =
        run_server("nameserver", &format!("{ip}:6527"), &format!("{ip}:6528,{ip}:6529"), &dir);
    assert_rejected(&outcome, 1, &["--nameservers=", "own --endpoint"]);
    assert!(!dir.exists());
}

#[test]
fn port_in_use_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = taken.local_addr().unwrap().to_string();
    for role in ["nameserver", "tablet"] {
        let dir = root.path().join(role);
        assert_rejected(
            &run_server(role, &endpoint, &endpoint, &dir),
            1,
            &["cannot listen", &endpoint],
        );
        assert!(!dir.exists());
    }
}

#[test]
fn non_local_address_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    // The address is in TEST-NET-1, which is reserved and not assigned to any machine.
    for role in ["nameserver", "tablet"] {
        let dir = root.path().join(role);
        assert_rejected(
            &run_server(role, "192.0.2.1:6527", "192.0.2.1:6527", &dir),
            1,
            &["cannot listen", "192.0.2.1:6527"],
        );
        assert!(!dir.exists());
    }
}

#[test]
fn unwritable_directory_is_rejected() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let file = root.path().join("file");
    stela_common::fs::write(&file, b"x").unwrap();
    let endpoint = format!("{ip}:6527");
    let dir = file.join("dir");
    for role in ["nameserver", "tablet"] {
        assert_rejected(
            &run_server(role, &endpoint, &endpoint, &dir),
            1,
            &[&dir.display().to_string()],
        );
    }
    assert_eq!(stela_common::fs::read(&file).unwrap(), b"x");
}

#[test]
fn directory_of_another_role_is_rejected() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let endpoint = format!("{ip}:6527");
    for (role, marker) in [("nameserver", "TABLET"), ("tablet", "NAMESERVER")] {
        let dir = root.path().join(role);
        std::fs::DirBuilder::new().create(&dir).unwrap();
        stela_common::fs::write(dir.join(marker), b"x").unwrap();

        assert_rejected(
            &run_server(role, &endpoint, &endpoint, &dir),
            1,
            &[&dir.display().to_string()],
        );
        let entries = stela_common::fs::read_dir(&dir).unwrap();
        assert_eq!(entries, [dir.join(marker)], "{role}");
    }
}

#[test]
fn directory_with_unrelated_files_is_rejected() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let endpoint = format!("{ip}:6527");
    let file = root.path().join("mine.txt");
    stela_common::fs::write(&file, b"x").unwrap();
    for role in ["nameserver", "tablet"] {
        assert_rejected(&run_server(role, &endpoint, &endpoint, root.path()), 1, &["is not empty"]);
        assert_eq!(
            stela_common::fs::read_dir(root.path()).unwrap(),
            std::slice::from_ref(&file),
            "{role}"
        );
    }
}

#[test]
fn unreachable_cluster_is_reported() {
    // The OpenMLDB-compatible roles keep OpenMLDB's stdout messages and exit status. The cause goes to stderr.
    let closed = stela_test_support::ClosedPort::reserve();
    let unreachable = &closed.endpoint;
    let list = format!("--zk_cluster={unreachable}");
    let outcome = run(&["--role=ns_client", &list, "--interactive=false", "--cmd=showtable"]);
    assert_eq!(
        (outcome.status, outcome.out.as_str()),
        (0, "zk client init failed\n"),
        "{outcome:?}"
    );
    assert!(
        outcome.err.starts_with(&format!("stela: no nameserver of {unreachable} answers")),
        "{outcome:?}"
    );
    assert!(outcome.elapsed < Duration::from_secs(10));

    let strict = run(&["--role=ns_client", &list, "--cmd=showtable", "--strict-exit"]);
    assert_eq!((strict.status, strict.out.as_str()), (1, "zk client init failed\n"));

    let direct =
        run(&["--role=ns_client", &format!("--endpoint={unreachable}"), "--cmd=showtable"]);
    assert_eq!((direct.status, direct.out.as_str()), (0, "client init failed\n"));

    let none = run(&["--role=ns_client", "--cmd=showtable"]);
    assert_eq!(
        (none.status, none.out.as_str()),
        (0, "Start failed! not set endpoint or zk_cluster\n")
    );

    let none = run(&["--role=client", "--interactive=false", "--cmd=gettablestatus"]);
    assert_eq!((none.status, none.out.as_str()), (0, "Start failed! not set endpoint\n"));

    let silent = run(&[
        "--role=client",
        &format!("--endpoint={unreachable}"),
        "--interactive=false",
        "--cmd=gettablestatus",
    ]);
    assert!(
        silent.status == 0 && silent.out.starts_with("gettablestatus failed, error msg: "),
        "{silent:?}"
    );
}
