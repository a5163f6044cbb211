//! Tracks conditional puts whose condition was not met, because a watch must not report their rows.
//!
//! **Invariant**: every applied entry after `since` that stored nothing is listed. Nothing is known about earlier
//! entries, which were loaded from a snapshot or the log, or were evicted.

use std::collections::VecDeque;

use stela_types::ids::Offset;

const MAX_TRACKED_ENTRIES: usize = 1 << 16;

/// The entries of one replica that stored nothing.
#[derive(Debug, Default)]
pub struct SkippedPuts {
    since: Offset,
    entries: VecDeque<Offset>,
}

impl SkippedPuts {
    /// Restarts tracking after `since`, because the outcomes of earlier entries are unknown.
    pub fn reset(&mut self, since: Offset) {
        *self = Self { since, entries: VecDeque::new() };
    }

    /// Records that the entry at offset `at` stored nothing.
    pub fn add(&mut self, at: Offset) {
        if self.entries.len() == MAX_TRACKED_ENTRIES
            && let Some(first) = self.entries.pop_front()
        {
            self.since = first;
        }
        self.entries.push_back(at);
    }

    /// Returns whether an entry stored nothing, or `None` if its outcome is no longer known.
    #[must_use]
    pub fn was_skipped(&self, at: Offset) -> Option<bool> {
        (at > self.since).then(|| self.entries.binary_search(&at).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_entries_are_remembered() {
        let mut refused = SkippedPuts::default();
        refused.reset(Offset(10));
        (11..11 + MAX_TRACKED_ENTRIES as u64 + 5).for_each(|at| refused.add(Offset(2 * at)));
        assert_eq!(refused.was_skipped(Offset(2 * 15)), None);
        assert_eq!(refused.was_skipped(Offset(2 * 16)), Some(true));
        assert_eq!(refused.was_skipped(Offset(2 * 16 + 1)), Some(false));
        refused.reset(Offset(1 << 30));
        assert_eq!((refused.was_skipped(Offset(1 << 30)), refused.entries.len()), (None, 0));
    }
}
