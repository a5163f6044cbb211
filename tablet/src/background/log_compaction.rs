//! The task that makes the snapshots that are due, and then deletes the log that they cover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use chrono::Timelike as _;
use stela_common::clock::Millis;
use stela_engine::expiry::index_expiry::IndexExpiry;
use stela_types::ids::{Offset, PartitionKey};

use crate::background::Maintenance;
use crate::node::Node;
use crate::replica::LocalReplica;

/// The delay before an automatic snapshot that made no progress is retried, since it is likely to fail again.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(60);

/// A task that runs once a day, in a certain hour.
struct DailySchedule {
    hour: u32,
    /// The day on which the task last ran.
    last_day: Option<chrono::NaiveDate>,
}

impl DailySchedule {
    /// Returns whether the task is due, in which case it counts as done for the day.
    fn claim(&mut self, now: chrono::NaiveDateTime) -> bool {
        now.hour() == self.hour && self.last_day.replace(now.date()) != Some(now.date())
    }
}

/// The properties of a replica's active snapshot, at least one of which every useful snapshot changes, and whether a
/// snapshot has anything to add.
#[derive(PartialEq, Default)]
struct SnapshotProgress {
    offset: Offset,
    is_manifest: bool,
    runs: usize,
    expiry: Vec<IndexExpiry>,
    /// An attempt without new entries changes nothing, but does not predict that one with them will fail.
    has_new_entries: bool,
}

impl SnapshotProgress {
    fn of(replica: &LocalReplica) -> Self {
        let has_new_entries = replica.has_entries_to_flush();
        let Some(snapshot) = replica.store.snapshot() else {
            return Self { has_new_entries, ..Self::default() };
        };

        Self {
            offset: snapshot.header().offset,
            is_manifest: snapshot.is_manifest(),
            runs: snapshot.run_files().count(),
            expiry: snapshot.header().expiry.clone(),
            has_new_entries,
        }
    }
}

/// The last automatic attempt to snapshot a partition.
pub(crate) struct Attempt {
    /// The active snapshot before the attempt.
    progress: SnapshotProgress,
    started_at: Millis,
}

/// Returns whether a snapshot may be attempted now, and if so records the attempt. A partition whose snapshot has not
/// changed since the last attempt waits for the retry delay.
pub(crate) fn claim_attempt(
    node: &Node,
    attempts: &mut BTreeMap<PartitionKey, Attempt>,
    key: PartitionKey,
) -> bool {
    let progress =
        node.shard(key).partitions.get(&key).map(SnapshotProgress::of).unwrap_or_default();
    let now = Millis::now();
    if let Some(previous) = attempts.get(&key)
        && previous.progress == progress
        && now.since(previous.started_at) <= SNAPSHOT_RETRY_DELAY
    {
        return false;
    }

    attempts.insert(key, Attempt { progress, started_at: now });
    true
}

/// Periodically makes the snapshots that are needed and deletes obsolete log segments, until the node stops.
pub async fn run_log_compaction(maintenance: Arc<Maintenance>) {
    let node = &maintenance.node;
    let mut attempts: BTreeMap<PartitionKey, Attempt> = BTreeMap::new();
    let mut daily = DailySchedule { hour: node.config.snapshots.hour, last_day: None };

    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(node.config.snapshots.check_interval) => {}
            () = maintenance.flush_needed.notified() => {}
        }

        if daily.claim(stela_query::zones::local_now().naive_local()) {
            maintenance.snapshot_all().await;
        }

        let mut may_try = |key: PartitionKey| claim_attempt(node, &mut attempts, key);
        maintenance.compact_log(&mut may_try).await;

        attempts.retain(|key, _| {
            let shard = node.shard(*key);
            shard.partitions.contains_key(key) || shard.orphans.contains_key(key)
        });
    }
}

#[cfg(test)]
mod tests {
    use chrono::NaiveDate;

    use super::*;

    #[test]
    fn daily_schedule_fires_once_per_day_in_its_hour() {
        let mut daily = DailySchedule { hour: 23, last_day: None };
        let at = |day, hour, minute| {
            NaiveDate::from_ymd_opt(2026, 3, day).unwrap().and_hms_opt(hour, minute, 0).unwrap()
        };
        let times = [(1, 22, 59), (1, 23, 0), (1, 23, 1), (2, 0, 0), (2, 23, 59), (3, 23, 0)];
        let due = times.map(|(day, hour, minute)| daily.claim(at(day, hour, minute)));
        assert_eq!(due, [false, true, false, false, true, true]);
        let mut never = DailySchedule { hour: 24, last_day: None };
        assert!((0..24).all(|hour| !never.claim(at(1, hour, 0))));
    }
}
