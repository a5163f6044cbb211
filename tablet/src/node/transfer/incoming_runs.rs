//! Coordinates the transfers of partitions that share runs after a split.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use stela_common::clock::Millis;
use stela_types::ids::TableId;
use tokio::sync::Mutex;

/// A shared run is not rewritten for this long after a transfer, because the next transfer may need it too.
const REUSE_PERIOD: Duration = Duration::from_secs(10);

/// A run's table and ID.
type RunKey = (TableId, u64);

/// The runs that are being fetched or have just arrived.
#[derive(Default)]
pub(crate) struct IncomingRuns {
    locks: BTreeMap<RunKey, Weak<Mutex<()>>>,
    arrivals: BTreeMap<RunKey, Millis>,
}

impl IncomingRuns {
    /// Returns the lock that a transfer holds while it fetches a run.
    pub(crate) fn fetch_lock(&mut self, run: RunKey) -> Arc<Mutex<()>> {
        self.locks.retain(|_, lock| lock.strong_count() > 0);

        let lock = self.locks.get(&run).and_then(Weak::upgrade).unwrap_or_default();
        self.locks.insert(run, Arc::downgrade(&lock));
        lock
    }

    /// Records the runs that a finished transfer has fetched or linked.
    pub(crate) fn record_arrivals(&mut self, runs: impl Iterator<Item = RunKey>, now: Millis) {
        self.expire(now);
        self.arrivals.extend(runs.map(|run| (run, now)));
    }

    /// Returns the runs that have arrived too recently to be rewritten.
    pub(crate) fn recent(&mut self, now: Millis) -> BTreeSet<RunKey> {
        self.expire(now);
        self.arrivals.keys().copied().collect()
    }

    fn expire(&mut self, now: Millis) {
        self.arrivals.retain(|_, arrived_at| now.since(*arrived_at) < REUSE_PERIOD);
    }
}
