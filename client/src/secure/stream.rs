//! Opens connections to servers, with TLS if it is configured.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use super::counted::CountingStream;
use super::peer::{self, Binding, Outcome};
use super::resolver::{resolve, resolve_and_connect};
use super::simulation::{self, Duplex};
use super::wire::Wire;
use super::{AuthMethod, NetworkPath, Security};

/// How long a connection attempt runs alone before the host's next address is tried too.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(100);
/// The round trips that opening a connection may take: TCP, TLS and the peer handshake, and one as a margin.
const OPENING_ROUND_TRIPS: u32 = 4;

/// Receives the time that the TCP handshake has taken.
type OnConnected<'a> = &'a (dyn Fn(Duration) + Sync);

/// A connection whose handshakes are complete.
pub(super) struct OpenConnection {
    pub(super) wire: Wire,
    /// Whether requests carry the credentials, if there are any, in an `Authorization` header.
    sends_auth_header: bool,
}

/// An [`OpenConnection`], or its counterpart in a simulation.
pub(super) struct GrpcConnection {
    pub(super) wire: Box<dyn Duplex>,
    sends_auth_header: bool,
    is_encrypted: bool,
}

/// The connector that opens tonic's HTTP/2 connections.
pub(super) struct Connector {
    pub(super) security: Security,
    /// Set while requests on the connection need an `Authorization` header.
    pub(super) sends_auth_header: Arc<AtomicBool>,
    /// Set while the connection is encrypted.
    pub(super) encrypted: Arc<AtomicBool>,
    /// The local address to bind to.
    pub(super) source: Option<IpAddr>,
    /// Counts the bytes that its connections receive.
    pub(super) received: Arc<AtomicU64>,
    /// The connect timeout on a local network.
    pub(super) timeout: Option<Duration>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<CountingStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let security = self.security.clone();
        let source = self.source;
        let received = self.received.clone();
        let sends_auth_header = self.sends_auth_header.clone();
        let encrypted = self.encrypted.clone();
        let timeout = self.timeout;

        Box::pin(async move {
            let connection = match timeout {
                Some(base) => open_within(base, &security, source, &to).await?,
                None => open_for_grpc(&security, source, &to, &|_| {}).await?,
            };
            sends_auth_header.store(connection.sends_auth_header, Ordering::Release);
            encrypted.store(connection.is_encrypted, Ordering::Release);
            Ok(TokioIo::new(CountingStream { wire: connection.wire, received }))
        })
    }
}

/// Like [`open_for_grpc`], with a timeout. The TCP handshake reveals the round-trip time, so that even the first connection to a
/// distant server has enough time for the other handshakes.
async fn open_within(
    base: Duration,
    security: &Security,
    source: Option<IpAddr>,
    to: &Uri,
) -> io::Result<GrpcConnection> {
    let round_trip = OnceLock::new();
    let on_connected = |elapsed: Duration| {
        round_trip.get_or_init(|| elapsed);
    };
    let limit =
        || base.saturating_add(round_trip.get().copied().unwrap_or_default() * OPENING_ROUND_TRIPS);

    let endpoint = to.authority().map_or("", |authority| authority.as_str());
    let opening = Box::pin(open_for_grpc(security, source, to, &on_connected));
    NetworkPath { security, source, endpoint }.timeout(limit, opening).await?
}

/// Like [`open`], unless a simulation has replaced TCP.
pub(super) async fn open_for_grpc(
    security: &Security,
    source: Option<IpAddr>,
    to: &Uri,
    on_connected: OnConnected<'_>,
) -> io::Result<GrpcConnection> {
    if let Some(connect) = simulation::installed() {
        let started_at = Instant::now();
        let wire = connect(to.authority().map_or("", |authority| authority.as_str())).await?;
        on_connected(started_at.elapsed());
        return Ok(GrpcConnection { wire, sends_auth_header: true, is_encrypted: false });
    }

    let OpenConnection { wire, sends_auth_header } =
        open(security, source, to, on_connected).await?;
    let is_encrypted = matches!(wire, Wire::Tls(_));
    Ok(GrpcConnection { wire: Box::new(wire), sends_auth_header, is_encrypted })
}

/// Checks that a port (`host:port`) accepts connections, without any handshake.
///
/// # Errors
/// Fails if the name cannot be resolved, or the connection cannot be opened.
#[doc(hidden)]
pub async fn check_port(endpoint: &str) -> io::Result<()> {
    match simulation::installed() {
        Some(connect) => connect(endpoint).await.map(drop),
        None => TcpStream::connect(&resolve(endpoint).await?[..]).await.map(drop),
    }
}

/// Opens a connection and runs the peer handshake if there are peer secrets.
pub(super) async fn open(
    security: &Security,
    source: Option<IpAddr>,
    to: &Uri,
    on_connected: OnConnected<'_>,
) -> io::Result<OpenConnection> {
    let invalid = |text: &str| io::Error::new(io::ErrorKind::InvalidInput, text);
    let host = to.host().ok_or_else(|| invalid("the address has no host"))?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port = to.port_u16().ok_or_else(|| invalid("the address has no port"))?;
    let mut wire = connect_transport(security, source, host, port, on_connected).await?;

    // Never send a password, token or secret over a connection that fell back to plaintext.
    let fell_back = security.0.tls.is_some() && matches!(wire, Wire::Plain(_));
    let AuthMethod::Secrets(secrets) = &security.0.auth_method else {
        return Ok(OpenConnection { wire, sends_auth_header: !fell_back });
    };

    let binding = match &wire {
        Wire::Plain(tcp) => Binding::Address(canonical(tcp.peer_addr()?)),
        Wire::Tls(tls) => Binding::of_tls(tls)?,
    };
    let outcome = match peer::prove(&mut wire, &secrets.get(), binding).await? {
        Outcome::Unsupported if security.0.requires_handshake.load(Ordering::Relaxed) => {
            Outcome::Unproven("it does not support the handshake for --peer_secrets".into())
        }
        outcome => outcome,
    };
    let address = to.authority().map_or("", |authority| authority.as_str());
    security.record_peer_handshake(address, &outcome);

    match outcome {
        Outcome::Unproven(reason) if security.0.requires_peer_auth.load(Ordering::Relaxed) => Err(
            io::Error::other(format!("{host}:{port} is not a server of this cluster: {reason}")),
        ),
        // A server that supports the handshake is never sent the secret.
        Outcome::Proven | Outcome::Unproven(_) => {
            Ok(OpenConnection { wire, sends_auth_header: false })
        }
        // An older server expects the secret itself, in a header. The handshake has made this connection unusable.
        Outcome::Unsupported => {
            let sends_auth_header = !fell_back && security.may_send_secret(address);
            let new_wire = connect_transport(security, source, host, port, on_connected).await?;
            Ok(OpenConnection { wire: new_wire, sends_auth_header })
        }
    }
}

/// Returns the canonical form of an address, on which both ends of a connection agree.
#[must_use]
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Opens a connection, with TLS if it is configured.
async fn connect_transport(
    security: &Security,
    source: Option<IpAddr>,
    host: &str,
    port: u16,
    on_connected: OnConnected<'_>,
) -> io::Result<Wire> {
    let started_at = Instant::now();
    let tcp = connect(source, host, port).await?;
    on_connected(started_at.elapsed());

    let Some(tls) = &security.0.tls else { return Ok(Wire::Plain(tcp)) };
    let error = match tls_handshake(tls.get().as_ref().clone(), host, tcp).await {
        Ok(stream) => {
            security.0.known_tls_servers.lock().insert((host.to_owned(), port));
            return Ok(stream.into());
        }
        Err(error) if speaks_tls(&error) => return Err(error),
        Err(error) => error,
    };

    // Prevent downgrade attacks: never fall back to plaintext for a server that has used TLS before.
    if security.0.known_tls_servers.lock().contains(&(host.to_owned(), port)) {
        let text = "the server spoke TLS before, and does not now: start it with --tls_cert";
        return Err(io::Error::new(error.kind(), text));
    }
    if !security.0.allow_plaintext.load(Ordering::Relaxed) {
        let text = "the server does not speak TLS: leave out --tls_ca, or start it with --tls_cert";
        return Err(io::Error::new(error.kind(), text));
    }

    // The failed handshake has consumed the first connection.
    let tcp = connect(source, host, port).await?;
    if security.0.plaintext_servers.lock().insert((host.to_owned(), port)) {
        tracing::warn!(
            host,
            port,
            "a server does not speak TLS, so connections to it are not encrypted: start it with --tls_cert"
        );
    }
    Ok(Wire::Plain(tcp))
}

async fn connect(source: Option<IpAddr>, host: &str, port: u16) -> io::Result<TcpStream> {
    resolve_and_connect(host, port, |addresses| connect_to_any(source, addresses)).await
}

/// Connects to the first of a host's addresses that accepts. As in RFC 8305, an address that does not respond delays
/// the next attempt only briefly.
async fn connect_to_any(
    source: Option<IpAddr>,
    addresses: Vec<SocketAddr>,
) -> io::Result<TcpStream> {
    let mut addresses = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");

    loop {
        if let Some(address) = addresses.next() {
            attempts.push(connect_to(source, address));
        }

        // If no attempt ends within the delay, the next address joins those that are pending.
        let delay = if addresses.len() > 0 { NEXT_ADDRESS_DELAY } else { Duration::MAX };
        let Ok(finished) = tokio::time::timeout(delay, attempts.next()).await else { continue };
        match finished {
            Some(Ok(tcp)) => return Ok(tcp),
            Some(Err(error)) => last_error = error,
            // Every address has failed.
            None => return Err(last_error),
        }
    }
}

async fn connect_to(source: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(source) = source {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    let tcp = socket.connect(to).await?;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

async fn tls_handshake(
    config: Arc<ClientConfig>,
    host: &str,
    tcp: TcpStream,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(host.to_owned())
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))?;
    TlsConnector::from(config).connect(name, tcp).await
}

/// Returns whether a handshake error shows that the server supports TLS, even though the handshake failed.
fn speaks_tls(error: &io::Error) -> bool {
    // A plaintext server responds with bytes that are not a TLS message, or closes the connection. Every other error
    // counts as TLS, so that it never causes a fallback to plaintext.
    let cause = error.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>());
    match cause {
        Some(cause) => !matches!(cause, rustls::Error::InvalidMessage(_)),
        None => !matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::ConnectionAborted
                | io::ErrorKind::BrokenPipe
        ),
    }
}
