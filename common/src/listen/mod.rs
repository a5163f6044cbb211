//! Accepts a server's incoming connections.
//!
//! Each connection holds a *slot*, which is its share of the connection limit. It carries HTTP and gRPC, unless another
//! server turns it into a *link*, which speaks Stela's own framed protocol.
//!
//! **Invariants**
//! * Connections never use up the process's file descriptors, because the log, snapshots and outgoing connections need
//!   some. At the limit, the oldest unauthenticated connection is closed to admit the next one, so a new client
//!   outlives the idle connections before it. If there is none, the next connection waits.
//! * A connection that sends no request is closed after a timeout. After the first request, its protocol takes over:
//!   HTTP/2 uses pings, and HTTP/1.1 a timeout for the next request.
//! * If `accept` fails, the loop pauses between attempts and logs a rate-limited warning.

mod linger;
mod server;
mod stream;
mod uploads;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use stela_client::secure::simulation::Duplex;
use stela_client::secure::{Wire, respond_to_link_request};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tonic::transport::server::{Connected, TcpConnectInfo};

use self::linger::Linger;
pub use self::server::{ServerOptions, serve};
use self::stream::Stream;
pub use self::uploads::is_bulk_request;
use crate::activity::Activity;
use crate::guard::{ConnectionAuth, Guard, Origin};
use crate::logging::RateLimit;

/// The maximum number of concurrent HTTP/2 streams on one connection.
pub const MAX_CONCURRENT_STREAMS: u32 = 4096;

/// A connection that has sent no request is closed after this time.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of the HTTP/2 preface. A connection that has sent this many bytes has chosen its protocol.
const PREFACE_BYTES: usize = 24;
/// The delay before retrying after a system error.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for an evicted connection to close before evicting another.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(100);
/// The minimum interval between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The number of file descriptors reserved for the rest of the process, up to half of the limit.
const RESERVED_FILES: u64 = 1024;

/// How long name resolution is retried, because the machine's network may still be starting.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Listens on `host:port`. If the name has several addresses, one local address is enough.
///
/// # Errors
/// Fails if the name cannot be resolved, or if none of its addresses can be bound.
pub async fn bind(address: &str) -> io::Result<TcpListener> {
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let mut has_warned = false;
    loop {
        let resolve_error = match tokio::net::lookup_host(address).await {
            Ok(addresses) => {
                let mut addresses: Vec<SocketAddr> = addresses.collect();
                // Prefer IPv4, which every client supports.
                addresses.sort_by_key(SocketAddr::is_ipv6);
                return TcpListener::bind(&addresses[..]).await;
            }
            Err(resolve_error) => resolve_error,
        };

        if Instant::now() >= deadline {
            return Err(io::Error::new(
                io::ErrorKind::AddrNotAvailable,
                UnresolvedName(resolve_error),
            ));
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(address, error = %resolve_error, "waiting until the name can be resolved");
        }
        sleep(RETRY_DELAY).await;
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the name cannot be resolved ({0})")]
struct UnresolvedName(io::Error);

/// Returns the remedy for an error of [`bind`]: advice about DNS if the name was not resolved, otherwise `port_remedy`.
#[must_use]
pub fn remedy(error: &io::Error, port_remedy: &'static str) -> &'static str {
    if error.get_ref().is_some_and(|cause| cause.is::<UnresolvedName>()) {
        "add the name to DNS or /etc/hosts, or give --listen an IP address, such as 0.0.0.0:PORT"
    } else {
        port_remedy
    }
}

/// A connection that another server has opened for a link.
pub struct Link {
    wire: Wire,
    origin: Origin,
    slot: Option<OwnedSemaphorePermit>,
}

impl Link {
    /// Authorizes the link, and runs `serve` on it for as long as the peer remains authorized.
    pub async fn serve_if_authorized<F: Future<Output = ()>>(
        self,
        guard: Arc<Guard>,
        serve: impl FnOnce(Wire) -> F,
    ) {
        let Self { mut wire, origin, slot: _slot } = self;
        let authorization = guard.authorize_link(&origin).await;
        let refusal = authorization.as_ref().err().map(|refusal| refusal.text.as_str());
        if let Some(reason) = refusal {
            let from = origin.tcp.remote_addr().map(|from| from.to_string()).unwrap_or_default();
            static WARNINGS: RateLimit = RateLimit::new();
            if let Some(suppressed) = WARNINGS.allow() {
                tracing::warn!(from, why = reason, suppressed, "rejected a link");
            }
        }

        // A rejected peer gets a response too, which gives the reason.
        let answered =
            timeout(FIRST_REQUEST_TIMEOUT, respond_to_link_request(&mut wire, refusal)).await;
        let Ok(caller) = authorization else { return };
        let Ok(Ok(())) = answered else { return };

        tokio::select! {
            () = serve(wire) => {}
            () = caller.until_revoked() => tracing::warn!("closing a link because its peer is no longer authorized"),
        }
    }
}

/// Accepts connections up to the connection limit. If `links` is given, servers of the cluster may open links, which
/// are sent there.
pub fn incoming(
    listener: TcpListener,
    guard: Arc<Guard>,
    links: Option<mpsc::UnboundedSender<Link>>,
) -> impl futures::Stream<Item = io::Result<Connection>> + Send {
    guard.is_listening.store(true, std::sync::atomic::Ordering::Relaxed);

    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let max_connections = files - (files / 2).min(RESERVED_FILES);
    let max_connections =
        usize::try_from(max_connections).unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS);
    incoming_with_limit(listener, max_connections, FIRST_REQUEST_TIMEOUT, guard, links)
}

fn incoming_with_limit(
    listener: TcpListener,
    max_connections: usize,
    first_request_timeout: Duration,
    guard: Arc<Guard>,
    links: Option<mpsc::UnboundedSender<Link>>,
) -> impl futures::Stream<Item = io::Result<Connection>> + Send {
    let acceptor = Acceptor {
        listener,
        slots: Arc::new(Semaphore::new(max_connections)),
        max_connections,
        first_request_timeout,
        unauthenticated: VecDeque::new(),
        last_warning: None,
        guard,
        links,
    };

    futures::stream::unfold(acceptor, |mut acceptor| async move {
        let connection = acceptor.accept_next().await;
        Some((Ok(connection), acceptor))
    })
}

struct Acceptor {
    listener: TcpListener,
    slots: Arc<Semaphore>,
    max_connections: usize,
    first_request_timeout: Duration,
    /// The candidates for eviction, oldest first. Some may have authenticated since they were added.
    unauthenticated: VecDeque<Weak<Activity>>,
    last_warning: Option<Instant>,
    guard: Arc<Guard>,
    /// The receiver of connections that become links.
    links: Option<mpsc::UnboundedSender<Link>>,
}

impl Acceptor {
    async fn accept_next(&mut self) -> Connection {
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let slot = self.acquire_slot().await;
                    return self.register(stream, slot);
                }
                // The client has already closed the connection. Accept the next one immediately.
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
                    ) => {}
                Err(error) => {
                    self.warn_rate_limited(&format!(
                        "cannot accept connections: {error}; raise the limit of open files (ulimit -n)"
                    ));
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Wraps an accepted socket. The connection is a candidate for eviction until it authenticates.
    fn register(&mut self, socket: TcpStream, slot: OwnedSemaphorePermit) -> Connection {
        // Small responses would otherwise be delayed.
        let _ = socket.set_nodelay(true);

        let activity = self.guard.budget.register_connection();
        self.unauthenticated.push_back(Arc::downgrade(&activity));

        let auth = Arc::default();
        let tcp = socket.connect_info();
        let links = self.links.clone();
        let stream = Stream::new(socket, self.guard.clone(), Arc::clone(&auth), links.is_some());
        let timer = Box::pin(sleep(self.first_request_timeout));
        let opening = Some(Opening { bytes_read: 0, timer, timed_out: false });
        Connection {
            stream,
            tcp,
            activity,
            auth,
            opening,
            links,
            slot: Some(slot),
            linger: None,
            read_since_yield: 0,
        }
    }

    /// Waits for a connection slot. At the limit, evicts the oldest unauthenticated connection.
    async fn acquire_slot(&mut self) -> OwnedSemaphorePermit {
        // Forget candidates that have authenticated or closed. A full scan is needed only to bound the queue.
        let is_unauthenticated = |activity: &Weak<Activity>| {
            activity.upgrade().is_some_and(|activity| activity.is_unauthenticated())
        };
        while self.unauthenticated.front().is_some_and(|activity| !is_unauthenticated(activity)) {
            self.unauthenticated.pop_front();
        }
        if self.unauthenticated.len() > 2 * self.max_connections {
            self.unauthenticated.retain(is_unauthenticated);
        }

        if let Ok(slot) = self.slots.clone().try_acquire_owned() {
            return slot;
        }

        let limit = self.max_connections;
        self.warn_rate_limited(&format!(
            "{limit} connections are open, the most that the limit of open files allows: idle ones are closed; raise the limit (ulimit -n)"
        ));
        loop {
            self.evict_one();
            if let Ok(Ok(slot)) =
                timeout(EVICTION_TIMEOUT, self.slots.clone().acquire_owned()).await
            {
                return slot;
            }
        }
    }

    /// Closes the oldest unauthenticated connection, if there is one.
    fn evict_one(&mut self) {
        while let Some(activity) = self.unauthenticated.pop_front() {
            if let Some(activity) =
                activity.upgrade().filter(|activity| activity.is_unauthenticated())
            {
                return activity.close();
            }
        }
    }

    fn warn_rate_limited(&mut self, message: &str) {
        if self.last_warning.is_none_or(|warned_at| warned_at.elapsed() > WARNING_INTERVAL) {
            self.last_warning = Some(Instant::now());
            tracing::warn!("{message}");
        }
    }
}

/// The state of a connection that has not sent a request yet.
struct Opening {
    bytes_read: usize,
    timer: Pin<Box<Sleep>>,
    /// Whether the timeout has been reported as end of stream. A reader may poll again after that.
    timed_out: bool,
}

/// An accepted connection.
pub struct Connection {
    stream: Stream,
    tcp: TcpConnectInfo,
    activity: Arc<Activity>,
    /// The client's credentials, set once the handshake is complete.
    auth: Arc<OnceLock<ConnectionAuth>>,
    /// Present until the connection has chosen its protocol.
    opening: Option<Opening>,
    /// The receiver of this connection if it becomes a link.
    links: Option<mpsc::UnboundedSender<Link>>,
    slot: Option<OwnedSemaphorePermit>,
    /// Present once the server has shut down its write side and discards what still arrives.
    linger: Option<Linger>,
    /// The bytes that have been read since the connection last waited or yielded.
    read_since_yield: usize,
}

impl Connection {
    /// Wraps a connection that a simulation has accepted. It needs no slot and no handshake.
    #[must_use]
    pub fn simulated(wire: Box<dyn Duplex>, guard: &Guard) -> Self {
        Self {
            stream: Stream::Open(wire, Vec::new()),
            tcp: TcpConnectInfo { local_addr: None, remote_addr: None },
            activity: guard.budget.register_connection(),
            auth: Arc::new(OnceLock::from(ConnectionAuth::default())),
            opening: None,
            links: None,
            slot: None,
            linger: None,
            read_since_yield: 0,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Origin;

    fn connect_info(&self) -> Origin {
        Origin { tcp: self.tcp.clone(), auth: self.auth.clone(), activity: self.activity.clone() }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.activity.is_closed(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if this.read_since_yield >= stream::READ_QUANTUM_BYTES {
            this.read_since_yield = 0;
            // Unlike a plain wake-up, this lets the runtime poll its sockets first.
            ready!(std::pin::pin!(tokio::task::yield_now()).poll(cx));
        }

        let before = buf.filled().len();
        let read = this.stream.poll_read(cx, buf);
        this.read_since_yield = match read {
            Poll::Ready(_) => this.read_since_yield + buf.filled().len() - before,
            Poll::Pending => 0,
        };
        this.activity.awaits_read.store(read.is_pending(), std::sync::atomic::Ordering::Relaxed);
        this.activity.add_received(buf.filled().len() - before);

        // A new connection may become a link. It is then handed over, and HTTP sees the end of the stream.
        let Some(opening) = &mut this.opening else { return read };
        if let Some(wire) = this.stream.take_link() {
            this.opening = None;
            let origin = this.connect_info();
            let slot = this.slot.take();
            if let Some(links) = this.links.take() {
                // The server may be stopping.
                let _ = links.send(Link { wire, origin, slot });
            }
            return Poll::Ready(Ok(()));
        }

        if read.is_pending() {
            // On timeout, report end of stream, as if the client had closed the connection.
            if !opening.timed_out {
                ready!(opening.timer.as_mut().poll(cx));
                opening.timed_out = true;
            }
            return Poll::Ready(Ok(()));
        }

        opening.bytes_read += buf.filled().len() - before;
        if opening.bytes_read >= PREFACE_BYTES {
            this.opening = None;
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().stream.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger.is_none() {
            ready!(this.stream.poll_shutdown(cx))?;
            if !this.activity.lingers() {
                return Poll::Ready(Ok(()));
            }
        }

        if !this.activity.is_closed(cx) {
            ready!(this.linger.get_or_insert_with(Linger::new).poll(&mut this.stream, cx));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        // Check for a close here too, because a connection that is blocked on writing is not being read.
        if this.activity.is_closed(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        let written = this.stream.poll_write(cx, bufs);
        this.activity
            .awaits_write
            .store(written.is_pending(), std::sync::atomic::Ordering::Relaxed);
        let written = ready!(written)?;
        this.activity.add_sent(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn listen(
        max_connections: usize,
        first_request_timeout: Duration,
    ) -> (SocketAddr, Pin<Box<dyn futures::Stream<Item = io::Result<Connection>> + Send>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (
            listener.local_addr().unwrap(),
            Box::pin(incoming_with_limit(
                listener,
                max_connections,
                first_request_timeout,
                Arc::default(),
                None,
            )),
        )
    }

    /// Reads until the end, as a server does.
    fn served(mut connection: Connection) -> tokio::task::JoinHandle<usize> {
        tokio::spawn(async move {
            let mut all = Vec::new();
            let read = connection.read_to_end(&mut all).await.unwrap_or(0);
            // Every further read also reports end of stream.
            assert_eq!(connection.read(&mut [0]).await.unwrap_or(0), 0);
            read
        })
    }

    #[tokio::test]
    async fn limit_evicts_silent_but_not_authenticated_connection() {
        let (at, mut incoming) = listen(2, FIRST_REQUEST_TIMEOUT).await;
        let mut speaks = TcpStream::connect(at).await.unwrap();
        speaks.write_all(&[b'x'; PREFACE_BYTES]).await.unwrap();
        let mut first = incoming.next().await.unwrap().unwrap();
        let mut opening = [0; PREFACE_BYTES];
        first.read_exact(&mut opening).await.unwrap();
        first.activity.mark_authenticated();
        let first = served(first);

        let mut silent = TcpStream::connect(at).await.unwrap();
        let second = served(incoming.next().await.unwrap().unwrap());

        // The third connection exceeds the limit.
        let _third = TcpStream::connect(at).await.unwrap();
        let third = incoming.next().await.unwrap().unwrap();
        assert_eq!(second.await.unwrap(), 0);
        assert_eq!(silent.read(&mut [0]).await.unwrap(), 0, "it was not closed");
        assert!(!first.is_finished());
        drop(third);
    }

    #[tokio::test]
    async fn connection_without_request_times_out() {
        let first_request_timeout = Duration::from_millis(50);
        let (at, mut incoming) = listen(2, first_request_timeout).await;
        let mut half = TcpStream::connect(at).await.unwrap();
        half.write_all(b"PRI").await.unwrap();
        let started = Instant::now();
        assert_eq!(served(incoming.next().await.unwrap().unwrap()).await.unwrap(), 3);
        assert!(started.elapsed() >= first_request_timeout);
    }

    #[tokio::test]
    async fn oldest_unauthenticated_connection_is_evicted_first() {
        let (at, mut incoming) = listen(2, FIRST_REQUEST_TIMEOUT).await;
        let mut idle = TcpStream::connect(at).await.unwrap();
        idle.write_all(&[b'x'; PREFACE_BYTES]).await.unwrap();
        let mut stranger = incoming.next().await.unwrap().unwrap();
        stranger.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
        let stranger = served(stranger);
        let _connections =
            [TcpStream::connect(at).await.unwrap(), TcpStream::connect(at).await.unwrap()];
        let client = served(incoming.next().await.unwrap().unwrap());
        let _next = incoming.next().await.unwrap().unwrap();
        stranger.await.unwrap();
        assert!(!client.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresolved_name_gets_advice_about_dns() {
        // The resolver rejects this name without a query, because a label has at most 63 characters.
        let unresolved = bind(&format!("{}.invalid:6527", "a".repeat(300))).await.unwrap_err();
        assert!(remedy(&unresolved, "free the port").contains("DNS"), "{unresolved}");
        assert_eq!(remedy(&io::ErrorKind::AddrInUse.into(), "free the port"), "free the port");
    }
}
