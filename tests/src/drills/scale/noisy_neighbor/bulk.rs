//! The bulk load. It has its own thread, so that its requests do not delay the measured puts inside the drill.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::BULK_TABLE;
use super::writer::{Protocol, VALUE, Writer};
use crate::wait::until_ok;

const REQUESTS_IN_FLIGHT: u64 = 200;
const ROWS_PER_REQUEST: usize = 250;
/// The size of the values in one request.
const REQUEST_BYTES: u64 = (ROWS_PER_REQUEST * VALUE.len()) as u64;
/// The size of the values after which a load stops. The logs of three replicas need over three times as much.
const MAX_BYTES: u64 = 160 << 20;
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// A running bulk load, which stops when it is dropped.
pub struct BulkLoad {
    acked_bytes: Arc<AtomicU64>,
    stop: DropGuard,
    thread: JoinHandle<Result<()>>,
}

impl BulkLoad {
    /// Starts the load, and waits until as many requests have been acknowledged as are in flight.
    pub async fn start(nameservers: &str, protocol: Protocol) -> Result<Self> {
        let acked_bytes = Arc::new(AtomicU64::new(0));
        let stop = CancellationToken::new();

        let nameservers = nameservers.to_owned();
        let acked = acked_bytes.clone();
        let stopped = stop.clone();
        let thread = tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(write(&nameservers, protocol, &acked, &stopped))
        });
        let load = Self { acked_bytes, stop: stop.drop_guard(), thread };

        until_ok("the bulk load has warmed up", WARM_UP_TIMEOUT, async || {
            let requests = load.acked_bytes() / REQUEST_BYTES;
            ensure!(
                requests >= REQUESTS_IN_FLIGHT || !load.is_running(),
                "{requests} requests were acknowledged"
            );
            Ok(())
        })
        .await?;
        Ok(load)
    }

    /// Returns the size of the acknowledged values.
    pub fn acked_bytes(&self) -> u64 {
        self.acked_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether all requests are still in flight.
    pub fn is_running(&self) -> bool {
        !self.thread.is_finished() && self.acked_bytes() < MAX_BYTES
    }

    /// Stops the load, and waits for the requests in flight. Fails if any request has failed.
    pub async fn finish(self) -> Result<()> {
        drop(self.stop);
        self.thread.await?.context("a bulk request failed")
    }
}

async fn write(
    nameservers: &str,
    protocol: Protocol,
    acked_bytes: &AtomicU64,
    stop: &CancellationToken,
) -> Result<()> {
    let writer = Writer::connect(nameservers, BULK_TABLE, protocol).await?;
    let callers = (0..REQUESTS_IN_FLIGHT).map(async |caller| {
        let batch = writer.batch(&format!("key{caller}"), ROWS_PER_REQUEST);
        while !stop.is_cancelled() && acked_bytes.load(Ordering::Relaxed) < MAX_BYTES {
            writer.put(&batch).await?;
            acked_bytes.fetch_add(REQUEST_BYTES, Ordering::Relaxed);
        }
        anyhow::Ok(())
    });
    try_join_all(callers).await.map(drop)
}
