//! Computes an aggregate over a frame that slides from old rows to new ones, in constant or logarithmic time per row.
//!
//! The state only narrows the frame down to what decides the result. That is added to the [`PartialAggregate`] that
//! serving uses too, which defines the treatment of nulls, ties and overflows.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use stela_types::row::{Field, Value};
use stela_types::schema::ColumnType;
use stela_types::wire::Malformed;

use super::value_sets::{Counts, Entry, Ordered, Ranks, Tally};
use crate::Function;
use crate::distinct::fingerprint;
use crate::distribution::interpolate_percentile;
use crate::function::{Accumulator, Selection};
use crate::partial::PartialAggregate;
use crate::ranking::Order;

/// The row number under which the current event is ranked. No stored row has it.
const EVENT_ROW: usize = usize::MAX;

/// The time of a row, and its value in the aggregated column.
pub(super) type Input<'a> = (u64, Field<'a>);

/// A summary of the values in a frame that are not null.
enum State<'a> {
    Count(u64),
    /// A queue made of two stacks. Subtracting a value instead would leave its rounding error, or its NaN, behind.
    Stacks {
        /// For each older value, the aggregate from it to the newest of these values. The oldest is last.
        older: Vec<PartialAggregate>,
        /// The aggregate of all other values.
        newer: PartialAggregate,
    },
    /// A monotonic queue, whose first row is the selected one. A row is dropped once a newer one beats it, because the
    /// newer one stays in the frame for longer. For `min`, the values 3, 7, 5 leave the rows of 3 and 5.
    Candidates(Selection, VecDeque<usize>),
    /// The newest rows are read directly, up to this many.
    Newest(usize),
    /// All values, of which this many are read from one end.
    Sorted(Order, usize, BTreeSet<Entry<'a>>),
    /// The fingerprints of the values.
    Distinct(Counts<u64>),
    /// The values for a percentile, which is given in millionths.
    Quantile(u32, Ranks<'a>),
    /// The frequencies, of which this many are read.
    Frequent(usize, Tally<'a>),
}

impl State<'_> {
    fn new(function: Function) -> Self {
        match function.definition().accumulator {
            Accumulator::Count => Self::Count(0),
            Accumulator::Sum
            | Accumulator::Mean
            | Accumulator::Variance { .. }
            | Accumulator::Series(_) => {
                Self::Stacks { older: Vec::new(), newer: PartialAggregate::empty(function) }
            }
            Accumulator::Select(selection) => Self::Candidates(selection, VecDeque::new()),
            Accumulator::Rank(Order::Newest, count) => Self::Newest(count),
            Accumulator::Rank(order, count) => Self::Sorted(order, count, BTreeSet::new()),
            Accumulator::Distinct => Self::Distinct(Counts::default()),
            Accumulator::Quantile { millionths } => Self::Quantile(millionths, Ranks::default()),
            Accumulator::Frequent(count) => Self::Frequent(count, Tally::default()),
        }
    }
}

/// An aggregate over a range of inputs, which are ordered by time and then by arrival.
pub(super) struct SlidingAggregate<'a> {
    function: Function,
    kind: ColumnType,
    inputs: &'a [Input<'a>],
    frame: Range<usize>,
    state: State<'a>,
}

impl<'a> SlidingAggregate<'a> {
    pub(super) fn new(function: Function, kind: ColumnType, inputs: &'a [Input<'a>]) -> Self {
        Self { function, kind, inputs, frame: 0..0, state: State::new(function) }
    }

    /// Moves the frame. It starts afresh if it moves back, or skips rows.
    pub(super) fn move_to(&mut self, frame: Range<usize>) -> Result<(), Malformed> {
        let moves_back = frame.start < self.frame.start || frame.end < self.frame.end;
        let skips_rows = frame.start > self.frame.end;
        if moves_back || skips_rows {
            self.state = State::new(self.function);
            self.frame = frame.start..frame.start;
        }

        while self.frame.start < frame.start {
            self.remove(self.frame.start);
            self.frame.start += 1;
        }
        while self.frame.end < frame.end {
            self.add(self.frame.end)?;
            self.frame.end += 1;
        }
        Ok(())
    }

    /// Adds the row that follows the frame.
    fn add(&mut self, row: usize) -> Result<(), Malformed> {
        let (time, field) = self.inputs[row];
        match &mut self.state {
            _ if matches!(field, Field::Null) => {}
            State::Count(count) => *count += 1,
            // A series must receive the rows of one time newest first.
            State::Stacks { newer: newer @ PartialAggregate::Series(_), .. } => {
                let earlier = std::mem::replace(newer, PartialAggregate::Series(None));
                newer.add(time, field, self.kind);
                newer.merge(&earlier)?;
            }
            State::Stacks { newer, .. } => newer.add(time, field, self.kind),
            State::Candidates(selection, rows) => {
                let is_superseded = |older: &usize| match selection {
                    Selection::Smallest => Ordered(field) <= Ordered(self.inputs[*older].1),
                    Selection::Greatest => Ordered(field) >= Ordered(self.inputs[*older].1),
                    Selection::Oldest => false,
                    Selection::Newest => true,
                };
                while rows.back().is_some_and(is_superseded) {
                    rows.pop_back();
                }
                rows.push_back(row);
            }
            State::Newest(_) => {}
            State::Sorted(_, _, values) => _ = values.insert((Ordered(field), row)),
            State::Distinct(counts) => _ = counts.add(fingerprint(field)),
            State::Quantile(_, ranks) => ranks.add((Ordered(field), row)),
            State::Frequent(_, tally) => tally.add(Ordered(field)),
        }
        Ok(())
    }

    /// Removes the first row of the frame.
    fn remove(&mut self, row: usize) {
        let (_, field) = self.inputs[row];
        match &mut self.state {
            _ if matches!(field, Field::Null) => {}
            State::Count(count) => *count -= 1,
            State::Stacks { older, newer } => {
                // Once the older stack is empty, it is rebuilt from the rest of the frame.
                if older.pop().is_none() {
                    *newer = PartialAggregate::empty(self.function);
                    let mut suffix = newer.clone();
                    let remaining = self.inputs[row + 1..self.frame.end].iter().rev();
                    older.reserve(remaining.len());
                    for (time, field) in remaining.filter(|(_, field)| *field != Field::Null) {
                        suffix.add(*time, *field, self.kind);
                        older.push(suffix.clone());
                    }
                }
            }
            State::Candidates(_, rows) if rows.front() == Some(&row) => _ = rows.pop_front(),
            State::Candidates(..) | State::Newest(_) => {}
            State::Sorted(_, _, values) => _ = values.remove(&(Ordered(field), row)),
            State::Distinct(counts) => _ = counts.remove(fingerprint(field)),
            State::Quantile(_, ranks) => ranks.remove(&(Ordered(field), row)),
            State::Frequent(_, tally) => tally.remove(Ordered(field)),
        }
    }

    /// Returns a partial aggregate with the same result as the frame, followed by the current event if there is one.
    pub(super) fn partial(
        &mut self,
        event: Option<Input<'a>>,
    ) -> Result<PartialAggregate, Malformed> {
        let event_field =
            event.map(|(_, field)| field).filter(|field| !matches!(field, Field::Null));

        // This aggregates the event and then the given rows, which are those that decide the result.
        let with_rows = |rows: &mut dyn Iterator<Item = usize>| {
            let mut partial = PartialAggregate::empty(self.function);
            for (time, field) in event.into_iter().chain(rows.map(|row| self.inputs[row])) {
                partial.add(time, field, self.kind);
            }
            partial
        };

        Ok(match &mut self.state {
            State::Count(count) => {
                PartialAggregate::Count(*count + u64::from(event_field.is_some()))
            }
            State::Stacks { older, newer } => {
                let mut partial = with_rows(&mut std::iter::empty());
                partial.merge(newer)?;
                if let Some(older) = older.last() {
                    partial.merge(older)?;
                }
                partial
            }
            State::Candidates(_, rows) => with_rows(&mut rows.front().copied().into_iter()),
            State::Newest(count) => with_rows(&mut self.frame.clone().rev().take(*count)),
            State::Sorted(Order::Greatest, count, values) => {
                with_rows(&mut values.iter().rev().take(*count).map(|(_, row)| *row))
            }
            State::Sorted(_, count, values) => {
                with_rows(&mut values.iter().take(*count).map(|(_, row)| *row))
            }
            State::Distinct(counts) => {
                let is_new = event_field.is_some_and(|field| counts.get(&fingerprint(field)) == 0);
                PartialAggregate::Count(counts.distinct() + u64::from(is_new))
            }
            State::Quantile(millionths, ranks) => {
                // The event is not part of the frame, so it is ranked only while the percentile is read.
                let entry = event_field.map(|field| (Ordered(field), EVENT_ROW));
                if let Some(entry) = entry {
                    ranks.add(entry);
                }
                let number = interpolate_percentile(ranks.count(), *millionths, |rank| {
                    ranks.number_at(rank)
                });
                if let Some(entry) = &entry {
                    ranks.remove(entry);
                }

                // `Selected` only carries the finished percentile, so its selection and time do not matter.
                PartialAggregate::Selected(
                    Selection::Newest,
                    number.map(|number| (0, Value::Double(number))),
                )
            }
            State::Frequent(count, tally) => PartialAggregate::Frequencies(tally.leaders(
                *count,
                event_field.map(Ordered),
                self.kind,
            )),
        })
    }
}
