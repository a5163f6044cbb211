//! Schedules the snapshots that this tablet must fetch: at most one per partition, following its core's latest request.
//!
//! A leader repeats about twice a second that a snapshot is needed, so no timer is required: a failed attempt is
//! retried when the core requests it again and the backoff has elapsed.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_types::backoff::Backoff;
use stela_types::ids::{Incarnation, Offset, PartitionKey, TabletId};

/// The initial and the maximum backoff after a failed attempt.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// A request that was not repeated for this long is obsolete.
const REQUEST_EXPIRY: Duration = Duration::from_secs(10);

/// A core's request for a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotRequest {
    /// The leader.
    pub peer: TabletId,
    /// The leader's incarnation.
    pub incarnation: Incarnation,
    /// The last offset at which the leader's log and the local log agree.
    pub common: Offset,
    /// The entry that the snapshot must reach.
    pub offset: Offset,
}

/// The progress of a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TransferProgress {
    /// Bytes that have arrived.
    pub done: u64,
    /// The total size in bytes, or 0 if it is not known yet.
    pub total: u64,
}

/// The transfer of one partition.
struct FetchJob {
    request: SnapshotRequest,
    requested_at: Millis,
    /// Whether an attempt is running.
    running: bool,
    /// Whether the snapshot was requested again since the last attempt started.
    pending: bool,
    not_before: Millis,
    backoff: Backoff,
    progress: TransferProgress,
}

/// The transfers by partition.
#[derive(Default)]
pub(crate) struct FetchJobs(BTreeMap<PartitionKey, FetchJob>);

impl FetchJobs {
    /// Records a request, which replaces the partition's earlier one but keeps its backoff.
    pub(crate) fn want(&mut self, key: PartitionKey, request: SnapshotRequest, now: Millis) {
        let job = self.0.entry(key).or_insert(FetchJob {
            request,
            requested_at: now,
            running: false,
            pending: true,
            not_before: now,
            backoff: RETRY_BACKOFF,
            progress: TransferProgress::default(),
        });

        job.request = request;
        job.requested_at = now;
        job.pending = true;
    }

    /// Starts the next eligible attempt, unless `max_running` are already running.
    pub(crate) fn begin(
        &mut self,
        max_running: usize,
        now: Millis,
    ) -> Option<(PartitionKey, SnapshotRequest)> {
        if self.running() >= max_running {
            return None;
        }

        let is_eligible = |job: &FetchJob| job.pending && !job.running && job.not_before <= now;
        // The job that failed most recently goes last.
        let jobs = self.0.iter_mut().filter(|(_, job)| is_eligible(job));
        let (key, job) = jobs.min_by_key(|(_, job)| job.not_before)?;

        job.running = true;
        job.pending = false;
        Some((*key, job.request))
    }

    /// Returns whether the snapshot has been requested recently.
    pub(crate) fn is_wanted(&self, key: PartitionKey, now: Millis) -> bool {
        self.0.get(&key).is_some_and(|job| now.since(job.requested_at) < REQUEST_EXPIRY)
    }

    /// Records a transfer's progress, and resets the backoff if it has advanced.
    pub(crate) fn record_progress(&mut self, key: PartitionKey, progress: TransferProgress) {
        if let Some(job) = self.0.get_mut(&key) {
            if progress.done > job.progress.done && job.progress.total == progress.total {
                job.backoff.reset();
            }
            job.progress = progress;
        }
    }

    /// Records a failed attempt, and returns the backoff until the next one.
    pub(crate) fn failed(&mut self, key: PartitionKey, now: Millis) -> Duration {
        let Some(job) = self.0.get_mut(&key) else { return Duration::ZERO };
        let pause = job.backoff.next_delay();
        job.running = false;
        job.not_before = now.plus(pause);
        pause
    }

    /// Removes a transfer that has finished or is no longer needed.
    pub(crate) fn done(&mut self, key: PartitionKey) {
        self.0.remove(&key);
    }

    /// Returns the number of running attempts.
    pub(crate) fn running(&self) -> usize {
        self.0.values().filter(|job| job.running).count()
    }

    pub(crate) fn progress(&self, key: PartitionKey) -> Option<TransferProgress> {
        self.0.get(&key).filter(|job| job.running).map(|job| job.progress)
    }

    pub(crate) fn all_progress(&self) -> Vec<(PartitionKey, TransferProgress)> {
        let running = self.0.iter().filter(|(_, job)| job.running);
        running.map(|(key, job)| (*key, job.progress)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stela_common::clock::ms;

    const KEY: PartitionKey = PartitionKey::new(7, 0);

    fn want(offset: u64) -> SnapshotRequest {
        let peer = TabletId(1);
        let incarnation = Incarnation(9);
        SnapshotRequest { peer, incarnation, common: Offset(0), offset: Offset(offset) }
    }

    #[test]
    fn retry_needs_a_new_request_and_elapsed_backoff() {
        let mut jobs = FetchJobs::default();
        jobs.want(KEY, want(1), Millis(0));
        assert_eq!(jobs.begin(2, Millis(0)), Some((KEY, want(1))));

        jobs.want(KEY, want(2), Millis(10));
        assert_eq!(jobs.begin(2, Millis(10)), None, "it runs");
        assert_eq!(jobs.failed(KEY, Millis(20)), ms(500));
        assert_eq!(jobs.begin(2, Millis(519)), None);
        assert_eq!(jobs.begin(2, Millis(520)), Some((KEY, want(2))));

        assert_eq!(jobs.failed(KEY, Millis(600)), ms(1000));
        assert_eq!(jobs.begin(2, Millis(9000)), None, "nobody has asked since");

        // An attempt that makes progress resets the backoff.
        jobs.want(KEY, want(3), Millis(9000));
        jobs.begin(2, Millis(9000)).unwrap();
        jobs.record_progress(KEY, TransferProgress { done: 0, total: 9 });
        jobs.record_progress(KEY, TransferProgress { done: 4, total: 9 });
        assert_eq!(jobs.progress(KEY), Some(TransferProgress { done: 4, total: 9 }));
        assert_eq!(jobs.failed(KEY, Millis(9100)), ms(500), "it got on");
        assert_eq!(jobs.progress(KEY), None);
        assert!(jobs.is_wanted(KEY, Millis(18_999)) && !jobs.is_wanted(KEY, Millis(19_000)));
    }

    #[test]
    fn limits_concurrency_and_schedules_failed_jobs_last() {
        let mut jobs = FetchJobs::default();
        let key = |pid| PartitionKey::new(7, pid);
        (0..3).for_each(|pid| jobs.want(key(pid), want(1), Millis(0)));
        jobs.begin(2, Millis(0)).unwrap();
        jobs.begin(2, Millis(0)).unwrap();
        assert_eq!(jobs.begin(2, Millis(0)), None);
        jobs.failed(key(0), Millis(1));
        jobs.want(key(0), want(1), Millis(2));
        assert_eq!(jobs.begin(2, Millis(1000)).map(|(k, _)| k), Some(key(2)));
        jobs.done(key(1));
        assert_eq!(jobs.begin(2, Millis(1000)).map(|(k, _)| k), Some(key(0)));
    }
}
