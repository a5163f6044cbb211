//! Forwards the bytes of one connection in both directions.
//!
//! Invariant: bytes are delivered in order and at most once, and bytes on a held link are never lost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, watch};

use super::{Flow, Links, Party, Traffic, flow, reset};

/// The maximum number of chunks in flight on a delayed link.
const MAX_CHUNKS_IN_FLIGHT: usize = 256;
/// The maximum size of a chunk.
const MAX_CHUNK_BYTES: usize = 64 << 10;
/// The average time by which a thread oversleeps.
const SLEEP_RESOLUTION: Duration = Duration::from_micros(80);

/// One direction of a link.
#[derive(Clone)]
struct Direction {
    from: Party,
    to: Party,
    links: watch::Receiver<Arc<Links>>,
    carried: Arc<Traffic>,
}

/// The link was cut.
struct Cut;

impl Direction {
    fn current_flow(&self) -> Flow {
        flow(&self.links.borrow(), self.from, self.to)
    }

    /// Queues `bytes` at the link's bottleneck, and returns when they leave it. Without a bottleneck, that is now.
    fn enqueue(&self, bytes: usize) -> Instant {
        let now = Instant::now();
        let Flow::Bottleneck(rate) = self.current_flow() else { return now };

        let mut traffic = self.carried.lock();
        let busy_until = &mut traffic.entry((self.from, self.to)).or_default().busy_until;
        let starts_at = busy_until.map_or(now, |until| until.max(now));
        *busy_until.insert(starts_at + Duration::from_secs(bytes as u64) / rate)
    }

    /// Waits until bytes may pass.
    async fn wait_until_open(&mut self) -> Result<(), Cut> {
        let from = self.from;
        let to = self.to;
        let open = self.links.wait_for(|links| flow(links, from, to) != Flow::Hold).await;
        match open.map(|links| flow(&links, from, to)) {
            Ok(Flow::Cut) | Err(_) => Err(Cut),
            Ok(_) => Ok(()),
        }
    }

    /// Returns when the link is cut.
    async fn wait_until_cut(mut self) {
        let from = self.from;
        let to = self.to;
        let _ = self.links.wait_for(|links| flow(links, from, to) == Flow::Cut).await;
    }
}

/// Forwards bytes until both directions have ended, or the link is cut.
pub(super) async fn forward_connection(
    near: TcpStream,
    far: TcpStream,
    (from, to): (Party, Party),
    links: watch::Receiver<Arc<Links>>,
    carried: Arc<Traffic>,
) {
    let _ = near.set_nodelay(true);
    let _ = far.set_nodelay(true);

    let directed =
        |from, to| Direction { from, to, links: links.clone(), carried: carried.clone() };
    let up = directed(from, to);
    let down = directed(to, from);
    let (near_in, near_out) = near.into_split();
    let (far_in, far_out) = far.into_split();
    tokio::join!(
        forward_direction(near_in, far_out, up),
        forward_direction(far_in, near_out, down)
    );
}

/// Waits without Tokio's timer, which fires up to 2 ms late. That is longer than a copy's chunk occupies a link.
async fn sleep_precisely_until(deadline: Instant) {
    let remaining = move || deadline.saturating_duration_since(Instant::now() + SLEEP_RESOLUTION);
    if !remaining().is_zero() {
        // The task fails only if the network is stopping.
        let _ = tokio::task::spawn_blocking(move || std::thread::sleep(remaining())).await;
    }
}

/// Forwards one direction until its reader ends.
async fn forward_direction(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut direction: Direction,
) {
    // Reading continues while earlier chunks are delayed, so that latency does not add up chunk by chunk.
    let (sender, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_CHUNKS_IN_FLIGHT);
    let mut reading = direction.clone();
    let read = async move {
        let mut chunk = vec![0; MAX_CHUNK_BYTES];
        loop {
            if reading.wait_until_open().await.is_err() {
                return;
            }
            let read = tokio::select! {
                read = from.read(&mut chunk) => read,
                () = reading.clone().wait_until_cut() => return,
            };
            let Ok(length @ 1..) = read else { return };
            if sender.send((reading.enqueue(length), chunk[..length].to_vec())).await.is_err() {
                return;
            }
        }
    };

    let write = async move {
        loop {
            let next = tokio::select! {
                next = in_flight.recv() => next,
                () = direction.clone().wait_until_cut() => return reset(to.as_ref()),
            };
            let Some((departure, chunk)) = next else { break };

            sleep_precisely_until(departure).await;
            if let Flow::Late(delay) = direction.current_flow() {
                tokio::time::sleep_until((departure + delay).into()).await;
            }
            if let Flow::Slow(rate) = direction.current_flow() {
                tokio::time::sleep(Duration::from_secs(chunk.len() as u64) / rate).await;
            }

            if direction.wait_until_open().await.is_err() || to.write_all(&chunk).await.is_err() {
                return reset(to.as_ref());
            }
            direction
                .carried
                .lock()
                .entry((direction.from, direction.to))
                .or_default()
                .delivered_bytes += chunk.len() as u64;
        }

        // The end of the stream is subject to the link, like any byte.
        if direction.wait_until_open().await.is_ok() {
            let _ = to.shutdown().await;
        }
    };

    tokio::join!(read, write);
}
