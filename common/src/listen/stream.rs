//! The bytes of an accepted connection, which begins with TLS or the proof of a server if the other side asks for that.
//!
//! **Invariant**: the beginning is handled when the connection is read, so it never delays others.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use stela_client::secure::{Wire, asks_for_link};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::guard::{Guard, Proven};

pub(super) enum Stream {
    Begins(BoxFuture<'static, io::Result<(Wire, Vec<u8>, bool)>>),
    /// With what was read at the beginning and has not been taken yet.
    Open(Wire, Vec<u8>),
    /// The other side asks for a link: this connection ends for HTTP.
    Link(Wire),
    Failed,
}

impl Stream {
    /// With `links`, the other side may ask for a link instead.
    pub(super) fn new(
        tcp: TcpStream,
        guard: Arc<Guard>,
        proven: Arc<OnceLock<Proven>>,
        links: bool,
    ) -> Self {
        Self::Begins(Box::pin(async move {
            let (mut wire, mut read) = guard.begin(tcp, &proven).await?;
            let is_link = links && asks_for_link(&mut wire, &mut read).await?;
            Ok((wire, read, is_link))
        }))
    }

    /// The connection of a link, once.
    pub(super) fn take_link(&mut self) -> Option<Wire> {
        if !matches!(self, Self::Link(_)) {
            return None;
        }
        match std::mem::replace(self, Self::Failed) {
            Self::Link(wire) => Some(wire),
            _ => None,
        }
    }

    /// Goes on until bytes can be read and written.
    fn open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<(&mut Wire, &mut Vec<u8>)>> {
        if let Self::Begins(begins) = self {
            let begun = ready!(begins.as_mut().poll(cx));
            *self = Self::Failed;
            let (wire, read, is_link) = begun?;
            *self = if is_link { Self::Link(wire) } else { Self::Open(wire, read) };
        }
        Poll::Ready(match self {
            Self::Open(wire, read) => Ok((wire, read)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        })
    }

    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (wire, read) = ready!(self.open(cx))?;
        if read.is_empty() {
            return Pin::new(wire).poll_read(cx, buf);
        }
        let now = read.len().min(buf.remaining());
        buf.put_slice(&read[..now]);
        read.drain(..now);
        if read.is_empty() {
            *read = Vec::new();
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let (wire, _) = ready!(self.open(cx))?;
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
