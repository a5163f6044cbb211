//! HTTP requests whose response may be outstanding while the test continues.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use super::cluster::WAIT_TIMEOUT;

/// A request that has been sent.
pub struct Request(TcpStream);

impl Request {
    /// Sends a request without waiting for its response.
    pub fn send(endpoint: &str, method: &str, path: &str, body: &str) -> Self {
        Self::send_with(endpoint, method, path, "", body)
    }

    /// Sends a request with further header lines, each of which ends with CRLF.
    pub fn send_with(endpoint: &str, method: &str, path: &str, headers: &str, body: &str) -> Self {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {endpoint}\r\nContent-Type: application/json\r\n\
             {headers}Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = TcpStream::connect(endpoint).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        Self(stream)
    }

    /// Returns whether the response has arrived.
    pub fn is_answered(&self) -> bool {
        self.is_answered_within(Duration::from_millis(1))
    }

    /// Returns whether the response arrives before the timeout.
    pub fn is_answered_within(&self, timeout: Duration) -> bool {
        self.0.set_read_timeout(Some(timeout)).unwrap();
        loop {
            match self.0.peek(&mut [0]) {
                Ok(_) => return true,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => panic!("cannot read the response: {error}"),
            }
        }
    }

    /// Waits for the response, and returns its status and its JSON body.
    #[track_caller]
    pub fn json(mut self) -> (u16, serde_json::Value) {
        self.0.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut response = String::new();
        self.0.read_to_string(&mut response).unwrap();
        let (head, body) =
            response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{response:?}"));
        (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap_or_else(|_| body.into()))
    }

    /// Waits for the response, which must have status 200, and returns its body.
    #[track_caller]
    pub fn expect_ok(mut self) -> String {
        self.0.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut response = String::new();
        self.0.read_to_string(&mut response).unwrap();
        assert!(
            response.starts_with("HTTP/1.1 200 ") || response.starts_with("HTTP/1.1 204 "),
            "{response}"
        );
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }
}

/// Returns a metric of a server, or `None` if the server does not report it. The name includes the labels.
pub fn metric(endpoint: &str, name: &str) -> Option<f64> {
    let metrics = Request::send(endpoint, "GET", "/metrics", "").expect_ok();
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}
