//! The history of a catalog (X16). It tells a table that a user has dropped from one that the primary has lost.

use serde::{Deserialize, Serialize};

/// The number of revisions that a catalog lists. A standby that has missed more treats the catalog as another history.
const MAX_REVISIONS: usize = 1024;

/// The IDs of the latest changes to the replicated tables, oldest first. No ID occurs in two histories.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Revisions(Vec<u64>);

impl Revisions {
    /// Creates the history with these IDs, of which it keeps the latest.
    #[must_use]
    pub fn new(ids: &[u64]) -> Self {
        Self(ids[ids.len().saturating_sub(MAX_REVISIONS)..].to_vec())
    }

    /// Returns the IDs, oldest first.
    #[must_use]
    pub fn ids(&self) -> &[u64] {
        &self.0
    }

    /// Records a change.
    pub fn push(&mut self, id: u64) {
        if self.0.len() >= MAX_REVISIONS {
            self.0.remove(0);
        }
        self.0.push(id);
    }

    /// Returns whether this history has every change of `earlier`.
    #[must_use]
    pub fn continues(&self, earlier: &Self) -> bool {
        earlier.0.last().is_none_or(|last| self.0.contains(last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_continues_another_while_it_lists_its_last_revision() {
        let earlier = Revisions::new(&[1, 2]);
        let candidates: [&[u64]; 4] = [&[1, 2, 3], &[1, 4, 5], &[1], &[]];
        assert_eq!(
            candidates.map(|ids| Revisions::new(ids).continues(&earlier)),
            [true, false, false, false]
        );

        let mut later = earlier.clone();
        (3..).take(MAX_REVISIONS - 1).for_each(|id| later.push(id));
        assert!(later.continues(&earlier));
        later.push(0);
        assert!(!later.continues(&earlier));
    }
}
