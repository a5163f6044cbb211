//! Tests of what proxies, load balancers and address translation require of a server.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::process::{PROCESS_TIMEOUT, address, spawn};
use crate::servers::{as_strs, nameserver, tablet};
use crate::settings::cluster::Cluster;
use crate::settings::http::Request;

fn send(endpoint: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(endpoint).unwrap();
    stream.set_read_timeout(Some(PROCESS_TIMEOUT / 2)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

#[test]
fn a_watch_asks_nginx_not_to_buffer_it() {
    let cluster = Cluster::start(1);
    cluster.http("POST", "/tables", r#"{"name":"t"}"#);
    // By default, nginx uses HTTP/1.0.
    let stream = send(&cluster.nameserver_endpoint(), "GET /tables/t/watch?key=k HTTP/1.0\r\n\r\n");
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let headers: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    assert!(
        headers[0].contains("200") && headers.contains(&"x-accel-buffering: no".into()),
        "{headers:?}"
    );
}

#[test]
fn the_console_loads_its_files_relative_to_the_page() {
    let cluster = Cluster::start(0);
    for (page, script) in [("/console", "console/console.js"), ("/console/", "console.js")] {
        let html = Request::send(&cluster.nameserver_endpoint(), "GET", page, "").expect_ok();
        assert!(html.contains(&format!("src=\"{script}\"")), "{html}");
    }

    let mut response = String::new();
    send(&cluster.nameserver_endpoint(), "GET / HTTP/1.0\r\n\r\n")
        .read_to_string(&mut response)
        .unwrap();
    assert!(response.contains(" 307 ") && response.contains("location: console\r\n"), "{response}");
}

#[test]
fn an_idle_connection_is_closed_after_the_configured_time() {
    let (root, ip) = (tempfile::tempdir().unwrap(), address());
    let start = |args: Vec<String>| {
        let mut server = spawn(&[&as_strs(&args)[..], &["--http_idle_timeout=1"]].concat());
        server.wait_for_line("ready");
        server
    };
    let _servers = [start(nameserver(&ip, root.path())), start(tablet(&ip, root.path()))];
    for port in [6527, 9527] {
        let (sent, mut response) = (Instant::now(), String::new());
        let mut stream =
            send(&format!("{ip}:{port}"), "GET /livez HTTP/1.1\r\nHost: stela\r\n\r\n");
        stream.read_to_string(&mut response).unwrap();
        assert!(
            response.ends_with("ok\n") && sent.elapsed() >= Duration::from_secs(1),
            "{response}"
        );
    }
}

#[test]
fn a_forwarded_address_is_named_as_the_cause_of_a_failed_peer_handshake() {
    let (root, ip, forwarded) = (tempfile::tempdir().unwrap(), address(), address());
    let secrets = root.path().join("secrets");
    stela_common::fs::write(&secrets, "made-up-secret-0123456789\n").unwrap();
    stela_common::fs::set_mode(&secrets, 0o600);
    let secrets = format!("--peer_secrets={}", secrets.display());
    let mut nameserver =
        spawn(&[&as_strs(&nameserver(&ip, root.path()))[..], &[&secrets]].concat());
    nameserver.wait_for_line("ready");
    forward(&format!("{forwarded}:6527"), format!("{ip}:6527"));

    let mut tablet = spawn(&[&as_strs(&tablet(&forwarded, root.path()))[..], &[&secrets]].concat());
    tablet.wait_for_line("ready");
    let (_, log) = tablet.stop();
    assert!(log.contains(&format!("connect to {ip}:6527")) && log.contains("enable TLS"), "{log}");
}

/// Forwards the connections to `from`, until the test process exits.
fn forward(from: &str, to: String) {
    let listener = std::net::TcpListener::bind(from).unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().map(Result::unwrap) {
            let Ok(server) = TcpStream::connect(&to) else { return };
            for (reader, writer) in [(&client, &server), (&server, &client)] {
                let (mut reader, mut writer) =
                    (reader.try_clone().unwrap(), writer.try_clone().unwrap());
                std::thread::spawn(move || std::io::copy(&mut reader, &mut writer));
            }
        }
    });
}
