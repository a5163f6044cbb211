//! Tracks snapshot transfers: those that this tablet fetches, and the data it retains for followers that fetch from it.
//!
//! [`job`] schedules incoming transfers, and [`source`] retains files and log for followers. [`throttle`] paces the
//! copies to each follower, within the [`rate_limit`] that they all share. [`rebuild`](crate::replication::rebuild)
//! performs the transfers.

mod incoming_runs;
mod job;
mod rate_limit;
mod source;
mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use stela_common::clock::Millis;
use stela_types::ids::{PartitionKey, TabletId};
use tokio::sync::{Notify, Semaphore};

use self::incoming_runs::IncomingRuns;
use self::job::FetchJobs;
use self::source::SnapshotSources;

pub(crate) use self::job::{SnapshotRequest, TransferProgress};
pub(crate) use self::rate_limit::ByteRateLimiter;
pub(crate) use self::source::SnapshotSource;
pub(crate) use self::throttle::{CopiedBytes, CopyThrottle, MAX_CHUNK_BYTES, MIN_CHUNK_BYTES};

/// The limit in each direction. More concurrent transfers would only make each one slower.
pub(crate) const MAX_CONCURRENT_TRANSFERS: usize = 2;

/// All transfers of a tablet. Their locks are taken after the node's, never before.
pub struct Transfers {
    limiter: Arc<ByteRateLimiter>,
    throttles: Mutex<BTreeMap<TabletId, Arc<CopyThrottle>>>,
    pub(crate) sending: Arc<Semaphore>,
    pub(crate) sources: Mutex<SnapshotSources>,
    pub(crate) jobs: Mutex<FetchJobs>,
    pub(crate) incoming_runs: Mutex<IncomingRuns>,
    /// Notified when a transfer may be ready to start.
    pub(crate) wake: Notify,
}

impl Transfers {
    /// Creates the state with a limit of `bytes_s` outgoing bytes per second; 0 disables the limit.
    #[must_use]
    pub fn new(bytes_s: u64) -> Self {
        Self {
            limiter: Arc::new(ByteRateLimiter::new(bytes_s)),
            throttles: Mutex::default(),
            sending: Arc::new(Semaphore::new(MAX_CONCURRENT_TRANSFERS)),
            sources: Mutex::default(),
            jobs: Mutex::default(),
            incoming_runs: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Returns the throttle of the copies to a follower.
    pub(crate) fn throttle(&self, peer: TabletId) -> Arc<CopyThrottle> {
        let create = || Arc::new(CopyThrottle::new(self.limiter.clone()));
        self.throttles.lock().entry(peer).or_insert_with(create).clone()
    }

    /// Records a core's request for a snapshot.
    pub fn request_snapshot(&self, key: PartitionKey, request: SnapshotRequest) {
        self.jobs.lock().want(key, request, Millis::now());
        self.wake.notify_one();
    }

    /// Returns the number of snapshots being received.
    #[must_use]
    pub fn running(&self) -> usize {
        self.jobs.lock().running()
    }

    /// The progress of the transfer for a partition, if one is running.
    #[must_use]
    pub fn progress(&self, key: PartitionKey) -> Option<TransferProgress> {
        self.jobs.lock().progress(key)
    }

    /// The progress of all running transfers.
    #[must_use]
    pub fn all_progress(&self) -> Vec<(PartitionKey, TransferProgress)> {
        self.jobs.lock().all_progress()
    }

    /// Releases the data retained for a follower that has joined and now replicates from the leader's log.
    pub fn on_follower_joined(&self, key: PartitionKey, peer: TabletId) {
        self.sources.lock().joined(key, peer);
    }
}
