//! The byte stream of an accepted connection, which starts with a TLS or peer handshake if the client requests one.
//!
//! **Invariant**: the handshake is driven by the connection's own reads, so it never delays other connections.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use stela_client::secure::simulation::Duplex;
use stela_client::secure::{Wire, is_link_request};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::guard::{ConnectionAuth, Guard};

/// The most that a connection reads before it yields to the others. Storing it in new memory takes about 0.25 ms.
pub(super) const READ_QUANTUM_BYTES: usize = 128 << 10;

/// The result of a successful handshake.
pub(super) struct Handshake {
    wire: Wire,
    read_ahead: Vec<u8>,
    is_link: bool,
}

pub(super) enum Stream {
    Handshaking(BoxFuture<'static, io::Result<Handshake>>),
    /// The open connection, with the unconsumed bytes that the handshake read ahead.
    Open(Box<dyn Duplex>, Vec<u8>),
    /// The client requested a link, so the connection is over as far as HTTP is concerned.
    Link(Wire),
    Failed,
}

impl Stream {
    /// Starts the handshake. If `accepts_links` is set, the client may request a link instead of HTTP.
    pub(super) fn new(
        tcp: TcpStream,
        guard: Arc<Guard>,
        auth: Arc<OnceLock<ConnectionAuth>>,
        accepts_links: bool,
    ) -> Self {
        Self::Handshaking(Box::pin(async move {
            let (mut wire, mut read_ahead) = guard.handshake(tcp, &auth).await?;
            let is_link = accepts_links && is_link_request(&mut wire, &mut read_ahead).await?;
            Ok(Handshake { wire, read_ahead, is_link })
        }))
    }

    /// Takes the connection if it has become a link.
    pub(super) fn take_link(&mut self) -> Option<Wire> {
        if !matches!(self, Self::Link(_)) {
            return None;
        }
        match std::mem::replace(self, Self::Failed) {
            Self::Link(wire) => Some(wire),
            _ => None,
        }
    }

    /// Drives the handshake until the connection is ready for I/O.
    fn poll_open(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<(&mut dyn Duplex, &mut Vec<u8>)>> {
        if let Self::Handshaking(pending) = self {
            let result = ready!(pending.as_mut().poll(cx));
            // A completed future must not be polled again, so it is replaced before an error can return.
            *self = Self::Failed;
            let Handshake { wire, read_ahead, is_link } = result?;
            *self = if is_link { Self::Link(wire) } else { Self::Open(Box::new(wire), read_ahead) };
        }

        Poll::Ready(match self {
            Self::Open(wire, read_ahead) => Ok((wire.as_mut(), read_ahead)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        })
    }

    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (wire, read_ahead) = ready!(self.poll_open(cx))?;
        if read_ahead.is_empty() {
            return Pin::new(&mut wire.take(READ_QUANTUM_BYTES as u64)).poll_read(cx, buf);
        }

        // The bytes that the handshake has read ahead come first. Their buffer is freed once it is empty.
        let count = read_ahead.len().min(buf.remaining());
        buf.put_slice(&read_ahead[..count]);
        read_ahead.drain(..count);
        if read_ahead.is_empty() {
            *read_ahead = Vec::new();
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let (wire, _) = ready!(self.poll_open(cx))?;
        Pin::new(wire).poll_write_vectored(cx, bytes)
    }

    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Open(wire, _) => Pin::new(wire).poll_flush(cx),
            _ => Poll::Ready(Ok(())),
        }
    }

    pub(super) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Open(wire, _) => Pin::new(wire).poll_shutdown(cx),
            _ => Poll::Ready(Ok(())),
        }
    }
}
