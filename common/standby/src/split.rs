//! Decides how far a standby follows a partition whose child it lacks (S13).
//!
//! **Invariant**: a standby receives no split entry before it has the child. The entry removes the child's rows, and
//! the later entries of both partitions may follow equal markers, so that their histories could not be told apart.
//!
//! A standby may split anywhere before that entry. Only at the primary's split point does its child need no snapshot.

use stela_types::ids::{Offset, PartitionId};
use stela_types::split::Partitioning;

/// What the primary's leader knows of one split of its partition. It may learn these facts in any order.
#[derive(Clone, Copy, Debug)]
pub struct SplitFacts {
    /// Whether the table's definition has the child.
    pub is_defined: bool,
    /// The split point. After an unclean election or a repair, it may be beyond the split entry or the end of the log.
    pub point: Option<Offset>,
    /// The offset of the split entry, once that is applied.
    pub entry: Option<Offset>,
}

impl SplitFacts {
    /// Returns the last entry that a standby without the child may receive, or `None` if the partition has not split.
    #[must_use]
    pub fn fetch_limit(self, commit: Offset) -> Option<Offset> {
        let before_entry = self.entry.map(|entry| Offset(entry.0.saturating_sub(1)));
        let limits = [self.is_defined.then_some(commit), self.point, before_entry];
        limits.into_iter().flatten().min().map(|limit| limit.min(commit))
    }
}

/// Returns how many entries a standby has of each of the primary's partitions, given the commit offsets of its own. It
/// has the entries of a missing child as far as it has those of the parent.
#[must_use]
pub fn inherited_commits(primary: Partitioning, commits: &[u64]) -> Vec<u64> {
    let mut inherited = commits.to_vec();
    for child in (0..primary.count()).skip(commits.len()) {
        let parent = primary.parent_of(PartitionId(child));
        let commit = parent.and_then(|parent| inherited.get(parent.0 as usize).copied());
        let Some(commit) = commit else { break };
        inherited.push(commit);
    }
    inherited
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_sign_of_a_split_stops_the_standby_before_the_split_entry() {
        let limit = |is_defined, point: Option<u64>, entry: Option<u64>| {
            let facts =
                SplitFacts { is_defined, point: point.map(Offset), entry: entry.map(Offset) };
            facts.fetch_limit(Offset(9)).map(|limit| limit.0)
        };
        assert_eq!(limit(false, None, None), None);
        assert_eq!(limit(true, None, None), Some(9));
        assert_eq!(limit(false, Some(8), None), Some(8));
        assert_eq!(limit(true, Some(4), Some(7)), Some(4));
        assert_eq!(limit(true, None, Some(7)), Some(6));

        // An unclean election has lost the split point.
        assert_eq!(limit(false, Some(20), None), Some(9));
        assert_eq!(limit(true, Some(20), Some(7)), Some(6));
    }

    #[test]
    fn missing_children_count_with_the_entries_of_their_parents() {
        let primary = Partitioning::new(2, 8);
        assert_eq!(inherited_commits(primary, &[5, 6, 7]), [5, 6, 7, 6, 5, 6, 7, 6]);
        assert!(inherited_commits(primary, &[]).is_empty());
        assert_eq!(inherited_commits(primary.with_count(2), &[5, 6, 7]), [5, 6, 7]);
    }
}
