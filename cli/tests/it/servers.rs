//! Servers report when they are ready, stop on request, and lock their directory.

use std::path::Path;

use stela_test_support::process::server_args;
use stela_test_support::until;

use crate::process::{address, run, spawn};

/// Returns the arguments for the only nameserver of a cluster.
pub fn nameserver(ip: &str, root: &Path) -> Vec<String> {
    let endpoint = format!("{ip}:6527");
    server_args("nameserver", &endpoint, &endpoint, &root.join("nameserver"))
}

/// Returns the arguments for a tablet of that cluster.
pub fn tablet(ip: &str, root: &Path) -> Vec<String> {
    server_args("tablet", &format!("{ip}:9527"), &format!("{ip}:6527"), &root.join("tablet"))
}

/// Borrows arguments as string slices.
pub fn as_strs(args: &[String]) -> Vec<&str> {
    args.iter().map(String::as_str).collect()
}

/// After its terminal is closed or its log reader exits, a server keeps running and still stops on request.
#[test]
fn servers_survive_a_closed_stderr() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let mut nameserver = spawn(&as_strs(&nameserver(&ip, root.path())));
    nameserver.line();
    let mut tablet = spawn(&as_strs(&tablet(&ip, root.path())));
    tablet.line();

    nameserver.close_stderr();
    tablet.close_stderr();

    let list = format!("--zk_cluster={ip}:6527");
    let run_command = |cmd: &str| {
        run(&["--role=ns_client", &list, "--interactive=false", "--database=d", cmd]).out
    };
    assert!(run_command("--cmd=createdb d").ends_with("ok\n"), "createdb");
    assert!(run_command("--cmd=create t 0 2 1").ends_with("Create table ok\n"), "create");
    assert!(run_command("--cmd=put t k 1 v").ends_with("Put ok\n"), "put");

    assert_eq!(tablet.stop().0, 0);
    assert_eq!(nameserver.stop().0, 0);
}

#[test]
fn a_log_file_is_opened_again_after_it_was_rotated() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let (log, old) = (root.path().join("log"), root.path().join("log.1"));
    let flag = format!("--log_file={}", log.display());
    let mut nameserver =
        spawn(&[&as_strs(&nameserver(&ip, root.path()))[..], &[&flag, "--log=info"]].concat());
    nameserver.line();

    stela_common::fs::rename(&log, &old).unwrap();
    nameserver.hang_up();
    until("a new log file exists", || log.exists());

    let (status, err) = nameserver.stop();
    assert_eq!((status, err.as_str()), (0, ""));
    assert!(stela_common::fs::read_to_string(&log).unwrap().contains("stopped"));
    assert!(stela_common::fs::read_to_string(&old).unwrap().contains("nameserver"));
}

#[test]
fn server_reports_readiness_and_stops_on_sigterm() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let (ns, tab) = (nameserver(&ip, root.path()), tablet(&ip, root.path()));
    let mut nameserver = spawn(&as_strs(&ns));
    assert_eq!(nameserver.line(), format!("stela nameserver ready at {ip}:6527"));
    let mut tablet = spawn(&as_strs(&tab));
    assert_eq!(tablet.line(), format!("stela tablet ready at {ip}:9527"));

    // A second nameserver fails because the port is in use.
    let second = run(&as_strs(&ns));
    assert!(second.status == 1 && second.err.contains("cannot listen"), "{second:?}");

    assert_eq!(tablet.stop().0, 0);
    assert_eq!(nameserver.stop().0, 0);

    // Restart with the same flags from a flag file. `--bootstrap` has no effect now that the Raft group exists.
    let file = root.path().join("flags");
    let text: String = ns.iter().map(|flag| format!("{flag}\n")).collect();
    stela_common::fs::write(
        &file,
        format!("# a nameserver\n{text}--make_snapshot_time=23\n").as_bytes(),
    )
    .unwrap();
    let mut nameserver = spawn(&[&format!("--flagfile={}", file.display())]);
    assert_eq!(nameserver.line(), format!("stela nameserver ready at {ip}:6527"));
    let (status, err) = nameserver.stop();
    assert_eq!((status, err.contains("panicked")), (0, false), "{err}");

    // A server of another cluster cannot use either directory.
    let other_cluster = run(&[&as_strs(&ns)[..], &["--cluster=other"]].concat());
    assert!(
        other_cluster.status == 1
            && other_cluster.err.contains("belongs to")
            && other_cluster.err.lines().count() == 1,
        "{other_cluster:?}"
    );
    let other_cluster = run(&[&as_strs(&tab)[..], &["--cluster=other"]].concat());
    assert!(
        other_cluster.status == 1 && other_cluster.err.contains("belongs to"),
        "{other_cluster:?}"
    );
}
