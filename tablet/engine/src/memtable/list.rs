//! The rows of one key, as pointers (timestamp and value position). They are ordered newest first, and for equal
//! timestamps the latest insert comes first.
//!
//! The newest pointer is stored inline, so a key with one row needs no allocation. Older pointers are in a [`Tree`],
//! which is a single array until it grows large. List positions count from the newest row, which has position 0.
//!
//! **Invariant**: no pointer in the tree is newer than `newest`.

use std::convert::Infallible;
use std::ops::Range;

use super::tree::{LEAF_CAPACITY, Tree};
use crate::expiry::ttl::ExpiryRules;

pub use crate::snapshot::keys::RowPointer;

/// The rows of one key. A list is never empty.
#[derive(Clone, Debug)]
pub(crate) struct List {
    newest: RowPointer,
    older: Tree,
}

impl List {
    /// Creates a list with one row.
    #[must_use]
    pub(crate) fn new(pointer: RowPointer) -> Self {
        Self { newest: pointer, older: Tree::default() }
    }

    /// Builds a list, without spare capacity, from rows ordered newest first. Returns `None` if `rows` is empty or out
    /// of order.
    #[must_use]
    pub(crate) fn ordered(
        mut rows: impl DoubleEndedIterator<Item = RowPointer> + ExactSizeIterator,
    ) -> Option<Self> {
        let newest = rows.next()?;
        let mut pointers = Vec::with_capacity(rows.len());
        pointers.extend(rows.rev());

        let second_newest_ts = pointers.last().map_or(0, |pointer: &RowPointer| pointer.ts);
        if second_newest_ts > newest.ts || !pointers.is_sorted_by_key(|pointer| pointer.ts) {
            return None;
        }
        Some(Self { newest, older: Tree::new(pointers) })
    }

    /// Adds a row.
    pub(crate) fn insert(&mut self, pointer: RowPointer) {
        if pointer.ts >= self.newest.ts {
            self.older.push(std::mem::replace(&mut self.newest, pointer));
        } else {
            self.older.insert(pointer);
        }
    }

    /// Returns the number of rows.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        1 + self.older.len()
    }

    /// The newest row.
    #[cfg(test)]
    pub(super) fn newest(&self) -> RowPointer {
        self.newest
    }

    /// Returns the number of rows newer than `ts`, which is also the position of the first other row.
    #[must_use]
    pub(crate) fn newer_than(&self, ts: u64) -> usize {
        if self.newest.ts <= ts {
            return 0;
        }
        1 + self.older.len() - self.older.count_up_to(ts)
    }

    /// Returns the number of rows with a timestamp of at least `ts`.
    #[must_use]
    pub(crate) fn not_older_than(&self, ts: u64) -> usize {
        ts.checked_sub(1).map_or(self.len(), |before| self.newer_than(before))
    }

    /// Returns the number of rows that have not expired. These are the newest ones.
    #[must_use]
    pub(crate) fn count_live(&self, rules: &ExpiryRules) -> usize {
        let Ok(live) = rules.count_live(self.len(), |ts| Ok::<_, Infallible>(self.newer_than(ts)));
        live
    }

    /// Iterates from `position` to the oldest row.
    pub(crate) fn iter_from(&self, position: usize) -> impl Iterator<Item = RowPointer> + '_ {
        let newest = (position == 0).then_some(self.newest);
        let skip = position.saturating_sub(1);
        newest.into_iter().chain(self.older.descend(self.older.len().saturating_sub(skip)))
    }

    /// Appends the rows at these positions, which must exist, to `out`.
    pub(crate) fn copy_to(&self, positions: Range<usize>, out: &mut Vec<RowPointer>) {
        out.reserve(positions.len());
        if positions.contains(&0) {
            out.push(self.newest);
        }
        self.older.copy_to(self.len() - positions.end..self.len() - positions.start.max(1), out);
    }

    /// Returns a list that has at least the `count` newest rows, and the number of pointers that were copied for it.
    #[must_use]
    pub(crate) fn copy_newest(&self, count: usize) -> (Self, usize) {
        // A clone shares the nodes of the tree, so it copies at most one leaf.
        if count > LEAF_CAPACITY {
            return (self.clone(), LEAF_CAPACITY);
        }

        let count = count.clamp(1, self.len());
        let older = match &self.older {
            Tree::Leaf(pointers) => pointers[pointers.len() - (count - 1)..].to_vec(),
            Tree::Node(_) => {
                let mut pointers: Vec<_> = self.iter_from(1).take(count - 1).collect();
                pointers.reverse();
                pointers
            }
        };
        (Self { newest: self.newest, older: Tree::Leaf(older) }, count)
    }

    /// Keeps the `count` newest rows, at least one. Returns how many were removed.
    pub(crate) fn keep(&mut self, count: usize) -> usize {
        let removed_rows = self.len().saturating_sub(count.max(1));
        self.older.remove(0..removed_rows);
        removed_rows
    }

    /// Removes the rows at these positions. If that would empty the list, it removes nothing and returns `false`.
    pub(crate) fn remove(&mut self, positions: Range<usize>) -> bool {
        let positions = positions.start..positions.end.min(self.len());
        if positions.len() == self.len() {
            return false;
        }

        // The tree ranks its rows from the oldest, whereas positions count from the newest.
        let older = self.older.len();
        let rank = |position: usize| older - (position.max(1) - 1).min(older);
        self.older.remove(rank(positions.end)..rank(positions.start));

        // If the inline row is removed too, the newest remaining row takes its place.
        if positions.contains(&0)
            && let Some(next) = self.older.pop()
        {
            self.newest = next;
        }
        true
    }

    /// Returns the heap usage in bytes.
    #[must_use]
    pub(crate) fn heap(&self) -> usize {
        self.older.heap_bytes()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The reference model: a stable sort by descending timestamp, with the latest insert first.
    #[derive(Default)]
    struct Naive(Vec<RowPointer>);

    impl Naive {
        fn insert(&mut self, pointer: RowPointer) {
            let at = self.0.iter().position(|row| row.ts <= pointer.ts).unwrap_or(self.0.len());
            self.0.insert(at, pointer);
        }
    }

    fn check(list: &List, naive: &Naive, at: usize, ts: u64) {
        assert_eq!(list.len(), naive.0.len());
        assert_eq!(list.newest(), naive.0[0]);
        assert_eq!(list.iter_from(0).collect::<Vec<_>>(), naive.0);
        assert_eq!(list.iter_from(at).collect::<Vec<_>>(), naive.0[at.min(naive.0.len())..]);
        assert_eq!(list.newer_than(ts), naive.0.iter().filter(|row| row.ts > ts).count());
    }

    fn inserted(times: impl IntoIterator<Item = u64>) -> (List, Naive) {
        let mut naive = Naive::default();
        let mut list = None;
        for (position, ts) in (0u64..).zip(times) {
            let pointer = RowPointer { ts, position };
            naive.insert(pointer);
            match &mut list {
                None => list = Some(List::new(pointer)),
                Some(list) => list.insert(pointer),
            }
        }
        (list.unwrap(), naive)
    }

    proptest! {
        #[test]
        fn short_lists_agree_with_the_definition(
            times in prop::collection::vec(0u64..20, 1..80), at in 0usize..90, ts in 0u64..22, keep in 0usize..90,
        ) {
            let (mut list, mut naive) = inserted(times);
            check(&list, &naive, at, ts);
            let gone = naive.0.len().saturating_sub(keep.max(1));
            prop_assert_eq!(list.keep(keep), gone);
            naive.0.truncate(keep.max(1));
            check(&list, &naive, at, ts);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn long_lists_agree_with_the_definition(
            times in prop::collection::vec(0u64..500, 1..200), span in 1u64..4000, at in 0usize..4000, keep in 0usize..4000,
        ) {
            // Insert a long ascending sequence, followed by some random timestamps.
            let (mut list, mut naive) = inserted((0..3000).map(|i| i * span / 3000));
            for (position, ts) in (10_000..).zip(times) {
                let pointer = RowPointer { ts: ts * span / 400, position };
                list.insert(pointer);
                naive.insert(pointer);
            }
            check(&list, &naive, at, span / 2);

            list.keep(keep);
            naive.0.truncate(keep.max(1));
            check(&list, &naive, at, span / 2);

            let pointer = RowPointer { ts: span / 3, position: 1 };
            list.insert(pointer);
            naive.insert(pointer);
            check(&list, &naive, 0, span / 3);
        }
    }

    #[test]
    fn list_is_rebuilt_from_ordered_rows() {
        for count in [1, 2, 50, 5000] {
            let (list, mut naive) = inserted((0..count).map(|i| i * 7 % 100));
            let mut rebuilt =
                List::ordered(list.iter_from(0).collect::<Vec<_>>().into_iter()).unwrap();
            check(&rebuilt, &naive, 3, 50);
            assert!(rebuilt.heap() <= list.heap());

            let pointer = RowPointer { ts: 51, position: 1 };
            rebuilt.insert(pointer);
            naive.insert(pointer);
            check(&rebuilt, &naive, 0, 50);
        }

        let pointer = |ts| RowPointer { ts, position: 0 };
        assert!(List::ordered([].into_iter()).is_none());
        assert!(List::ordered([pointer(1), pointer(2)].into_iter()).is_none());
        assert!(List::ordered([pointer(9), pointer(1), pointer(2)].into_iter()).is_none());
    }

    #[test]
    fn rows_are_removed_by_position() {
        for count in [2u64, 5, 40, 2000] {
            for (from, to) in
                [(0, 1), (0, 2), (1, 2), (1, 3), (3, 3), (0, 30), (7, 1990), (0, 4000)]
            {
                let (mut list, mut naive) = inserted((0..count).map(|i| i * 7 % 100));
                let rest = to.min(naive.0.len()) - from.min(naive.0.len());
                let all = rest == naive.0.len();
                assert_eq!(list.remove(from..to), !all, "{from}..{to} of {count}");
                if !all {
                    naive.0.drain(from.min(naive.0.len())..to.min(naive.0.len()));
                }
                check(&list, &naive, 1, 50);
            }
        }
    }
}
