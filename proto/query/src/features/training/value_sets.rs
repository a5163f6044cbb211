//! Ordered collections of borrowed values, from which a sliding frame can also remove them.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use stela_types::row::{Field, Value};
use stela_types::schema::ColumnType;

use crate::frequencies::Frequencies;
use crate::group::compare_nulls_last;

/// A value with the total order of its column.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ordered<'a>(pub(super) Field<'a>);

impl Ord for Ordered<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        compare_nulls_last(self.0, other.0)
    }
}

impl PartialOrd for Ordered<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Ordered<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Ordered<'_> {}

/// A value and the number of its row, which makes it unique.
pub(super) type Entry<'a> = (Ordered<'a>, usize);

/// A multiset.
#[derive(Default)]
pub(super) struct Counts<T>(BTreeMap<T, u64>);

impl<T: Ord> Counts<T> {
    /// Adds a value, and returns its new count.
    pub(super) fn add(&mut self, value: T) -> u64 {
        *self.0.entry(value).and_modify(|count| *count += 1).or_insert(1)
    }

    /// Removes a value once, and returns its new count.
    pub(super) fn remove(&mut self, value: T) -> u64 {
        if let Some(count) = self.0.get_mut(&value).filter(|count| **count > 1) {
            *count -= 1;
            return *count;
        }
        self.0.remove(&value);
        0
    }

    pub(super) fn get(&self, value: &T) -> u64 {
        self.0.get(value).copied().unwrap_or(0)
    }

    pub(super) fn distinct(&self) -> u64 {
        self.0.len() as u64
    }
}

/// A multiset that is also ordered by frequency.
#[derive(Default)]
pub(super) struct Tally<'a> {
    counts: Counts<Ordered<'a>>,
    by_count: BTreeSet<(Reverse<u64>, Ordered<'a>)>,
}

impl<'a> Tally<'a> {
    pub(super) fn add(&mut self, value: Ordered<'a>) {
        let count = self.counts.add(value);
        self.by_count.remove(&(Reverse(count - 1), value));
        self.by_count.insert((Reverse(count), value));
    }

    pub(super) fn remove(&mut self, value: Ordered<'a>) {
        let count = self.counts.remove(value);
        self.by_count.remove(&(Reverse(count + 1), value));
        if count > 0 {
            self.by_count.insert((Reverse(count), value));
        }
    }

    /// Returns frequencies that include the `count` highest, as if `extra` had been added.
    pub(super) fn leaders(
        &self,
        count: usize,
        extra: Option<Ordered<'a>>,
        kind: ColumnType,
    ) -> Frequencies {
        let with_extra = extra.map(|value| (Reverse(self.counts.get(&value) + 1), value));
        let others = self.by_count.iter().take(count).filter(|(_, value)| Some(*value) != extra);

        let mut frequencies = Frequencies::default();
        for (Reverse(count), Ordered(field)) in with_extra.iter().chain(others) {
            frequencies.add(field.value(kind).unwrap_or(Value::Null), *count);
        }
        frequencies
    }
}

/// Numbers that are split at the rank that was last read, so that a nearby rank is found quickly.
#[derive(Default)]
pub(super) struct Ranks<'a> {
    lower: BTreeSet<Entry<'a>>,
    upper: BTreeSet<Entry<'a>>,
}

impl<'a> Ranks<'a> {
    fn side_of(&mut self, entry: &Entry<'a>) -> &mut BTreeSet<Entry<'a>> {
        if self.lower.last().is_some_and(|last| entry <= last) {
            &mut self.lower
        } else {
            &mut self.upper
        }
    }

    pub(super) fn add(&mut self, entry: Entry<'a>) {
        self.side_of(&entry).insert(entry);
    }

    pub(super) fn remove(&mut self, entry: &Entry<'a>) {
        self.side_of(entry).remove(entry);
    }

    pub(super) fn count(&self) -> u64 {
        (self.lower.len() + self.upper.len()) as u64
    }

    /// Returns the number with this 0-based rank.
    pub(super) fn number_at(&mut self, rank: u64) -> Option<f64> {
        let rank = usize::try_from(rank).ok()?;
        // Move the split until the wanted entry is the last of `lower` or the first of `upper`.
        while self.lower.len() > rank + 1 {
            self.upper.insert(self.lower.pop_last()?);
        }
        while self.lower.len() < rank {
            self.lower.insert(self.upper.pop_first()?);
        }

        let (Ordered(field), _) =
            if self.lower.len() == rank { self.upper.first()? } else { self.lower.last()? };
        match *field {
            Field::Whole(number) => Some(number as f64),
            Field::Real(number) => Some(number),
            _ => None,
        }
    }
}
