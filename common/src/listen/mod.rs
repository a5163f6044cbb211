//! The connections that a server accepts.
//!
//! **Invariants**
//! * They never use up all open files of the process: the log, snapshots and connections to other servers need some. At
//!   the limit, a connection is closed to make room for the next one: the oldest one that has not authenticated,
//!   so a new client outlives the idle connections before it. If there is none, the next connection waits.
//! * A connection without a request is closed after a while. (Afterwards its protocol watches it: HTTP/2 with pings,
//!   HTTP/1.1 with a time limit for the next request.)
//! * If the system refuses connections, the accept loop pauses between attempts, and logs a warning from time to time.

mod activity;
mod linger;
mod stream;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use stela_client::secure::{Wire, answer_link};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tonic::transport::server::{Connected, TcpConnectInfo};

pub use self::activity::Activity;
use self::linger::Linger;
use self::stream::Stream;
use crate::guard::{Guard, Origin, Proven};
use crate::logging::RateLimit;

/// The most calls that are open on one connection.
pub const CALLS: u32 = 4096;

/// A connection that has sent no request is closed after this time.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of the HTTP/2 preface. A connection that has sent this many bytes has chosen its protocol.
const OPENING: usize = 24;
/// The pause after an error of the system before the next attempt.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a connection may take to end before another one is closed, too.
const MAKES_ROOM: Duration = Duration::from_millis(100);
/// The shortest time between two warnings.
const REPEAT: Duration = Duration::from_secs(60);
/// The number of open files that connections leave to the rest of the process, or half of all if that is less.
const RESERVE: u64 = 1024;

/// A name that cannot be resolved is tried again for this long: the network of a machine may still be starting.
const RESOLVES: Duration = Duration::from_secs(30);

/// Listens on `host:port`. For a name with several addresses, one of this machine is enough.
///
/// # Errors
/// The name cannot be resolved, or the system refuses all of its addresses.
pub async fn bind(address: &str) -> io::Result<TcpListener> {
    let deadline = Instant::now() + RESOLVES;
    let mut told = false;
    loop {
        let unknown = match tokio::net::lookup_host(address).await {
            Ok(found) => {
                let mut found: Vec<SocketAddr> = found.collect();
                // Every client has IPv4.
                found.sort_by_key(SocketAddr::is_ipv6);
                return TcpListener::bind(&found[..]).await;
            }
            Err(unknown) => unknown,
        };
        if Instant::now() >= deadline {
            let text = format!("the name cannot be resolved ({unknown})");
            return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, text));
        }
        if !std::mem::replace(&mut told, true) {
            tracing::warn!(address, error = %unknown, "waits until the name can be resolved");
        }
        sleep(PAUSE).await;
    }
}

/// A connection that another server has opened for a link.
pub struct Link {
    wire: Wire,
    origin: Origin,
    room: Option<OwnedSemaphorePermit>,
}

impl Link {
    /// Lets it in if it comes from a server of the cluster, and runs `serve` on it for as long as that holds.
    pub async fn admitted<F: Future<Output = ()>>(
        self,
        guard: Arc<Guard>,
        serve: impl FnOnce(Wire) -> F,
    ) {
        let Self { mut wire, origin, room: _room } = self;
        let admitted = guard.admit_link(&origin).await;
        let refusal = admitted.as_ref().err().map(|refusal| refusal.text.as_str());
        if let Some(why) = refusal {
            let from = origin.tcp.remote_addr().map(|from| from.to_string()).unwrap_or_default();
            static WARNINGS: RateLimit = RateLimit::new();
            if let Some(suppressed) = WARNINGS.allow() {
                tracing::warn!(from, why, suppressed, "a link is refused");
            }
        }
        let answered = timeout(FIRST_REQUEST_TIMEOUT, answer_link(&mut wire, refusal)).await;
        let (Ok(caller), Ok(Ok(()))) = (admitted, answered) else { return };
        tokio::select! {
            () = serve(wire) => {}
            () = caller.is_out() => tracing::warn!("a link ends: its server is not let in any more"),
        }
    }
}

/// Accepts connections, each when there is room for it. With `links`, servers of the cluster may open links.
pub fn incoming(
    listener: TcpListener,
    guard: Arc<Guard>,
    links: Option<mpsc::UnboundedSender<Link>>,
) -> impl futures::Stream<Item = io::Result<Connection>> + Send {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let most = files - (files / 2).min(RESERVE);
    let most = usize::try_from(most).unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS);
    bounded(listener, most, FIRST_REQUEST_TIMEOUT, guard, links)
}

fn bounded(
    listener: TcpListener,
    most: usize,
    patience: Duration,
    guard: Arc<Guard>,
    links: Option<mpsc::UnboundedSender<Link>>,
) -> impl futures::Stream<Item = io::Result<Connection>> + Send {
    let door = Door {
        listener,
        room: Arc::new(Semaphore::new(most)),
        most,
        patience,

        strangers: VecDeque::new(),
        told: None,
        guard,
        links,
    };
    futures::stream::unfold(door, |mut door| async move {
        let connection = door.next().await;
        Some((Ok(connection), door))
    })
}

struct Door {
    listener: TcpListener,
    room: Arc<Semaphore>,
    most: usize,
    patience: Duration,
    /// Connections that were strangers when they began, the oldest first. Some may have logged in since.
    strangers: VecDeque<Weak<Activity>>,
    told: Option<Instant>,
    guard: Arc<Guard>,
    /// Where links go.
    links: Option<mpsc::UnboundedSender<Link>>,
}

impl Door {
    async fn next(&mut self) -> Connection {
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let room = self.room().await;
                    let _ = stream.set_nodelay(true); // small answers would be delayed without it

                    let (activity, proven) = (self.guard.budget.connected(), Arc::default());
                    self.strangers.push_back(Arc::downgrade(&activity));
                    let (tcp, links) = (stream.connect_info(), self.links.clone());
                    let known = Arc::clone(&proven);
                    return Connection {
                        tcp,
                        activity,
                        stream: Stream::new(stream, self.guard.clone(), known, links.is_some()),
                        proven,
                        links,
                        opening: Some(Opening {
                            read: 0,
                            closed: Box::pin(sleep(self.patience)),
                            ended: false,
                        }),
                        room: Some(room),
                        linger: None,
                    };
                }
                // The client has closed the connection already. Accept the next one at once.
                Err(e)
                    if matches!(
                        e.kind(),
                        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
                    ) => {}
                Err(e) => {
                    self.tell(&format!(
                        "cannot accept connections: {e}; raise the limit of open files (ulimit -n)"
                    ));
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Waits for room for one connection. At the limit, the oldest unauthenticated connection is closed.
    async fn room(&mut self) -> OwnedSemaphorePermit {
        let is_unauthenticated =
            |activity: &Weak<Activity>| activity.upgrade().is_some_and(|t| t.is_unauthenticated());
        while self.strangers.front().is_some_and(|activity| !is_unauthenticated(activity)) {
            self.strangers.pop_front();
        }
        if self.strangers.len() > 2 * self.most {
            self.strangers.retain(is_unauthenticated);
        }
        if let Ok(room) = self.room.clone().try_acquire_owned() {
            return room;
        }
        let most = self.most;
        self.tell(&format!(
            "{most} connections are open, the most that the limit of open files allows: idle ones are closed; raise the limit (ulimit -n)"
        ));
        loop {
            self.close_one();
            if let Ok(Ok(room)) = timeout(MAKES_ROOM, self.room.clone().acquire_owned()).await {
                return room;
            }
        }
    }

    /// Closes the connection that matters least, if there is one.
    fn close_one(&mut self) {
        while let Some(activity) = self.strangers.pop_front() {
            if let Some(activity) =
                activity.upgrade().filter(|activity| activity.is_unauthenticated())
            {
                return activity.close();
            }
        }
    }

    fn tell(&mut self, what: &str) {
        if self.told.is_none_or(|at| at.elapsed() > REPEAT) {
            self.told = Some(Instant::now());
            tracing::warn!("{what}");
        }
    }
}

/// A connection that has not sent a request yet.
struct Opening {
    read: usize,
    closed: Pin<Box<Sleep>>,
    /// The end was reported. A reader may poll again.
    ended: bool,
}

/// An accepted connection.
pub struct Connection {
    stream: Stream,
    tcp: TcpConnectInfo,
    activity: Arc<Activity>,
    /// What the other side has proven, once the connection has begun.
    proven: Arc<OnceLock<Proven>>,
    /// Present until the connection has chosen its protocol.
    opening: Option<Opening>,
    /// Where it goes if it becomes a link.
    links: Option<mpsc::UnboundedSender<Link>>,
    room: Option<OwnedSemaphorePermit>,
    /// Present once the server has closed its direction and discards what still arrives.
    linger: Option<Linger>,
}

impl Connected for Connection {
    type ConnectInfo = Origin;

    fn connect_info(&self) -> Origin {
        let (tcp, activity) = (self.tcp.clone(), self.activity.clone());
        Origin { tcp, proven: self.proven.clone(), activity }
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
        let before = buf.filled().len();
        let read = this.stream.poll_read(cx, buf);
        this.activity.awaits_read.store(read.is_pending(), std::sync::atomic::Ordering::Relaxed);
        this.activity.add_received(buf.filled().len() - before);
        let Some(opening) = &mut this.opening else { return read };
        if let Some(wire) = this.stream.take_link() {
            this.opening = None;
            let (origin, room) = (this.connect_info(), this.room.take());
            if let Some(links) = this.links.take() {
                // The server may be stopping.
                let _ = links.send(Link { wire, origin, room });
            }
            return Poll::Ready(Ok(()));
        }
        if read.is_pending() {
            // Report the end, as if the client had closed the connection.
            if !opening.ended {
                ready!(opening.closed.as_mut().poll(cx));
                opening.ended = true;
            }
            return Poll::Ready(Ok(()));
        }
        opening.read += buf.filled().len() - before;
        if opening.read >= OPENING {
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
        // One that takes nothing is not read either.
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
    use tokio::net::TcpStream;

    use super::*;

    async fn listen(
        most: usize,
        patience: Duration,
    ) -> (SocketAddr, Pin<Box<dyn futures::Stream<Item = io::Result<Connection>> + Send>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (
            listener.local_addr().unwrap(),
            Box::pin(bounded(listener, most, patience, Arc::default(), None)),
        )
    }

    /// Reads until the end, as a server does.
    fn served(mut connection: Connection) -> tokio::task::JoinHandle<usize> {
        tokio::spawn(async move {
            let mut all = Vec::new();
            let read = connection.read_to_end(&mut all).await.unwrap_or(0);
            // The end stays the end, however often it is asked for.
            assert_eq!(connection.read(&mut [0]).await.unwrap_or(0), 0);
            read
        })
    }

    #[tokio::test]
    async fn at_the_limit_a_silent_connection_makes_room_and_an_authenticated_one_does_not() {
        let (at, mut incoming) = listen(2, FIRST_REQUEST_TIMEOUT).await;
        let mut speaks = TcpStream::connect(at).await.unwrap();
        speaks.write_all(&[b'x'; OPENING]).await.unwrap();
        let mut first = incoming.next().await.unwrap().unwrap();
        let mut opening = [0; OPENING];
        first.read_exact(&mut opening).await.unwrap();
        first.activity.admit();
        let first = served(first);
        let mut silent = TcpStream::connect(at).await.unwrap();
        let second = served(incoming.next().await.unwrap().unwrap());
        let _third = TcpStream::connect(at).await.unwrap();
        let third = incoming.next().await.unwrap().unwrap();
        assert_eq!(second.await.unwrap(), 0);
        assert_eq!(silent.read(&mut [0]).await.unwrap(), 0, "it was not closed");
        assert!(!first.is_finished());
        drop(third);
    }

    #[tokio::test]
    async fn one_that_does_not_ask_for_anything_is_closed_after_a_while() {
        let patience = Duration::from_millis(50);
        let (at, mut incoming) = listen(2, patience).await;
        let mut half = TcpStream::connect(at).await.unwrap();
        half.write_all(b"PRI").await.unwrap();
        let begun = Instant::now();
        assert_eq!(served(incoming.next().await.unwrap().unwrap()).await.unwrap(), 3);
        assert!(begun.elapsed() >= patience);
    }

    #[tokio::test]
    async fn an_idle_stranger_gives_way_to_a_client_that_has_not_spoken_yet() {
        let (at, mut incoming) = listen(2, FIRST_REQUEST_TIMEOUT).await;
        let mut idle = TcpStream::connect(at).await.unwrap();
        idle.write_all(&[b'x'; OPENING]).await.unwrap();
        let mut stranger = incoming.next().await.unwrap().unwrap();
        stranger.read_exact(&mut [0; OPENING]).await.unwrap();
        let stranger = served(stranger);
        let _connections =
            [TcpStream::connect(at).await.unwrap(), TcpStream::connect(at).await.unwrap()];
        let client = served(incoming.next().await.unwrap().unwrap());
        let _next = incoming.next().await.unwrap().unwrap();
        stranger.await.unwrap();
        assert!(!client.is_finished());
    }
}
