//! Maps points to the rows of a table: a measurement is a table, its series is the key, and tags and fields are
//! columns.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use stela_client::metering::Reserved;
use stela_client::{Client, ColumnType, Refusal, Row, RowBuilder, TableHandle, TimeUnit, Value};
use stela_types::point::{self, MERGE_LEVEL, NANOS_COLUMN, SERIES_COLUMN};
use stela_types::row::Field;

use super::columns::{Cell, ColumnMap, Location, stela_name};
use super::error::DropReason;
use super::line::Point;

/// The memory of a column in a [`ColumnMap`], besides four copies of its name.
const COLUMN_OVERHEAD_BYTES: usize = 192;
/// The number of partitions of which a page is sampled.
const SAMPLED_PARTITIONS: u32 = 16;

/// The reason why a point is not a row.
pub(super) enum Mismatch {
    /// The point would fit, but the table lacks this column and possibly others.
    MissingColumn(String),
    Invalid(DropReason),
}

impl From<DropReason> for Mismatch {
    fn from(reason: DropReason) -> Self {
        Self::Invalid(reason)
    }
}

/// An open table, and the positions of its columns.
pub(super) struct Target {
    pub(super) table: Arc<TableHandle>,
    pub(super) map: ColumnMap,
    series: Option<usize>,
    /// The time column of the first index.
    time: Option<usize>,
    unit: TimeUnit,
    nanos: Option<usize>,
    /// Whether the table gets a column for nanoseconds once a point has any.
    pub(super) may_gain_nanos: bool,
    _memory: Reserved,
}

impl Target {
    /// Fails if the request has no memory for the table's columns.
    pub(super) async fn new(table: Arc<TableHandle>) -> Result<Self, Refusal> {
        let schema = table.schema();
        let bytes: usize =
            schema.columns.iter().map(|column| 4 * column.name.len() + COLUMN_OVERHEAD_BYTES).sum();
        let mut memory = Reserved::default();
        memory.resize(bytes).await?;

        let index = schema.live_indexes().next().map(|(_, index)| index);
        let time = index.and_then(|index| schema.column(index.ts.as_ref()?));
        let unit = index.and_then(|index| index.time_unit).unwrap_or_default();
        let series = schema.column(SERIES_COLUMN);
        let nanos = point::nanos_column(schema);
        let may_gain_nanos = schema.options.replace.is_nothing()
            && schema.column(NANOS_COLUMN).is_none()
            && series.is_some()
            && table.format_level() >= MERGE_LEVEL;

        let map = ColumnMap::new(schema, &[series, time, nanos]);
        Ok(Self { table, map, series, time, unit, nanos, may_gain_nanos, _memory: memory })
    }

    /// Samples the stored rows to learn which `string` columns without a source hold fields, and reserves them for
    /// those.
    pub(super) async fn infer_fields(&mut self, client: &Client) -> Result<(), Refusal> {
        let Some(series_column) = self.series else { return Ok(()) };
        let schema = self.table.schema();
        self.map = ColumnMap::new(schema, &[self.series, self.time, self.nanos]);
        let mut unknown = self.map.strings_without_source();

        for pid in 0..schema.partition_num.min(SAMPLED_PARTITIONS) {
            if unknown.is_empty() {
                break;
            }
            let page = client
                .traverse(&self.table, pid, self.table.first_index(), 0, Bytes::new())
                .await?;

            // A tag appears in the series key, so a value whose name is missing there is a field.
            for values in page.rows.iter().filter_map(|(_, _, row)| self.table.decode(row).ok()) {
                let series = values[series_column].text().replace("\\ ", " ");
                for position in unknown.extract_if(.., |position| values[*position] != Value::Null)
                {
                    let tag_prefix = format!(",{}=", schema.columns[position].name);
                    if !stela_name(&series).contains(&tag_prefix) {
                        self.map.reserve_for_field(position);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns whether a point with this time needs a column for its nanoseconds that the table lacks.
    pub(super) fn lacks_nanos_for(&self, time: Duration) -> bool {
        self.may_gain_nanos && self.nanos_of(time) != 0
    }

    /// Returns whether the row of a point lacks digits of the timestamp in its line.
    pub(super) fn rounds(&self, point: &Point<'_>, time: Duration) -> bool {
        self.nanos.is_none() && point.time.is_some() && self.nanos_of(time) != 0
    }

    /// Returns the part of a time that the table's timestamps cannot hold.
    fn nanos_of(&self, time: Duration) -> u32 {
        match self.unit {
            TimeUnit::Seconds => time.subsec_nanos(),
            TimeUnit::Milliseconds => time.subsec_nanos() % 1_000_000,
            TimeUnit::Microseconds => time.subsec_nanos() % 1000,
            TimeUnit::Nanoseconds => 0,
        }
    }

    /// Converts a point that has this time since 1970.
    pub(super) fn row(
        &mut self,
        point: &Point<'_>,
        time: Duration,
        buffers: &mut RowBuffers,
    ) -> Result<Row, Mismatch> {
        self.map.check_fields(point)?;
        buffers.reset(self.map.columns.len());

        // Of a field that is given twice, the last value counts.
        let mut missing = None;
        for (number, cell) in Cell::all_of(point).enumerate() {
            match self.map.locate(number, cell)? {
                Location::Existing(position) => {
                    let kind = self.map.columns[position].kind;
                    buffers.values[position] = buffers
                        .convert(cell.value, kind)
                        .ok_or_else(|| cell.type_conflict(kind))?;
                }
                Location::Missing(name) => _ = missing.get_or_insert(name),
            }
        }

        if let Some(position) = self.series {
            let mut series = buffers.empty_string();
            point.write_series(&mut series);
            buffers.values[position] = Value::Varchar(series);
        }

        let millis = TimeUnit::Milliseconds.floor(time);
        if let Some(position) = self.time {
            let time =
                if self.unit == TimeUnit::Milliseconds { millis } else { self.unit.floor(time) };
            let time = i64::try_from(time).unwrap_or(i64::MAX);
            buffers.values[position] = match self.map.columns[position].kind {
                ColumnType::Timestamp => Value::Timestamp(time),
                _ => Value::BigInt(time),
            };
        }
        if let Some(position) = self.nanos
            && self.nanos_of(time) != 0
        {
            let nanos = Field::Whole(self.nanos_of(time).into());
            buffers.values[position] =
                nanos.value(self.map.columns[position].kind).unwrap_or(Value::Null);
        }

        // New columns cannot make an invalid row valid, so they are reported only for a valid one.
        let row = buffers
            .builder
            .build(&self.table, &buffers.values, millis)
            .map_err(DropReason::InvalidRow)?;
        match missing {
            Some(name) => Err(Mismatch::MissingColumn(name)),
            None if self.lacks_nanos_for(time) => {
                Err(Mismatch::MissingColumn(NANOS_COLUMN.to_owned()))
            }
            None => Ok(row),
        }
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
