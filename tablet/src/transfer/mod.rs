//! Snapshot transfers in progress: what this tablet fetches, and what it keeps for the followers that fetch from it.
//!
//! `job`: the snapshots to fetch. `source`: files and log that are kept for followers. `pace`: the rate limit that all
//! outgoing transfers share. [`rebuild`](crate::rebuild) does the transfers.

mod job;
mod pace;
mod source;

use std::sync::Arc;

pub use job::{TransferProgress, Want};
use parking_lot::Mutex;
use stela_common::clock::Millis;
use stela_types::ids::{PartitionKey, TabletId};
use tokio::sync::{Notify, Semaphore};

use self::job::Jobs;
pub(crate) use self::pace::Pace;
pub(crate) use self::source::Source;
use self::source::Sources;

/// The most transfers in each direction at a time: more of them would only make each slower.
pub(crate) const AT_ONCE: usize = 2;

/// All transfers of a tablet. Their locks are taken after the node's, never before.
pub struct Transfers {
    pub(crate) pace: Pace,
    pub(crate) sending: Arc<Semaphore>,
    pub(crate) sources: Mutex<Sources>,
    pub(crate) jobs: Mutex<Jobs>,
    /// A snapshot is needed.
    pub(crate) wake: Notify,
}

impl Transfers {
    /// No transfers yet. `bytes_s` limits the bytes that are sent per second; 0: no limit.
    #[must_use]
    pub fn new(bytes_s: u64) -> Self {
        Self {
            pace: Pace::new(bytes_s),
            sending: Arc::new(Semaphore::new(AT_ONCE)),
            sources: Mutex::default(),
            jobs: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// A core wants a snapshot.
    pub fn want(&self, key: PartitionKey, want: Want) {
        self.jobs.lock().want(key, want, Millis::now());
        self.wake.notify_one();
    }

    /// How many snapshots are being received.
    #[must_use]
    pub fn running(&self) -> usize {
        self.jobs.lock().running()
    }

    /// The progress of the transfer for a partition, if one is running.
    #[must_use]
    pub fn progress(&self, key: PartitionKey) -> Option<TransferProgress> {
        self.jobs.lock().progress(key)
    }

    /// The follower has joined: it continues from the leader's log, and nothing is kept for a transfer.
    pub fn joined(&self, key: PartitionKey, peer: TabletId) {
        self.sources.lock().joined(key, peer);
    }
}
