//! Maps points to the rows of a table: a measurement is a table, its series is the key, and tags and fields are columns.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use stela_client::{ColumnType, NewTable, Row, RowBuilder, TableHandle, TimeUnit, Value};
use stela_types::row::Field;
use stela_types::schema::{check_name, limits};

use super::error::{DropReason, Excerpt};
use super::line::{FieldValue, Point};

/// The key column and the time column of a table that is created automatically.
const SERIES_COLUMN: &str = "_series";
const TIME_COLUMN: &str = "time";

/// Returns the name of a table or a column, in which each character that Stela forbids is an underscore.
pub(super) fn stela_name(name: &str) -> Cow<'_, str> {
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || c == '/';
    if name.contains(is_forbidden) { name.replace(is_forbidden, "_").into() } else { name.into() }
}

/// Returns the type of a new column for a tag or a field.
fn column_type(value: Field<'_>) -> ColumnType {
    match value {
        Field::Real(_) => ColumnType::Double,
        Field::Whole(_) => ColumnType::BigInt,
        Field::Bool(_) => ColumnType::Bool,
        Field::Text(_) | Field::Null => ColumnType::Varchar,
    }
}

/// Returns the tags, as strings, and the fields of a point.
fn columns_of<'p>(point: &'p Point<'_>) -> impl Iterator<Item = (&'p str, Field<'p>)> {
    let tags = point.tags.iter().map(|(name, value)| (&**name, Field::Text(value)));
    tags.chain(point.fields.iter().map(|(name, value)| {
        let field = match value {
            FieldValue::Float(number) => Field::Real(*number),
            FieldValue::Integer(number) => Field::Whole(*number),
            FieldValue::Bool(truth) => Field::Bool(*truth),
            FieldValue::String(text) => Field::Text(text),
        };
        (&**name, field)
    }))
}

/// The columns that the points of one measurement need, each with the type of its first value.
#[derive(Default)]
pub(super) struct NeededColumns {
    pub(super) columns: Vec<(String, ColumnType)>,
    positions: BTreeMap<String, usize>,
}

impl NeededColumns {
    /// Adds the new columns of a point, unless the point will be rejected for a name, a type or its key.
    pub(super) fn add(&mut self, point: &Point<'_>) {
        let conflicts = |(name, value): (&str, Field<'_>)| {
            self.positions
                .get(&*stela_name(name))
                .is_some_and(|at| self.columns[*at].1 != column_type(value))
        };
        if columns_of(point).any(conflicts) || check_for_new_table(point).is_err() {
            return;
        }
        for (name, value) in columns_of(point).map(|(name, value)| (stela_name(name), value)) {
            if !self.positions.contains_key(&*name) {
                self.positions.insert(name.to_string(), self.columns.len());
                self.columns.push((name.into_owned(), column_type(value)));
            }
        }
    }

    /// Returns the definition of a new table with these columns.
    pub(super) fn new_table(&self, db: &str, name: &str) -> NewTable {
        let table = NewTable::new(name)
            .in_db(db)
            .required(SERIES_COLUMN, ColumnType::Varchar)
            .required(TIME_COLUMN, ColumnType::Timestamp);
        let table =
            self.columns.iter().fold(table, |table, (name, kind)| table.column(name, *kind));
        table.index("series", &[SERIES_COLUMN], Some(TIME_COLUMN))
    }
}

/// Checks that a table that is created automatically can store the point.
pub(super) fn check_for_new_table(point: &Point<'_>) -> Result<(), DropReason> {
    let mut series = String::new();
    point.write_series(&mut series);
    if series.len() > limits::KEY {
        return Err(DropReason::SeriesTooLong(series.len()));
    }
    check_names(point)
}

/// Checks that the tags and fields of a point can be separate columns.
fn check_names(point: &Point<'_>) -> Result<(), DropReason> {
    let mut seen = BTreeSet::new();
    for name in columns_of(point).map(|(name, _)| stela_name(name)) {
        if [SERIES_COLUMN, TIME_COLUMN].contains(&&*name) {
            return Err(DropReason::ReservedName(Excerpt::of(&name)));
        }
        check_name("column", &name).map_err(|_| DropReason::NameTooLong(Excerpt::of(&name)))?;
        if let Some(name) = seen.replace(name) {
            return Err(DropReason::DuplicateName(Excerpt::of(&name)));
        }
    }
    Ok(())
}

/// The reason why a point is not a row.
pub(super) enum Mismatch {
    /// The point fits the table, except that it lacks these columns.
    MissingColumns(Vec<(String, ColumnType)>),
    Invalid(DropReason),
}

/// An open table, and the positions of its columns.
pub(super) struct Target {
    pub(super) table: Arc<TableHandle>,
    /// The number of columns when the table was opened.
    width: usize,
    /// The positions of the columns that a tag or a field may fill.
    positions: BTreeMap<String, usize>,
    /// The positions of the previous point's tags and fields. The next point usually has the same ones.
    recent_positions: Vec<usize>,
    series: Option<usize>,
    /// The time column of the first index, and its unit.
    time: Option<(usize, TimeUnit)>,
}

impl Target {
    pub(super) fn new(table: Arc<TableHandle>) -> Self {
        let schema = table.schema();
        let time = schema.live_indexes().next().and_then(|(_, index)| {
            Some((schema.column(index.ts.as_ref()?)?, index.time_unit.unwrap_or_default()))
        });
        let series = schema.column(SERIES_COLUMN);
        let is_free = |at: usize| Some(at) != series && time.is_none_or(|(time, _)| time != at);
        let columns = schema.columns.iter().enumerate().filter(|(at, _)| is_free(*at));
        let positions = columns.map(|(at, column)| (column.name.clone(), at)).collect();
        Self {
            width: schema.columns.len(),
            positions,
            recent_positions: Vec::new(),
            series,
            time,
            table,
        }
    }

    /// Returns the positions of the columns that no tag or field may fill.
    fn reserved_positions(&self) -> impl Iterator<Item = usize> {
        self.series.into_iter().chain(self.time.map(|(at, _)| at))
    }

    /// Converts a point that has this time since 1970.
    pub(super) fn row(
        &mut self,
        point: &Point<'_>,
        time: Duration,
        buffers: &mut RowBuffers,
    ) -> Result<Row, Mismatch> {
        let columns = &self.table.schema().columns[..self.width];
        buffers.reset(columns.len());
        let mut missing = Vec::new();
        for (number, (name, value)) in columns_of(point).enumerate() {
            let recent = self.recent_positions.get(number).filter(|at| columns[**at].name == name);
            let at = if let Some(at) = recent {
                *at
            } else if let Some(at) = self.positions.get(&*stela_name(name)) {
                self.recent_positions.truncate(number);
                self.recent_positions.push(*at);
                *at
            } else if self.reserved_positions().any(|at| columns[at].name == stela_name(name)) {
                return Err(Mismatch::Invalid(DropReason::ReservedName(Excerpt::of(name))));
            } else {
                missing.push((stela_name(name).into_owned(), column_type(value)));
                continue;
            };
            if !matches!(buffers.values[at], Value::Null) {
                return Err(Mismatch::Invalid(DropReason::DuplicateName(Excerpt::of(name))));
            }
            let expected = columns[at].kind;
            buffers.values[at] = buffers.convert(value, expected).ok_or_else(|| {
                let (name, given) = (Excerpt::of(name), column_type(value));
                Mismatch::Invalid(DropReason::TypeConflict { name, given, expected })
            })?;
        }
        if let Some(at) = self.series {
            let mut series = buffers.empty_string();
            point.write_series(&mut series);
            buffers.values[at] = Value::Varchar(series);
        }
        let millis = TimeUnit::Milliseconds.floor(time);
        if let Some((at, unit)) = self.time {
            let time = if unit == TimeUnit::Milliseconds { millis } else { unit.floor(time) };
            let time = i64::try_from(time).unwrap_or(i64::MAX);
            buffers.values[at] = match columns[at].kind {
                ColumnType::Timestamp => Value::Timestamp(time),
                _ => Value::BigInt(time),
            };
        }
        let row = buffers.builder.build(&self.table, &buffers.values, millis);
        // New columns cannot make an invalid row valid, so they are reported only for a valid one.
        let row = row.map_err(|error| Mismatch::Invalid(DropReason::InvalidRow(error)))?;
        if missing.is_empty() {
            return Ok(row);
        }
        check_names(point).map_err(Mismatch::Invalid)?;
        Err(Mismatch::MissingColumns(missing))
    }
}

/// The memory that the points of a request reuse while they are converted.
#[derive(Default)]
pub(super) struct RowBuffers {
    values: Vec<Value>,
    /// The short strings of earlier rows.
    spare_strings: Vec<String>,
    builder: RowBuilder,
}

impl RowBuffers {
    /// Starts a row in which all columns are null.
    fn reset(&mut self, columns: usize) {
        const MAX_SPARE_STRING_BYTES: usize = 256;
        for value in &mut self.values {
            if let Value::Varchar(text) = std::mem::replace(value, Value::Null)
                && text.capacity() <= MAX_SPARE_STRING_BYTES
            {
                self.spare_strings.push(text);
            }
        }
        self.values.resize_with(columns, || Value::Null);
    }

    fn empty_string(&mut self) -> String {
        let mut text = self.spare_strings.pop().unwrap_or_default();
        text.clear();
        text
    }

    /// Converts a value for a column, which may be narrower in a table that was created by hand.
    #[inline]
    fn convert(&mut self, value: Field<'_>, kind: ColumnType) -> Option<Value> {
        match (value, kind) {
            (Field::Text(text), ColumnType::Varchar) => {
                Some(Value::Varchar(self.empty_string() + text))
            }
            (Field::Real(number), ColumnType::Float) if (number as f32).is_infinite() => None,
            (_, ColumnType::Date) => None,
            _ => value.value(kind),
        }
    }
}
