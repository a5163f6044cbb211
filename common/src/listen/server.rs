//! Serves HTTP/1.1 and HTTP/2 on a listener's connections. This replaces tonic's server, whose idle timeout for
//! HTTP/1.1 is fixed at 30 s. A load balancer that keeps connections for longer would send requests on closed ones.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use hyper::body::Incoming;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use tonic::service::Routes;
use tonic::transport::server::Connected as _;

use super::uploads::ConnectionPlacement;
use super::{Connection, MAX_CONCURRENT_STREAMS};

const PING_INTERVAL: Duration = Duration::from_secs(5);

/// The HTTP/2 flow-control window of a request, which holds two of a client's batches of 1 MiB. A request that waits
/// for the memory budget fills its window, and the budget cannot count these bytes. Copies of replicas do not depend on
/// this window, because they travel in responses.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The window that all requests of a connection share. One waiting request cannot fill it, but several can, and they
/// then block the connection's other requests.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The protocol settings of a server.
#[derive(Clone, Copy, Debug)]
pub struct ServerOptions {
    /// How long an HTTP/1.1 connection may take to send the headers of its next request.
    pub idle_timeout: Duration,
    /// How long an HTTP/2 client may take to answer a ping.
    pub ping_timeout: Duration,
    /// Whether HTTP/2 uses large windows and frames, which suit the transfer of rows.
    pub large_windows: bool,
}

impl ServerOptions {
    fn builder(self) -> Builder<TokioExecutor> {
        let mut builder = Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(self.idle_timeout);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
            // A connection may carry cancelled requests for as long as it lives.
            .max_local_error_reset_streams(None)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(self.ping_timeout);

        if self.large_windows {
            builder
                .http2()
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .max_frame_size(1 << 20);
        }
        builder
    }
}

/// Serves `routes` until `shutdown` completes, and then waits for the requests in progress. If the future is dropped,
/// each connection closes after its current requests.
///
/// # Errors
/// Fails if `connections` fails or ends.
pub async fn serve(
    connections: impl Stream<Item = io::Result<Connection>>,
    routes: Routes,
    options: ServerOptions,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    let builder = options.builder();
    let open_connections = GracefulShutdown::new();
    let routes = routes.prepare();

    let accept = async {
        let mut connections = pin!(connections);
        while let Some(connection) = connections.next().await {
            spawn_connection(connection?, &builder, routes.clone(), &open_connections);
        }
        Err(io::Error::other("the listener has closed"))
    };
    tokio::select! {
        failed = accept => return failed,
        () = shutdown => {}
    }

    open_connections.shutdown().await;
    Ok(())
}

fn spawn_connection(
    connection: Connection,
    builder: &Builder<TokioExecutor>,
    routes: Routes,
    open_connections: &GracefulShutdown,
) {
    let origin = connection.connect_info();
    let routes = TowerToHyperService::new(routes);
    let placement = ConnectionPlacement::default();
    let request_placement = placement.clone();

    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(origin.clone());
        let must_move = request_placement.on_request(&request);
        let response = routes.call(request);
        async move {
            // A connection changes threads only while it waits.
            if must_move {
                tokio::task::yield_now().await;
            }
            response.await
        }
    });

    let served = open_connections
        .watch(builder.serve_connection(TokioIo::new(connection), service).into_owned());
    tokio::spawn(async move {
        if let Err(error) = placement.run(served).await {
            tracing::debug!(%error, "a connection failed");
        }
    });
}
