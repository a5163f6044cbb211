//! Finds each event among the stored rows with its key and time, by the values of the columns that were given.
//!
//! An index keeps rows with equal times in the order of their arrival. The rows before an event's own are therefore
//! those that serving saw, whatever the order of the entities is. Equal events take equal rows in order.

use std::ops::Range;

use stela_types::code::Refusal;
use stela_types::row::{self, Field};

use super::evaluate::Evaluation;
use super::value_sets::Ordered;
use super::{Position, Results, invalid_row};

/// The search for the rows of events, with its buffers.
pub(super) struct OwnRows<'a> {
    evaluation: Evaluation<'a>,
    /// The given columns of each candidate row.
    fields: Vec<Ordered<'a>>,
    /// The numbers of the candidates, ordered by their fields and then by arrival.
    order: Vec<usize>,
}

impl<'a> OwnRows<'a> {
    pub(super) fn new(evaluation: Evaluation<'a>) -> Self {
        Self { evaluation, fields: Vec::new(), order: Vec::new() }
    }

    /// Hides its own row and all later ones from each event. The events and the candidates all have the same time.
    pub(super) fn hide(
        &mut self,
        events: &mut [Position],
        candidates: Range<usize>,
        results: &mut Results,
    ) -> Result<(), Refusal> {
        let Evaluation { source, entities, .. } = self.evaluation;
        self.decode(candidates.clone())?;

        let width = self.fields.len() / candidates.len();
        let row_fields = |row: usize| self.fields[row * width..][..width].iter().copied();
        let event_fields = |entity: usize| {
            let columns = entities.event_mask.iter().enumerate().filter(|(_, is_given)| **is_given);
            columns.map(move |(column, _)| Ordered(entities.field(entity, column)))
        };

        // The sorts are stable, so equal rows stay in the order of their arrival.
        self.order.clear();
        self.order.extend(0..candidates.len());
        self.order.sort_by(|a, b| row_fields(*a).cmp(row_fields(*b)));
        events.sort_by(|a, b| event_fields(a.entity).cmp(event_fields(b.entity)));

        for equal_events in
            events.chunk_by_mut(|a, b| event_fields(a.entity).eq(event_fields(b.entity)))
        {
            let entity = equal_events[0].entity;
            let first_match =
                self.order.partition_point(|row| row_fields(*row).lt(event_fields(entity)));
            let rest = &self.order[first_match..];
            let matches =
                &rest[..rest.partition_point(|row| row_fields(*row).eq(event_fields(entity)))];

            let Some(last) = matches.last() else {
                if source.has_event_key() {
                    results.unmatched.extend(equal_events.iter().map(|event| event.entity));
                }
                continue;
            };
            if matches.len() > equal_events.len() {
                results.ambiguous.extend(equal_events.iter().map(|event| event.entity));
            }

            // An event may occur more often than it was stored, as in an oversampled training set.
            for (number, event) in equal_events.iter_mut().enumerate() {
                event.visible_rows = candidates.start + matches.get(number).unwrap_or(last);
            }
        }

        // The sliding frames need the events in the order of their times and rows.
        events.sort_unstable_by_key(|event| (entities.times[event.entity], event.visible_rows));
        Ok(())
    }

    /// Fills `fields` with the given columns of the candidates, one row after the other.
    fn decode(&mut self, candidates: Range<usize>) -> Result<(), Refusal> {
        let Evaluation { source, entities, rows } = self.evaluation;
        self.fields.clear();

        for (_, bytes) in &rows[candidates] {
            let mut is_given = entities.event_mask.iter();
            let keep = |field| match field {
                _ if is_given.next() != Some(&true) => {}
                // The NaN of an entity has become null.
                Field::Real(number) if number.is_nan() => self.fields.push(Ordered(Field::Null)),
                _ => self.fields.push(Ordered(field)),
            };
            row::first(&source.table.columns, &entities.event_mask, bytes, keep)
                .map_err(invalid_row)?;
        }
        Ok(())
    }
}
