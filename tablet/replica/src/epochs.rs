//! The epoch history of a log: the offset at which each epoch starts, like Kafka's leader epoch cache.
//!
//! Invariants: first offsets ascend, and so do the epochs of a valid log. Epochs without entries are omitted.
//!
//! If two logs have the same epoch at an offset, they are identical up to that offset, because an epoch has one leader,
//! which assigns each offset once, and a record is only appended after a matching one (R5). The common point of two
//! logs can therefore be found from their histories alone.

use stela_types::ids::{Epoch, Offset};

/// Epochs and their first offsets, in order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Epochs(Vec<(Epoch, Offset)>);

impl Epochs {
    /// Records that `epoch` starts at the offset `first`.
    pub fn push(&mut self, epoch: Epoch, first: Offset) {
        debug_assert!(
            self.0.last().is_none_or(|(_, last_start)| *last_start < first),
            "first offsets ascend"
        );
        self.0.push((epoch, first));
    }

    /// Records that an entry of `epoch` was appended at `offset`.
    pub fn appended(&mut self, epoch: Epoch, offset: Offset) {
        if self.0.last().is_none_or(|(last_epoch, _)| *last_epoch != epoch) {
            self.push(epoch, offset);
        }
    }

    /// Removes the epochs that start after `to`.
    pub fn truncate(&mut self, to: Offset) {
        let keep = self.0.partition_point(|(_, first)| *first <= to);
        self.0.truncate(keep);
    }

    /// The last epoch that has an entry, and its first entry.
    #[must_use]
    pub fn last(&self) -> Option<(Epoch, Offset)> {
        self.0.last().copied()
    }

    /// Returns the epoch of the entry at `offset`, or epoch 0 before the first entry.
    #[must_use]
    pub fn epoch_at(&self, offset: Offset) -> Epoch {
        // Fast path: the offset is almost always in the last epoch.
        if let Some((epoch, first)) = self.0.last()
            && *first <= offset
        {
            return *epoch;
        }

        let started_count = self.0.partition_point(|(_, first)| *first <= offset);
        started_count.checked_sub(1).map_or(Epoch(0), |i| self.0[i].0)
    }

    /// Epochs and their first offsets, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Epoch, Offset)> + '_ {
        self.0.iter().copied()
    }

    /// The number of epochs that have an entry.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the history has no epochs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the last offset that two logs share: the highest one at which both have an entry of the same epoch (R4).
    #[must_use]
    pub fn common_point(&self, last: Offset, other: &Self, other_last: Offset) -> Offset {
        let mut own_starts = self.0.as_slice();
        let mut other_starts = other.0.as_slice();
        let mut end = last.min(other_last);

        while end.0 > 0 {
            own_starts = starts_up_to(own_starts, end);
            other_starts = starts_up_to(other_starts, end);
            let Some((epoch, first)) = own_starts.last() else { break };
            let Some((other_epoch, other_first)) = other_starts.last() else { break };
            if epoch == other_epoch {
                return end;
            }

            // The epochs differ from `end` down to the later of the two starts, so skip that range.
            let first = (*first).max(*other_first);
            end = Offset(first.0.saturating_sub(1));
        }

        Offset(0)
    }
}

/// Returns the epochs that start at or before `end`.
fn starts_up_to(starts: &[(Epoch, Offset)], end: Offset) -> &[(Epoch, Offset)] {
    &starts[..starts.partition_point(|(_, first)| *first <= end)]
}

impl FromIterator<(Epoch, Offset)> for Epochs {
    fn from_iter<I: IntoIterator<Item = (Epoch, Offset)>>(starts: I) -> Self {
        let mut epochs = Self::default();
        for (epoch, first) in starts {
            epochs.push(epoch, first);
        }
        epochs
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A log as the list of its entries' epochs.
    fn epochs_of(log: &[u64]) -> Epochs {
        let mut epochs = Epochs::default();
        for (at, epoch) in log.iter().enumerate() {
            epochs.appended(Epoch(*epoch), Offset(at as u64 + 1));
        }
        epochs
    }

    fn last(log: &[u64]) -> Offset {
        Offset(log.len() as u64)
    }

    fn naive(a: &[u64], b: &[u64]) -> Offset {
        let both = a.len().min(b.len());
        Offset((1..=both).rev().find(|n| a[n - 1] == b[n - 1]).unwrap_or(0) as u64)
    }

    #[test]
    fn epoch_at_returns_the_epoch_of_each_entry() {
        let epochs = epochs_of(&[1, 1, 3, 3, 3, 7]);
        let epoch_by_offset: Vec<u64> = (0..=7).map(|n| epochs.epoch_at(Offset(n)).0).collect();
        assert_eq!(epoch_by_offset, [0, 1, 1, 3, 3, 3, 7, 7]);
        assert_eq!(epochs.last(), Some((Epoch(7), Offset(6))));
    }

    #[test]
    fn truncation_removes_later_epochs() {
        let mut epochs = epochs_of(&[1, 1, 3, 3, 7]);
        epochs.truncate(Offset(4));
        assert_eq!(epochs, epochs_of(&[1, 1, 3, 3]));
        epochs.truncate(Offset(2));
        assert_eq!(epochs, epochs_of(&[1, 1]));
        epochs.truncate(Offset(0));
        assert!(epochs.is_empty());
    }

    #[test]
    fn common_point_finds_the_divergence() {
        let leader = epochs_of(&[1, 1, 2, 2, 4]);
        let common = |log: &[u64]| leader.common_point(Offset(5), &epochs_of(log), last(log)).0;
        assert_eq!(common(&[1, 1, 2, 2, 4]), 5, "equal");
        assert_eq!(common(&[1, 1, 2]), 3, "behind");
        assert_eq!(common(&[1, 1, 2, 2, 2, 2]), 4, "entries of epoch 2 that the leader never got");
        assert_eq!(common(&[1, 1, 2, 2, 3, 3]), 4, "entries of an epoch that the leader never saw");
        assert_eq!(common(&[1, 1, 1, 1, 1, 1]), 2, "a tail of epoch 1");
        assert_eq!(common(&[]), 0, "empty");
    }

    /// Ascending epochs, as in a log that follows the rules.
    fn log() -> impl Strategy<Value = Vec<u64>> {
        prop::collection::vec(0_u64..3, 0..12).prop_map(|steps| {
            let mut epoch = 1;
            steps
                .into_iter()
                .map(|step| {
                    epoch += step;
                    epoch
                })
                .collect()
        })
    }

    proptest! {
        #[test]
        fn common_point_is_the_naive_one(a in log(), b in log()) {
            let common_point = epochs_of(&a).common_point(last(&a), &epochs_of(&b), last(&b));
            prop_assert_eq!(common_point, naive(&a, &b));
            prop_assert_eq!(common_point, epochs_of(&b).common_point(last(&b), &epochs_of(&a), last(&a)));
        }

        /// The epochs of a history from another process may not ascend.
        #[test]
        fn common_point_is_total(a in prop::collection::vec(1_u64..4, 0..10), b in prop::collection::vec(1_u64..4, 0..10)) {
            let common_point = epochs_of(&a).common_point(last(&a), &epochs_of(&b), last(&b));
            prop_assert_eq!(common_point, naive(&a, &b));
        }
    }
}
