//! Reads the newest row for each of many keys and times, with concurrent gets.
//!
//! Of several rows with the same time, a get finds the one that was written last.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use datafusion::arrow::array::{
    ArrayRef, AsArray as _, BooleanArray, Date32Array, Float32Array, Float64Array, Int16Array,
    Int32Array, Int64Array, StringArray,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Date32Type, Field, Int64Type, SchemaRef};
use datafusion::catalog::TableProvider as _;
use datafusion::common::{DataFusionError, Result, not_impl_err};
use datafusion::execution::memory_pool::MemoryReservation;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use stela_client::{Client, Get, ReadFrom, TimeMatch, Value};
use stela_types::row;
use stela_types::schema::{Index, limits};

use super::columns::index_columns;
use super::read::to_sql_array;
use super::selection::Selection;
use super::table::StelaTable;
use super::timestamps::{nanos_per, to_exact_unit};
use crate::error::{SqlError, sqlstate};

/// The number of gets in flight, which the client combines into a few messages for each tablet.
const CONCURRENT_GETS: usize = 512;

/// How the time of a row must compare with the given one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum TimeBound {
    /// No time is given.
    None,
    /// The row's time must be earlier than the given time.
    Before,
    /// The row's time must not be later than the given time.
    Until,
}

/// An encoded key, and the newest permitted time in the unit of the index.
type Request = (Bytes, Option<u64>);

/// The SQL columns of a row, and their approximate size.
struct FoundRow {
    values: Vec<Value>,
    bytes: usize,
}

/// The index in which rows are found.
#[derive(Clone)]
pub struct NewestRows {
    table: StelaTable,
    client: Client,
    index: usize,
    /// The positions of the index's key columns, in its order.
    key_columns: Vec<usize>,
    time_column: Option<usize>,
    bound: TimeBound,
    /// Whether a null in a key finds the rows that have a null there. Otherwise, it finds none.
    matches_nulls: bool,
}

impl NewestRows {
    /// Chooses the index that has exactly these key columns, and this time column if one is given.
    pub fn new(
        table: StelaTable,
        client: Client,
        keys: &BTreeSet<usize>,
        time_column: Option<usize>,
        bound: TimeBound,
    ) -> Result<Self> {
        let schema = table.schema();
        let position = |name: &String| schema.index_of(name).ok();
        let matching = table.readable_indexes().find_map(|(number, index)| {
            let (key_names, time_name) = index_columns(table.definition(), index);
            let columns: Vec<_> = key_names.iter().filter_map(position).collect();
            let has_time =
                time_column.is_none() || time_name.as_ref().and_then(position) == time_column;
            (has_time && BTreeSet::from_iter(columns.clone()) == *keys).then_some((number, columns))
        });

        match matching.filter(|_| table.definition().has_schema()) {
            Some((index, key_columns)) => Ok(Self {
                table,
                client,
                index,
                key_columns,
                time_column,
                bound,
                matches_nulls: false,
            }),
            None => {
                let name = |position: &usize| schema.field(*position).name().as_str();
                let key = keys.iter().map(name).collect::<Vec<_>>().join(", ");
                let time = time_column.map(|time| format!(" and the time {}", name(&time)));
                let table = &table.definition().name;
                not_impl_err!(
                    "this as-of join needs an index of \"{table}\" with the key ({key}){}; add one, or name it as \
                     \"{table}/INDEX\"",
                    time.unwrap_or_default()
                )
            }
        }
    }

    /// Makes a null in a key equal to a stored null.
    pub fn matching_nulls(self) -> Self {
        Self { matches_nulls: true, ..self }
    }

    /// Returns the SQL columns of the rows.
    pub fn schema(&self) -> SchemaRef {
        self.table.schema()
    }

    /// Returns the positions of the key columns, in the order in which a read takes their values.
    pub fn key_columns(&self) -> &[usize] {
        &self.key_columns
    }

    /// Checks that operands of these types can be compared with the index.
    pub fn check_types(&self, operands: &[ArrayRef]) -> Result<()> {
        self.requests(operands).map(drop)
    }

    /// Returns the columns of the row that each row of the operands finds, which are the keys and then any time.
    /// `memory` holds their size until the next read.
    pub async fn read(
        &self,
        operands: &[ArrayRef],
        memory: &MemoryReservation,
    ) -> Result<Vec<ArrayRef>> {
        let requests = self.requests(operands)?;
        memory.free();

        // In sorted order, the gets of a key tend to read the same block.
        let distinct: BTreeSet<Request> = requests.iter().flatten().cloned().collect();
        let gets = stream::iter(distinct).map(|request| self.get(request));
        let mut replies = gets.buffer_unordered(CONCURRENT_GETS);
        let mut found = BTreeMap::new();
        while let Some((request, row)) = replies.try_next().await? {
            if let Some(row) = row {
                memory.try_grow(row.bytes)?;
                found.insert(request, row);
            }
        }

        let rows: Vec<_> = requests.iter().map(|request| found.get(request.as_ref()?)).collect();
        memory.try_grow(rows.iter().flatten().map(|row| row.bytes).sum())?;

        let schema = self.schema();
        let columns = schema.fields().iter().enumerate();
        columns.map(|(position, field)| to_column(&rows, position, field.data_type())).collect()
    }

    /// Checks after the last read that the index still exists.
    pub async fn verify_index(&self, started: Instant) -> Result<()> {
        let selection = Selection::of_index(self.index(), self.table.base_index());
        Ok(selection.verify_index(self.table.handle(), started).await?)
    }

    fn index(&self) -> &Index {
        &self.table.definition().indexes[self.index]
    }

    /// Returns the request for each row of the operands, unless it cannot find a row.
    fn requests(&self, operands: &[ArrayRef]) -> Result<Vec<Option<Request>>> {
        let schema = self.schema();
        let mut keys = Vec::new();
        for (values, position) in operands.iter().zip(&self.key_columns) {
            keys.push(key_texts(values, schema.field(*position))?);
        }
        let times = match (operands.get(keys.len()), self.time_column) {
            (Some(values), Some(position)) => {
                Some(newest_times(values, schema.field(position), self.bound)?)
            }
            _ => None,
        };

        let request = |row: usize| {
            let texts: Vec<_> = keys.iter().map(|column| column[row].as_ref()).collect();
            let time = times.as_ref().map(|times| times[row]);
            if (texts.contains(&None) && !self.matches_nulls) || time == Some(None) {
                return Ok(None);
            }
            Ok(self.encode_key(&texts)?.map(|key| (key, time.flatten())))
        };
        (0..operands[0].len()).map(request).collect()
    }

    /// Encodes a key, unless no row can have it.
    fn encode_key(&self, texts: &[Option<&String>]) -> Result<Option<Bytes>> {
        let (key, exact_key) = self.table.definition().key_of(self.index(), texts);
        if exact_key.is_some() {
            return not_impl_err!(
                "index {} does not escape its keys, so an as-of join cannot find a null, '-' or a key with '|' in it; \
                 add the index again",
                self.index().name
            );
        }
        Ok(Some(key).filter(|key| (1..=limits::KEY).contains(&key.len())))
    }

    async fn get(&self, request: Request) -> Result<(Request, Option<FoundRow>)> {
        // A tablet takes the time 0 for no bound.
        let get = match request.1 {
            None => Get::default(),
            Some(0) => Get { ts: 1, kind: TimeMatch::Lt, ..Get::default() },
            Some(ts) => Get { ts, kind: TimeMatch::Le, ..Get::default() },
        };
        let handle = self.table.handle();
        let reply = self.client.find(handle, self.index as u32, &request.0, get, ReadFrom::Leader);
        let Some((time, stored)) = reply.await.map_err(SqlError::from)? else {
            return Ok((request, None));
        };

        // The column `time` follows the stored ones, if the table has it.
        let mut values = row::decode(&self.table.definition().columns, &stored)
            .map_err(|error| SqlError::new(sqlstate::SYSTEM_ERROR, error.to_string()))?;
        values.push(Value::Timestamp(time.cast_signed()));
        let bytes = stored.len() + size_of_val(values.as_slice());
        Ok((request, Some(FoundRow { values, bytes })))
    }

    fn identity(&self) -> (u32, usize, TimeBound, bool) {
        (self.table.handle().tid(), self.index, self.bound, self.matches_nulls)
    }
}

impl PartialEq for NewestRows {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for NewestRows {}

impl Hash for NewestRows {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl fmt::Debug for NewestRows {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "table={}, index={}", self.table.definition().name, self.index().name)
    }
}

/// Writes values as they are written in a key. A time that the column cannot hold becomes the key of no row.
fn key_texts(values: &ArrayRef, column: &Field) -> Result<Vec<Option<String>>> {
    Ok(match (values.data_type(), column.data_type()) {
        (DataType::Date32, DataType::Date32) => {
            let days = values.as_primitive::<Date32Type>().iter();
            days.map(|day| Some(Value::Date(day?).text())).collect()
        }
        (DataType::Timestamp(from, Some(_)), DataType::Timestamp(to, _)) => {
            let times = scaled(values, nanos_per(*from))?.into_iter();
            let text = |nanos| match to_exact_unit(nanos, *to) {
                Some(time) => time.to_string(),
                None => format!("{nanos} ns"),
            };
            times.map(|nanos| nanos.map(text)).collect()
        }
        (given, stored)
            if given == stored
                || given.is_null()
                || (given.is_string() && stored.is_string())
                || (given.is_integer() && stored.is_integer()) =>
        {
            let texts = cast(values, &DataType::Utf8)?;
            texts.as_string::<i32>().iter().map(|text| text.map(str::to_owned)).collect()
        }
        _ => return Err(type_error(values, column)),
    })
}

/// Returns the newest time of the index that satisfies each bound, if there is one.
fn newest_times(values: &ArrayRef, column: &Field, bound: TimeBound) -> Result<Vec<Option<u64>>> {
    let (given_unit, index_unit) = match (values.data_type(), column.data_type()) {
        (DataType::Timestamp(from, Some(_)), DataType::Timestamp(to, _)) => {
            (nanos_per(*from), nanos_per(*to))
        }
        (given, stored) if given.is_null() || (given.is_integer() && stored.is_integer()) => (1, 1),
        _ => return Err(type_error(values, column)),
    };

    let newest = |time: Option<i128>| {
        let newest = (time? - i128::from(bound == TimeBound::Before)).div_euclid(index_unit);
        u64::try_from(newest.min(i64::MAX.into())).ok()
    };
    Ok(scaled(values, given_unit)?.into_iter().map(newest).collect())
}

fn scaled(values: &ArrayRef, factor: i128) -> Result<Vec<Option<i128>>> {
    let counts = cast(values, &DataType::Int64)?;
    let counts = counts.as_primitive::<Int64Type>().iter();
    Ok(counts.map(|count| Some(i128::from(count?) * factor)).collect())
}

fn type_error(values: &ArrayRef, column: &Field) -> DataFusionError {
    let name = |data_type| crate::values::postgres_type(data_type).to_string();
    let message = format!(
        "an as-of join cannot compare column {} with a value of type {}; cast the value to {}",
        column.name(),
        name(values.data_type()),
        name(column.data_type())
    );
    SqlError::new(sqlstate::DATATYPE_MISMATCH, message).into()
}

fn to_column(
    rows: &[Option<&FoundRow>],
    position: usize,
    data_type: &DataType,
) -> Result<ArrayRef> {
    macro_rules! collect {
        ($array:ty, $value:pat => $native:expr) => {{
            let natives = rows.iter().map(|row| match &(*row)?.values[position] {
                $value => Some($native),
                _ => None,
            });
            Arc::new(natives.collect::<$array>())
        }};
    }

    let column: ArrayRef = match data_type {
        DataType::Boolean => collect!(BooleanArray, Value::Bool(flag) => *flag),
        DataType::Int16 => collect!(Int16Array, Value::SmallInt(number) => *number),
        DataType::Int32 => collect!(Int32Array, Value::Int(number) => *number),
        DataType::Float32 => collect!(Float32Array, Value::Float(number) => *number),
        DataType::Float64 => collect!(Float64Array, Value::Double(number) => *number),
        DataType::Utf8 => collect!(StringArray, Value::Varchar(text) => text),
        DataType::Date32 => collect!(Date32Array, Value::Date(days) => *days),
        _ => collect!(Int64Array, Value::BigInt(number) | Value::Timestamp(number) => *number),
    };
    to_sql_array(&column, data_type)
}
