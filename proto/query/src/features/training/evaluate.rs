//! Computes the windows or the lookup of some entities from the rows of their key.

use std::borrow::Cow;
use std::ops::Range;
use std::time::Duration;

use stela_types::code::Refusal;
use stela_types::row::{self, Field, Locator};
use stela_types::schema::ColumnType;

use super::event_times::EventTimes;
use super::own_rows::OwnRows;
use super::sliding::{Input, SlidingAggregate};
use super::{Entities, Position, Results, invalid_row};
use crate::TimedRow;
use crate::features::{Lookup, Source, Step, Window};
use crate::filter::Fields;

/// The input of `count(*)` for every row.
const ANY_ROW: Field<'static> = Field::Bool(true);

/// All rows that some entities need.
#[derive(Clone, Copy)]
pub(super) struct Evaluation<'a> {
    pub(super) source: &'a Source,
    pub(super) entities: &'a Entities,
    /// The rows, ordered by time and then by arrival.
    pub(super) rows: &'a [TimedRow<'a>],
}

/// The contents of one entity's window.
struct Frame {
    rows: Range<usize>,
    has_event: bool,
}

impl<'a> Evaluation<'a> {
    /// Evaluates entities that are ordered by time. Returns those for which a lookup finds no row.
    pub(super) fn run(
        self,
        step: &Step,
        positions: &mut [Position],
        results: &mut Results,
    ) -> Result<Vec<Position>, Refusal> {
        let matching: Vec<usize> = match step {
            Step::Windows(_) => Vec::new(),
            Step::Lookup(lookup) => {
                (0..self.rows.len()).filter(|row| lookup.matches(self.rows[*row].1)).collect()
            }
        };

        match EventTimes::new(self.source, step, self.entities) {
            None => self.locate(step, positions, results)?,
            Some(times) if times.is_by_arrival => {
                self.locate(step, positions, results)?;
                times.report_early_rows(self, positions, results);
            }
            // Only a lookup may use an index with another time column.
            Some(times) => times.hide_later_events(self, &matching, positions, results)?,
        }

        match step {
            Step::Windows(windows) => {
                for window in windows {
                    self.slide(window, positions, results)?;
                }
                Ok(Vec::new())
            }
            Step::Lookup(lookup) => self.look_up(lookup, &matching, positions, results),
        }
    }

    /// Returns the evaluated entities that would also have used a row before the oldest one.
    pub(super) fn short_of_rows(
        self,
        step: &Step,
        positions: &[Position],
        misses: &[Position],
    ) -> Vec<usize> {
        let is_short = |position: &&Position| match step {
            Step::Windows(windows) => windows.iter().any(|window| {
                self.reaches_oldest(position, window.range) && !self.is_full(position, window)
            }),
            Step::Lookup(lookup) => {
                !lookup.is_latest && self.reaches_oldest(position, lookup.range)
            }
        };

        let candidates = if matches!(step, Step::Lookup(_)) { misses } else { positions };
        candidates.iter().filter(is_short).map(|position| position.entity).collect()
    }

    /// Returns whether an entity's range extends back to the oldest row.
    fn reaches_oldest(self, position: &Position, range: Option<Duration>) -> bool {
        let start = self.source.start(self.entities.times[position.entity], range);
        self.rows.first().is_none_or(|(oldest, _)| start <= *oldest)
    }

    /// Returns whether an entity sees enough rows to reach the row limit of a window.
    fn is_full(self, position: &Position, window: &Window) -> bool {
        let Some(max_rows) = window.stored_rows() else { return false };
        let visible = &self.rows[..position.visible_rows];
        max_rows <= visible.partition_point(|(time, _)| !window.is_too_new(*time, position.time))
    }

    /// Returns the number of the first row, from `start` on, whose time is not `is_skipped`.
    fn skip(self, start: usize, is_skipped: impl Fn(u64) -> bool) -> usize {
        start + self.rows[start..].iter().take_while(|(time, _)| is_skipped(*time)).count()
    }

    /// Determines the visible rows of each entity.
    fn locate(
        self,
        step: &Step,
        positions: &mut [Position],
        results: &mut Results,
    ) -> Result<(), Refusal> {
        let may_see_own_row = match step {
            Step::Windows(windows) => {
                windows.iter().any(|window| window.includes_event && window.includes_current_time)
            }
            Step::Lookup(lookup) => lookup.reads_events,
        };

        let mut own_rows = OwnRows::new(self);
        let mut end = 0;
        // For each group of entities with the same time, `start..end` are the rows with exactly that time.
        for tied in positions.chunk_by_mut(|a, b| a.time == b.time) {
            let now = tied[0].time;
            let start = self.skip(end, |time| time < now);
            end = self.skip(start, |time| time == now);

            for position in tied.iter_mut() {
                position.visible_rows = end;
            }
            if may_see_own_row && start < end {
                own_rows.hide(tied, start..end, results)?;
            }
        }
        Ok(())
    }

    /// Computes each aggregate of a window for all entities.
    fn slide(
        self,
        window: &Window,
        positions: &[Position],
        results: &mut Results,
    ) -> Result<(), Refusal> {
        let columns = &self.source.table.columns;
        let mut frames = self.frames(window, positions);
        let rows = self.apply_filter(window, positions, &mut frames)?;

        let mut inputs: Vec<Input<'a>> = Vec::with_capacity(rows.len());
        let mut values = Vec::new();
        let mut decoded_column = None;
        let mut first_field = window.first_field;
        for aggregate in &window.query.aggregates {
            // Consecutive aggregates of one column share its decoded values.
            if decoded_column != Some(aggregate.column) {
                decoded_column = Some(aggregate.column);
                let locator = aggregate.column.map(|index| Locator::new(columns, index));
                inputs.clear();
                for (time, row) in rows.iter() {
                    let field = locator.as_ref().map_or(Ok(ANY_ROW), |locator| locator.field(row));
                    inputs.push((*time, field.map_err(invalid_row)?));
                }
            }

            let column = aggregate.column.map(|index| &columns[index]);
            let kind = column.map_or(ColumnType::Bool, |column| column.kind);
            let mut sliding = SlidingAggregate::new(aggregate.function, kind, &inputs);
            let mut field_count = 0;
            for (&Position { entity, time, .. }, frame) in positions.iter().zip(&frames) {
                let event_field =
                    || aggregate.column.map_or(ANY_ROW, |index| self.entities.field(entity, index));
                sliding.move_to(frame.rows.clone())?;
                let partial = sliding.partial(frame.has_event.then(|| (time, event_field())))?;
                partial.finalize(*aggregate, column, self.source.unit, &mut values)?;

                field_count = values.len();
                for (field, value) in (first_field..).zip(values.drain(..)) {
                    results.set(field, entity, value);
                }
            }
            first_field += field_count;
        }
        Ok(())
    }

    /// Returns the frame of each entity, before the filter.
    fn frames(self, window: &Window, positions: &[Position]) -> Vec<Frame> {
        let max_rows = window.stored_rows().unwrap_or(usize::MAX);
        let mut too_old = 0;
        let mut not_too_new = 0;

        // The entities are ordered by time, so both bounds only move forward.
        let frame = |position: &Position| {
            let oldest = self.source.start(self.entities.times[position.entity], window.range);
            too_old = self.skip(too_old, |time| time < oldest);
            not_too_new = self.skip(not_too_new, |time| !window.is_too_new(time, position.time));

            let end = not_too_new.min(position.visible_rows);
            let start = too_old.clamp(end.saturating_sub(max_rows), end);
            Frame { rows: start..end, has_event: window.includes_event }
        };
        positions.iter().map(frame).collect()
    }

    /// Returns the rows that match a window's filter, and makes the frames refer to them.
    fn apply_filter(
        self,
        window: &Window,
        positions: &[Position],
        frames: &mut [Frame],
    ) -> Result<Cow<'a, [TimedRow<'a>]>, Refusal> {
        let Some(condition) = &window.query.condition else { return Ok(self.rows.into()) };
        let mask = window.query.column_mask();
        let mut fields = Fields::new();

        // `matches_before` translates a position among all rows into one among the matching rows.
        let mut matching = Vec::with_capacity(self.rows.len());
        let mut matches_before = Vec::with_capacity(self.rows.len() + 1);
        for (time, bytes) in self.rows {
            matches_before.push(matching.len());
            fields.clear();
            row::first(&self.source.table.columns, mask, bytes, |field| fields.push(field))
                .map_err(invalid_row)?;
            if condition.holds(&fields) {
                matching.push((*time, *bytes));
            }
        }
        matches_before.push(matching.len());

        for (position, frame) in positions.iter().zip(frames) {
            frame.rows = matches_before[frame.rows.start]..matches_before[frame.rows.end];
            if frame.has_event {
                fields.clear();
                fields.extend(
                    (0..mask.len()).map(|index| self.entities.field(position.entity, index)),
                );
                frame.has_event = condition.holds(&fields);
            }
        }
        Ok(matching.into())
    }

    /// Copies the columns of each entity's newest matching row. Returns the entities that have none.
    fn look_up(
        self,
        lookup: &Lookup,
        matching: &[usize],
        positions: &[Position],
        results: &mut Results,
    ) -> Result<Vec<Position>, Refusal> {
        let mut misses = Vec::new();
        let mut decoded_row = None;
        let mut values = Vec::new();
        for position in positions {
            let oldest = self.source.start(self.entities.times[position.entity], lookup.range);
            let visible = &matching[..matching.partition_point(|row| *row < position.visible_rows)];
            let Some(newest) = visible.last().filter(|row| self.rows[**row].0 >= oldest) else {
                misses.push(*position);
                continue;
            };

            // Consecutive entities that find the same row decode it only once.
            if decoded_row != Some(newest) {
                decoded_row = Some(newest);
                values = row::decode(&self.source.table.columns, self.rows[*newest].1)
                    .map_err(invalid_row)?;
            }
            for (field, column) in &lookup.fields {
                results.set(*field, position.entity, values[*column].clone());
            }
        }
        Ok(misses)
    }
}
