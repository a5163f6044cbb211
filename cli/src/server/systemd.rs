//! Reports a server's state to systemd, for units with `Type=notify` and `WatchdogSec`.
//!
//! A server counts as started once it answers HTTP requests, even if it is not ready. A nameserver needs a quorum to be
//! ready, so `systemctl start` would otherwise block on the first machine of a cluster. The unit's status line has the
//! response of `/readyz`.

use std::io;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_RESPONSE_BYTES: u64 = 16 << 10;

/// Sends notifications until `stop` is cancelled. This task must run on the server's runtime, so that the watchdog
/// expires if that runtime hangs. `address` is the address on which the server listens.
pub(super) async fn run(address: String, stop: CancellationToken) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    stop.run_until_cancelled(report_state(&address)).await;
    notify(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
}

async fn report_state(address: &str) {
    let mut reported: Option<String> = None;
    loop {
        if let Ok(Ok(status)) = timeout(PROBE_TIMEOUT, fetch_readiness(address)).await
            && reported.as_ref() != Some(&status)
        {
            notify(&[NotifyState::Ready, NotifyState::Status(&status)]);
            reported = Some(status);
        }
        if reported.is_some() {
            notify(&[NotifyState::Watchdog]);
        }
        sleep(if reported.is_some() { POLL_INTERVAL } else { STARTUP_POLL_INTERVAL }).await;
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
        format!("not ready: {}", body.lines().next().unwrap_or_default())
    })
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}
