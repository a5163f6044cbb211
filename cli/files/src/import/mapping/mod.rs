//! Converts a record of the file to a row of the table.
//!
//! A *record* is the list of fields that the file holds for one row. A *time source* is the fields that together form
//! one time, such as a date and a time of day.
//!
//! A mapping is used in four steps: `new` matches the columns, `observe` gathers evidence from the records,
//! `resolve_time_formats` chooses the time parsers from that evidence, and `row` converts each record.

mod error;
mod find;
mod repeated_times;
mod separators;
mod time_source;
mod value;

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use chrono::{DateTime, TimeDelta};
use stela_client::{Row, TableHandle};
use stela_types::row::Value;
use stela_types::schema::{Column, Index, Table, limits};

use super::columns::Columns;
use super::record::{Field, FieldKind, Record};
use super::time::{self, ResolvedTime, TimeError, TimeParser};
pub(super) use error::InvalidRow;
use repeated_times::RepeatedTimes;
use separators::SeparatorCheck;
use time_source::TimeSource;
pub use value::Decimal;
pub(super) use value::NumberFormat;

/// The flags that select and interpret the file's columns.
#[derive(Clone, Default, Debug)]
pub(super) struct MappingOptions {
    pub(super) key: Option<String>,
    /// A constant key for all rows.
    pub(super) key_value: Option<String>,
    pub(super) time: Option<String>,
    /// Whether the current time stands in for index times that the file lacks.
    pub(super) time_now: bool,
    pub(super) value: Option<String>,
    /// The number format and the null markers.
    pub(super) numbers: NumberFormat,
    /// Whether keys and values may be arbitrary bytes.
    pub(super) binary: bool,
}

/// Maps the fields of a record to the key, timestamp and values of a row.
#[derive(Clone, Debug)]
pub(super) struct Mapping {
    /// The number of columns in the file.
    width: usize,
    layout: RowLayout,
    time_sources: Vec<TimeSource>,
    /// The index of the time source that supplies the row's timestamp, as opposed to a column value, if the file has
    /// one.
    row_time_index: Option<usize>,
    /// The names of the columns for which the current time stands in.
    pub(super) stamped_columns: Vec<String>,
    numbers: NumberFormat,
    /// For a table without a schema, the first value that is not a number in the `--decimal` format.
    non_numeric_value: Option<String>,
    binary: bool,
    separators: SeparatorCheck,
    padding: SeparatorPadding,
    repeated_times: RepeatedTimes,
}

/// Whether every separator in the file is followed by a space. If so, that space is not part of the field.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum SeparatorPadding {
    #[default]
    Unknown,
    Everywhere,
    NotEverywhere,
}

#[derive(Clone, Debug)]
enum RowLayout {
    /// A table without a schema. The timestamp comes from the first time source.
    Plain { key: Key, value: usize },
    /// A table with a schema, and the source of each of its columns. `time` is the time source for indexes without a
    /// time column.
    Schema { columns: Vec<(Column, ColumnSource)>, time: Option<usize> },
}

/// The key of a table without a schema.
#[derive(Clone, Debug)]
enum Key {
    /// The listed fields, joined by `|` like a composite key.
    Fields(Vec<usize>),
    Constant(Bytes),
}

/// The source of a column.
#[derive(Clone, Debug)]
enum ColumnSource {
    Field {
        position: usize,
        is_key: bool,
    },
    /// The time at this position in `Mapping::time_sources`.
    Time(usize),
    /// The same text for all rows.
    Constant(String),
}

/// A converted row, with the facts that batching and the report need.
pub(super) struct MappedRow {
    pub(super) row: Row,
    /// The row's timestamp in the first index.
    pub(super) time: u64,
    /// Whether the row has expired in all indexes.
    pub(super) expired: bool,
    /// Whether the record lacked trailing fields.
    pub(super) short: bool,
    /// Whether one of its times has digits that its column lacks.
    pub(super) rounded: bool,
}

/// The contents of a row before it is encoded.
#[derive(Clone, PartialEq, Debug)]
enum Content {
    Plain {
        key: Bytes,
        value: Bytes,
        time: u64,
    },
    /// `time` is the request timestamp, used by indexes without a time column.
    Values {
        values: Vec<Value>,
        time: Option<u64>,
    },
}

impl Mapping {
    /// Finds a source in the file for everything that the table needs.
    pub(super) fn new(
        table: &Table,
        columns: &Columns,
        options: &MappingOptions,
    ) -> anyhow::Result<Self> {
        let located = if table.has_schema() {
            find::locate_schema(table, columns, options)?
        } else {
            find::locate_plain(table, columns, options)?
        };
        let stamped_columns = located.stamped_columns(table);
        if let Some(name) = stamped_columns.iter().find(|name| columns.contains(name)) {
            anyhow::bail!(
                "the file has several columns for the time {name}: rename all but one with --columns"
            );
        }

        // The current time does not count as a timestamp that the file supplies.
        let find::Located { layout, time_sources, row_time_index } = located;
        let row_time_index = row_time_index.filter(|i| !time_sources[*i].is_current_time());

        Ok(Self {
            width: columns.width(),
            layout,
            time_sources,
            row_time_index,
            stamped_columns,
            numbers: options.numbers.clone(),
            non_numeric_value: None,
            binary: options.binary,
            separators: SeparatorCheck::default(),
            padding: SeparatorPadding::default(),
            repeated_times: RepeatedTimes::default(),
        })
    }

    /// Returns what a file column maps to: `key`, `time`, `value` or a table column. Returns `None` if it is unused.
    pub(super) fn role(&self, position: usize) -> Option<String> {
        let in_time_source = |i: usize| self.time_sources[i].fields.contains(&position);
        match &self.layout {
            RowLayout::Plain { key: Key::Fields(fields), .. } if fields.contains(&position) => {
                Some("key".into())
            }
            RowLayout::Plain { value, .. } if *value == position => Some("value".into()),
            RowLayout::Plain { .. } => in_time_source(0).then(|| "time".into()),
            RowLayout::Schema { columns, time } => {
                let uses_field = |source: &ColumnSource| match source {
                    ColumnSource::Field { position: field, .. } => *field == position,
                    ColumnSource::Time(i) => in_time_source(*i),
                    ColumnSource::Constant(_) => false,
                };
                if let Some((column, _)) = columns.iter().find(|(_, source)| uses_field(source)) {
                    return Some(column.name.clone());
                }
                time.is_some_and(in_time_source).then(|| "time".into())
            }
        }
    }

    /// Returns whether rows get the current time in some index.
    pub(super) fn uses_current_time(&self) -> bool {
        self.time_sources.iter().any(TimeSource::is_current_time)
    }

    /// Returns whether a record is a line of prose that the current time would turn into a row.
    pub(super) fn is_untimed_remark(&self, record: &Record) -> bool {
        if !record.is_short() || !self.uses_current_time() {
            return false;
        }
        let mut texts = record.texts();
        texts.retain(|text| !text.is_empty());
        matches!(&texts[..], [text] if text.starts_with('#') || text.contains(' '))
    }

    /// Returns the source of the row's timestamp, if the file has one.
    fn row_time_source(&self) -> Option<&TimeSource> {
        self.time_sources.get(self.row_time_index?)
    }

    /// Returns the file columns that hold the row's timestamp.
    pub(super) fn time_fields(&self) -> &[usize] {
        self.row_time_source().map_or(&[], |source| &source.fields)
    }

    /// Returns the file columns that hold the row's key.
    fn key_fields(&self) -> Vec<usize> {
        match &self.layout {
            RowLayout::Plain { key: Key::Fields(fields), .. } => fields.clone(),
            RowLayout::Plain { .. } => Vec::new(),
            RowLayout::Schema { columns, .. } => {
                let key = columns.iter().filter_map(|(_, source)| match source {
                    ColumnSource::Field { position, is_key: true } => Some(*position),
                    ColumnSource::Field { .. }
                    | ColumnSource::Time(_)
                    | ColumnSource::Constant(_) => None,
                });
                key.collect()
            }
        }
    }

    /// Whether all key fields of the record are empty. This is always true with a constant key.
    pub(super) fn lacks_key(&self, record: &Record) -> bool {
        self.key_fields().iter().all(|position| record.get(*position).trim_ascii().is_empty())
    }

    /// Learns from a record how the file formats times, numbers and separators.
    pub(super) fn observe(&mut self, record: &Record) {
        self.observe_padding(record);
        for source in &mut self.time_sources {
            source.observe(record);
        }
        self.observe_numbers(record);
    }

    /// Tracks whether every separator is followed by a space. Quoted and empty fields give no evidence.
    fn observe_padding(&mut self, record: &Record) {
        if self.padding == SeparatorPadding::NotEverywhere {
            return;
        }

        let is_plain =
            |field: &Field<'_>| field.kind == FieldKind::Plain && !field.bytes.is_empty();
        for field in record.fields().skip(1).filter(is_plain) {
            if !field.bytes.starts_with(b" ") {
                self.padding = SeparatorPadding::NotEverywhere;
                return;
            }
            self.padding = SeparatorPadding::Everywhere;
        }
    }

    /// Looks for ambiguous separators in numbers or, without a schema, for a value that only resembles a number.
    fn observe_numbers(&mut self, record: &Record) {
        match &self.layout {
            RowLayout::Schema { columns, .. } => {
                for (column, source) in columns {
                    if let ColumnSource::Field { position, .. } = source {
                        self.separators.observe(
                            &self.numbers,
                            column,
                            *position,
                            record.field(*position),
                        );
                    }
                }
            }
            RowLayout::Plain { value, .. } if self.non_numeric_value.is_none() => {
                let field = record.field(*value);
                let Ok(text) = text(field, *value) else { return };
                let may_convert = self.numbers.decimal.is_some() && field.kind != FieldKind::Number;
                if may_convert && self.numbers.is_number_lookalike(&text) {
                    self.non_numeric_value = Some(text.into_owned());
                }
            }
            RowLayout::Plain { .. } => {}
        }
    }

    /// Returns a message with the remedy if the number format is ambiguous.
    pub(super) fn number_ambiguity(&self) -> Option<&str> {
        self.separators.ambiguity.as_deref()
    }

    /// Chooses the parser for each time column, and returns notes for the user. The flags apply to the row's timestamp;
    /// other columns may use a different format.
    pub(super) fn resolve_time_formats(
        &mut self,
        flag_parser: Option<&TimeParser>,
        zone: Option<super::time::Tz>,
        columns: &Columns,
    ) -> anyhow::Result<Vec<String>> {
        let mut notes = Vec::new();
        let has_no_row_time = self.row_time_index.is_none();
        for (i, source) in self.time_sources.iter_mut().enumerate() {
            if source.is_current_time() {
                continue;
            }

            let names: Vec<_> = source.fields.iter().map(|field| columns.name(*field)).collect();
            let name = names.join(", ");
            let zone = source.choose_zone(&name, zone, &mut notes);

            // The flags also decide for any other column whose values leave its format in doubt.
            let inferred_parser = source.stats.infer_parser();
            let warning = source.stats.small_number_warning();
            let flag_parser = flag_parser.map(|flag_parser| flag_parser.clone().in_zone(zone));
            let flags_apply = self.row_time_index == Some(i) || has_no_row_time || source.is_number;
            let is_in_doubt = inferred_parser.is_err() || warning.is_some();
            if let Some(flag_parser) = &flag_parser
                && (flags_apply || flag_parser.is_for_all_columns || is_in_doubt)
            {
                source.parser = flag_parser.clone();
                source.is_given = true;
                continue;
            }

            let inferred_parser =
                inferred_parser.map_err(|e| anyhow::anyhow!("column {name}: {e}"))?;
            source.parser = inferred_parser.in_zone(zone);
            source.fallback = flag_parser;
            if let Some(description) = source.parser.describe().or(warning) {
                notes.push(format!("the times of column {name} are {description}"));
            }
        }
        notes.dedup();

        if self.padding == SeparatorPadding::Everywhere {
            notes.push("the space after each separator belongs to no field".into());
        }
        if let Some(text) = &self.non_numeric_value {
            notes.push(format!("the values are text, and not numbers: '{text}'"));
        }
        Ok(notes)
    }

    /// Returns a hash of the record's key.
    pub(super) fn key_hash(&self, record: &Record) -> u64 {
        let mut hash = DefaultHasher::new();
        for position in self.key_fields() {
            record.get(position).trim_ascii().hash(&mut hash);
        }
        hash.finish()
    }

    /// Whether a flag, the header or a value gives the row's timestamp a time zone. Call it after the formats are
    /// [resolved](Self::resolve_time_formats).
    pub(super) fn row_time_has_zone(&self) -> bool {
        let source = self.row_time_source();
        source.is_some_and(|source| source.has_zone_in_values || source.parser.has_zone())
    }

    /// Records the time of a row, so that local times repeated by a DST change can be resolved. Call it after the
    /// formats are [resolved](Self::resolve_time_formats).
    pub(super) fn track_repeated_time(&mut self, record: &Record) {
        let Some(source) = self.row_time_source() else { return };
        match source.read(record, &self.numbers) {
            Ok(Some(ResolvedTime::Unique(ms))) => {
                self.repeated_times.observe(self.key_hash(record), ms)
            }
            Ok(Some(ResolvedTime::Repeated(ms, _))) => {
                self.repeated_times.observe_repeated(self.key_hash(record), ms)
            }
            _ => {}
        }
    }

    /// Returns the text of the row's timestamp, or `None` if the table takes no timestamp from the file.
    pub(super) fn row_time_text<'a>(&self, record: &'a Record) -> Option<Cow<'a, str>> {
        self.row_time_source()?.text(record).ok()
    }

    /// Returns the value of time source `source_index` in milliseconds since 1970, or `None` if it is null.
    fn time_ms(
        &self,
        source_index: usize,
        record: &Record,
        now: u64,
    ) -> Result<Option<i64>, InvalidRow> {
        let source = &self.time_sources[source_index];
        if source.is_current_time() {
            return Ok(Some(now.cast_signed()));
        }

        match source.read(record, &self.numbers)? {
            None => Ok(None),
            Some(ResolvedTime::Unique(ms)) => Ok(Some(ms)),
            Some(local_time) => {
                // The order of the rows can resolve a repeated local time, but only for the row's timestamp.
                if let ResolvedTime::Repeated(first, second) = local_time
                    && self.row_time_index == Some(source_index)
                    && let Some(ms) =
                        self.repeated_times.choose(self.key_hash(record), (first, second))
                {
                    return Ok(Some(ms));
                }

                let text = source.text(record).unwrap_or_default();
                Err(source.parser.dst_error(&text, local_time).into())
            }
        }
    }

    /// Returns the timestamp of a row, which must be present and not before 1970.
    pub(super) fn row_time(
        &self,
        source_index: usize,
        record: &Record,
        now: u64,
    ) -> Result<u64, InvalidRow> {
        let ms = self.time_ms(source_index, record, now)?.ok_or(TimeError::Empty)?;
        u64::try_from(ms).map_err(|_| {
            let text = self.time_sources[source_index].text(record).unwrap_or_default();
            InvalidRow::NegativeTime { text: text.trim().into() }
        })
    }

    /// Converts a record to a row of the table.
    ///
    /// # Errors
    /// Fails if the record is not a valid row.
    pub(super) fn row(
        &self,
        table: &TableHandle,
        record: &Record,
        now: u64,
    ) -> Result<MappedRow, InvalidRow> {
        let schema = table.schema();
        let short = record.is_short() || record.len() < self.width;
        let rounded =
            self.time_sources.iter().any(|source| source.is_rounded(record, &self.numbers));

        let mapped = match self.content(record, now)? {
            Content::Plain { key, value, time } => MappedRow {
                row: table.plain(key, value, time),
                time,
                expired: schema.expired(&[], time, now),
                short,
                rounded,
            },
            Content::Values { values, time } => {
                // Without a timestamp of the row to fall back on, each index needs a time in its column.
                let lacks_time = |index: &Index| schema.time(index, &values).is_none();
                if time.is_none()
                    && let Some((_, index)) =
                        schema.live_indexes().find(|(_, index)| lacks_time(index))
                {
                    let column = index.ts.as_deref().unwrap_or("time");
                    return Err(InvalidRow::MissingIndexTime { column: column.into() });
                }

                schema.check_time_units(&values).map_err(|e| InvalidRow::TimeUnit(e.into()))?;
                let time = time.unwrap_or(0);
                let first_index = schema.indexes.get(table.first_index() as usize);
                let first_index_time = first_index.and_then(|index| schema.time(index, &values));
                let expired = schema.expired(&values, time, now);
                let row = table.row(&values, time)?;
                MappedRow { row, time: first_index_time.unwrap_or(time), expired, short, rounded }
            }
        };

        check_limits(schema, &mapped.row)?;
        Ok(mapped)
    }

    /// Parses the fields of a record that the table needs.
    fn content(&self, record: &Record, now: u64) -> Result<Content, InvalidRow> {
        if self.is_untimed_remark(record) {
            return Err(InvalidRow::Remark);
        }

        match &self.layout {
            RowLayout::Plain { key, value } => Ok(Content::Plain {
                key: match key {
                    Key::Constant(key) => key.clone(),
                    Key::Fields(fields) => self.key(record, fields)?,
                },
                value: self.value(record.field(*value), *value)?,
                time: self.row_time(0, record, now)?,
            }),
            RowLayout::Schema { columns, time } => {
                let value = |(column, source): &(Column, ColumnSource)| {
                    self.column(column, source, record, now)
                };
                let values = columns.iter().map(value).collect::<Result<_, _>>()?;
                let time = time
                    .map(|source_index| self.row_time(source_index, record, now))
                    .transpose()?;
                Ok(Content::Values { values, time })
            }
        }
    }

    /// Returns the key of a row of a table without a schema.
    fn key(&self, record: &Record, fields: &[usize]) -> Result<Bytes, InvalidRow> {
        if let [position] = fields {
            let field = record.field(*position);
            if self.binary || field.kind == FieldKind::Bytes {
                return Ok(Bytes::copy_from_slice(field.bytes));
            }
        }

        let part = |position: &usize| {
            let field = record.field(*position);
            let text = text(field, *position)?;
            let exact = field.kind == FieldKind::Exact && fields.len() == 1;
            Ok(if exact { text.into_owned() } else { text.trim().to_owned() })
        };
        let texts: Result<Vec<String>, InvalidRow> = fields.iter().map(part).collect();
        Ok(texts?.join("|").into())
    }

    /// Returns the value of a row of a table without a schema.
    fn value(&self, field: Field<'_>, position: usize) -> Result<Bytes, InvalidRow> {
        if self.binary || field.kind == FieldKind::Bytes {
            return Ok(Bytes::copy_from_slice(field.bytes));
        }

        let is_text = field.kind != FieldKind::Number;
        let convert = is_text && self.numbers.decimal.is_some() && self.non_numeric_value.is_none();
        let text = text(field, position)?;
        let text = self.strip_padding(field, position, &text);
        let text = self.numbers.untyped_value(text, field.kind == FieldKind::Exact, convert);
        Ok(Bytes::copy_from_slice(text.as_bytes()))
    }

    /// Strips the leading space from `text` if the file pads its separators.
    fn strip_padding<'a>(&self, field: Field<'_>, position: usize, text: &'a str) -> &'a str {
        let is_spaced = self.padding == SeparatorPadding::Everywhere
            && field.kind == FieldKind::Plain
            && position > 0;
        if is_spaced { text.trim_start() } else { text }
    }

    /// Returns the value that a record supplies for a column of the table.
    fn column(
        &self,
        column: &Column,
        source: &ColumnSource,
        record: &Record,
        now: u64,
    ) -> Result<Value, InvalidRow> {
        match source {
            ColumnSource::Constant(text) => {
                let field = Field { bytes: text.as_bytes(), kind: FieldKind::Exact };
                let is_key = true;
                Ok(value::parse(column, field, text, is_key, &self.numbers)?)
            }
            ColumnSource::Field { position, is_key } => {
                let field = record.field(*position);
                let text = text(field, *position)?;
                let text = self.strip_padding(field, *position, &text);
                Ok(value::parse(column, field, text, *is_key, &self.numbers)?)
            }
            ColumnSource::Time(source_index) => {
                let in_column = |error| InvalidRow::InColumn {
                    error: Box::new(error),
                    column: column.name.clone(),
                };
                match self.time_ms(*source_index, record, now).map_err(in_column)? {
                    None if column.not_null => {
                        Err(InvalidRow::NullTime { column: column.name.clone() })
                    }
                    None => Ok(Value::Null),
                    Some(ms) => {
                        let source = &self.time_sources[*source_index];
                        let text = source.text(record)?;
                        Ok(value::time_value(column, source.in_unit(ms, &text, record), &text)?)
                    }
                }
            }
        }
    }
}

/// Returns the text of a field, formatting typed times. `position` is the field's position, for errors.
fn text(field: Field<'_>, position: usize) -> Result<Cow<'_, str>, InvalidRow> {
    let time = || {
        let nanos = TimeDelta::nanoseconds(field.sub_millisecond_nanos().into());
        DateTime::from_timestamp_millis(field.number()?)?.checked_add_signed(nanos)
    };
    let formatted = match field.kind {
        FieldKind::Timestamp => time().map(|time| time.format("%Y-%m-%dT%H:%M:%S%.fZ").to_string()),
        FieldKind::LocalTimestamp => {
            time().map(|time| time.format("%Y-%m-%dT%H:%M:%S%.f").to_string())
        }
        FieldKind::Day => {
            let ms = field.number().and_then(|days| days.checked_mul(time::DAY_MS));
            let day = ms.and_then(DateTime::from_timestamp_millis);
            day.map(|day| day.format("%Y-%m-%d").to_string())
        }
        FieldKind::Plain
        | FieldKind::Exact
        | FieldKind::Bytes
        | FieldKind::Null
        | FieldKind::Number => None,
    };

    if let Some(formatted) = formatted {
        return Ok(formatted.into());
    }
    std::str::from_utf8(field.bytes)
        .map(Cow::Borrowed)
        .map_err(|_| InvalidRow::NotUtf8 { number: position + 1 })
}

/// Checks the size limits of a row on the client, so that a violation is reported with its line number.
fn check_limits(table: &Table, row: &Row) -> Result<(), InvalidRow> {
    if row.value.len() > limits::VALUE {
        return Err(InvalidRow::RowTooLarge { bytes: row.value.len() });
    }

    for (index, key) in &row.dimensions {
        let name = || table.indexes.get(*index as usize).map_or("key", |i| i.name.as_str());
        if key.is_empty() {
            return Err(InvalidRow::EmptyKey { index: name().into() });
        }
        if key.len() > limits::KEY {
            return Err(InvalidRow::KeyTooLarge { bytes: key.len(), index: name().into() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
