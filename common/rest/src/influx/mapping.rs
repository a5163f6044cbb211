//! Maps points to the rows of a table: a measurement is a table, its series is the key, and tags and fields are columns.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use stela_client::{ColumnType, NewTable, Row, TableHandle, TimeUnit, Value};
use stela_types::schema::check_name;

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

impl FieldValue<'_> {
    fn kind(&self) -> ColumnType {
        match self {
            Self::Float(_) => ColumnType::Double,
            Self::Integer(_) => ColumnType::BigInt,
            Self::Bool(_) => ColumnType::Bool,
            Self::String(_) => ColumnType::Varchar,
        }
    }

    /// Converts the value for a column, which may be narrower in a table that was created by hand.
    fn to_column(&self, kind: ColumnType) -> Option<Value> {
        Some(match (self, kind) {
            (Self::Float(number), ColumnType::Double) => Value::Double(*number),
            (Self::Float(number), ColumnType::Float) => {
                Value::Float(Some(*number as f32).filter(|n| n.is_finite())?)
            }
            (Self::Integer(number), ColumnType::BigInt) => Value::BigInt(*number),
            (Self::Integer(number), ColumnType::Timestamp) => Value::Timestamp(*number),
            (Self::Integer(number), ColumnType::Int) => Value::Int((*number).try_into().ok()?),
            (Self::Integer(number), ColumnType::SmallInt) => {
                Value::SmallInt((*number).try_into().ok()?)
            }
            (Self::Bool(truth), ColumnType::Bool) => Value::Bool(*truth),
            (Self::String(text), ColumnType::Varchar) => Value::Varchar(text.to_string()),
            _ => return None,
        })
    }
}

/// Returns the tags, as strings, and the fields of a point.
fn columns_of<'p>(point: &'p Point<'_>) -> impl Iterator<Item = (&'p str, FieldValue<'p>)> {
    let tags =
        point.tags.iter().map(|(name, value)| (&**name, FieldValue::String(Cow::Borrowed(value))));
    tags.chain(point.fields.iter().map(|(name, value)| (&**name, value.clone())))
}

/// The columns that the points of one measurement need, each with the type of its first value.
#[derive(Default)]
pub(super) struct NeededColumns {
    pub(super) columns: Vec<(String, ColumnType)>,
    positions: BTreeMap<String, usize>,
}

impl NeededColumns {
    /// Adds the new columns of a point, unless the point will be rejected for a name or a type.
    pub(super) fn add(&mut self, point: &Point<'_>) {
        let conflicts = |(name, value): (&str, FieldValue<'_>)| {
            self.positions
                .get(&*stela_name(name))
                .is_some_and(|at| self.columns[*at].1 != value.kind())
        };
        if columns_of(point).any(conflicts) || check_names(point).is_err() {
            return;
        }
        for (name, value) in columns_of(point).map(|(name, value)| (stela_name(name), value)) {
            if !self.positions.contains_key(&*name) {
                self.positions.insert(name.to_string(), self.columns.len());
                self.columns.push((name.into_owned(), value.kind()));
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

/// Checks that the tags and fields of a point can be separate columns.
pub(super) fn check_names(point: &Point<'_>) -> Result<(), DropReason> {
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
    /// The columns that a tag or a field may fill.
    columns: BTreeMap<String, (usize, ColumnType)>,
    series: Option<usize>,
    /// The time column of the first index, and its unit.
    time: Option<(usize, ColumnType, TimeUnit)>,
    /// The buffer for a row's values.
    values: Vec<Value>,
}

impl Target {
    pub(super) fn new(table: Arc<TableHandle>) -> Self {
        let schema = table.schema();
        let time = schema.live_indexes().next().and_then(|(_, index)| {
            let at = schema.column(index.ts.as_ref()?)?;
            Some((at, schema.columns[at].kind, index.time_unit.unwrap_or_default()))
        });
        let series = schema.column(SERIES_COLUMN);
        let is_free = |at: usize| Some(at) != series && time.is_none_or(|(time, ..)| time != at);
        let columns = schema.columns.iter().enumerate().filter(|(at, _)| is_free(*at));
        let columns =
            columns.map(|(at, column)| (column.name.clone(), (at, column.kind))).collect();
        Self { values: vec![Value::Null; schema.columns.len()], columns, series, time, table }
    }

    /// Converts a point that has this time since 1970.
    pub(super) fn row(&mut self, point: &Point<'_>, time: Duration) -> Result<Row, Mismatch> {
        self.values.fill(Value::Null);
        let mut missing = Vec::new();
        for (name, value) in columns_of(point) {
            let found = self.columns.get(name).or_else(|| self.columns.get(&*stela_name(name)));
            let Some(&(at, kind)) = found else {
                if self
                    .table
                    .schema()
                    .column(&stela_name(name))
                    .is_some_and(|at| at < self.values.len())
                {
                    return Err(Mismatch::Invalid(DropReason::ReservedName(Excerpt::of(name))));
                }
                missing.push((stela_name(name).into_owned(), value.kind()));
                continue;
            };
            let converted = value.to_column(kind).ok_or_else(|| {
                Mismatch::Invalid(DropReason::TypeConflict {
                    name: Excerpt::of(name),
                    given: value.kind(),
                    expected: kind,
                })
            })?;
            if std::mem::replace(&mut self.values[at], converted) != Value::Null {
                return Err(Mismatch::Invalid(DropReason::DuplicateName(Excerpt::of(name))));
            }
        }
        if !missing.is_empty() {
            return Err(check_names(point)
                .map_or_else(Mismatch::Invalid, |()| Mismatch::MissingColumns(missing)));
        }
        if let Some(at) = self.series {
            self.values[at] = Value::Varchar(point.series());
        }
        if let Some((at, kind, unit)) = self.time {
            let time = i64::try_from(unit.floor(time)).unwrap_or(i64::MAX);
            self.values[at] = if kind == ColumnType::Timestamp {
                Value::Timestamp(time)
            } else {
                Value::BigInt(time)
            };
        }
        let millis = TimeUnit::Milliseconds.floor(time);
        self.table
            .checked_row(&self.values, millis)
            .map_err(|error| Mismatch::Invalid(DropReason::InvalidRow(error)))
    }
}
