//! Extends timeouts that suit a local network by the measured latency of a server.
//!
//! A server's latency is the time to open a connection, including TLS and the peer handshake, and to receive the first
//! byte. A timeout starts a measurement in the background, from which the retries benefit.
//!
//! **Invariants**
//! * Only a response extends a timeout. A frozen or unreachable server is therefore detected as quickly as ever.
//! * The faster of two consecutive samples counts, so that the end of an outage is not mistaken for latency.
//! * At most one measurement per server runs at a time.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;
use tonic::codegen::http::Uri;

use super::{Security, resolver, stream};

/// A timeout grows by this multiple of the latency.
const LATENCY_FACTOR: u32 = 2;
/// The longest measurable latency. A server closes a connection whose handshake takes longer.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(10);
const SAMPLES_PER_MEASUREMENT: u32 = 2;
/// A latency that is in use is measured again at this age.
const REFRESH_AGE: Duration = Duration::from_secs(30);
const MAX_SERVERS: usize = 4096;
/// The HTTP/2 preface and an empty settings frame, which every version answers without authentication.
const HTTP2_GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

static LATENCIES: Mutex<Latencies> = Mutex::new(Latencies(BTreeMap::new()));

/// The measurements by endpoint.
#[derive(Default)]
pub struct Latencies(BTreeMap<String, Measurement>);

/// Exchanges the measurements of this process with `other`. A simulation calls this when it switches between the
/// processes that it runs.
pub fn swap_latencies(other: &mut Latencies) {
    std::mem::swap(&mut *LATENCIES.lock(), other);
}

struct Measurement {
    latency: Duration,
    started_at: Instant,
    is_running: bool,
}

impl Latencies {
    fn allowance(&self, endpoint: &str) -> Duration {
        self.0.get(endpoint).map_or(Duration::ZERO, |server| server.latency * LATENCY_FACTOR)
    }

    fn is_stale(&self, endpoint: &str, now: Instant) -> bool {
        self.0.get(endpoint).is_some_and(|server| now - server.started_at >= REFRESH_AGE)
    }

    /// Registers a new measurement, unless one is running. A stale one was lost with its runtime.
    fn try_start(&mut self, endpoint: &str, now: Instant) -> bool {
        let previous = self.0.get(endpoint);
        if previous.is_some_and(|server| server.is_running) && !self.is_stale(endpoint, now) {
            return false;
        }

        let latency = previous.map_or(Duration::ZERO, |server| server.latency);
        if self.0.len() >= MAX_SERVERS {
            self.0.pop_first();
        }
        self.0.insert(endpoint.into(), Measurement { latency, started_at: now, is_running: true });
        true
    }

    fn record(&mut self, endpoint: &str, latency: Duration, is_final: bool) {
        if let Some(server) = self.0.get_mut(endpoint) {
            server.latency = latency;
            server.is_running = !is_final;
        }
    }
}

/// Extends a timeout that suits a local network by the latency that was last measured for a server (`host:port`).
#[doc(hidden)]
#[must_use]
pub fn extend_timeout(endpoint: &str, base: Duration) -> Duration {
    base.saturating_add(LATENCIES.lock().allowance(endpoint))
}

/// Awaits an exchange with a server (`host:port`) for `base`, extended by the server's latency.
///
/// # Errors
/// Fails with [`io::ErrorKind::TimedOut`], and starts to measure the latency.
#[doc(hidden)]
pub async fn timeout<F: Future>(
    endpoint: &str,
    base: Duration,
    exchange: F,
) -> io::Result<F::Output> {
    let security = Security::process_default();
    NetworkPath { security: &security, source: None, endpoint }
        .timeout(|| base, Box::pin(exchange))
        .await
}

/// A server and the settings with which it is reached.
#[derive(Clone, Copy)]
pub(crate) struct NetworkPath<'a> {
    pub(crate) security: &'a Security,
    pub(crate) source: Option<IpAddr>,
    pub(crate) endpoint: &'a str,
}

impl NetworkPath<'_> {
    /// Like [`timeout`]. Both the result of `base` and the latency may grow while the exchange is pending.
    pub(crate) async fn timeout<F: Future>(
        self,
        base: impl Fn() -> Duration,
        exchange: F,
    ) -> io::Result<F::Output> {
        let started_at = Instant::now();
        let is_stale = LATENCIES.lock().is_stale(self.endpoint, started_at);
        if is_stale {
            self.measure(None);
        }

        let mut exchange = pin!(exchange);
        let mut limit = base();
        loop {
            let remaining = limit.saturating_sub(started_at.elapsed());
            if let Ok(output) = tokio::time::timeout(remaining, &mut exchange).await {
                return Ok(output);
            }

            // Keep waiting if the timeout has grown meanwhile.
            let extended = extend_timeout(self.endpoint, base());
            if extended <= limit {
                self.measure(None);
                let text = format!("timed out after {} ms", limit.as_millis());
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
            limit = extended;
        }
    }

    /// Starts a measurement on the current runtime. `estimate` applies until the first sample is complete.
    pub(crate) fn measure(self, estimate: Option<Duration>) {
        if !LATENCIES.lock().try_start(self.endpoint, Instant::now()) {
            return;
        }
        if let Some(estimate) = estimate {
            LATENCIES.lock().record(self.endpoint, estimate.min(SAMPLE_TIMEOUT), false);
        }

        let security = self.security.clone();
        let source = self.source;
        let endpoint = self.endpoint.to_owned();
        tokio::spawn(async move {
            let path = NetworkPath { security: &security, source, endpoint: &endpoint };
            let mut fastest = SAMPLE_TIMEOUT;
            for number in 1..=SAMPLES_PER_MEASUREMENT {
                let Ok(Some(sample)) = tokio::time::timeout(SAMPLE_TIMEOUT, path.sample()).await
                else {
                    LATENCIES.lock().0.remove(&endpoint);
                    return;
                };
                fastest = fastest.min(sample);
                LATENCIES.lock().record(&endpoint, fastest, number == SAMPLES_PER_MEASUREMENT);
            }
        });
    }

    /// Returns the time that the server takes to respond. A refusal and a TLS error are responses too.
    async fn sample(self) -> Option<Duration> {
        resolver::prefetch(self.endpoint).await.ok()?;
        let started_at = Instant::now();
        match self.greet().await.map_err(|error| error.kind()) {
            Ok(()) | Err(io::ErrorKind::ConnectionRefused | io::ErrorKind::InvalidData) => {
                Some(started_at.elapsed())
            }
            Err(_) => None,
        }
    }

    /// Opens a connection, starts HTTP/2, and waits for the first byte of the response.
    async fn greet(self) -> io::Result<()> {
        let to: Uri = format!("http://{}", self.endpoint).parse().map_err(io::Error::other)?;
        let mut wire = stream::open_for_grpc(self.security, self.source, &to, &|_| {}).await?.wire;
        wire.write_all(HTTP2_GREETING).await?;
        wire.flush().await?;
        wire.read_u8().await.map(drop)
    }
}

impl Security {
    /// Opens a connection to a server (`host:port`) and waits for its first byte, without sending a request.
    ///
    /// # Errors
    /// Fails if the server does not respond, or if either side rejects the other's certificate.
    #[doc(hidden)]
    pub async fn check_handshake(&self, endpoint: &str) -> io::Result<()> {
        let path = NetworkPath { security: self, source: None, endpoint };
        tokio::time::timeout(SAMPLE_TIMEOUT, Box::pin(path.greet())).await?
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::net::TcpListener;
    use tokio::time::sleep;

    use super::*;

    const BASE: Duration = Duration::from_millis(10);

    /// Lets an exchange time out, and answers the two samples after these delays. Returns the resulting allowance.
    async fn allowance_after(delays: [Duration; 2]) -> Duration {
        let listener = TcpListener::bind("127.0.0.3:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let error = timeout(&endpoint, BASE, pending::<()>()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(extend_timeout(&endpoint, BASE), BASE, "silence extends nothing");

        for delay in delays {
            let (mut connection, _) = listener.accept().await.unwrap();
            connection.read_exact(&mut [0; HTTP2_GREETING.len()]).await.unwrap();
            sleep(delay).await;
            connection.write_u8(0).await.unwrap();
        }
        let is_complete = || !LATENCIES.lock().0[&endpoint].is_running;
        stela_test_support::until_async("the measurement ends", is_complete).await;

        timeout(&endpoint, BASE, sleep(delays[1])).await.unwrap();
        extend_timeout(&endpoint, Duration::ZERO)
    }

    #[tokio::test]
    async fn a_retry_waits_for_a_slow_server() {
        let latency = Duration::from_millis(100);
        assert!(allowance_after([latency; 2]).await >= latency * LATENCY_FACTOR);
    }

    #[tokio::test]
    async fn the_end_of_an_outage_is_not_latency() {
        let outage = Duration::from_secs(2);
        assert!(allowance_after([outage, Duration::ZERO]).await < outage * LATENCY_FACTOR);
    }

    #[test]
    fn measurements_are_bounded() {
        let mut latencies = Latencies::default();
        let now = Instant::now();
        assert!(latencies.try_start("a:1", now));
        assert!(!latencies.try_start("a:1", now));
        assert!(latencies.try_start("a:1", now + REFRESH_AGE));

        for port in 0..=MAX_SERVERS {
            latencies.try_start(&format!("b:{port}"), now);
        }
        assert_eq!(latencies.0.len(), MAX_SERVERS);
    }
}
