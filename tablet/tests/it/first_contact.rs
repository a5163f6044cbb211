//! Tests a new tablet whose nameservers are not reachable yet.

use stela_common::fs::Disk;
use stela_tablet::Config;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::cluster::*;
use crate::nameserver::FakeNameserver;

/// Sends a GET request on a keep-alive connection and returns the status code of the response.
async fn http_status(connection: &mut TcpStream, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    // The body is a single line, and the only line that ends without a carriage return.
    while !response.ends_with(b"\n") || response.ends_with(b"\r\n") {
        response.push(connection.read_u8().await.unwrap());
    }
    String::from_utf8_lossy(&response[9..12]).into_owned()
}

async fn relay(listener: TcpListener, to: String) {
    while let Ok((mut from, _)) = listener.accept().await {
        let mut to = TcpStream::connect(&to).await.unwrap();
        tokio::spawn(async move { copy_bidirectional(&mut from, &mut to).await });
    }
}

#[tokio::test]
async fn tablet_is_live_but_not_ready_until_nameserver_responds() {
    let nameserver = FakeNameserver::start().await;
    let home = TabletHome::new(&nameserver);
    // This port refuses connections until the socket starts listening.
    let late = TcpSocket::new_v4().unwrap();
    late.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let nameservers = vec![late.local_addr().unwrap().to_string()];
    let (tablet, ready) = home.launch(Disk::real(), Config { nameservers, ..home.config() });
    until("the tablet listens", || std::net::TcpStream::connect(&home.endpoint).is_ok()).await;
    let mut probe = TcpStream::connect(&home.endpoint).await.unwrap();
    assert_eq!(http_status(&mut probe, "/livez").await, "200");
    assert_eq!(http_status(&mut probe, "/readyz").await, "503");
    assert!(!home.path().join("LOCK").exists());

    tokio::spawn(relay(late.listen(16).unwrap(), nameserver.endpoint.clone()));
    ready.await.unwrap();
    assert_eq!(
        probe.read(&mut [0]).await.unwrap(),
        0,
        "the startup connection must be closed, since it would never report ready"
    );
    let mut probe = TcpStream::connect(&home.endpoint).await.unwrap();
    assert_eq!(http_status(&mut probe, "/readyz").await, "200");
    tablet.stop().await;
}
