//! Moves the HTTP/1.1 connections of bulk loads to a thread of their own.
//!
//! A bulk load has hundreds of connections, whose requests arrive in bursts. On the server's own threads, small
//! requests, Raft and heartbeats would wait until a whole burst has been read. A connection therefore moves with its
//! first bulk request, and moves back with its next small one.
//!
//! The thread keeps the normal priority and parses no rows, because a proxy sends both kinds of request on one
//! connection.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};

use hyper::body::Body;
use hyper::header::CONTENT_ENCODING;
use hyper::{Method, Request, Version};

use crate::bulk_threads::{SideRuntime, run_aside_while, start_runtime};

const MAX_SMALL_BODY_BYTES: u64 = 16 << 10;

static RUNTIME: SideRuntime = LazyLock::new(|| start_runtime("stela-upload", 1));

/// Returns whether the request has a body that is long, compressed or of unknown length.
pub fn is_bulk_request(request: &Request<impl Body>) -> bool {
    let length = request.body().size_hint().upper();
    let is_small = length.is_some_and(|bytes| bytes <= MAX_SMALL_BODY_BYTES)
        && !request.headers().contains_key(CONTENT_ENCODING);
    let ignores_body = matches!(*request.method(), Method::GET | Method::HEAD | Method::DELETE);
    !is_small && !ignores_body
}

/// Selects the threads of one connection by its latest request.
#[derive(Clone, Default)]
pub(super) struct ConnectionPlacement {
    is_uploading: Arc<AtomicBool>,
}

impl ConnectionPlacement {
    /// Records a new request. Returns whether the connection must yield, so that it moves before the request is
    /// handled. An HTTP/2 connection never moves, because it carries many requests concurrently.
    pub(super) fn on_request(&self, request: &Request<impl Body>) -> bool {
        let is_upload = request.version() < Version::HTTP_2 && is_bulk_request(request);
        self.is_uploading.swap(is_upload, Relaxed) != is_upload
    }

    /// Runs the connection until it ends.
    pub(super) async fn run<T: Send + 'static>(
        self,
        connection: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let is_uploading = move || self.is_uploading.load(Relaxed);
        run_aside_while(Box::pin(connection), &RUNTIME, is_uploading).await
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::guard::DEFAULT_IDLE_TIMEOUT;
    use crate::listen::{ServerOptions, incoming, serve};

    /// Starts a server that responds with the name of its thread and a `!`, and connects to it.
    async fn connect() -> BufReader<TcpStream> {
        let name_thread = async |_: Bytes| format!("{}!", std::thread::current().name().unwrap());
        let routes = axum::Router::new().fallback(name_thread).into();
        let options = ServerOptions {
            idle_timeout: DEFAULT_IDLE_TIMEOUT,
            ping_timeout: DEFAULT_IDLE_TIMEOUT,
            large_windows: false,
        };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connections = incoming(listener, Arc::default(), None);
        tokio::spawn(serve(connections, routes, options, std::future::pending()));
        BufReader::new(TcpStream::connect(address).await.unwrap())
    }

    #[tokio::test]
    async fn a_connection_is_on_the_upload_thread_only_for_its_bulk_requests() {
        let mut connection = connect().await;

        for (length, is_upload) in [(2, false), (1 << 20, true), (20_000, true), (0, false)] {
            let body = " ".repeat(length);
            let request = format!("POST / HTTP/1.1\r\ncontent-length: {length}\r\n\r\n{body}");
            connection.write_all(request.as_bytes()).await.unwrap();

            let mut response = Vec::new();
            connection.read_until(b'!', &mut response).await.unwrap();
            assert!(response.starts_with(b"HTTP/1.1 200"));
            assert_eq!(response.ends_with(b"stela-upload!"), is_upload, "{length} bytes");
        }
    }
}
