//! Bounds the size of the log in bytes, even if its entries are large.
//!
//! openraft takes a snapshot and purges the log after a fixed number of entries. This task watches the size instead:
//! when the log exceeds its limit, it triggers a snapshot immediately and purges all entries that the snapshot covers.
//!
//! **Invariant**: only entries that a snapshot on disk covers are purged. openraft also checks this.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;

use super::log::LogStore;
use crate::raft::types::{LogId, Raft};

/// The size limit of the log.
const MAX_SEGMENTS: u64 = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Enforces the size limit until openraft stops.
pub(in crate::raft) async fn run(raft: Raft, log: LogStore, segment_bytes: u64) {
    let max_bytes = segment_bytes.saturating_mul(MAX_SEGMENTS);
    let mut metrics = raft.metrics();

    loop {
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = metrics.wait_until(|metrics| metrics.running_state.is_err()) => return,
        }
        if log.bytes() <= max_bytes {
            continue;
        }

        let (applied, snapshot, purged) = {
            let metrics = metrics.borrow_watched();
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            (index(metrics.last_applied), index(metrics.snapshot), index(metrics.purged))
        };

        // Purge what the last snapshot covers. If that is done already and the log is still too large, make a new
        // snapshot.
        let outcome = if purged < snapshot {
            raft.trigger().purge_log(snapshot).await
        } else if snapshot < applied {
            raft.trigger().snapshot().await
        } else {
            Ok(())
        };
        if outcome.is_err() {
            return;
        }
    }
}
