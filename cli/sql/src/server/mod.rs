//! The server of the PostgreSQL protocol.
//!
//! This process runs no SQL. Each connection has a thread, on which it passes the [`login`]. Its [`supervisor`] then
//! starts a worker process for the session. The [`registry`] limits the connections and their memory, and routes cancel
//! requests. The [`revocation`] of a login ends its sessions.

mod login;
mod registry;
mod revocation;
mod supervisor;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use rustix::net::sockopt;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::SockRef;
use stela_common::listen;
use stela_common::logging::RateLimit;
use stela_terminal::signals::{CaughtSignal, Signals};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::login::Authenticator;
use self::registry::{MAX_PENDING_LOGINS, Registration, Registry};
use self::supervisor::Supervisor;
use crate::args::Args;

/// How long running statements may continue after a termination signal.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The interval of the probes that free the session of a client whose machine has vanished.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Without this limit, a socket accepts more data only after its client has read megabytes, so a slow reader would
/// exceed the write timeout.
const MAX_UNSENT_BYTES: u32 = 128 << 10;

struct Server {
    authenticator: Authenticator,
    registry: Arc<Registry>,
    write_timeout: Duration,
    /// One permit for each connection thread that may be started.
    threads: Arc<Semaphore>,
    shutdown: CancellationToken,
}

/// Serves clients until a termination signal arrives.
pub async fn run(args: Args) -> Result<()> {
    // A session takes several descriptors, so the usual soft limit is too low. If it stays, accepting reports that.
    let files = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });

    let mut signals = Signals::listen()?;
    let listener = listen::bind(&args.listen).await.map_err(|error| {
        let remedy = listen::remedy(&error, "choose another address with --listen");
        anyhow!("cannot listen on {}: {error}; {remedy}", args.listen)
    })?;
    let address = listener.local_addr()?;
    if !address.ip().is_loopback() && args.listen_cert.is_none() && !args.allow_anonymous {
        tracing::warn!(
            "only loopback clients can log in; give --listen-cert and --listen-key, or --allow-anonymous"
        );
    }

    // The additional thread lets a new connection displace the oldest pending login.
    let max_threads = usize::from(args.max_connections) + MAX_PENDING_LOGINS + 1;
    let shutdown = CancellationToken::new();
    let server = Arc::new(Server {
        registry: Arc::new(Registry::new(args.max_connections.into(), args.limits().memory_bytes)),
        write_timeout: args.write_timeout,
        authenticator: Authenticator::new(args, shutdown.clone())?,
        threads: Arc::new(Semaphore::new(max_threads)),
        shutdown,
    });
    stela_terminal::print_stdout(&format!("listening on {address}\n"));

    tokio::select! {
        () = server.accept_all(&listener) => {}
        signal = next_termination(&mut signals) => tracing::info!(reason = signal.name(), "shutting down"),
    }

    server.shutdown.cancel();
    tokio::select! {
        // A cancel request arrives on a new connection.
        () = server.accept_all(&listener) => {}
        () = server.registry.until_no_sessions() => {}
        _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, next_termination(&mut signals)) => tracing::warn!("aborting running statements"),
    }
    Ok(())
}

/// Waits for a signal other than SIGHUP, which stops neither PostgreSQL nor Stela's other servers.
async fn next_termination(signals: &mut Signals) -> CaughtSignal {
    loop {
        let signal = signals.next().await;
        if signal != CaughtSignal::Hangup {
            return signal;
        }
    }
}

impl Server {
    async fn accept_all(self: &Arc<Self>, listener: &TcpListener) {
        let warnings = RateLimit::new();
        loop {
            let Err(error) = self.accept(listener).await else { continue };
            if let Some(suppressed) = warnings.allow() {
                tracing::warn!(%error, suppressed, "cannot accept a connection; see ulimit -n and ulimit -u");
            }
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }

    /// Accepts one connection and starts its thread.
    async fn accept(self: &Arc<Self>, listener: &TcpListener) -> Result<()> {
        let permit = self.threads.clone().acquire_owned().await?;
        let (socket, peer) = listener.accept().await?;
        let socket = socket.into_std()?;
        let registration = self.registry.register();
        let server = self.clone();

        std::thread::Builder::new().name("connection".into()).spawn(move || {
            let _permit = permit;
            match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let outcome = runtime.block_on(server.serve(socket, peer, registration));
                    tracing::debug!(%peer, ?outcome, "connection closed");
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot serve a connection; see ulimit -n")
                }
            }
        })?;
        Ok(())
    }

    async fn serve(
        &self,
        socket: std::net::TcpStream,
        peer: SocketAddr,
        registration: Registration,
    ) -> io::Result<()> {
        socket.set_nodelay(true)?;
        SockRef::from(&socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
        let stream = TcpStream::from_std(socket.try_clone()?)?;

        let login = tokio::select! {
            login = Box::pin(self.authenticator.accept(stream, peer.ip(), &registration)) => login?,
            () = registration.until_displaced() => None,
        };
        let Some((login, revocation, reader, writer)) = login else { return Ok(()) };

        let shutdown = self.shutdown.clone();
        let supervisor = Supervisor { login, revocation, registration, shutdown };
        if supervisor.login.is_relayed {
            return Box::pin(supervisor.relay(reader, writer)).await;
        }

        // While the stream exists, every packet for the worker would also wake this thread.
        drop((reader, writer));
        Box::pin(supervisor.hand_over(socket, self.write_timeout)).await
    }
}
