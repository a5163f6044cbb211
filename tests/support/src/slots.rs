//! Limits how many clusters the tests of one binary run concurrently.
//!
//! An unoptimized cluster needs up to half a core. With eight of them on two cores, a message between two servers can
//! take seconds, and servers rightly take each other for failed. Tests that start no cluster are not limited.

use std::cell::RefCell;
use std::thread::available_parallelism;

use parking_lot::{Condvar, Mutex};

const SLOTS_PER_CORE: usize = 2;
/// More slots than this would be limited by the disk instead of the cores.
const MAX_SLOTS: usize = 6;

/// How much of the machine a test needs.
#[derive(Clone, Copy, Debug)]
pub enum Demand {
    /// One cluster with generous timeouts.
    Cluster,
    /// Three such clusters that are busy concurrently.
    ThreeClusters,
    /// A cluster that must meet the product's own timeouts.
    TimedCluster,
}

static USED_SLOTS: Mutex<usize> = Mutex::new(0);
static SLOTS_RELEASED: Condvar = Condvar::new();
/// Held by the test that is next, so that tests with a small demand cannot keep overtaking it.
static NEXT_IN_QUEUE: Mutex<()> = Mutex::new(());

thread_local! {
    static HELD_SLOTS: RefCell<Option<Slots>> = const { RefCell::new(None) };
}

/// Waits until the machine has capacity for the calling test, which keeps that until its thread ends. A repeated call
/// returns immediately, unless its demand is higher.
///
/// Call this only on the test's own thread. Another one could wait forever for the slots that its test holds.
pub fn reserve(demand: Demand) {
    let cores = available_parallelism().map_or(1, usize::from);
    let capacity = (SLOTS_PER_CORE * cores).min(MAX_SLOTS);
    let needed = capacity.min(match demand {
        Demand::Cluster => 1,
        Demand::ThreeClusters | Demand::TimedCluster => 3,
    });

    HELD_SLOTS.with_borrow_mut(|held| {
        if held.as_ref().is_none_or(|slots| slots.0 < needed) {
            // A test that waited while it held slots could deadlock with another.
            *held = None;
            *held = Some(Slots::acquire(needed, capacity));
        }
    });
}

/// A number of slots, which are released on drop.
struct Slots(usize);

impl Slots {
    fn acquire(count: usize, capacity: usize) -> Self {
        let _next = NEXT_IN_QUEUE.lock();
        let mut used = USED_SLOTS.lock();
        SLOTS_RELEASED.wait_while(&mut used, |used| *used + count > capacity);
        *used += count;
        Self(count)
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        *USED_SLOTS.lock() -= self.0;
        SLOTS_RELEASED.notify_all();
    }
}
