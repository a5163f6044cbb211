//! A counted B+ tree of row pointers, which starts as a single array. Pointers are sorted by ascending
//! timestamp, and equal timestamps by insertion order.
//!
//! The tree is designed for keys with many rows: an insertion shifts the pointers of at most one leaf. Finding the
//! pointer with a given rank, or counting the pointers up to a timestamp, takes O(log n). The oldest pointers are
//! removed leaf by leaf. Appending to a full leaf starts a new leaf instead of splitting it in half, because new
//! pointers are usually the newest.
//!
//! **Invariants**: Only the root may be empty. A leaf has at most `LEAF_CAPACITY` points, and a node at most
//! `MAX_CHILDREN` children. A child's `min_ts` is not newer than any of its own pointers, and not older than any
//! pointer of the previous child. Leaves may be at different depths after a removal.
//!
//! This is an order-statistic tree (Cormen et al., *Introduction to Algorithms*, ch. 14) built on a B+ tree.

use std::ops::Range;
use std::sync::Arc;

use super::list::RowPointer;

/// The maximum number of pointers in a leaf.
pub(crate) const LEAF_CAPACITY: usize = 512;
/// The maximum number of children of a node.
const MAX_CHILDREN: usize = 64;

/// A tree of pointers. A clone copies at most one leaf, and shares the nodes until either tree changes them.
#[derive(Clone, Debug)]
pub(crate) enum Tree {
    /// All pointers in one array.
    Leaf(Vec<RowPointer>),
    /// Pointers in several subtrees.
    Node(Arc<Node>),
}

/// An internal node of the tree.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    len: usize,
    heap_bytes: usize,
    children: Vec<Child>,
}

#[derive(Clone, Debug)]
struct Child {
    /// A lower bound of the timestamps in the subtree.
    min_ts: u64,
    tree: Tree,
}

impl Default for Tree {
    fn default() -> Self {
        Self::Leaf(Vec::new())
    }
}

/// Reserves space for one more pointer. A full leaf array grows by a quarter.
fn grow(pointers: &mut Vec<RowPointer>) {
    if pointers.len() == pointers.capacity() {
        pointers.reserve_exact((pointers.len() / 4).max(2).min(LEAF_CAPACITY - pointers.len()));
    }
}

/// Returns the index at which to insert a pointer with timestamp `ts`, which is after all pointers that are not newer.
fn insertion_index(pointers: &[RowPointer], ts: u64) -> usize {
    // New pointers are usually the newest.
    match pointers.last() {
        Some(last) if last.ts > ts => pointers.partition_point(|pointer| pointer.ts <= ts),
        _ => pointers.len(),
    }
}

impl Tree {
    /// Builds a tree from sorted pointers, without spare capacity.
    #[must_use]
    pub(crate) fn new(mut pointers: Vec<RowPointer>) -> Self {
        if pointers.len() <= LEAF_CAPACITY {
            pointers.shrink_to_fit();
            return Self::Leaf(pointers);
        }

        // Each level groups the trees of the one below, until only the root remains.
        let mut level: Vec<Self> =
            pointers.chunks(LEAF_CAPACITY).map(|chunk| Self::Leaf(chunk.to_vec())).collect();
        while level.len() > 1 {
            let mut rest = level.into_iter();
            level = std::iter::from_fn(|| {
                let children: Vec<Self> = rest.by_ref().take(MAX_CHILDREN).collect();
                (!children.is_empty()).then(|| Self::from_children(children))
            })
            .collect();
        }
        level.pop().unwrap_or_default()
    }

    fn from_children(trees: Vec<Self>) -> Self {
        debug_assert!(trees.len() <= MAX_CHILDREN, "the children must fit into one node");

        let children =
            trees.into_iter().map(|tree| Child { min_ts: tree.min_ts(), tree }).collect();
        let mut node = Node { len: 0, heap_bytes: 0, children };
        node.recompute_sizes();
        Self::Node(Arc::new(node))
    }

    fn min_ts(&self) -> u64 {
        match self {
            Self::Leaf(pointers) => pointers.first().map_or(0, |pointer| pointer.ts),
            Self::Node(node) => node.children.first().map_or(0, |child| child.min_ts),
        }
    }

    /// Returns the number of pointers.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Leaf(pointers) => pointers.len(),
            Self::Node(node) => node.len,
        }
    }

    /// Returns whether the tree has no pointers.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the heap memory that the tree uses, in bytes.
    #[must_use]
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Leaf(pointers) => pointers.capacity() * size_of::<RowPointer>(),
            Self::Node(node) => node.heap_bytes,
        }
    }

    /// Inserts a pointer after all pointers that are not newer.
    pub(crate) fn insert(&mut self, pointer: RowPointer) {
        if let Some(right) = self.insert_or_split(pointer) {
            let left = std::mem::take(self);
            *self = Self::from_children(vec![left, right]);
        }
    }

    /// Adds a pointer that is at least as new as all others. A small tree is not read, which saves a cache miss.
    pub(crate) fn push(&mut self, pointer: RowPointer) {
        match self {
            Self::Leaf(pointers) if pointers.len() < LEAF_CAPACITY => {
                grow(pointers);
                pointers.push(pointer);
            }
            _ => self.insert(pointer),
        }
    }

    /// Inserts a pointer. If the leaf or node overflows, splits it and returns the new right sibling.
    fn insert_or_split(&mut self, pointer: RowPointer) -> Option<Self> {
        let pointers = match self {
            Self::Leaf(pointers) => pointers,
            Self::Node(node) => return Arc::make_mut(node).insert_or_split(pointer),
        };

        let index = insertion_index(pointers, pointer.ts);
        if pointers.len() < LEAF_CAPACITY {
            grow(pointers);
            pointers.insert(index, pointer);
            return None;
        }

        // Appending to a full leaf starts a new one, so that rows in time order fill every leaf.
        if index == LEAF_CAPACITY {
            return Some(Self::Leaf(vec![pointer]));
        }

        assert_eq!(pointers.len(), LEAF_CAPACITY, "only a full leaf is split");
        let mut right = pointers.split_off(LEAF_CAPACITY / 2);
        pointers.shrink_to_fit();
        let (half, index) = if index <= LEAF_CAPACITY / 2 {
            (pointers, index)
        } else {
            (&mut right, index - LEAF_CAPACITY / 2)
        };
        grow(half);
        half.insert(index, pointer);
        Some(Self::Leaf(right))
    }

    /// Returns the number of pointers with a timestamp of at most `ts`.
    #[must_use]
    pub(crate) fn count_up_to(&self, ts: u64) -> usize {
        match self {
            Self::Leaf(pointers) => insertion_index(pointers, ts),
            Self::Node(node) => {
                let index = node.child_index(ts);
                let earlier_rows: usize =
                    node.children[..index].iter().map(|child| child.tree.len()).sum();
                earlier_rows
                    + node.children.get(index).map_or(0, |child| child.tree.count_up_to(ts))
            }
        }
    }

    /// Returns the leaf that contains the pointer with this rank (0 is the oldest), and the pointer's index in that
    /// leaf.
    fn find_leaf(&self, mut rank: usize) -> (&[RowPointer], usize) {
        match self {
            Self::Leaf(pointers) => (pointers, rank),
            Self::Node(node) => {
                for child in &node.children {
                    let len = child.tree.len();
                    if rank < len {
                        return child.tree.find_leaf(rank);
                    }
                    rank -= len;
                }
                (&[], 0)
            }
        }
    }

    /// Iterates over the `count` oldest pointers, newest first.
    #[must_use]
    pub(crate) fn descend(&self, count: usize) -> DescendingIter<'_> {
        DescendingIter { tree: self, leaf: [].iter(), remaining: count.min(self.len()) }
    }

    /// Appends the pointers with these ranks to `out`, newest first and a leaf at a time.
    pub(crate) fn copy_to(&self, mut ranks: Range<usize>, out: &mut Vec<RowPointer>) {
        while !ranks.is_empty() {
            let (leaf, last) = self.find_leaf(ranks.end - 1);
            let count = ranks.len().min(last + 1);
            out.extend(leaf[last + 1 - count..=last].iter().rev());
            ranks.end -= count;
        }
    }

    /// Removes the newest pointer.
    pub(crate) fn pop(&mut self) -> Option<RowPointer> {
        let last = self.descend(self.len()).next();
        let len = self.len();
        self.remove(len.saturating_sub(1)..len);
        last
    }

    /// Removes the pointers with these ranks, and frees their memory.
    pub(crate) fn remove(&mut self, ranks: Range<usize>) {
        if ranks.is_empty() {
            return;
        }

        match self {
            Self::Leaf(pointers) if ranks.start == 0 => {
                *pointers = pointers.split_off(ranks.end.min(pointers.len()));
            }
            Self::Leaf(pointers) => {
                drop(pointers.drain(ranks.start..ranks.end.min(pointers.len())));
                pointers.shrink_to_fit();
            }
            Self::Node(node) => {
                let node = Arc::make_mut(node);
                node.remove(ranks);
                if node.children.len() <= 1 {
                    *self = node.children.pop().map(|child| child.tree).unwrap_or_default();
                }
            }
        }
    }
}

impl Node {
    fn recompute_sizes(&mut self) {
        self.len = self.children.iter().map(|child| child.tree.len()).sum();
        let children_bytes: usize = self.children.iter().map(|child| child.tree.heap_bytes()).sum();
        self.heap_bytes =
            children_bytes + self.children.capacity() * size_of::<Child>() + size_of::<Self>();
    }

    /// Returns the index of the child for a pointer with timestamp `ts`, which is the last child whose lower bound is
    /// not newer.
    fn child_index(&self, ts: u64) -> usize {
        self.children.partition_point(|child| child.min_ts <= ts).saturating_sub(1)
    }

    /// Removes the pointers with these ranks, and the children that become empty.
    fn remove(&mut self, ranks: Range<usize>) {
        let mut first_rank = 0;
        for child in &mut self.children {
            let len = child.tree.len();
            let from = ranks.start.saturating_sub(first_rank).min(len);
            let to = ranks.end.saturating_sub(first_rank).min(len);
            if to - from == len {
                child.tree = Tree::default();
            } else {
                child.tree.remove(from..to);
            }
            first_rank += len;
        }

        self.children.retain(|child| !child.tree.is_empty());
        self.children.shrink_to_fit();
        self.recompute_sizes();
    }

    /// Inserts a pointer. If the node overflows, splits it and returns the new right sibling.
    fn insert_or_split(&mut self, pointer: RowPointer) -> Option<Tree> {
        let index = self.child_index(pointer.ts);
        let child = self.children.get_mut(index)?;
        let heap_before = child.tree.heap_bytes();
        let right = child.tree.insert_or_split(pointer);
        child.min_ts = child.min_ts.min(pointer.ts);
        self.len += 1;
        self.heap_bytes = self.heap_bytes + child.tree.heap_bytes() - heap_before;

        // If the child has split, this node gains a child and may have to split too.
        let tree = right?;
        self.children.insert(index + 1, Child { min_ts: tree.min_ts(), tree });
        let mut sibling = None;
        if self.children.len() > MAX_CHILDREN {
            // New pointers are usually the newest, so a split at the end leaves the left node full.
            let split_at =
                if index + 2 == self.children.len() { MAX_CHILDREN } else { MAX_CHILDREN / 2 };
            let mut right_node =
                Self { len: 0, heap_bytes: 0, children: self.children.split_off(split_at) };
            right_node.recompute_sizes();
            self.children.shrink_to_fit();
            sibling = Some(Tree::Node(Arc::new(right_node)));
        }

        self.recompute_sizes();
        sibling
    }
}

/// An iterator over the pointers below a rank, newest first.
pub(crate) struct DescendingIter<'a> {
    tree: &'a Tree,
    leaf: std::slice::Iter<'a, RowPointer>,
    /// The number of pointers before those in `leaf`.
    remaining: usize,
}

impl Iterator for DescendingIter<'_> {
    type Item = RowPointer;

    #[inline]
    fn next(&mut self) -> Option<RowPointer> {
        loop {
            if let Some(pointer) = self.leaf.next_back() {
                return Some(*pointer);
            }

            let (pointers, index) = self.tree.find_leaf(self.remaining.checked_sub(1)?);
            let pointers = pointers.get(..=index)?;
            self.remaining -= pointers.len();
            self.leaf = pointers.iter();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pointers(tree: &Tree) -> Vec<RowPointer> {
        let mut pointers: Vec<RowPointer> = tree.descend(usize::MAX).collect();
        pointers.reverse();
        pointers
    }

    /// Checks every bound, count and size, and returns the depth.
    fn check(tree: &Tree, root: bool) -> usize {
        match tree {
            Tree::Leaf(pointers) => {
                assert!(pointers.len() <= LEAF_CAPACITY && pointers.capacity() <= LEAF_CAPACITY);
                assert!(root || !pointers.is_empty());
                1
            }
            Tree::Node(node) => {
                assert!(node.children.len() <= MAX_CHILDREN && node.children.len() > 1);
                for pair in node.children.windows(2) {
                    let last = pair[0].tree.descend(usize::MAX).next().unwrap();
                    assert!(last.ts <= pair[1].min_ts);
                }
                for child in &node.children {
                    assert!(pointers(&child.tree).iter().all(|pointer| pointer.ts >= child.min_ts));
                }

                // The sizes that the node caches must match its children.
                let len = node.len;
                let heap = node.heap_bytes;
                let mut again = Node { len: 0, heap_bytes: 0, children: Vec::new() };
                again.recompute_sizes();
                let children_bytes: usize = node.children.iter().map(|c| c.tree.heap_bytes()).sum();
                let own = node.children.capacity() * size_of::<Child>() + size_of::<Node>();
                assert_eq!(heap, children_bytes + own);
                assert_eq!(len, node.children.iter().map(|c| c.tree.len()).sum::<usize>());

                1 + node.children.iter().map(|c| check(&c.tree, false)).max().unwrap_or(0)
            }
        }
    }

    #[test]
    fn a_hundred_thousand_points_in_any_order_stay_in_a_shallow_tree() {
        let count = 100_000u64;
        for times in [
            (0..count).collect::<Vec<_>>(),
            (0..count).rev().collect(),
            (0..count).map(|i| i.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 44).collect(),
            (0..count).map(|i| i % 7).collect(),
        ] {
            let mut tree = Tree::default();
            let mut naive = Vec::new();
            for (position, ts) in (0u64..).zip(&times) {
                tree.insert(RowPointer { ts: *ts, position });
                naive.push(RowPointer { ts: *ts, position });
            }
            naive.sort_by_key(|pointer| pointer.ts);

            assert!(pointers(&tree) == naive);
            assert!(check(&tree, true) <= 4);
            assert!(pointers(&Tree::new(naive.clone())) == naive);
            for ts in [0, 3, 99, count / 2, count, u64::MAX] {
                assert_eq!(tree.count_up_to(ts), naive.partition_point(|pointer| pointer.ts <= ts));
            }

            for (from, to) in [(0, 1000), (500, 70_000), (3, 4), (0, 25_000), (0, 100_000)] {
                let to = to.min(naive.len());
                let from = from.min(to);
                tree.remove(from..to);
                naive.drain(from..to);
                assert!(pointers(&tree) == naive);
                check(&tree, true);
                if let Some(pointer) = naive.pop() {
                    assert_eq!(tree.pop(), Some(pointer));
                    tree.insert(pointer);
                    naive.push(pointer);
                }
            }
            assert_eq!((tree.len(), tree.heap_bytes(), tree.pop()), (0, 0, None));
        }
    }
}
