//! The sockets through which simulated processes use the [`network`].

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use stela_client::secure::simulation::Duplex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

use crate::network::{EndId, Host, network};
use crate::process::current_host;

struct Socket(EndId);

/// Opens a connection from the running process.
pub fn connect(endpoint: &str) -> BoxFuture<'static, io::Result<Box<dyn Duplex>>> {
    let target = Host::of_endpoint(endpoint).expect("the servers know only simulated addresses");
    let socket = Socket(network().connect(current_host(), target));
    Box::pin(async move {
        poll_fn(|context| network().poll_connected(socket.0, context)).await?;
        Ok(Box::new(socket) as Box<dyn Duplex>)
    })
}

/// Opens the port of the running process, and returns the connections that it accepts.
pub fn listen() -> BoxStream<'static, Box<dyn Duplex>> {
    let mut backlog = Backlog(network().listen(current_host()));
    Box::pin(stream::poll_fn(move |context| backlog.poll_accept(context)))
}

/// The connections that a process has not accepted yet.
struct Backlog(mpsc::UnboundedReceiver<EndId>);

impl Backlog {
    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<Option<Box<dyn Duplex>>> {
        let accepted = std::task::ready!(self.0.poll_recv(context));
        Poll::Ready(accepted.map(|id| Box::new(Socket(id)) as Box<dyn Duplex>))
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        while let Ok(id) = self.0.try_recv() {
            network().close(id);
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        network().close(self.0);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        network().poll_read(self.0, context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(network().write(self.0, bytes).map(|()| bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Does nothing, because hyper drops a socket right after it has shut it down.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
