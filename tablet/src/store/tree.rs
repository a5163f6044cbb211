//! A counted B+ tree of row pointers (points), which starts as a single array. Points are sorted by ascending
//! timestamp, and equal timestamps by insertion order.
//!
//! The tree is designed for keys with many rows: an insertion shifts the points of at most one leaf. Finding the point
//! with a given rank, or counting the points up to a timestamp, takes O(log n). The oldest points are removed leaf by
//! leaf. Appending to a full leaf starts a new leaf instead of splitting it in half, because new points are usually the
//! newest.
//!
//! **Invariants**: Only the root may be empty. A leaf has at most `LEAF_CAPACITY` points, and a node at most
//! `MAX_CHILDREN` children. A child's `min_ts` is not newer than any of its own points, and not older than any point of
//! the previous child. Leaves may be at different depths after a removal.
//!
//! This is an order-statistic tree (Cormen et al., *Introduction to Algorithms*, ch. 14) built on a B+ tree.

use std::ops::Range;

use super::list::Point;

/// The maximum number of points in a leaf.
const LEAF: usize = 512;
/// The maximum number of children of a node.
const FAN: usize = 64;

/// A tree of points.
#[derive(Debug)]
pub enum Tree {
    /// All points in one array.
    Leaf(Vec<Point>),
    /// Points in several subtrees.
    Node(Box<Node>),
}

/// An internal node of the tree.
#[derive(Debug)]
pub struct Node {
    len: usize,
    heap: usize,
    children: Vec<Child>,
}

#[derive(Debug)]
struct Child {
    /// A lower bound of the timestamps in the subtree.
    first: u64,
    tree: Tree,
}

impl Default for Tree {
    fn default() -> Self {
        Self::Leaf(Vec::new())
    }
}

/// Reserves space for one more point. A full leaf array grows by a quarter.
fn grow(points: &mut Vec<Point>) {
    if points.len() == points.capacity() {
        points.reserve_exact((points.len() / 4).max(2).min(LEAF - points.len()));
    }
}

/// Returns the index at which to insert a point with timestamp `ts`, which is after all points that are not newer.
fn slot(points: &[Point], ts: u64) -> usize {
    // New points are usually the newest.
    match points.last() {
        Some(last) if last.ts > ts => points.partition_point(|p| p.ts <= ts),
        _ => points.len(),
    }
}

impl Tree {
    /// Builds a tree from sorted points, without spare capacity.
    #[must_use]
    pub fn new(mut points: Vec<Point>) -> Self {
        if points.len() <= LEAF {
            points.shrink_to_fit();
            return Self::Leaf(points);
        }
        let mut level: Vec<Self> = points.chunks(LEAF).map(|c| Self::Leaf(c.to_vec())).collect();
        while level.len() > 1 {
            let mut rest = level.into_iter();
            level = std::iter::from_fn(|| {
                let children: Vec<Self> = rest.by_ref().take(FAN).collect();
                (!children.is_empty()).then(|| Self::over(children))
            })
            .collect();
        }
        level.pop().unwrap_or_default()
    }

    fn over(trees: Vec<Self>) -> Self {
        let children = trees.into_iter().map(|tree| Child { first: tree.first(), tree }).collect();
        let mut node = Node { len: 0, heap: 0, children };
        node.measure();
        Self::Node(Box::new(node))
    }

    fn first(&self) -> u64 {
        match self {
            Self::Leaf(points) => points.first().map_or(0, |p| p.ts),
            Self::Node(node) => node.children.first().map_or(0, |c| c.first),
        }
    }

    /// Returns the number of points.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::Leaf(points) => points.len(),
            Self::Node(node) => node.len,
        }
    }

    /// Returns whether the tree has no points.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the heap memory that the tree uses, in bytes.
    #[must_use]
    pub fn heap(&self) -> usize {
        match self {
            Self::Leaf(points) => points.capacity() * size_of::<Point>(),
            Self::Node(node) => node.heap,
        }
    }

    /// Inserts a point after all points that are not newer.
    pub fn insert(&mut self, point: Point) {
        if let Some(right) = self.put(point) {
            let left = std::mem::take(self);
            *self = Self::over(vec![left, right]);
        }
    }

    /// Inserts a point. If the leaf or node overflows, splits it and returns the new right sibling.
    fn put(&mut self, point: Point) -> Option<Self> {
        let points = match self {
            Self::Leaf(points) => points,
            Self::Node(node) => return node.put(point),
        };
        let at = slot(points, point.ts);
        if points.len() < LEAF {
            grow(points);
            points.insert(at, point);
            return None;
        }
        if at == LEAF {
            return Some(Self::Leaf(vec![point]));
        }
        let mut right = points.split_off(LEAF / 2);
        points.shrink_to_fit();
        let (half, at) = if at <= LEAF / 2 { (points, at) } else { (&mut right, at - LEAF / 2) };
        grow(half);
        half.insert(at, point);
        Some(Self::Leaf(right))
    }

    /// Returns the number of points with a timestamp of at most `ts`.
    #[must_use]
    pub fn not_newer(&self, ts: u64) -> usize {
        match self {
            Self::Leaf(points) => slot(points, ts),
            Self::Node(node) => {
                let at = node.child(ts);
                let before: usize = node.children[..at].iter().map(|c| c.tree.len()).sum();
                before + node.children.get(at).map_or(0, |c| c.tree.not_newer(ts))
            }
        }
    }

    /// Returns the leaf that contains the point with this rank (0 is the oldest), and the point's index in that leaf.
    fn leaf(&self, mut rank: usize) -> (&[Point], usize) {
        match self {
            Self::Leaf(points) => (points, rank),
            Self::Node(node) => {
                for child in &node.children {
                    let len = child.tree.len();
                    if rank < len {
                        return child.tree.leaf(rank);
                    }
                    rank -= len;
                }
                (&[], 0)
            }
        }
    }

    /// Iterates over the `count` oldest points, newest first.
    #[must_use]
    pub fn descend(&self, count: usize) -> Descend<'_> {
        Descend { tree: self, leaf: [].iter(), left: count.min(self.len()) }
    }

    /// Removes the newest point.
    pub fn pop(&mut self) -> Option<Point> {
        let last = self.descend(self.len()).next();
        let len = self.len();
        self.remove(len.saturating_sub(1)..len);
        last
    }

    /// Removes the points with these ranks, and frees their memory.
    pub fn remove(&mut self, ranks: Range<usize>) {
        if ranks.is_empty() {
            return;
        }
        match self {
            Self::Leaf(points) if ranks.start == 0 => {
                *points = points.split_off(ranks.end.min(points.len()));
            }
            Self::Leaf(points) => {
                drop(points.drain(ranks.start..ranks.end.min(points.len())));
                points.shrink_to_fit();
            }
            Self::Node(node) => {
                let mut before = 0;
                for child in &mut node.children {
                    let len = child.tree.len();
                    let from = ranks.start.saturating_sub(before).min(len);
                    let to = ranks.end.saturating_sub(before).min(len);
                    if to - from == len {
                        child.tree = Self::default();
                    } else {
                        child.tree.remove(from..to);
                    }
                    before += len;
                }
                node.children.retain(|c| !c.tree.is_empty());
                node.children.shrink_to_fit();
                node.measure();
                if node.children.len() <= 1 {
                    *self = node.children.pop().map(|c| c.tree).unwrap_or_default();
                }
            }
        }
    }
}

impl Node {
    fn measure(&mut self) {
        self.len = self.children.iter().map(|c| c.tree.len()).sum();
        let children_bytes: usize = self.children.iter().map(|c| c.tree.heap()).sum();
        self.heap =
            children_bytes + self.children.capacity() * size_of::<Child>() + size_of::<Self>();
    }

    /// Returns the index of the child for a point with timestamp `ts`, which is the last child whose lower bound is not
    /// newer.
    fn child(&self, ts: u64) -> usize {
        self.children.partition_point(|c| c.first <= ts).saturating_sub(1)
    }

    fn put(&mut self, point: Point) -> Option<Tree> {
        let at = self.child(point.ts);
        let child = self.children.get_mut(at)?;
        let before = child.tree.heap();
        let right = child.tree.put(point);
        child.first = child.first.min(point.ts);
        self.len += 1;
        self.heap = self.heap + child.tree.heap() - before;
        let tree = right?;
        self.children.insert(at + 1, Child { first: tree.first(), tree });
        let mut sibling = None;
        if self.children.len() > FAN {
            // New points are usually the newest, so a split at the end leaves the left node full.
            let split_at = if at + 2 == self.children.len() { FAN } else { FAN / 2 };
            let mut back = Self { len: 0, heap: 0, children: self.children.split_off(split_at) };
            back.measure();
            self.children.shrink_to_fit();
            sibling = Some(Tree::Node(Box::new(back)));
        }
        self.measure();
        sibling
    }
}

/// An iterator over the points below a rank, newest first.
pub struct Descend<'a> {
    tree: &'a Tree,
    leaf: std::slice::Iter<'a, Point>,
    /// The number of points before those in `leaf`.
    left: usize,
}

impl Iterator for Descend<'_> {
    type Item = Point;

    #[inline]
    fn next(&mut self) -> Option<Point> {
        loop {
            if let Some(point) = self.leaf.next_back() {
                return Some(*point);
            }
            let (points, at) = self.tree.leaf(self.left.checked_sub(1)?);
            let points = points.get(..=at)?;
            self.left -= points.len();
            self.leaf = points.iter();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(tree: &Tree) -> Vec<Point> {
        let mut points: Vec<Point> = tree.descend(usize::MAX).collect();
        points.reverse();
        points
    }

    /// Checks every bound, count and size, and returns the depth.
    fn check(tree: &Tree, root: bool) -> usize {
        match tree {
            Tree::Leaf(points) => {
                assert!(points.len() <= LEAF && points.capacity() <= LEAF);
                assert!(root || !points.is_empty());
                1
            }
            Tree::Node(node) => {
                assert!(node.children.len() <= FAN && node.children.len() > 1);
                for pair in node.children.windows(2) {
                    let last = pair[0].tree.descend(usize::MAX).next().unwrap();
                    assert!(last.ts <= pair[1].first);
                }
                for child in &node.children {
                    assert!(points(&child.tree).iter().all(|p| p.ts >= child.first));
                }
                let (len, heap) = (node.len, node.heap);
                let mut again = Node { len: 0, heap: 0, children: Vec::new() };
                again.measure();
                let children_bytes: usize = node.children.iter().map(|c| c.tree.heap()).sum();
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
            for (place, ts) in (0u64..).zip(&times) {
                tree.insert(Point { ts: *ts, place });
                naive.push(Point { ts: *ts, place });
            }
            naive.sort_by_key(|p| p.ts);
            assert!(points(&tree) == naive);
            assert!(check(&tree, true) <= 4);
            assert!(points(&Tree::new(naive.clone())) == naive);
            for ts in [0, 3, 99, count / 2, count, u64::MAX] {
                assert_eq!(tree.not_newer(ts), naive.partition_point(|p| p.ts <= ts));
            }
            for (from, to) in [(0, 1000), (500, 70_000), (3, 4), (0, 25_000), (0, 100_000)] {
                let to = to.min(naive.len());
                let from = from.min(to);
                tree.remove(from..to);
                naive.drain(from..to);
                assert!(points(&tree) == naive);
                check(&tree, true);
                if let Some(point) = naive.pop() {
                    assert_eq!(tree.pop(), Some(point));
                    tree.insert(point);
                    naive.push(point);
                }
            }
            assert_eq!((tree.len(), tree.heap(), tree.pop()), (0, 0, None));
        }
    }
}
