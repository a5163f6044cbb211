//! Resolves local times that occur twice when clocks go back. The order of a key's rows determines which instant is
//! meant.

use std::cell::RefCell;
use std::collections::HashMap;

/// The limit on the number of tracked times, and on the number of tracked keys.
const MAX_TRACKED: usize = 1 << 20;

/// The sort direction of one key's rows.
#[derive(Clone, Copy, Debug)]
struct KeyOrder {
    last: i64,
    /// The number of rows that are later than their predecessor, minus the number that are earlier.
    ascents: i64,
}

/// The rows of a file with a repeated local time, counted by key hash and time.
#[derive(Clone, Debug, Default)]
pub(super) struct RepeatedTimes {
    rows: HashMap<(u64, i64), u32>,
    /// How many of these rows have been resolved so far.
    resolved: RefCell<HashMap<(u64, i64), u32>>,
    orders: HashMap<u64, KeyOrder>,
}

impl RepeatedTimes {
    /// Records a row with an unambiguous time.
    pub(super) fn observe(&mut self, key: u64, ms: i64) {
        if let Some(order) = self.orders.get_mut(&key) {
            order.ascents += (ms - order.last).signum();
            order.last = ms;
        } else if self.orders.len() < MAX_TRACKED {
            self.orders.insert(key, KeyOrder { last: ms, ascents: 0 });
        }
    }

    /// Records a row with a repeated local time.
    pub(super) fn observe_repeated(&mut self, key: u64, ms: i64) {
        self.observe(key, ms);
        if self.rows.len() < MAX_TRACKED {
            *self.rows.entry((key, ms)).or_default() += 1;
        }
    }

    /// Chooses which of the two instants the next such row has. Returns `None` unless the key has exactly two rows with
    /// this local time.
    pub(super) fn choose(&self, key: u64, (first, second): (i64, i64)) -> Option<i64> {
        if self.rows.get(&(key, first)) != Some(&2) {
            return None;
        }

        let mut resolved_counts = self.resolved.borrow_mut();
        let count = resolved_counts.entry((key, first)).or_default();
        *count += 1;

        // The first of the two rows has the earlier instant, unless the key's rows are sorted newest first.
        let descends = self.orders.get(&key).is_some_and(|order| order.ascents < 0);
        Some(if (*count == 1) == descends { first.max(second) } else { first.min(second) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_each_key_decides() {
        let mut twice = RepeatedTimes::default();
        // The keys follow each other, each with its newest row first.
        for key in [7, 8] {
            twice.observe(key, 100);
            [50, 50].into_iter().for_each(|wall| twice.observe_repeated(key, wall));
            twice.observe(key, 0);
        }
        twice.observe(9, 0);
        [50, 50, 51].into_iter().for_each(|wall| twice.observe_repeated(9, wall));
        twice.observe(9, 100);
        // The file starts within the repeated hour.
        [51, 50, 51, 50].into_iter().for_each(|wall| twice.observe_repeated(6, wall));
        twice.observe(6, 0);
        for (key, want) in [(6, [60, 50]), (7, [60, 50]), (8, [60, 50]), (9, [50, 60])] {
            assert_eq!([(); 2].map(|()| twice.choose(key, (50, 60)).unwrap()), want);
        }
        assert_eq!(twice.choose(9, (51, 61)), None, "it is there only once");
    }
}
