//! The process that serves one connection after its login.
//!
//! DataFusion cannot interrupt all of its work, and does not account for all of its memory. Each session therefore has
//! a process, as in PostgreSQL, which can be ended without affecting any other.
//!
//! Standard input is the client's socket, on which the [`connection`] loop runs, and [`portals`] limits what that loop
//! keeps. Standard output is the [`channel`] to the server.

mod channel;
mod connection;
mod copy;
mod portals;

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use pgwire::messages::startup::{Authentication, BackendKeyData, SecretKey};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use self::channel::Channel;
use crate::args::Args;
use crate::cluster;
use crate::control::{Login, TERMINATED_STATUS, ToServer};
use crate::error::SqlError;
use crate::protocol::backend::Writer;
use crate::protocol::frontend::Reader;
use crate::session::{Engine, Host, Interruption, Session, watchdog};

/// Serves the connection until it ends.
pub async fn run(args: &Args) -> Result<()> {
    limit_process(args.limits().query_memory_bytes);
    let (channel, mut inbox) = channel::open()?;
    let login: Login = inbox.receive()?;
    let (mut reader, writer) = open_socket(args, login.is_relayed)?;
    reader.push_unread(&login.unread);

    let host = Arc::new(Worker { channel: channel.clone(), flush_lock: writer.flush_lock() });
    let engine = Engine::new(args.limits(), host.clone())?;
    let shutdown = CancellationToken::new();
    inbox.dispatch_in_background(channel, host, engine.canceller(), shutdown.clone())?;
    watchdog::start(engine.budget())?;

    let outcome = Box::pin(serve(args, &engine, login, reader, writer, &shutdown)).await;
    tracing::debug!(?outcome, "session ended");
    Ok(())
}

/// Caps the memory even if the watchdog is delayed, and keeps the user's password out of core dumps.
fn limit_process(query_memory_bytes: usize) {
    // The kernel also counts stacks and capacity that is never touched.
    const UNTOUCHED_BYTES: u64 = 2 << 30;
    let data_bytes = 4 * query_memory_bytes as u64 + UNTOUCHED_BYTES;

    for (resource, limit) in [(Resource::Data, data_bytes), (Resource::Core, 0)] {
        // This fails only if the operator's own limit is lower.
        let _ = setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) });
    }
}

fn open_socket(args: &Args, is_relayed: bool) -> io::Result<(Reader, Writer)> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    if is_relayed {
        let (input, output) = tokio::io::split(UnixStream::from_std(socket.into())?);
        // The server enforces the write timeout, because only its socket shows the client's progress.
        Ok((Reader::new(input), Writer::new(output, Duration::MAX)))
    } else {
        let (input, output) = tokio::io::split(TcpStream::from_std(socket.into())?);
        Ok((Reader::new(input), Writer::new(output, args.write_timeout)))
    }
}

async fn serve(
    args: &Args,
    engine: &Engine,
    login: Login,
    reader: Reader,
    mut writer: Writer,
    shutdown: &CancellationToken,
) -> io::Result<()> {
    let opening = Box::pin(open_session(args, engine, &login));
    let session = match tokio::time::timeout(login.timeout, opening).await {
        Ok(Ok(session)) => session,
        Ok(Err(error)) => return writer.close_with(error).await,
        Err(_) => return writer.close_with(cluster::login_timeout_error()).await,
    };

    writer.send(&Authentication::Ok)?;
    writer.send(&BackendKeyData::new(login.key.process_id, SecretKey::I32(login.key.secret)))?;
    Box::pin(connection::serve(session, reader, writer, args.idle_cursor_timeout, shutdown)).await
}

async fn open_session(args: &Args, engine: &Engine, login: &Login) -> Result<Session, SqlError> {
    let security = login.secret.security(args.anonymous_credentials())?;
    let client = cluster::connect(args.client_options(), security).await?;
    Session::open(engine, client, &login.user, &login.database, &login.settings).await
}

/// This process, as the limits of its session see it.
#[derive(Debug)]
struct Worker {
    channel: Arc<Channel>,
    flush_lock: Arc<Mutex<()>>,
}

impl Host for Worker {
    fn lease(&self, bytes: usize) -> bool {
        self.channel.lease(bytes)
    }

    fn is_disconnected(&self) -> bool {
        let socket = io::stdin();
        let mut sockets = [PollFd::new(&socket, PollFlags::RDHUP)];
        poll(&mut sockets, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }

    fn terminate(&self, reason: Interruption) -> ! {
        // The server's error must not follow half of a message, so during a flush the client is only disconnected.
        let guard = self.flush_lock.try_lock();
        if guard.is_ok() {
            self.channel.send(&ToServer::Terminated(reason));
        }
        std::process::exit(TERMINATED_STATUS);
    }
}
