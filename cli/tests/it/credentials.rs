//! What certificates permit, and how a server reports that its certificate keeps it out of its cluster.

use std::net::TcpStream;
use std::path::Path;

use crate::deployment::Deployment;
use crate::process::{Server, address, pipe, run, spawn};
use crate::servers::{as_strs, nameserver, tablet};
use crate::settings::cluster::wait_until;
use crate::settings::http::Request;

/// Issues a certificate for `host`, and returns the flags that use it and trust the CA in `trusted`.
fn tls_flags(issuer: &Path, host: &str, trusted: &Path) -> Vec<String> {
    let dir = issuer.to_str().unwrap();
    let name = format!("node{}", rand::random::<u32>());
    assert_eq!(run(&["cert", "server", &name, "--host", host, "--dir", dir]).status, 0);
    vec![
        format!("--tls_cert={dir}/{name}.pem"),
        format!("--tls_key={dir}/{name}-key.pem"),
        format!("--tls_ca={}/ca.pem", trusted.display()),
    ]
}

fn start(args: &[String], flags: &[String]) -> Server {
    spawn(&as_strs(&[args, flags].concat()))
}

#[track_caller]
fn expect_problem(server: Server, endpoint: &str, expected: &str) {
    wait_until("the server listens", || TcpStream::connect(endpoint).is_ok());
    wait_until(&format!("/readyz says '{expected}'"), || {
        let (status, body) = Request::send(endpoint, "GET", "/readyz", "").json();
        status == 503 && body.to_string().contains(expected)
    });

    let (_, log) = server.stop();
    assert!(log.contains(expected), "{log}");
}

#[test]
fn a_server_with_a_missing_or_invalid_certificate_says_so() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [root, foreign] = dirs.each_ref().map(|dir| dir.path());
    for dir in [root, foreign] {
        assert_eq!(run(&["cert", "ca", "--dir", dir.to_str().unwrap()]).status, 0);
    }

    // The cluster requires TLS and authentication.
    let ip = address();
    let valid = tls_flags(root, &ip, root);
    let list = format!("--nameservers={ip}:6527");
    let _leader = start(&nameserver(&ip, root), &valid);
    let mut member = start(&tablet(&ip, root), &valid);
    member.wait_for_line("ready");
    let add_admin = ["user", "add", "root", "--role", "admin", &list];
    wait_until("the admin exists", || pipe(&add_admin, "a-made-up-password\n").status == 0);
    let require_tls = [vec!["access", "on", "--tls", &list], as_strs(&valid)].concat();
    wait_until("TLS is required", || run(&require_tls).status == 0);
    member.stop();

    let foreign_flags = tls_flags(foreign, &ip, root);
    let list_tables = ["table", "list", &list, "--timeout=18446744073709551615"];
    let rejected = run(&[list_tables.to_vec(), as_strs(&foreign_flags)].concat());
    assert!(rejected.status == 1 && rejected.err.contains("--tls_cert"), "{rejected:?}");

    let endpoint = format!("{ip}:9527");
    for (dir, flags, expected) in [
        (root, Vec::new(), "the cluster requires TLS, and"),
        (root, tls_flags(foreign, &ip, foreign), "--tls_ca must contain the cluster's CA"),
        (root, tls_flags(foreign, &ip, root), "give --tls_cert a current certificate"),
        (root, tls_flags(root, "other.example", root), "not valid for name"),
        (root, valid[..2].to_vec(), "start it with --tls_ca"),
        // A tablet with an empty directory takes another path.
        (foreign, Vec::new(), "the cluster requires TLS, and"),
    ] {
        expect_problem(start(&tablet(&ip, dir), &flags), &endpoint, expected);
    }

    let endpoint = format!("{ip}:6528");
    let joining = [
        "nameserver".into(),
        format!("--endpoint={endpoint}"),
        format!("{list},{endpoint}"),
        format!("--db_root_path={}/joining", root.display()),
    ];
    expect_problem(start(&joining, &[]), &endpoint, "the cluster requires TLS, and");
}

#[test]
fn the_certificate_of_the_sql_server_has_no_permissions() {
    let cluster = Deployment::new(1);
    cluster.expect_ok("cert ca");
    cluster.expect_ok(&format!("cert server node --host {}", cluster.ip));
    cluster.expect_ok("cert sql --host sql.example.com");
    let tls =
        |name: &str| format!("--tls_ca=ca.pem --tls_cert={name}.pem --tls_key={name}-key.pem");
    let _nameserver =
        cluster.nameserver(0, &format!("{} --admin_password_file=password", tls("node")));
    cluster.wait_for_login(&tls("node"));

    let denied = cluster.run(&format!("table list {}", tls("sql")), "");

    assert!(denied.status == 1 && denied.err.contains("refused by"), "{denied:?}");
}
