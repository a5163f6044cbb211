//! The simulated network, which carries TCP connections between hosts.
//!
//! Each direction of a connection delivers its packets in order. A packet that a link drops is retransmitted with
//! exponential backoff, and holds up those behind it. Acknowledgments are not simulated, so an open connection keeps
//! delivering in one direction while the other one is blocked.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::ReadBuf;
use tokio::sync::mpsc;

use crate::system::{self, STEP_MS};

/// Linux's initial retransmission timeouts.
const DATA_RETRANSMISSION_MS: u64 = 200;
const SYN_RETRANSMISSION_MS: u64 = 1000;

/// A machine in the network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Host(pub usize);

impl Host {
    /// The machine of all clients of the nameservers.
    pub const CLIENTS: Self = Self(20);
    const FIRST_TABLET: usize = 10;

    pub fn tablet(node: usize) -> Self {
        Self(Self::FIRST_TABLET + node)
    }

    pub fn endpoint(self) -> String {
        format!("127.0.0.1:{}", 7000 + self.0)
    }

    pub fn of_endpoint(endpoint: &str) -> Option<Self> {
        let port: usize = endpoint.strip_prefix("127.0.0.1:")?.parse().ok()?;
        port.checked_sub(7000).map(Self)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.checked_sub(Self::FIRST_TABLET) {
            _ if *self == Self::CLIENTS => f.write_str("clients"),
            Some(node) => write!(f, "tablet{node}"),
            None => write!(f, "ns{}", self.0),
        }
    }
}

/// The faults of the route from one host to another. The default has none.
#[derive(Clone, Copy, Default, Debug)]
pub struct Link {
    pub is_blocked: bool,
    pub delay_ms: u64,
    /// The bandwidth, of which each busy connection gets an equal share.
    pub bytes_per_second: Option<u64>,
    /// Larger packets are dropped, as on a route with a wrong MTU.
    pub max_packet_bytes: Option<usize>,
}

#[derive(Debug, Hash)]
enum Packet {
    Syn,
    SynAck,
    Data(Bytes),
    Fin,
    Reset,
}

/// One end of a connection. The ends `2n` and `2n + 1` belong together, and the even one has connected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct EndId(u64);

impl EndId {
    fn peer(self) -> Self {
        Self(self.0 ^ 1)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Connecting,
    Open,
    /// The peer will send no more data.
    PeerFinished,
    Failed(io::ErrorKind),
    /// The host has no socket for this end.
    Closed,
}

struct End {
    host: Host,
    phase: Phase,
    received: BytesMut,
    waker: Option<Waker>,
    unsent: BytesMut,
    /// Whether a FIN must follow the unsent bytes.
    is_finishing: bool,
    /// The packets on their way to the peer, each with its arrival time.
    in_flight: VecDeque<(u64, Packet)>,
    retransmissions: u32,
}

impl End {
    fn new(host: Host, phase: Phase) -> Self {
        Self {
            host,
            phase,
            received: BytesMut::new(),
            waker: None,
            unsent: BytesMut::new(),
            is_finishing: false,
            in_flight: VecDeque::new(),
            retransmissions: 0,
        }
    }
}

#[derive(Default)]
pub struct Network {
    links: BTreeMap<(Host, Host), Link>,
    powered_off: BTreeSet<Host>,
    listeners: BTreeMap<Host, mpsc::UnboundedSender<EndId>>,
    ends: BTreeMap<EndId, End>,
    /// The ends that have something to send or in flight.
    busy: BTreeSet<EndId>,
    connections_opened: u64,
    /// The hash of all delivered packets with their arrival times.
    trace: DefaultHasher,
}

/// Locks the network of this execution.
pub fn network() -> MutexGuard<'static, Network> {
    static NETWORK: LazyLock<Mutex<Network>> = LazyLock::new(Mutex::default);
    NETWORK.lock()
}

impl Network {
    pub fn link(&mut self, from: Host, to: Host) -> &mut Link {
        self.links.entry((from, to)).or_default()
    }

    /// Returns a fingerprint of everything that the network has delivered.
    pub fn trace_hash(&self) -> u64 {
        self.trace.finish()
    }

    /// Cuts the power of a host. Its sockets vanish without telling their peers.
    pub fn power_off(&mut self, host: Host) {
        self.powered_off.insert(host);
        for end in self.ends.values_mut().filter(|end| end.host == host) {
            *end = End::new(host, Phase::Closed);
        }
    }

    pub fn power_on(&mut self, host: Host) {
        self.powered_off.remove(&host);
    }

    /// Opens the port of a host until the returned receiver of its connections is dropped.
    pub fn listen(&mut self, host: Host) -> mpsc::UnboundedReceiver<EndId> {
        let (sender, accepted) = mpsc::unbounded_channel();
        self.listeners.insert(host, sender);
        accepted
    }

    /// Makes a host refuse new connections, as a firewall would, until its next process opens the port.
    pub fn close_port(&mut self, host: Host) {
        // The process must not notice, so the sender of its connections stays open.
        std::mem::forget(self.listeners.remove(&host));
    }

    /// Starts to open a connection, and returns its local end.
    pub fn connect(&mut self, from: Host, to: Host) -> EndId {
        let id = EndId(2 * self.connections_opened);
        self.connections_opened += 1;
        self.ends.insert(id, End::new(from, Phase::Connecting));
        self.ends.insert(id.peer(), End::new(to, Phase::Closed));
        self.send(id, Packet::Syn);
        id
    }

    pub fn poll_connected(&mut self, id: EndId, context: &Context<'_>) -> Poll<io::Result<()>> {
        let end = self.end(id);
        match end.phase {
            Phase::Connecting => {
                end.waker = Some(context.waker().clone());
                Poll::Pending
            }
            Phase::Failed(kind) => Poll::Ready(Err(kind.into())),
            _ => Poll::Ready(Ok(())),
        }
    }

    pub fn poll_read(
        &mut self,
        id: EndId,
        context: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let end = self.end(id);
        let count = end.received.len().min(buffer.remaining());
        buffer.put_slice(&end.received.split_to(count));

        match end.phase {
            _ if count > 0 => Poll::Ready(Ok(())),
            Phase::Failed(kind) => Poll::Ready(Err(kind.into())),
            Phase::PeerFinished | Phase::Closed => Poll::Ready(Ok(())),
            Phase::Connecting | Phase::Open => {
                end.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Queues bytes for sending. HTTP/2's flow control bounds the queue.
    pub fn write(&mut self, id: EndId, bytes: &[u8]) -> io::Result<()> {
        let end = self.end(id);
        if let Phase::Failed(kind) = end.phase {
            return Err(kind.into());
        }
        end.unsent.extend_from_slice(bytes);
        self.busy.insert(id);
        Ok(())
    }

    /// Closes a socket. The bytes that it has queued are still sent.
    pub fn close(&mut self, id: EndId) {
        let Some(end) = self.ends.get_mut(&id) else { return };
        match std::mem::replace(&mut end.phase, Phase::Closed) {
            Phase::Open | Phase::PeerFinished => end.is_finishing = true,
            Phase::Connecting | Phase::Failed(_) | Phase::Closed => end.in_flight.clear(),
        }
        self.busy.insert(id);
    }

    /// Sends what the processes have written in the last step, and delivers the packets that are due.
    pub fn step(&mut self) {
        let busy = self.busy.clone();
        for id in &busy {
            self.transmit(*id, &busy);
        }
        for id in busy {
            self.deliver_due_packets(id);
            self.forget_if_idle(id);
        }
    }

    fn end(&mut self, id: EndId) -> &mut End {
        self.ends.get_mut(&id).expect("a connection exists until both of its ends are closed")
    }

    fn route(&self, id: EndId) -> (Host, Host) {
        (self.ends[&id].host, self.ends[&id.peer()].host)
    }

    fn link_of(&self, id: EndId) -> Link {
        self.links.get(&self.route(id)).copied().unwrap_or_default()
    }

    fn send(&mut self, id: EndId, packet: Packet) {
        let arrival = system::now() + self.link_of(id).delay_ms;
        self.end(id).in_flight.push_back((arrival, packet));
        self.busy.insert(id);
    }

    /// Sends as many queued bytes as the bandwidth allows.
    fn transmit(&mut self, id: EndId, busy: &BTreeSet<EndId>) {
        let share = self.link_of(id).bytes_per_second.map_or(usize::MAX, |rate| {
            let competes = |other: &&EndId| {
                self.route(**other) == self.route(id) && !self.ends[other].unsent.is_empty()
            };
            let competitors = busy.iter().filter(competes).count().max(1);
            (rate * STEP_MS / 1000) as usize / competitors + 1
        });

        let end = self.end(id);
        let data = end.unsent.split_to(share.min(end.unsent.len())).freeze();
        let finishes = end.unsent.is_empty() && std::mem::take(&mut end.is_finishing);
        if !data.is_empty() {
            self.send(id, Packet::Data(data));
        }
        if finishes {
            self.send(id, Packet::Fin);
        }
    }

    fn deliver_due_packets(&mut self, id: EndId) {
        let Some(peer) = self.ends.get(&id.peer()) else { return };
        let link = self.link_of(id);
        let is_unreachable = link.is_blocked || self.powered_off.contains(&peer.host);
        let now = system::now();

        loop {
            let end = self.end(id);
            if end.in_flight.front().is_none_or(|(arrival, _)| *arrival > now) {
                return;
            }
            let Some((_, packet)) = end.in_flight.pop_front() else { return };

            let is_too_large = matches!(
                (&packet, link.max_packet_bytes),
                (Packet::Data(data), Some(limit)) if data.len() > limit
            );
            if !is_unreachable && !is_too_large {
                end.retransmissions = 0;
                self.receive(id.peer(), packet);
                continue;
            }

            let initial_timeout = match packet {
                Packet::Reset => continue,
                Packet::Syn | Packet::SynAck => SYN_RETRANSMISSION_MS,
                Packet::Data(_) | Packet::Fin => DATA_RETRANSMISSION_MS,
            };
            end.in_flight.push_front((now + (initial_timeout << end.retransmissions), packet));
            end.retransmissions += 1;
        }
    }

    fn receive(&mut self, id: EndId, packet: Packet) {
        (system::now(), id, &packet).hash(&mut self.trace);

        let end = self.end(id);
        match (end.phase, packet) {
            (_, Packet::Syn) => return self.accept(id),
            (Phase::Closed | Phase::Failed(_), Packet::Reset | Packet::Fin) => {}
            (Phase::Closed | Phase::Failed(_), _) => return self.send(id, Packet::Reset),
            (Phase::Connecting, Packet::Reset) => {
                end.phase = Phase::Failed(io::ErrorKind::ConnectionRefused);
            }
            (_, Packet::Reset) => end.phase = Phase::Failed(io::ErrorKind::ConnectionReset),
            (_, Packet::SynAck) => end.phase = Phase::Open,
            (_, Packet::Data(data)) => end.received.extend_from_slice(&data),
            (_, Packet::Fin) => end.phase = Phase::PeerFinished,
        }

        if let Some(waker) = end.waker.take() {
            waker.wake();
        }
    }

    /// Answers a connection attempt. As with a real kernel, a paused process does not keep it from succeeding.
    fn accept(&mut self, id: EndId) {
        let listener = self.listeners.get(&self.ends[&id].host);
        if listener.is_some_and(|listener| listener.send(id).is_ok()) {
            self.end(id).phase = Phase::Open;
            self.send(id, Packet::SynAck);
        } else {
            self.send(id, Packet::Reset);
        }
    }

    fn forget_if_idle(&mut self, id: EndId) {
        let Some(end) = self.ends.get(&id) else { return };
        let is_idle = end.unsent.is_empty() && end.in_flight.is_empty() && !end.is_finishing;
        if is_idle {
            self.busy.remove(&id);
        }

        let ends = [id, id.peer()];
        if ends.iter().all(|id| self.ends[id].phase == Phase::Closed) {
            for id in ends {
                self.ends.remove(&id);
                self.busy.remove(&id);
            }
        }
    }
}
