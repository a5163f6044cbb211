//! Reads events through an index that is not ordered by their time.
//!
//! Such an index can have an event's own row, and those of later events, before the event's time. The time column of
//! each row tells whether serving can have seen it.

use std::collections::BTreeSet;

use stela_types::code::Refusal;
use stela_types::row::{self, Field, Locator};
use stela_types::schema::TimeUnit;

use super::evaluate::Evaluation;
use super::{Entities, Position, Results, invalid_row};
use crate::features::{Source, Step, nan_to_null};

/// The time column of the events in an index with another order.
pub(super) struct EventTimes<'a> {
    column: Locator<'a>,
    unit: TimeUnit,
    entities: &'a Entities,
    /// Whether the index is ordered by the writer's clock rather than by another column.
    pub(super) is_by_arrival: bool,
}

impl<'a> EventTimes<'a> {
    /// Returns `None` unless the step reads events through such an index.
    pub(super) fn new(source: &'a Source, step: &Step, entities: &'a Entities) -> Option<Self> {
        if !step.reads_events() {
            return None;
        }
        let (column, unit) = entities.event_time?;
        let columns = &source.table.columns;
        let index_time = source.definition_in(&source.table)?.ts.as_ref();
        if index_time == Some(&columns[column].name) {
            return None;
        }

        Some(Self {
            column: Locator::new(columns, column),
            unit,
            entities,
            is_by_arrival: index_time.is_none(),
        })
    }

    /// Returns the time of a stored event, or 0 if it has none.
    pub(super) fn of_row(&self, row: &[u8]) -> u64 {
        match self.column.field(row) {
            Ok(Field::Whole(time)) => u64::try_from(time).unwrap_or(0),
            _ => 0,
        }
    }

    pub(super) fn of_entity(&self, position: &Position) -> u64 {
        self.unit.floor(self.entities.times[position.entity])
    }

    /// Reports the events that see a row too early: the index puts the row before the event, although the row's own
    /// time column is not earlier than the event's.
    pub(super) fn report_early_rows(
        &self,
        evaluation: Evaluation<'_>,
        positions: &[Position],
        results: &mut Results,
    ) {
        let mut rows = evaluation.rows.iter().peekable();
        let mut latest: Option<u64> = None;
        for position in positions {
            while let Some((_, row)) = rows.next_if(|(time, _)| *time < position.time) {
                latest = latest.max(Some(self.of_row(row)));
            }
            if latest.is_some_and(|time| time >= self.of_entity(position)) {
                results.ahead_of_clock.insert(position.entity);
            }
        }
    }

    /// Ends each event's visible rows at the newest of the `matching` rows that belongs to an earlier event.
    pub(super) fn hide_later_events(
        &self,
        evaluation: Evaluation<'_>,
        matching: &[usize],
        positions: &mut [Position],
        results: &mut Results,
    ) -> Result<(), Refusal> {
        let rows = evaluation.rows;
        let mut unreached = matching.iter().peekable();
        // These rows are not after the event in the index. They are ordered by the times of their own events.
        let mut hidden = BTreeSet::new();
        let mut visible_rows = 0;

        for position in positions {
            let now = self.of_entity(position);
            while let Some(row) = unreached.next_if(|row| rows[**row].0 <= position.time) {
                hidden.insert((self.of_row(rows[*row].1), *row));
            }
            while let Some((_, row)) = hidden.first().filter(|(time, _)| *time < now) {
                visible_rows = visible_rows.max(row + 1);
                hidden.pop_first();
            }
            position.visible_rows = visible_rows;

            // The index does not record whether another event with the same time was stored before this one.
            let mut tied = hidden.range((now, visible_rows)..=(now, usize::MAX));
            let Some((_, row)) = tied.next() else { continue };
            let has_several_ties = tied.next().is_some();
            if has_several_ties
                || !self.is_own_row(evaluation.source, rows[*row].1, position.entity)?
            {
                results.unordered.insert(position.entity);
            }
        }
        Ok(())
    }

    /// Returns whether a stored row equals an event in all columns that were given.
    fn is_own_row(&self, source: &Source, row: &[u8], entity: usize) -> Result<bool, Refusal> {
        let mut values = row::decode(&source.table.columns, row).map_err(invalid_row)?;
        for value in &mut values {
            nan_to_null(value);
        }

        let mut columns = values.iter().zip(&self.entities.event_mask).enumerate();
        Ok(columns.all(|(column, (value, is_given))| {
            !is_given || value == self.entities.value(entity, column)
        }))
    }
}
