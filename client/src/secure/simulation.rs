//! Lets a simulation replace TCP for the gRPC connections of this process. Simulated connections have no TLS and no peer
//! handshake.

use std::io;
use std::sync::OnceLock;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

pub use super::latency::{Latencies, swap_latencies};

/// The byte stream of an open connection.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Opens a simulated connection to `host:port`.
pub type Connect = fn(&str) -> BoxFuture<'static, io::Result<Box<dyn Duplex>>>;

static CONNECT: OnceLock<Connect> = OnceLock::new();

/// Opens all later gRPC connections with `connect`. Only the first call has an effect.
pub fn install(connect: Connect) {
    CONNECT.get_or_init(|| connect);
}

/// Returns the function that opens simulated connections, or `None` outside of a simulation.
pub(super) fn installed() -> Option<Connect> {
    CONNECT.get().copied()
}
