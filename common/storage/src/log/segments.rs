//! The segments in use, by number.
//!
//! Every read looks up a segment and holds it for a moment. Processors would wait for each other if all of them changed
//! the same counters, so there are several copies of the list, each with reference counts of its own. A thread always
//! uses the same copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use super::segment::Segment;

/// The number of copies.
const COPIES: usize = 16;

/// A segment that stays in memory as long as this exists. The outer count belongs to one copy of the list.
pub(super) type Held = Arc<Arc<Segment>>;

/// One copy, alone in its cache lines.
#[derive(Default)]
#[repr(align(128))]
struct List(RwLock<BTreeMap<u64, Held>>);

/// The segments in use.
pub(super) struct Segments([List; COPIES]);

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The copy that this thread uses.
    static COPY: usize = THREADS.fetch_add(1, Ordering::Relaxed) % COPIES;
}

impl Segments {
    pub(super) fn new(segments: BTreeMap<u64, Arc<Segment>>) -> Self {
        let all = Self(Default::default());
        segments.into_values().for_each(|segment| all.insert(segment));
        all
    }

    #[inline]
    fn mine(&self) -> &RwLock<BTreeMap<u64, Held>> {
        &self.0[COPY.with(|copy| *copy)].0
    }

    /// The segment with this number.
    #[inline]
    pub(super) fn get(&self, number: u64) -> Option<Held> {
        self.mine().read().get(&number).cloned()
    }

    /// The first segment with this number or a higher one.
    pub(super) fn from(&self, number: u64) -> Option<Held> {
        self.mine().read().range(number..).next().map(|(_, segment)| segment.clone())
    }

    /// The number of the oldest one.
    pub(super) fn first(&self) -> Option<u64> {
        self.mine().read().first_key_value().map(|(number, _)| *number)
    }

    pub(super) fn len(&self) -> usize {
        self.mine().read().len()
    }

    pub(super) fn insert(&self, segment: Arc<Segment>) {
        for List(list) in &self.0 {
            list.write().insert(segment.number, Arc::new(segment.clone()));
        }
    }

    /// Takes out a segment. Its count tells whether it still has readers; no new ones can appear.
    pub(super) fn remove(&self, number: u64) -> Option<Arc<Segment>> {
        let mut removed = None;
        for List(list) in &self.0 {
            removed = list.write().remove(&number).map(|segment| Arc::clone(&*segment));
        }
        removed
    }
}
