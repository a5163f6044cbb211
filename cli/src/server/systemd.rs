//! Reports a server's state to systemd, for units with `Type=notify` and `WatchdogSec`.
//!
//! A server counts as started once it answers HTTP requests, even if it is not ready. A nameserver needs a quorum to be
//! ready, so `systemctl start` would otherwise block on the first machine of a cluster. The unit's status line has the
//! response of `/readyz`.
//!
//! The protocol is that of `sd_notify(3)`, over a Unix socket with a path or an abstract name. A supervisor that does
//! not read its socket never blocks the server.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sd_notify::NotifyState;
use stela_common::guard::Guard;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of keep-alive messages per watchdog timeout. systemd recommends at least two.
const PINGS_PER_TIMEOUT: u32 = 3;
/// The maximum length of a status. systemd discards a message of more than 4,096 bytes.
const MAX_STATUS_CHARS: usize = 900;
const MAX_RESPONSE_BYTES: u64 = 16 << 10;

/// Sends notifications until `stop` is cancelled. This task must run on the server's runtime, so that the watchdog
/// expires if that runtime hangs. `address` is the address on which the server listens.
pub(super) async fn run(address: String, guard: Arc<Guard>, stop: CancellationToken) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return;
    };
    let supervisor = match Supervisor::new(&name) {
        Ok(supervisor) => supervisor,
        Err(error) => {
            tracing::warn!(socket = ?name, %error, "cannot notify systemd; correct NOTIFY_SOCKET");
            return;
        }
    };

    let report = async {
        let status = report_start(&supervisor, &address, &guard).await;
        tokio::join!(report_changes(&supervisor, &address, status), ping_watchdog(&supervisor));
    };
    stop.run_until_cancelled(report).await;
    supervisor.notify(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
}

/// Waits until the server answers and the supervisor has been notified of that. Returns the reported status.
async fn report_start(supervisor: &Supervisor, address: &str, guard: &Guard) -> String {
    loop {
        // Until this server listens, an answer comes from another process that occupies its port.
        if guard.is_listening.load(Ordering::Relaxed)
            && let Ok(Ok(status)) = timeout(PROBE_TIMEOUT, fetch_readiness(address)).await
        {
            if supervisor.notify(&[NotifyState::Ready, NotifyState::Status(&status)]) {
                return status;
            }
            sleep(POLL_INTERVAL).await;
        }
        sleep(STARTUP_POLL_INTERVAL).await;
    }
}

async fn report_changes(supervisor: &Supervisor, address: &str, mut reported: String) {
    loop {
        sleep(POLL_INTERVAL).await;
        let status = match timeout(PROBE_TIMEOUT, fetch_readiness(address)).await {
            Ok(Ok(status)) => status,
            _ => "not ready: the readiness check does not answer".to_owned(),
        };
        if status != reported && supervisor.notify(&[NotifyState::Status(&status)]) {
            reported = status;
        }
    }
}

/// Sends keep-alive messages independently of the probes, which may take longer than the watchdog allows.
async fn ping_watchdog(supervisor: &Supervisor) {
    let interval = match sd_notify::watchdog_enabled().filter(|limit| !limit.is_zero()) {
        Some(limit) => POLL_INTERVAL.min(limit / PINGS_PER_TIMEOUT),
        // The watchdog supervises another process, whose failure must not be concealed.
        None if std::env::var_os("WATCHDOG_PID").is_some() => return,
        None => POLL_INTERVAL,
    };

    loop {
        supervisor.notify(&[NotifyState::Watchdog]);
        sleep(interval).await;
    }
}

/// Returns `ready`, or the reason why the server is not ready.
async fn fetch_readiness(address: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(&stela_client::secure::resolve(address).await?[..]).await?;
    stream
        .write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .await?;

    let mut response = String::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(if head.starts_with("HTTP/1.1 200 ") {
        "ready".into()
    } else {
        format!("not ready: {:.MAX_STATUS_CHARS$}", body.lines().next().unwrap_or_default())
    })
}

/// The receiver of the notifications.
struct Supervisor {
    /// The socket stays open, so that it works at the limit of open files. It is not connected, because the supervisor
    /// may replace its own.
    socket: UnixDatagram,
    address: SocketAddr,
    is_failing: AtomicBool,
}

impl Supervisor {
    fn new(name: &OsStr) -> io::Result<Self> {
        let address = match name.as_bytes().strip_prefix(b"@") {
            Some(abstract_name) => SocketAddr::from_abstract_name(abstract_name)?,
            None if name.as_bytes().starts_with(b"vsock") => {
                return Err(io::Error::other("only Unix sockets are supported"));
            }
            None => SocketAddr::from_pathname(name)?,
        };

        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, address, is_failing: AtomicBool::new(false) })
    }

    /// Sends one message, and returns whether that succeeded. Only the first of consecutive failures is logged.
    fn notify(&self, states: &[NotifyState<'_>]) -> bool {
        let message: String = states.iter().map(|state| state.to_string() + "\n").collect();
        let sent = self.socket.send_to_addr(message.as_bytes(), &self.address);

        let was_failing = self.is_failing.swap(sent.is_err(), Ordering::Relaxed);
        if !was_failing && let Err(error) = &sent {
            tracing::warn!(socket = ?self.address, %error, "cannot notify systemd");
        }
        sent.is_ok()
    }
}
