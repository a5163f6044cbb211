//! The state of the functions that keep a few values in order: `top`, `bottom` and `lag`.

use std::cmp::Ordering;

use stela_types::row::{Field, Value};
use stela_types::schema::ColumnType;

use super::condition::compare;
use super::group::values_bytes;

/// The order of a ranking.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Order {
    Greatest,
    Smallest,
    /// By time. Only this order includes nulls, because it counts rows.
    Newest,
}

/// The first values in an order, each with the time of its row.
#[derive(Clone, Debug)]
pub(crate) struct Ranking {
    order: Order,
    capacity: usize,
    pub(crate) entries: Vec<(u64, Value)>,
    heap_bytes: usize,
}

impl Ranking {
    pub(crate) fn new(order: Order, capacity: usize) -> Self {
        Self { order, capacity, entries: Vec::new(), heap_bytes: 0 }
    }

    /// Adds a value after those that rank the same.
    pub(crate) fn add(&mut self, time: u64, field: Field<'_>, kind: ColumnType) {
        if let Some(position) = self.position(time, field) {
            self.insert(position, (time, field.value(kind).unwrap_or(Value::Null)));
        }
    }

    /// Adds entries after those that rank the same.
    pub(crate) fn merge(&mut self, entries: &[(u64, Value)]) {
        for (time, value) in entries {
            if let Some(position) = self.position(*time, value.into()) {
                self.insert(position, (*time, value.clone()));
            }
        }
    }

    /// Returns the position of a new value, or `None` if it is not among the first.
    fn position(&self, time: u64, field: Field<'_>) -> Option<usize> {
        let stays_ahead = |(entry_time, entry_value): &(u64, Value)| match self.order {
            Order::Greatest => compare(field, entry_value.into()) != Some(Ordering::Greater),
            Order::Smallest => compare(field, entry_value.into()) != Some(Ordering::Less),
            Order::Newest => time <= *entry_time,
        };

        let is_ignored = field == Field::Null && self.order != Order::Newest;
        let is_outranked =
            self.entries.len() >= self.capacity && self.entries.last().is_none_or(stays_ahead);
        if is_ignored || is_outranked {
            return None;
        }
        Some(self.entries.partition_point(stays_ahead))
    }

    fn insert(&mut self, position: usize, entry: (u64, Value)) {
        if self.entries.len() >= self.capacity
            && let Some(last) = self.entries.pop()
        {
            self.heap_bytes -= entry_bytes(&last);
        }

        self.heap_bytes += entry_bytes(&entry);
        self.entries.insert(position, entry);
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    /// Returns the values in order, followed by nulls up to the capacity.
    pub(crate) fn into_values(self) -> impl Iterator<Item = Value> {
        let values = self.entries.into_iter().map(|(_, value)| value);
        values.chain(std::iter::repeat(Value::Null)).take(self.capacity)
    }
}

fn entry_bytes((time, value): &(u64, Value)) -> usize {
    size_of_val(time) + values_bytes(std::slice::from_ref(value))
}
