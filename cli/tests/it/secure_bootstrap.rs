//! A cluster that is bootstrapped with `--admin_password_file` serves no anonymous request at any time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_common::fs;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_proto::raft::raft_client::RaftClient;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_proto::{nameserver, raft, tablet};
use stela_test_support::slots::{self, Demand};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::{Builder, Runtime};
use tonic::transport::Endpoint;

use crate::deployment::{Deployment, LOGIN, NAMESERVER_PORT, PASSWORD, PEER, SECURED, TABLET_PORT};
use crate::settings::cluster::wait_until;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The port, request and HTTP status of each response. A successful gRPC call counts as 200.
type Responses = BTreeSet<(u16, &'static str, u16)>;

/// Sends anonymous requests over HTTP and gRPC until it is dropped.
struct AnonymousPoller {
    _runtime: Runtime,
    ports: Vec<u16>,
    responses: Arc<Mutex<Responses>>,
}

impl AnonymousPoller {
    fn start(ip: &str, ports: &[u16]) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let responses = Arc::new(Mutex::new(BTreeSet::new()));
        for &port in ports {
            let endpoint = format!("{ip}:{port}");
            let responses = responses.clone();
            runtime.spawn(async move {
                loop {
                    for request in
                        ["GET /metrics", "GET /tables", "POST /query?q=CREATE+DATABASE+x"]
                    {
                        let status = http_status(&endpoint, request).await;
                        responses.lock().extend(status.map(|status| (port, request, status)));
                    }
                    let status = grpc_status(&endpoint).await;
                    responses.lock().extend(status.map(|status| (port, "gRPC", status)));
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            });
        }
        Self { _runtime: runtime, ports: ports.to_vec(), responses }
    }

    /// Waits until every server asks for a login, and checks that none has served a request since the previous call.
    #[track_caller]
    fn expect_only_rejections(&self) {
        wait_until("every server asks for a login", || {
            let mut responses = self.responses.lock();
            assert!(
                responses.iter().all(|(.., status)| [401, 503].contains(status)),
                "{responses:?}"
            );

            let asks = |port: &u16| {
                ["gRPC", "GET /tables"].iter().all(|name| responses.contains(&(*port, name, 401)))
            };
            let is_complete = self.ports.iter().all(asks);
            if is_complete {
                responses.clear();
            }
            is_complete
        });
    }
}

async fn http_status(endpoint: &str, request: &str) -> Option<u16> {
    let mut stream = tokio::net::TcpStream::connect(endpoint).await.ok()?;
    let head = format!("{request} HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).await.ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    response.split(' ').nth(1)?.parse().ok()
}

/// Makes the calls that a server is most willing to answer before it has an access policy.
async fn grpc_status(endpoint: &str) -> Option<u16> {
    let channel =
        Endpoint::from_shared(format!("http://{endpoint}")).unwrap().connect().await.ok()?;
    let outcomes = [
        NameserverClient::new(channel.clone())
            .cluster(nameserver::ClusterRequest {})
            .await
            .map(drop),
        TabletClient::new(channel.clone())
            .identity(tablet::IdentityRequest::default())
            .await
            .map(drop),
        RaftClient::new(channel).introduce(raft::IntroduceRequest::default()).await.map(drop),
    ];
    let statuses = outcomes.map(|outcome| match outcome {
        Ok(()) => 200,
        Err(status) if status.code() == tonic::Code::Unauthenticated => 401,
        Err(_) => 503,
    });
    statuses.into_iter().min()
}

#[test]
fn no_server_is_ever_open() {
    slots::reserve(Demand::TimedCluster);
    let cluster = Deployment::new(3);
    let poller =
        AnonymousPoller::start(&cluster.ip, &[NAMESERVER_PORT, NAMESERVER_PORT + 1, TABLET_PORT]);
    let mut tablet = cluster.start("tablet", TABLET_PORT, PEER);

    // The encoding and the line ending of a file are not part of the password.
    let windows_text = format!("\u{feff}{PASSWORD}\r\n");
    cluster.write("utf8", &windows_text);
    cluster
        .write("utf16", windows_text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    let _first = cluster.nameserver(0, &format!("{PEER} --admin_password_file=utf8"));
    let mut second = cluster.nameserver(1, &format!("{PEER} --admin_password_file=utf16"));

    // A nameserver with other settings delays the bootstrap.
    for (flags, reason) in [
        (String::new(), "was started without --admin_password_file"),
        (format!("{PEER} --admin_password_file=secrets"), "has another administrator, password"),
    ] {
        let _third = cluster.nameserver(2, &flags);
        cluster.wait_for_log(reason);
    }
    let third_poller = AnonymousPoller::start(&cluster.ip, &[NAMESERVER_PORT + 2]);
    let _third = cluster.nameserver(2, SECURED);
    tablet.wait_for_line("ready");
    cluster.wait_for_login(LOGIN);
    poller.expect_only_rejections();

    // A follower that has lost its disk replays the log from the time before the policy.
    second.kill();
    tablet.kill();
    fs::remove_dir_all(cluster.root.path().join((NAMESERVER_PORT + 1).to_string())).unwrap();
    let mut restarted =
        [cluster.nameserver(1, SECURED), cluster.start("tablet", TABLET_PORT, PEER)];
    restarted.iter_mut().for_each(|server| server.wait_for_line("ready"));
    poller.expect_only_rejections();
    third_poller.expect_only_rejections();

    let log = cluster.log();
    assert!(
        ["canary", "$argon2", "anyone who can reach"].iter().all(|text| !log.contains(text)),
        "{log}"
    );
}

#[test]
fn an_interrupted_bootstrap_is_completed_even_without_the_flags() {
    let cluster = Deployment::new(1);
    let poller = AnonymousPoller::start(&cluster.ip, &[NAMESERVER_PORT]);
    let dir = cluster.root.path().join(NAMESERVER_PORT.to_string());

    // The nameserver is killed as soon as it has a node ID. A kill that comes too late is repeated.
    wait_until("the nameserver is killed during the bootstrap", || {
        let _ = fs::remove_dir_all(&dir);
        let mut nameserver = cluster.nameserver(0, SECURED);
        let deadline = std::time::Instant::now() + crate::process::PROCESS_TIMEOUT;
        while !fs::read_to_string(dir.join("NAMESERVER")).is_ok_and(|text| text.contains("node 1"))
        {
            assert!(std::time::Instant::now() < deadline, "{}", cluster.log());
            std::thread::yield_now();
        }
        nameserver.kill();
        fs::exists(dir.join("INITIAL_ACCESS"))
    });

    let _nameserver = cluster.nameserver(0, PEER);
    cluster.wait_for_login(LOGIN);
    poller.expect_only_rejections();
    wait_until("the initial policy is removed", || !fs::exists(dir.join("INITIAL_ACCESS")));
}

#[test]
fn a_restart_keeps_the_decisions_of_the_operator() {
    let cluster = Deployment::new(1);
    let mut nameserver = cluster.nameserver(0, SECURED);
    cluster.wait_for_login(LOGIN);
    let changed = cluster
        .run(&format!("user set root --new-password {LOGIN}"), "\u{feff}another-password\r\n");
    assert_eq!(changed.status, 0, "{changed:?}");

    nameserver.kill();
    nameserver = cluster.nameserver(0, SECURED);
    let new_login = "--user=root --password=another-password";
    cluster.wait_for_login(new_login);
    assert_ne!(cluster.run(&format!("access show {LOGIN}"), "").status, 0);

    cluster.expect_ok(&format!("access off {new_login}"));
    cluster.wait_for_log("anyone who can reach");
    cluster.expect_ok("user remove root");
    nameserver.kill();
    fs::remove_file(cluster.root.path().join("password")).unwrap();
    cluster.write("log", "");
    let _nameserver = cluster.nameserver(0, SECURED);
    cluster.wait_for_log("--admin_password_file applies only to a new cluster");
    assert!(!cluster.expect_ok("user list").contains("root"));
}

#[test]
fn tls_can_be_required_from_the_start() {
    let cluster = Deployment::new(1);
    cluster.expect_ok("cert ca");
    cluster.expect_ok(&format!("cert server node --host {}", cluster.ip));
    let tls = "--tls_ca=ca.pem --tls_cert=node.pem --tls_key=node-key.pem";
    let poller = AnonymousPoller::start(&cluster.ip, &[NAMESERVER_PORT, TABLET_PORT]);
    let _tablet = cluster.start("tablet", TABLET_PORT, tls);
    let flags = format!("{tls} --admin_password_file=password --admin_user=ann --bootstrap_tls");
    let _nameserver = cluster.nameserver(0, &flags);

    cluster.wait_for_login("--user=ann --password_file=password --tls_ca=ca.pem");
    poller.expect_only_rejections();
    for (credentials, reason) in
        [("--user=ann --password_file=password", "--tls_ca"), ("--tls_ca=ca.pem", "log in")]
    {
        let outcome = cluster.run(&format!("access show {credentials}"), "");
        assert!(outcome.status != 0 && outcome.err.contains(reason), "{outcome:?}");
    }
}

#[test]
fn invalid_settings_are_rejected_before_anything_is_written() {
    let cluster = Deployment::new(1);
    cluster.write("empty", "\r\n");
    cluster.write("lines", "canary\ncanary\n");
    cluster.write("binary", b"canary\xff");
    cluster.write("long", "canary".repeat(200));
    cluster.write("huge", "canary".repeat(20_000));
    for (flag, remedy) in [
        ("--peer_secrets=", "the same --peer_secrets"),
        ("--bootstrap_tls", "give --tls_cert"),
        ("--admin_user=a:b", "no colon"),
        ("--min_password=40", "at least 40 characters"),
        ("--admin_password_file=", "give --admin_password_file=FILE"),
        ("--admin_password_file=missing", "correct the path"),
        ("--admin_password_file=empty", "is empty"),
        ("--admin_password_file=lines", "one line"),
        ("--admin_password_file=binary", "save it as UTF-8"),
        ("--admin_password_file=long", "1 to 1024 bytes"),
        ("--admin_password_file=huge", "only the secret"),
    ] {
        let (status, error) = cluster.nameserver(0, &format!("{SECURED} {flag}")).wait();
        assert!(
            status == 2 && error.contains(remedy) && !error.contains("canary"),
            "{flag}: {error}"
        );
    }
    assert!(!fs::exists(cluster.root.path().join(NAMESERVER_PORT.to_string())));
}
