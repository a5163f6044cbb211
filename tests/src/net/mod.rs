//! Network fault injection on the links between the members of a cluster.
//!
//! Each server advertises the address of a proxy and listens on another port. The proxy identifies the connecting
//! process ([`origin`]) and forwards bytes according to the state of the link ([`pump`]): immediately, delayed,
//! throttled, after the link heals, or never.
//!
//! **Invariants**
//! * Links are directed by the flow of bytes, regardless of which end opened the connection. Held bytes are delivered
//!   when the link heals, like retransmitted packets, and a connection that is opened in the meantime hangs. A cut link
//!   resets both existing and new connections.
//! * A change of several links takes effect atomically.
//! * The port of a server that is down refuses connections, as without a proxy.

mod origin;
mod pump;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// One end of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Party {
    /// The server at this index in the cluster's list.
    Server(usize),
    /// The clients of this group.
    Clients(u8),
}

/// What happens to bytes on a link in one direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Flow {
    /// Bytes are delivered immediately.
    #[default]
    Pass,
    /// Bytes are delivered after this delay.
    Late(Duration),
    /// Each connection carries this many bytes per second.
    Slow(u32),
    /// All connections share one first-in, first-out queue, which carries this many bytes per second.
    Bottleneck(u32),
    /// Bytes are held until the link heals.
    Hold,
    /// The connection is reset.
    Cut,
}

/// The interval at which a proxy checks whether its server listens.
const LISTEN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The traffic on one link.
#[derive(Default)]
struct LinkTraffic {
    delivered_bytes: u64,
    /// The time at which the queue of a [`Flow::Bottleneck`] will be empty.
    busy_until: Option<Instant>,
}

/// The traffic on each link.
type Traffic = Mutex<BTreeMap<(Party, Party), LinkTraffic>>;

/// The state of all links. Links that are not listed are open.
type Links = BTreeMap<(Party, Party), Flow>;

/// The network of one cluster. Dropping it stops its proxies.
pub struct Net {
    shared: Arc<Shared>,
    runtime: Handle,
    stop: CancellationToken,
}

struct Shared {
    links: watch::Sender<Arc<Links>>,
    carried: Arc<Traffic>,
    /// The process id of each running server.
    pids: Mutex<BTreeMap<usize, u32>>,
    /// The source address of each client group.
    sources: Mutex<BTreeMap<IpAddr, u8>>,
    proxies: Mutex<BTreeMap<usize, Proxy>>,
}

/// A proxy's listener.
struct Proxy {
    public: SocketAddr,
    real: SocketAddr,
    open: Option<JoinHandle<()>>,
}

impl Net {
    /// Starts a network with all links open, on its own thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start() -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        std::thread::Builder::new().name("links".into()).spawn(move || {
            runtime.block_on(stopped.cancelled());
            runtime.shutdown_background();
        })?;

        let shared = Shared {
            links: watch::Sender::new(Arc::default()),
            carried: Arc::default(),
            pids: Mutex::default(),
            sources: Mutex::default(),
            proxies: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared), runtime: handle, stop })
    }

    /// Adds a server with its public address and its real one. Its port is closed until [`up`](Self::up) is called.
    pub fn add_server(&self, server: usize, public: SocketAddr, real: SocketAddr) {
        self.shared.proxies.lock().insert(server, Proxy { public, real, open: None });
    }

    /// Assigns clients from this address to a group.
    pub fn add_client_group(&self, source: IpAddr, group: u8) {
        self.shared.sources.lock().insert(source, group);
    }

    /// Registers a started server process. The public port opens as soon as the server listens.
    pub fn up(&self, server: usize, pid: u32) {
        self.shared.pids.lock().insert(server, pid);
        if let Some(proxy) = self.shared.proxies.lock().get_mut(&server) {
            let public = proxy.public;
            let real = proxy.real;
            proxy.open = Some(self.runtime.spawn(open(self.shared.clone(), server, public, real)));
        }
    }

    /// Closes the public port of a server that is about to exit, so that new connections are refused immediately.
    pub fn down(&self, server: usize) {
        self.shared.pids.lock().remove(&server);
        let open = self.shared.proxies.lock().get_mut(&server).and_then(|proxy| proxy.open.take());
        if let Some(open) = open {
            open.abort();
            // The listener is closed when its task, on another thread, has ended.
            while !open.is_finished() {
                std::thread::yield_now();
            }
        }
    }

    /// Changes several links atomically, and leaves the others unchanged.
    pub fn set(&self, changes: impl IntoIterator<Item = ((Party, Party), Flow)>) {
        self.shared.links.send_modify(|links| {
            let mut changed = Links::clone(links);
            changed.extend(changes);
            *links = Arc::new(changed);
        });
    }

    /// Opens all links.
    pub fn heal(&self) {
        self.shared.links.send_replace(Arc::default());
    }

    /// The number of bytes that arrived at this party from any other.
    pub fn delivered_to(&self, party: Party) -> u64 {
        let carried = self.shared.carried.lock();
        carried
            .iter()
            .filter(|((_, to), _)| *to == party)
            .map(|(_, traffic)| traffic.delivered_bytes)
            .sum()
    }

    /// The number of bytes that arrived at this server from other servers.
    pub fn received(&self, server: usize) -> u64 {
        let carried = self.shared.carried.lock();
        let to = |(from, to): &(Party, Party)| {
            matches!(from, Party::Server(_)) && *to == Party::Server(server)
        };
        carried
            .iter()
            .filter(|(link, _)| to(link))
            .map(|(_, traffic)| traffic.delivered_bytes)
            .sum()
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Returns the link changes that apply `flow` in both directions between two sets of parties.
#[must_use]
pub fn between(some: &[Party], others: &[Party], flow: Flow) -> Vec<((Party, Party), Flow)> {
    let pairs = some.iter().flat_map(|a| others.iter().map(move |b| (*a, *b)));
    pairs.filter(|(a, b)| a != b).flat_map(|(a, b)| [((a, b), flow), ((b, a), flow)]).collect()
}

fn flow(links: &Links, from: Party, to: Party) -> Flow {
    links.get(&(from, to)).copied().unwrap_or_default()
}

async fn open(shared: Arc<Shared>, server: usize, public: SocketAddr, real: SocketAddr) {
    let listener = loop {
        // Until the server listens, the public port refuses connections, as without a proxy.
        if TcpStream::connect(real).await.is_ok()
            && let Ok(listener) = TcpListener::bind(public).await
        {
            break listener;
        }
        tokio::time::sleep(LISTEN_POLL_INTERVAL).await;
    };

    // Existing connections end with the server's process, not with the public port.
    while let Ok((near, from)) = listener.accept().await {
        tokio::spawn(connect(shared.clone(), server, near, from, real));
    }
}

async fn connect(
    shared: Arc<Shared>,
    server: usize,
    near: TcpStream,
    from: SocketAddr,
    real: SocketAddr,
) {
    let party = near.local_addr().ok().and_then(|to| shared.identify_party(from, to));
    let Some(party) = party else { return reset(&near) };
    let from = party;
    let to = Party::Server(server);
    let mut links = shared.links.subscribe();

    // A connection can only be opened if both directions are open.
    let is_open = |links: &Arc<Links>| {
        [flow(links, from, to), flow(links, to, from)].into_iter().all(|flow| flow != Flow::Hold)
    };
    let Ok(current) = links.wait_for(is_open).await.map(|links| links.clone()) else { return };
    if [flow(&current, from, to), flow(&current, to, from)].contains(&Flow::Cut) {
        return reset(&near);
    }

    match TcpStream::connect(real).await {
        Ok(far) => {
            pump::forward_connection(near, far, (from, to), links, shared.carried.clone()).await
        }
        Err(_) => reset(&near),
    }
}

/// Makes the connection end with a reset.
fn reset(stream: &TcpStream) {
    // An error means that the connection is already closed.
    let _ = rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO));
}

#[cfg(test)]
mod tests;
