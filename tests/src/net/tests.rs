//! Tests of the proxies.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use stela_test_support::ClosedPort;

use super::*;

const A: Party = Party::Clients(1);
const S: Party = Party::Server(0);

/// An echo server behind a proxy.
struct Echo {
    net: Net,
    public: SocketAddr,
    _port: ClosedPort,
}

impl Echo {
    fn new() -> Self {
        let real = TcpListener::bind("127.0.0.1:0").unwrap();
        let real_at = real.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in real.incoming() {
                let mut stream = stream.unwrap();
                std::thread::spawn(move || {
                    let mut bytes = [0; 4096];
                    while let Ok(n @ 1..) = stream.read(&mut bytes) {
                        if stream.write_all(&bytes[..n]).is_err() {
                            return;
                        }
                    }
                });
            }
        });

        let port = ClosedPort::reserve_for_server();
        let public = port.endpoint.parse().unwrap();
        let net = Net::start().unwrap();
        net.add_server(0, public, real_at);
        net.add_client_group("127.0.0.1".parse().unwrap(), 1);
        net.up(0, 0);
        Self { net, public, _port: port }
    }

    fn connect(&self) -> TcpStream {
        let began = std::time::Instant::now();
        let stream = loop {
            match TcpStream::connect(self.public) {
                Ok(stream) => break stream,
                Err(e) => assert!(began.elapsed() < Duration::from_secs(20), "{e}"),
            }
            std::thread::sleep(Duration::from_millis(2));
        };
        stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        stream
    }
}

/// Returns what arrives within the stream's timeout.
fn read_available(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut bytes = [0; 64];
    stream.read(&mut bytes).map(|n| bytes[..n].to_vec())
}

/// Waits until these bytes arrive.
fn expect_bytes(stream: &mut TcpStream, wanted: &[u8]) {
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let mut bytes = vec![0; wanted.len()];
    stream.read_exact(&mut bytes).unwrap();
    assert_eq!(bytes, wanted);
    stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
}

#[test]
fn held_bytes_arrive_when_link_heals() {
    let echo = Echo::new();
    let mut stream = echo.connect();
    stream.write_all(b"one").unwrap();
    expect_bytes(&mut stream, b"one");
    for direction in [(A, S), (S, A)] {
        echo.net.set([(direction, Flow::Hold)]);
        stream.write_all(b"two").unwrap();
        assert!(read_available(&mut stream).is_err(), "{direction:?} is held");
        echo.net.heal();
        expect_bytes(&mut stream, b"two");
    }
}

#[test]
fn a_connection_that_is_opened_on_a_held_link_hangs_and_then_works() {
    let echo = Echo::new();
    echo.net.set(between(&[A], &[S], Flow::Hold));
    let mut stream = echo.connect();
    stream.write_all(b"late").unwrap();
    assert!(read_available(&mut stream).is_err());
    echo.net.heal();
    expect_bytes(&mut stream, b"late");
}

#[test]
fn a_cut_ends_connections_and_refuses_new_ones_until_it_heals() {
    let echo = Echo::new();
    let mut stream = echo.connect();
    stream.write_all(b"x").unwrap();
    expect_bytes(&mut stream, b"x");

    echo.net.set([((A, S), Flow::Cut)]);
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    assert!(
        matches!(read_available(&mut stream), Ok(bytes) if bytes.is_empty())
            || read_available(&mut stream).is_err()
    );

    let mut new = echo.connect();
    new.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    assert!(read_available(&mut new).map_or(true, |bytes| bytes.is_empty()));

    echo.net.heal();
    let mut again = echo.connect();
    again.write_all(b"y").unwrap();
    expect_bytes(&mut again, b"y");
}

#[test]
fn delayed_link_preserves_order() {
    let echo = Echo::new();
    let mut stream = echo.connect();
    echo.net.set([((A, S), Flow::Late(Duration::from_millis(300)))]);
    let began = std::time::Instant::now();
    stream.write_all(b"a").unwrap();
    stream.write_all(b"b").unwrap();
    expect_bytes(&mut stream, b"ab");
    assert!(began.elapsed() >= Duration::from_millis(300));
}

#[test]
fn the_port_of_a_server_that_is_down_refuses() {
    let echo = Echo::new();
    echo.net.down(0);
    let refused = TcpStream::connect(echo.public).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    echo.net.up(0, 0);
    let mut stream = echo.connect();
    stream.write_all(b"again").unwrap();
    expect_bytes(&mut stream, b"again");
}

/// A client without its own source address is identified by its process.
#[test]
fn a_process_is_found_by_its_socket() {
    let real = TcpListener::bind("127.0.0.1:0").unwrap();
    let to = real.local_addr().unwrap();
    let near = TcpStream::connect(to).unwrap();
    let from = near.local_addr().unwrap();
    let net = Net::start().unwrap();
    assert_eq!(net.shared.identify_party(from, to), Some(Party::Clients(0)));
    net.shared.pids.lock().insert(3, std::process::id());
    assert_eq!(net.shared.identify_party(from, to), Some(Party::Server(3)));
    assert_eq!(net.shared.identify_party("127.0.0.1:1".parse().unwrap(), to), None);
}
