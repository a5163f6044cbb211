//! Opens a connection to a server, with TLS if that is asked for.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use super::counted::Counted;
use super::peer::{self, Binding, Outcome};
use super::wire::Wire;
use super::{Proof, Security};

/// Opens connections for the library that speaks HTTP/2 on them.
pub(super) struct Connector {
    pub(super) security: Security,
    /// Set while requests on the connection have to say who sends them.
    pub(super) says_who: Arc<AtomicBool>,
    /// Set while the connection is encrypted.
    pub(super) encrypted: Arc<AtomicBool>,
    /// The local address.
    pub(super) source: Option<IpAddr>,
    /// Counts the bytes that its connections receive.
    pub(super) received: Arc<AtomicU64>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Counted>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let (security, source, received) =
            (self.security.clone(), self.source, self.received.clone());
        let (says_who, encrypted) = (self.says_who.clone(), self.encrypted.clone());
        Box::pin(async move {
            let (wire, has_to_say) = open(&security, source, &to).await?;
            says_who.store(has_to_say, Ordering::Release);
            encrypted.store(matches!(wire, Wire::Tls(_)), Ordering::Release);
            Ok(TokioIo::new(Counted { wire, received }))
        })
    }
}

/// Opens a connection. Returns also whether requests on it have to say who sends them.
pub(super) async fn open(
    security: &Security,
    source: Option<IpAddr>,
    to: &Uri,
) -> io::Result<(Wire, bool)> {
    let wrong = |what: &str| io::Error::new(io::ErrorKind::InvalidInput, what);
    let host = to.host().ok_or_else(|| wrong("the address has no host"))?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port = to.port_u16().ok_or_else(|| wrong("the address has no port"))?;
    let mut wire = encrypted(security, source, host, port).await?;
    // What was to be encrypted gets no password, token or secret without that.
    let fell_back = security.0.tls.is_some() && matches!(wire, Wire::Plain(_));
    let Proof::Secrets(secrets) = &security.0.proof else { return Ok((wire, !fell_back)) };
    let binding = match &wire {
        Wire::Plain(tcp) => Binding::Address(canonical(tcp.peer_addr()?)),
        Wire::Tls(tls) => Binding::of_tls(tls)?,
    };
    match peer::prove(&mut wire, &secrets.get(), binding).await? {
        Outcome::Proven => Ok((wire, false)),
        Outcome::Unproven(why) if security.0.closed.load(Ordering::Relaxed) => {
            Err(io::Error::other(format!("{host}:{port} is not a server of this cluster: {why}")))
        }
        Outcome::Unproven(_) => Ok((wire, false)),
        // It waits for the secret itself.
        Outcome::Older => {
            let address = to.authority().map_or("", |authority| authority.as_str());
            let may_know = !fell_back && security.may_send_secret(address);
            Ok((encrypted(security, source, host, port).await?, may_know))
        }
    }
}

/// The address as both ends write it.
#[must_use]
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Opens a connection, with TLS if this side asks for it.
async fn encrypted(
    security: &Security,
    source: Option<IpAddr>,
    host: &str,
    port: u16,
) -> io::Result<Wire> {
    let tcp = connect(source, host, port).await?;
    let Some(tls) = &security.0.tls else { return Ok(Wire::Plain(tcp)) };
    match shake_hands(tls.get().as_ref().clone(), host, tcp).await {
        Ok(stream) => {
            security.0.spoke_tls.lock().insert((host.to_owned(), port));
            Ok(stream.into())
        }
        Err(e) if speaks_tls(&e) => Err(e),
        Err(e) => {
            // Somebody on the way may break handshakes: a server that has spoken TLS is never talked to without it.
            let spoke = security.0.spoke_tls.lock().contains(&(host.to_owned(), port));
            if !spoke && security.0.plain_too.load(Ordering::Relaxed) {
                return connect(source, host, port).await.map(Wire::Plain);
            }
            let text = if spoke {
                "the server spoke TLS before, and does not now: start it with --tls_cert"
            } else {
                "the server does not speak TLS: leave out --tls_ca, or start it with --tls_cert"
            };
            Err(io::Error::new(e.kind(), text))
        }
    }
}

async fn connect(source: Option<IpAddr>, host: &str, port: u16) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for to in tokio::net::lookup_host((host, port)).await? {
        let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if let Some(source) = source {
            socket.bind(SocketAddr::new(source, 0))?;
        }
        match socket.connect(to).await {
            Ok(tcp) => {
                tcp.set_nodelay(true)?;
                return Ok(tcp);
            }
            Err(e) => last = e,
        }
    }
    Err(last)
}

async fn shake_hands(
    config: Arc<ClientConfig>,
    host: &str,
    tcp: TcpStream,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(host.to_owned())
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))?;
    TlsConnector::from(config).connect(name, tcp).await
}

/// Whether the other side has answered as a server with TLS does, even if it refused.
fn speaks_tls(error: &io::Error) -> bool {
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
