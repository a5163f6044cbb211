//! Times that clocks show twice, when they go back: the order of a key's rows says which one is meant.

use std::cell::RefCell;
use std::collections::HashMap;

/// The most times, and the most keys, that are remembered.
const MOST: usize = 1 << 20;

/// The order of the rows of one key.
#[derive(Clone, Copy, Debug)]
struct Run {
    last: i64,
    /// How many rows are later than the one before, without those that are earlier.
    ascents: i64,
}

/// The rows of a file whose clock showed their time twice. Each is known by a hash of its key, and by its time.
#[derive(Clone, Debug, Default)]
pub(super) struct Twice {
    rows: HashMap<(u64, i64), u32>,
    /// How many of them have been read.
    read: RefCell<HashMap<(u64, i64), u32>>,
    runs: HashMap<u64, Run>,
}

impl Twice {
    /// Takes a row into account whose time is known.
    pub(super) fn pass(&mut self, key: u64, ms: i64) {
        if let Some(run) = self.runs.get_mut(&key) {
            run.ascents += (ms - run.last).signum();
            run.last = ms;
        } else if self.runs.len() < MOST {
            self.runs.insert(key, Run { last: ms, ascents: 0 });
        }
    }

    /// Takes a row into account whose time the clock showed twice.
    pub(super) fn add(&mut self, key: u64, wall: i64) {
        self.pass(key, wall);
        if self.rows.len() < MOST {
            *self.rows.entry((key, wall)).or_default() += 1;
        }
    }

    /// Which of the two times the next such row has. `None`: the key does not have both of them.
    pub(super) fn choose(&self, key: u64, (one, other): (i64, i64)) -> Option<i64> {
        if self.rows.get(&(key, one)) != Some(&2) {
            return None;
        }
        let mut read = self.read.borrow_mut();
        let count = read.entry((key, one)).or_default();
        *count += 1;
        let descends = self.runs.get(&key).is_some_and(|run| run.ascents < 0);
        Some(if (*count == 1) == descends { one.max(other) } else { one.min(other) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_each_key_decides() {
        let mut twice = Twice::default();
        // One key after the other, and each with its newest row first.
        for key in [7, 8] {
            twice.pass(key, 100);
            [50, 50].into_iter().for_each(|wall| twice.add(key, wall));
            twice.pass(key, 0);
        }
        twice.pass(9, 0);
        [50, 50, 51].into_iter().for_each(|wall| twice.add(9, wall));
        twice.pass(9, 100);
        // The file begins in that hour.
        [51, 50, 51, 50].into_iter().for_each(|wall| twice.add(6, wall));
        twice.pass(6, 0);
        for (key, want) in [(6, [60, 50]), (7, [60, 50]), (8, [60, 50]), (9, [50, 60])] {
            assert_eq!([(); 2].map(|()| twice.choose(key, (50, 60)).unwrap()), want);
        }
        assert_eq!(twice.choose(9, (51, 61)), None, "it is there only once");
    }
}
