//! The segments in use, by number.
//!
//! Every read looks up a segment and holds it briefly. To avoid contention between CPU cores on the lock and the
//! reference counts, there are several copies of the list, each with its own counts. A thread always uses the same
//! copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use super::segment::Segment;

const LIST_COPIES: usize = 16;

/// A reference that keeps a segment mapped. The outer count belongs to one copy of the list.
pub(super) type SegmentHandle = Arc<Arc<Segment>>;

/// One copy of the list, aligned to avoid false sharing.
#[derive(Default)]
#[repr(align(128))]
struct List(RwLock<BTreeMap<u64, SegmentHandle>>);

/// The segments in use.
pub(super) struct Segments([List; LIST_COPIES]);

static THREAD_COUNT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The copy that this thread uses.
    static LIST_INDEX: usize = THREAD_COUNT.fetch_add(1, Ordering::Relaxed) % LIST_COPIES;
}

impl Segments {
    pub(super) fn new(segments: BTreeMap<u64, Arc<Segment>>) -> Self {
        let lists = Self(Default::default());
        for segment in segments.into_values() {
            lists.insert(segment);
        }
        lists
    }

    #[inline]
    fn local_list(&self) -> &RwLock<BTreeMap<u64, SegmentHandle>> {
        &self.0[LIST_INDEX.with(|copy| *copy)].0
    }

    /// Returns the segment with this number.
    #[inline]
    pub(super) fn get(&self, number: u64) -> Option<SegmentHandle> {
        self.local_list().read().get(&number).cloned()
    }

    /// Returns the first segment whose number is at least `number`.
    pub(super) fn first_from(&self, number: u64) -> Option<SegmentHandle> {
        self.local_list().read().range(number..).next().map(|(_, segment)| segment.clone())
    }

    /// Returns the number of the oldest segment.
    pub(super) fn first(&self) -> Option<u64> {
        self.local_list().read().first_key_value().map(|(number, _)| *number)
    }

    pub(super) fn len(&self) -> usize {
        self.local_list().read().len()
    }

    pub(super) fn insert(&self, segment: Arc<Segment>) {
        for List(list) in &self.0 {
            list.write().insert(segment.number, Arc::new(segment.clone()));
        }
    }

    /// Removes a segment, so that it gains no new readers. The reference count of the result shows whether any remain.
    pub(super) fn remove(&self, number: u64) -> Option<Arc<Segment>> {
        let mut removed = None;
        for List(list) in &self.0 {
            removed = list.write().remove(&number).map(|segment| Arc::clone(&*segment));
        }
        removed
    }
}
