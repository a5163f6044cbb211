//! Decides whether a sync waits for more records, so that it covers all concurrent writes.
//!
//! Records reach a tablet in small batches, from its clients and from each other leader. If a sync started with the
//! first batch, the others would need a second one. The *concurrency* of a sync is the number of records that it
//! covered, plus those that arrived while it ran. Their writers are expected to write again.
//!
//! **Invariants**
//! * A sync waits only after one with a high concurrency, so a few writers of single rows never wait.
//! * A sync waits only if records arrive in batches. Writers that send one record after the other are the bottleneck
//!   themselves, and a wait would leave them idle during the sync.
//! * Waits back off if most of them are *futile*: they time out, and have gained few records. A busy machine also causes
//!   timeouts, but without the waits it would sync several times as often and become busier still.
//! * The wait is proportional to the duration of the fastest recent sync, and never exceeds [`MAX_WAIT`].

use std::time::{Duration, Instant};

/// The number of recent syncs from which the next one is predicted.
const RECENT_SYNCS: usize = 3;
/// Below this concurrency, a wait would cost more time than it saves.
const MIN_CONCURRENCY: usize = 8;
/// Records arrive in batches if the average append has at least this many.
const MIN_RECORDS_PER_APPEND: usize = 2;
/// The limit on a wait, in multiples of the duration of a sync. It must allow for a round trip to the writers.
const MAX_WAIT_IN_SYNCS: u32 = 20;
/// The limit on a wait, however slow the disk is.
const MAX_WAIT: Duration = Duration::from_millis(2);
/// A wait during which this many records arrive has saved syncs, and so is successful even if it times out. A lower
/// number would also delay moderate loads whose writers do not wait for their replies.
const MIN_USEFUL_RECORDS: usize = 24;
/// A backoff starts once futile waits outnumber successful ones by this much.
const MAX_EXCESS_FUTILE_WAITS: u32 = 8;
/// The first backoff. It is longer than [`MAX_EXCESS_FUTILE_WAITS`] waits, and doubles each time.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// This many consecutive successful waits reset the backoff.
const SUCCESSES_TO_RESET: u32 = 16;

/// The numbers of records and appends between the starts of two syncs.
#[derive(Clone, Copy, Default)]
pub(super) struct Arrivals {
    records: usize,
    appends: usize,
}

#[derive(Clone, Copy, Default)]
struct CompletedSync {
    covered: Arrivals,
    concurrency: usize,
    duration: Duration,
}

/// The wait of the next sync.
#[derive(Clone, Copy, Default)]
enum Wait {
    #[default]
    NotStarted,
    /// The wait has begun with `initial_records`.
    Running {
        deadline: Instant,
        initial_records: usize,
    },
    Cancelled,
}

/// Suspends the waits while most of them are futile.
#[derive(Default)]
struct Backoff {
    excess_futile_waits: u32,
    consecutive_successes: u32,
    duration: Duration,
    until: Option<Instant>,
}

impl Backoff {
    fn is_active(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    fn on_success(&mut self) {
        self.excess_futile_waits = self.excess_futile_waits.saturating_sub(1);
        self.consecutive_successes += 1;
        if self.consecutive_successes == SUCCESSES_TO_RESET {
            *self = Self::default();
        }
    }

    fn on_futile_wait(&mut self, now: Instant) {
        self.consecutive_successes = 0;
        self.excess_futile_waits += 1;
        if self.excess_futile_waits == MAX_EXCESS_FUTILE_WAITS {
            self.excess_futile_waits = 0;
            self.duration = (2 * self.duration).clamp(MIN_BACKOFF, MAX_BACKOFF);
            self.until = Some(now + self.duration);
        }
    }
}

/// The records that wait for the next sync.
#[derive(Default)]
pub(super) struct Gathering {
    pending: Arrivals,
    wait: Wait,
    /// The newest sync is first.
    recent: [CompletedSync; RECENT_SYNCS],
    backoff: Backoff,
}

impl Gathering {
    /// Counts an append. Returns whether its records end a wait.
    pub(super) fn add(&mut self, records: usize) -> bool {
        self.pending.records += records;
        self.pending.appends += 1;
        matches!(self.wait, Wait::Running { .. }) && self.is_complete()
    }

    /// Lets the next sync start without waiting.
    pub(super) fn cancel_wait(&mut self) {
        self.wait = Wait::Cancelled;
    }

    /// Returns the time until which the next sync waits, or `None` if it starts now.
    pub(super) fn wait_until(&mut self, now: Instant) -> Option<Instant> {
        if self.pending.records == 0 || self.is_complete() {
            return None;
        }

        if matches!(self.wait, Wait::NotStarted) && self.should_wait(now) {
            let fastest = self.recent.iter().map(|sync| sync.duration).min().unwrap_or_default();
            let deadline = now + MAX_WAIT.min(fastest * MAX_WAIT_IN_SYNCS);
            self.wait = Wait::Running { deadline, initial_records: self.pending.records };
        }

        match self.wait {
            Wait::Running { deadline, .. } if now < deadline => Some(deadline),
            _ => None,
        }
    }

    /// Ends the wait, and returns what has been appended so far.
    pub(super) fn take(&mut self) -> Arrivals {
        if let Wait::Running { deadline, initial_records } = std::mem::take(&mut self.wait) {
            let gained_records = self.pending.records - initial_records;
            if self.is_complete() || gained_records >= MIN_USEFUL_RECORDS {
                self.backoff.on_success();
            } else {
                self.backoff.on_futile_wait(deadline);
            }
        }
        std::mem::take(&mut self.pending)
    }

    /// Records that a sync has completed.
    pub(super) fn on_synced(&mut self, covered: Arrivals, duration: Duration) {
        let concurrency = covered.records + self.pending.records;
        self.recent.rotate_right(1);
        self.recent[0] = CompletedSync { covered, concurrency, duration };
    }

    fn should_wait(&self, now: Instant) -> bool {
        let records: usize = self.recent.iter().map(|sync| sync.covered.records).sum();
        let appends: usize = self.recent.iter().map(|sync| sync.covered.appends).sum();
        let has_batches = records >= MIN_RECORDS_PER_APPEND * appends;
        let is_concurrent = self.recent[0].concurrency >= MIN_CONCURRENCY;
        is_concurrent && has_batches && !self.backoff.is_active(now)
    }

    /// Returns whether the pending records have reached the highest recent concurrency.
    fn is_complete(&self) -> bool {
        self.recent.iter().all(|sync| self.pending.records >= sync.concurrency)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC_TIME: Duration = Duration::from_micros(80);

    fn after_syncs(records: usize, appends: usize, duration: Duration) -> Gathering {
        let mut gathering = Gathering::default();
        for _ in 0..RECENT_SYNCS {
            gathering.on_synced(Arrivals { records, appends }, duration);
        }
        gathering
    }

    #[test]
    fn a_few_writers_never_wait() {
        let mut gathering = after_syncs(MIN_CONCURRENCY - 1, 1, SYNC_TIME);
        gathering.add(1);
        assert_eq!(gathering.wait_until(Instant::now()), None);
    }

    #[test]
    fn records_that_arrive_singly_never_wait() {
        let mut gathering = after_syncs(50, 40, SYNC_TIME);
        gathering.add(1);
        assert_eq!(gathering.wait_until(Instant::now()), None);
    }

    #[test]
    fn a_sync_starts_with_the_last_expected_record() {
        let now = Instant::now();
        let mut gathering = after_syncs(50, 3, SYNC_TIME);

        gathering.add(20);
        assert_eq!(gathering.wait_until(now), Some(now + SYNC_TIME * MAX_WAIT_IN_SYNCS));
        assert!(!gathering.add(10));
        assert!(gathering.add(20));
        assert_eq!(gathering.wait_until(now), None);
    }

    #[test]
    fn only_one_sync_waits_after_the_load_has_ended() {
        let now = Instant::now();
        let mut gathering = after_syncs(50, 3, Duration::from_secs(1));

        gathering.add(1);
        assert_eq!(gathering.wait_until(now), Some(now + MAX_WAIT));
        assert_eq!(gathering.wait_until(now + MAX_WAIT), None);

        let covered = gathering.take();
        gathering.on_synced(covered, SYNC_TIME);
        gathering.add(1);
        assert_eq!(gathering.wait_until(now + MAX_WAIT), None);
    }

    #[test]
    fn futile_waits_take_under_one_percent_of_the_time() {
        let duration = Duration::from_secs(30);
        let mut now = Instant::now();
        let end = now + duration;
        let mut gathering = Gathering::default();
        let mut waited = Duration::ZERO;

        while now < end {
            let start = gathering.wait_until(now).unwrap_or(now);
            waited += start - now;
            now = start + SYNC_TIME;

            let covered = gathering.take();
            gathering.add(20);
            gathering.on_synced(covered, SYNC_TIME);
        }
        assert!(!waited.is_zero() && waited < duration / 100, "{waited:?}");
    }

    /// Returns how many of 100 syncs wait, if each wait times out after `gained_records` have arrived.
    fn waits_with_late_writers(gained_records: usize) -> usize {
        let now = Instant::now();
        let mut gathering = after_syncs(50, 3, SYNC_TIME);
        let mut waits = 0;

        for _ in 0..100 {
            gathering.add(5);
            waits += usize::from(gathering.wait_until(now).is_some());
            gathering.add(gained_records);

            // The late writers arrive during the sync.
            let covered = gathering.take();
            gathering.add(10);
            gathering.on_synced(covered, SYNC_TIME);
        }
        waits
    }

    #[test]
    fn timeouts_cause_a_backoff_only_if_few_records_arrive() {
        assert_eq!(waits_with_late_writers(MIN_USEFUL_RECORDS), 100);
        assert!(waits_with_late_writers(MIN_USEFUL_RECORDS - 1) < 20);
    }

    #[test]
    fn successful_waits_reset_the_backoff() {
        let now = Instant::now();
        let mut backoff = Backoff { duration: MAX_BACKOFF, ..Backoff::default() };

        (0..SUCCESSES_TO_RESET).for_each(|_| backoff.on_success());
        (0..MAX_EXCESS_FUTILE_WAITS).for_each(|_| backoff.on_futile_wait(now));
        assert!(backoff.is_active(now));
        assert!(!backoff.is_active(now + MIN_BACKOFF));
    }

    #[test]
    fn writers_that_take_turns_are_gathered() {
        let mut gathering = Gathering::default();
        gathering.add(25);
        for _ in 0..RECENT_SYNCS {
            let covered = gathering.take();
            gathering.add(25);
            gathering.on_synced(covered, SYNC_TIME);
        }

        let now = Instant::now();
        assert!(gathering.wait_until(now).is_some());
        gathering.cancel_wait();
        assert_eq!(gathering.wait_until(now), None);
    }
}
