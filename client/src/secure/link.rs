//! Links: server-to-server connections that carry Stela's own messages instead of HTTP.
//!
//! A link is opened like any other connection, with TLS and peer authentication. Its first request is an HTTP/1.1
//! protocol upgrade. A server that does not support links handles that like any other request.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tonic::codegen::http::Uri;

use super::Security;
use super::peer::{read_headers, stream_starts_with};
use super::stream::open;
use super::wire::Wire;

/// The request line of the upgrade request.
const LINK_REQUEST_LINE: &[u8] = b"GET /stela-link HTTP/1.1\r\n";
const ACCEPTED: &[u8] = b"HTTP/1.1 101 ";

impl Security {
    /// Opens a link to a server (`host:port`).
    ///
    /// # Errors
    /// Fails if the server is unreachable or rejects the link. The message includes the server's reason.
    pub async fn open_link(&self, endpoint: &str) -> io::Result<Wire> {
        self.open_timed_link(endpoint, &|_| {}).await
    }

    /// Opens a link, and passes the duration of the TCP handshake to `on_connected` before the other handshakes start.
    ///
    /// # Errors
    /// Fails like [`Self::open_link`].
    #[doc(hidden)]
    pub async fn open_timed_link(
        &self,
        endpoint: &str,
        on_connected: &(dyn Fn(Duration) + Sync),
    ) -> io::Result<Wire> {
        let to: Uri = format!("http://{endpoint}").parse().map_err(io::Error::other)?;
        let mut wire = open(self, None, &to, on_connected).await?.wire;
        request_upgrade(&mut wire, endpoint).await?;
        Ok(wire)
    }
}

async fn request_upgrade(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    host: &str,
) -> io::Result<()> {
    let request_line = String::from_utf8_lossy(LINK_REQUEST_LINE);
    let hello =
        format!("{request_line}host: {host}\r\nconnection: upgrade\r\nupgrade: stela-link\r\n\r\n");
    stream.write_all(hello.as_bytes()).await?;
    stream.flush().await?;

    // The server sends no link data before our first message, so anything after the headers is a rejection reason.
    let (answer, reason) = read_headers(stream, Vec::new()).await?;
    if answer.starts_with(ACCEPTED) {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&reason);
    Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("it refuses a link: {reason}")))
}

/// Returns whether an accepted connection requests a link. `read` holds the bytes received so far. If the result is
/// `false`, all received bytes remain in `read`.
///
/// # Errors
/// Fails if the connection closes or the request is invalid.
pub async fn is_link_request(
    stream: &mut (impl AsyncRead + Unpin),
    read: &mut Vec<u8>,
) -> io::Result<bool> {
    if !stream_starts_with(LINK_REQUEST_LINE, stream, read).await? {
        return Ok(false);
    }

    let (_, rest) = read_headers(stream, std::mem::take(read)).await?;
    if rest.is_empty() {
        return Ok(true);
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected data before the upgrade response"))
}

/// Responds to a link request. Accepts it if `refusal` is `None`, and otherwise rejects it with that reason.
///
/// # Errors
/// Fails if the connection is closed.
pub async fn respond_to_link_request(
    stream: &mut (impl AsyncWrite + Unpin),
    refusal: Option<&str>,
) -> io::Result<()> {
    let text = match refusal {
        None => {
            "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: stela-link\r\n\r\n"
                .into()
        }
        Some(reason) => format!(
            "HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{reason}",
            reason.len()
        ),
    };
    stream.write_all(text.as_bytes()).await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn link_request_is_accepted_or_rejected_with_reason() {
        for refusal in [None, Some("it is no server of this cluster")] {
            let (mut one, mut other) = duplex(4096);
            let answers = async {
                let mut read = Vec::new();
                assert!(is_link_request(&mut other, &mut read).await.unwrap());
                respond_to_link_request(&mut other, refusal).await.unwrap();
            };
            let (asked, ()) = tokio::join!(request_upgrade(&mut one, "10.0.0.1:9527"), answers);
            match refusal {
                None => asked.unwrap(),
                Some(reason) => assert!(asked.unwrap_err().to_string().ends_with(reason)),
            }
        }
    }

    #[tokio::test]
    async fn bytes_of_other_requests_are_preserved() {
        for text in
            [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], b"GET /status HTTP/1.1\r\n\r\n", b"GET /st"]
        {
            let (mut one, mut other) = duplex(4096);
            one.write_all(&text[3..]).await.unwrap();
            drop(one);
            let mut read = text[..3].to_vec();
            assert!(!is_link_request(&mut other, &mut read).await.unwrap());
            other.read_to_end(&mut read).await.unwrap();
            assert_eq!(read, text);
        }
    }
}
