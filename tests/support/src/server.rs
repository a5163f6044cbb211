//! The gRPC server under every fake nameserver and tablet, and a reserved port that refuses connections.

use std::thread::JoinHandle;

use tokio::net::{TcpListener, TcpSocket};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// Listens on a free loopback port. Returns the listener and its address as `host:port`.
#[must_use]
pub fn listen() -> (std::net::TcpListener, String) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    (listener, endpoint)
}

/// Serves gRPC on the current runtime. Dropping the future closes the listener.
pub async fn serve(listener: std::net::TcpListener, services: Routes) {
    listener.set_nonblocking(true).unwrap();
    let connections = TcpListenerStream::new(TcpListener::from_std(listener).unwrap());
    let router = tonic::transport::Server::builder().add_routes(services);
    router.serve_with_incoming(connections).await.unwrap();
}

/// A running server. Dropping it closes its port and all of its connections, as a process exit does.
pub struct Server {
    /// The address as `host:port`.
    pub endpoint: String,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts a server on its own runtime. `services` receives the endpoint and builds the services.
    pub fn start(services: impl FnOnce(&str) -> Routes) -> Self {
        let (listener, endpoint) = listen();
        let serving = serve(listener, services(&endpoint));

        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(stopped.run_until_cancelled(serving));
        });
        Self { endpoint, stop, thread: Some(thread) }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A port that refuses connections and that no other process can take: it is bound, and nothing listens.
pub struct ClosedPort {
    /// The address as `host:port`.
    pub endpoint: String,
    _socket: TcpSocket,
}

impl ClosedPort {
    /// Reserves a free port.
    #[must_use]
    pub fn reserve() -> Self {
        Self::bind(false)
    }

    /// Reserves a free port for a server that starts later, or that restarts. The server can listen on it, because
    /// Rust's listeners set `SO_REUSEADDR`, but the kernel does not assign it to another socket in the meantime.
    #[must_use]
    pub fn reserve_for_server() -> Self {
        Self::bind(true)
    }

    fn bind(allows_listener: bool) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(allows_listener).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        Self { endpoint: socket.local_addr().unwrap().to_string(), _socket: socket }
    }
}
