//! Tracks the successful requests of one partition, their pauses, and its leader changes.
//!
//! The *gap* of a leader change is the time between the last acknowledgement of the old epoch and the first one of the
//! new epoch. It is the unavailability that a writer observes, whatever the cause.

use std::time::{Duration, Instant};

/// A change from one epoch to a later one, as a writer sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaderChange {
    /// The old epoch.
    pub(crate) from: u64,
    /// The new epoch.
    pub(crate) to: u64,
    /// The last acknowledgement of the old epoch.
    pub(crate) last: Instant,
    /// The first acknowledgement of the new epoch.
    pub(crate) first: Instant,
}

impl LeaderChange {
    pub(crate) fn gap(&self) -> Duration {
        self.first.saturating_duration_since(self.last)
    }
}

/// The acknowledgements of one partition, in their order.
#[derive(Clone, Default, Debug)]
pub(crate) struct Acks {
    /// The highest epoch seen so far.
    pub(crate) epoch: u64,
    times: Vec<Instant>,
    leader_changes: Vec<LeaderChange>,
}

impl Acks {
    /// Records an acknowledgement from `epoch`.
    pub(crate) fn record_ack(&mut self, epoch: u64, acked_at: Instant) {
        let Some(&last) = self.times.last() else {
            self.epoch = epoch;
            self.times.push(acked_at);
            return;
        };

        if epoch > self.epoch {
            self.leader_changes.push(LeaderChange {
                from: self.epoch,
                to: epoch,
                last,
                first: acked_at,
            });
            self.epoch = epoch;
        }
        self.times.push(acked_at.max(last));
    }

    /// The number of acknowledgements.
    pub(crate) fn count(&self) -> usize {
        self.times.len()
    }

    /// Returns the longest part of a period that has no acknowledgement, including a pause that has not ended.
    pub(crate) fn longest_pause(&self, start: Instant, end: Instant) -> Duration {
        let first = self.times.partition_point(|time| *time <= start);
        let within = self.times[first..].iter().take_while(|time| **time < end);

        let mut longest = Duration::ZERO;
        let mut previous = start;
        for &time in within.chain([&end]) {
            longest = longest.max(time.saturating_duration_since(previous));
            previous = time;
        }
        longest
    }

    /// Returns the first leader change that completed after `time`.
    pub(crate) fn leader_change_since(&self, time: Instant) -> Option<LeaderChange> {
        self.leader_changes.iter().copied().find(|change| change.first > time)
    }

    /// Returns whether an acknowledgement arrived after `time`.
    pub(crate) fn has_ack_since(&self, time: Instant) -> bool {
        self.times.last().is_some_and(|last| *last > time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    #[test]
    fn gap_spans_last_old_ack_to_first_new_ack() {
        let mut acks = Acks::default();
        let t = Instant::now();
        for ms in [0, 1, 2, 10] {
            acks.record_ack(3, at(t, ms));
        }
        let killed = at(t, 9);
        // Acknowledgements that were in flight when the leader died still count for the old epoch.
        assert_eq!(acks.leader_change_since(killed), None);
        assert!(acks.has_ack_since(killed));
        acks.record_ack(4, at(t, 410));
        acks.record_ack(4, at(t, 411));
        let change = acks.leader_change_since(killed).unwrap();
        assert_eq!((change.from, change.to, change.gap()), (3, 4, Duration::from_millis(400)));
        assert_eq!((acks.count(), acks.epoch), (6, 4));
    }

    #[test]
    fn earlier_leader_changes_are_ignored() {
        let mut acks = Acks::default();
        let t = Instant::now();
        acks.record_ack(1, at(t, 0));
        acks.record_ack(2, at(t, 5));
        assert_eq!(acks.leader_change_since(at(t, 6)), None);
        acks.record_ack(5, at(t, 20));
        assert_eq!(
            acks.leader_change_since(at(t, 6)).map(|change| (change.from, change.to)),
            Some((2, 5))
        );
    }

    #[test]
    fn pause_is_limited_to_the_period_and_need_not_have_ended() {
        let mut acks = Acks::default();
        let t = Instant::now();
        for ms in [0, 500, 530, 531] {
            acks.record_ack(1, at(t, ms));
        }

        let pause = |start, end| acks.longest_pause(at(t, start), at(t, end)).as_millis();
        assert_eq!(pause(0, 540), 500);
        assert_eq!(pause(400, 540), 100);
        assert_eq!(pause(500, 540), 30);
        assert_eq!(pause(500, 2531), 2000);
        assert_eq!(pause(100, 200), 100);
    }

    #[test]
    fn late_ack_from_older_epoch_is_not_a_leader_change() {
        let mut acks = Acks::default();
        let t = Instant::now();
        acks.record_ack(1, at(t, 0));
        acks.record_ack(2, at(t, 100));
        acks.record_ack(1, at(t, 99));
        acks.record_ack(2, at(t, 101));
        assert_eq!(acks.leader_changes.len(), 1);
        assert_eq!(acks.epoch, 2);
        assert_eq!(acks.longest_pause(t, at(t, 101)), Duration::from_millis(100));
    }
}
