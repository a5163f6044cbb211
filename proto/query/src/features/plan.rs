//! A feature definition, checked against its tables and divided into the reads for one entity.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use stela_types::code::Refusal;
use stela_types::row::{self, Field, Value};
use stela_types::schema::{Index, Table, TimeUnit};

use crate::{Query, RowFilter, invalid_parameter};

/// The reads that compute the features of one entity.
#[derive(Debug)]
pub struct FeaturePlan {
    /// The fields that an entity may have, as a table without indexes. The main table's columns come first.
    pub input: Table,
    /// The fields of a result, as a table without indexes.
    pub output: Table,
    /// The reads, which are independent of each other.
    pub steps: Vec<(Source, Step)>,
    /// The position of the time in `input`, and its unit.
    pub time: (usize, TimeUnit),
    /// The number of the main table's columns, if an entity is an event.
    pub(super) event_columns: Option<usize>,
    /// The column of the main table that has the event's time, and its unit.
    pub(super) event_time: Option<(usize, TimeUnit)>,
    /// The position and the unit of each column of the main table that declares a time unit.
    pub time_units: BTreeMap<usize, TimeUnit>,
}

/// The index key whose rows a window or a lookup reads.
#[derive(Clone, PartialEq, Debug)]
pub struct Source {
    /// The table as it was when the plan was made.
    pub table: Arc<Table>,
    /// The name of the index.
    pub index: String,
    /// The unit of the index's times.
    pub unit: TimeUnit,
    /// The positions of the key's values in the plan's input.
    pub key: Vec<usize>,
}

/// A computation over the rows of a [`Source`].
#[derive(Debug)]
pub enum Step {
    /// Windows, which share one pass.
    Windows(Vec<Window>),
    /// A lookup.
    Lookup(Lookup),
}

impl Step {
    /// Returns whether the step reads the table in which the current event is stored.
    pub(super) fn reads_events(&self) -> bool {
        match self {
            Self::Windows(windows) => windows.iter().any(|window| window.includes_event),
            Self::Lookup(lookup) => lookup.reads_events,
        }
    }
}

/// A checked [`WindowDefinition`](super::WindowDefinition).
#[derive(Debug)]
pub struct Window {
    pub(super) name: String,
    /// The position of its first field in the plan's output.
    pub(super) first_field: usize,
    pub(super) range: Option<Duration>,
    pub(super) rows: Option<u32>,
    pub(super) includes_event: bool,
    pub(super) includes_current_time: bool,
    pub(super) query: Query,
}

/// A checked [`LookupDefinition`](super::LookupDefinition).
#[derive(Debug)]
pub struct Lookup {
    pub(super) name: String,
    /// The greatest age of the row.
    pub range: Option<Duration>,
    /// Whether rows after the entity's time count too.
    pub is_latest: bool,
    /// The filter that the row must match.
    pub filter: Option<String>,
    pub(super) parsed_filter: Option<RowFilter>,
    /// Whether the table is the one in which the current event is stored.
    pub(super) reads_events: bool,
    /// For each result field, its position in the plan's output and its column in the table.
    pub fields: Vec<(usize, usize)>,
}

impl Lookup {
    /// Returns whether an encoded row matches the filter.
    pub(super) fn matches(&self, row: &[u8]) -> bool {
        self.parsed_filter.as_ref().is_none_or(|filter| filter.passes(row))
    }
}

impl Window {
    /// Returns whether a stored row is after the end of an entity's window. Both times are in the unit of the index.
    pub(super) fn is_too_new(&self, row_time: u64, entity_time: u64) -> bool {
        row_time > entity_time || (row_time == entity_time && !self.includes_current_time)
    }

    /// Returns the greatest number of stored rows, if it is limited.
    pub(super) fn stored_rows(&self) -> Option<usize> {
        self.rows.map(|rows| rows as usize - usize::from(self.includes_event))
    }
}

impl Source {
    pub(super) fn definition_in<'t>(&self, table: &'t Table) -> Option<&'t Index> {
        table.live_indexes().map(|(_, index)| index).find(|index| index.name == self.index)
    }

    /// Returns whether an event is stored under the key that it reads. The source must be the main table.
    pub(super) fn has_event_key(&self) -> bool {
        let fields = self
            .key
            .iter()
            .map(|position| self.table.columns.get(*position).map(|column| &column.name));
        self.definition_in(&self.table)
            .is_some_and(|index| fields.eq(index.columns.iter().map(Some)))
    }

    /// Checks that the index has the same key and time in a newer definition of the table.
    ///
    /// # Errors
    /// The index has been replaced since the plan was made.
    pub fn check_unchanged(&self, newer: &Table) -> Result<(), Refusal> {
        let [planned, current] = [&*self.table, newer].map(|table| {
            self.definition_in(table).map(|index| (&index.columns, &index.ts, index.time_unit))
        });
        if planned == current {
            return Ok(());
        }
        Err(invalid_parameter(format!(
            "index {} of table {} has changed: open the feature definition again",
            self.index, self.table.name
        )))
    }

    /// Returns the oldest time of the index that is at most `range` before `time`.
    #[must_use]
    pub fn start(&self, time: Duration, range: Option<Duration>) -> u64 {
        range.map_or(0, |range| self.unit.ceil(time.saturating_sub(range)))
    }
}

impl FeaturePlan {
    /// Sets the entity's time to `now` if it is null. If the time is a separate field, also copies it to the main
    /// table's time column, unless that has a value.
    pub fn set_missing_time(&self, entity: &mut [Value], now: Duration) {
        self.set_time_if_null(&mut entity[self.time.0], self.time, now);
        if let Some(column) = self.event_time
            && let Ok(Some(time)) = self.time_of(entity)
        {
            self.set_time_if_null(&mut entity[column.0], column, time);
        }
    }

    /// Replaces a null in the input field with this position and unit.
    pub(super) fn set_time_if_null(
        &self,
        value: &mut Value,
        (position, unit): (usize, TimeUnit),
        time: Duration,
    ) {
        if *value == Value::Null {
            let time = Field::Whole(i64::try_from(unit.floor(time)).unwrap_or(i64::MAX));
            *value = time.value(self.input.columns[position].kind).unwrap_or(Value::Null);
        }
    }

    /// Returns the names of the input fields on which the results depend, except for those with a default.
    pub fn required_fields(&self) -> impl Iterator<Item = &str> {
        let mut required = BTreeSet::from([self.time.0]);
        for (source, step) in &self.steps {
            required.extend(&source.key);

            let Step::Windows(windows) = step else { continue };
            for window in windows.iter().filter(|window| window.includes_event) {
                let mask = window.query.column_mask();
                let has_default =
                    |position: usize| self.event_time.is_some_and(|(time, _)| time == position);
                required.extend(
                    (0..mask.len()).filter(|position| mask[*position] && !has_default(*position)),
                );
            }
        }

        required.into_iter().map(|position| self.input.columns[position].name.as_str())
    }

    /// Returns the time of an entity since 1970, or `None` if it has none.
    ///
    /// # Errors
    /// The time is before 1970, or appears to be in another unit.
    pub fn time_of(&self, entity: &[Value]) -> Result<Option<Duration>, Refusal> {
        self.time_from(&entity[self.time.0])
    }

    /// Like [`time_of`](Self::time_of), for the value of the time field.
    pub(super) fn time_from(&self, value: &Value) -> Result<Option<Duration>, Refusal> {
        let (position, unit) = self.time;
        let (Value::Timestamp(time) | Value::BigInt(time)) = *value else { return Ok(None) };

        let invalid = |reason: &str| {
            invalid_parameter(format!(
                "{} is {time}, which {reason}",
                self.input.columns[position].name
            ))
        };
        let time = u64::try_from(time).map_err(|_| invalid("is before 1970"))?;
        if let Some(other) = unit.mistaken_for(time) {
            return Err(invalid(&format!("seems to be in {other} instead of {unit}")));
        }

        Ok(Some(match unit {
            TimeUnit::Seconds => Duration::from_secs(time),
            TimeUnit::Milliseconds => Duration::from_millis(time),
            TimeUnit::Microseconds => Duration::from_micros(time),
            TimeUnit::Nanoseconds => Duration::from_nanos(time),
        }))
    }

    /// Returns the entity as a row of the main table, if it counts as the current event.
    #[must_use]
    pub fn event_of(&self, entity: &[Value]) -> Option<Vec<u8>> {
        let columns = self.event_columns?;
        row::encode(&self.input.columns[..columns], &entity[..columns]).ok()
    }
}

/// Applies the rule that NaN in an entity is null. A data frame cannot tell the two apart.
#[inline]
pub fn nan_to_null(value: &mut Value) {
    if matches!(Field::from(&*value), Field::Real(number) if number.is_nan()) {
        *value = Value::Null;
    }
}
