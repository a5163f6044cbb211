//! Tests of servers under a supervisor: logs that nobody reads, systemd's notifications, and volumes of another user.

use std::io::Write as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt as _;

use stela_common::fs::{self, set_mode};

use crate::process::{
    Outcome, PROCESS_TIMEOUT, Server, address, isolate, spawn, stela, wait_for_exit,
};
use crate::servers::{as_strs, nameserver, tablet};
use crate::settings::cluster::wait_until;
use crate::settings::http::Request;

/// Returns a pipe that is full, so that the next write blocks.
fn full_pipe() -> (std::io::PipeReader, std::io::PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    rustix::io::ioctl_fionbio(&writer, false).unwrap();
    (reader, writer)
}

#[test]
fn a_log_that_nobody_reads_blocks_neither_requests_nor_the_exit() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let (_reader, log) = full_pipe();
    let start = |args: Vec<String>| {
        let mut command = stela(&as_strs(&args));
        command.env("STELA_LOG", "info").stderr(log.try_clone().unwrap());
        Server::spawn(command)
    };
    let mut servers = [start(nameserver(&ip, root.path())), start(tablet(&ip, root.path()))];
    servers.iter_mut().for_each(|server| server.wait_for_line("ready"));

    let endpoint = format!("{ip}:9527");
    Request::send(&endpoint, "POST", "/tables", r#"{"name":"t"}"#).expect_ok();
    Request::send(&endpoint, "POST", "/tables/t/rows", r#"{"key":"k","value":"v"}"#).expect_ok();

    assert_eq!(start(tablet(&ip, root.path())).wait().0, 1, "its port is in use");
    assert_eq!(servers.map(|server| server.stop().0), [0, 0]);
}

#[test]
fn systemd_is_notified_of_the_start_the_readiness_and_the_stop() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let path = root.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(PROCESS_TIMEOUT)).unwrap();
    let receive = || {
        let mut message = [0; 1024];
        let length = systemd.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    let expect = |text: &str| assert!((0..60).any(|_| receive().contains(text)), "no {text}");

    let mut command = stela(&as_strs(&tablet(&ip, root.path())));
    command.env("NOTIFY_SOCKET", &path);
    let tablet = Server::spawn(command);
    assert_eq!(receive(), "READY=1\nSTATUS=not ready: this tablet waits for a nameserver\n");
    expect("WATCHDOG=1");
    let _nameserver = spawn(&as_strs(&nameserver(&ip, root.path())));
    expect("STATUS=ready");
    tablet.terminate();
    expect("STOPPING=1");
}

/// Starts a nameserver that notifies an abstract socket, and returns it with that socket.
fn start_supervised(ip: &str, root: &std::path::Path) -> (Server, UnixDatagram) {
    let name = format!("stela-test-{}", rand::random::<u64>());
    let systemd = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    systemd.set_read_timeout(Some(PROCESS_TIMEOUT)).unwrap();

    let mut command = stela(&as_strs(&nameserver(ip, root)));
    command
        .env("NOTIFY_SOCKET", format!("@{name}"))
        .env("WATCHDOG_USEC", "3000")
        .env_remove("WATCHDOG_PID");
    command.env("STELA_LOG_FILE", root.join("log"));
    (Server::spawn(command), systemd)
}

#[test]
fn an_abstract_socket_is_notified_at_the_watchdog_rate_and_never_blocks_the_server() {
    let root = tempfile::tempdir().unwrap();
    let ip = address();
    let (server, systemd) = start_supervised(&ip, root.path());
    let mut message = [0; 1024];
    systemd.recv(&mut message).unwrap();
    assert!(message.starts_with(b"READY=1\n"));

    // At one message per second, this would exceed the timeout.
    let started = std::time::Instant::now();
    for _ in 0..100 {
        systemd.recv(&mut message).unwrap();
        assert!(started.elapsed() < PROCESS_TIMEOUT && !message.starts_with(b"READY"));
    }

    wait_until("the socket is full", || {
        fs::read_to_string(root.path().join("log")).unwrap().contains("cannot notify systemd")
    });
    Request::send(&format!("{ip}:6527"), "GET", "/livez", "").expect_ok();
    assert_eq!(server.stop().0, 0);
}

/// Runs the binary as a user to whom file permissions apply.
fn run_unprivileged(args: &[&str]) -> Outcome {
    const NOBODY: u32 = 65534;
    // Root may read everything, and another user may be unable to reach the binary by its path.
    let binary = fs::open_read(env!("CARGO_BIN_EXE_stela")).unwrap();
    let mut command = std::process::Command::new("/proc/self/fd/0");
    isolate(command.args(args));
    command.stdin(binary).current_dir("/");
    if rustix::process::geteuid().is_root() {
        command.uid(NOBODY);
    }
    wait_for_exit(command.spawn().unwrap(), "")
}

#[test]
fn an_unreadable_directory_is_not_mistaken_for_an_empty_one() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    set_mode(root.path(), 0o755);
    for (role, args) in
        [("nameserver", nameserver(&ip, root.path())), ("tablet", tablet(&ip, root.path()))]
    {
        let dir = root.path().join(role);
        fs::create_dir_all(&fs::Disk::real(), &dir).unwrap();
        set_mode(&dir, 0o000);
        let outcome = run_unprivileged(&as_strs(&args));
        set_mode(&dir, 0o700);
        let has_remedy = outcome.err.contains("chown") || outcome.err.contains("chmod");
        assert!(
            outcome.status == 1 && outcome.err.contains("permission denied") && has_remedy,
            "{outcome:?}"
        );
    }
}

#[test]
fn the_search_for_openmldb_tables_names_an_unreadable_directory() {
    // With the mode 444, a directory can be listed, but its entries cannot be examined.
    for (unreadable, mode) in [("db", 0o000), ("db", 0o444), ("db/1_0", 0o000), ("db/1_0", 0o444)] {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(&fs::Disk::real(), root.path().join("db/1_0/binlog")).unwrap();
        for dir in ["", "db", "db/1_0"] {
            set_mode(root.path().join(dir), 0o755);
        }
        let unreadable = root.path().join(unreadable);
        set_mode(&unreadable, mode);

        let outcome = run_unprivileged(&["openmldb", "inspect", root.path().to_str().unwrap()]);
        set_mode(&unreadable, 0o700);

        let prefix = format!("left out: {}", unreadable.display());
        let line = outcome.err.lines().find(|line| line.contains(&prefix));
        assert!(
            line.is_some_and(|line| line.contains("Permission denied")),
            "{mode:o}: {outcome:?}"
        );
        assert_ne!(outcome.status, 0);
    }
}
