//! Converts a record of the file to a row of the table.

mod error;
mod find;
mod separators;
mod twice;
mod value;

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use chrono::DateTime;
use stela_client::{Row, TableHandle};
use stela_types::row::Value;
use stela_types::schema::{Column, Index, Table, TimeUnit, limits};

use super::columns::Columns;
use super::record::{Field, Kind, Record};
use super::time::{self, Reading, TimeError, Wall};
pub(super) use error::InvalidRow;
use separators::Separators;
use twice::Twice;
pub use value::Decimal;
pub(super) use value::Numbers;

/// What the flags say of the columns.
#[derive(Clone, Default, Debug)]
pub(super) struct Wanted {
    pub(super) key: Option<String>,
    /// The key of all rows.
    pub(super) key_value: Option<String>,
    pub(super) time: Option<String>,
    pub(super) value: Option<String>,
    /// How numbers are written, and what stands for none.
    pub(super) numbers: Numbers,
    /// Whether values may be any bytes.
    pub(super) binary: bool,
}

/// Which fields of a record belong to which part of a row.
#[derive(Clone, Debug)]
pub(super) struct Mapping {
    /// The number of columns of the file.
    width: usize,
    parts: Parts,
    moments: Vec<Moment>,
    /// The moment that is the time of the row, and not only one of its values.
    own: usize,
    numbers: Numbers,
    /// A value of a table without columns that is no number as the flags say.
    other: Option<String>,
    binary: bool,
    separators: Separators,
    blanks: Blanks,
    twice: Twice,
}

/// Whether a blank follows each separator of the file. It belongs to no text then.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Blanks {
    #[default]
    Unknown,
    Everywhere,
    NotEverywhere,
}

#[derive(Clone, Debug)]
enum Parts {
    /// A table without a schema. The time is the first moment.
    Plain { key: Key, value: usize },
    /// The source of each column of the table. `time`: the moment of indexes without a ts column.
    Schema { columns: Vec<(Column, ColumnSource)>, time: Option<usize> },
}

/// The key of a table without a schema.
#[derive(Clone, Debug)]
enum Key {
    /// Several fields are joined by `|`, as in a key of several columns.
    Fields(Vec<usize>),
    All(Bytes),
}

/// The source of a column.
#[derive(Clone, Debug)]
enum ColumnSource {
    Field {
        at: usize,
        is_key: bool,
    },
    Moment(usize),
    /// The same text in all rows.
    All(String),
}

/// Fields that are a time together.
#[derive(Clone, Debug, Default)]
struct Moment {
    fields: Vec<usize>,
    /// It is a day, which is the same in all time zones.
    is_day: bool,
    /// It is a number in the table.
    is_number: bool,
    /// The unit that an index declares for that number.
    unit: TimeUnit,
    /// Whether flags say how it is read.
    is_given: bool,
    /// Whether the column is finer than ms, and the file has typed timestamps, which are read in ms.
    is_truncated: bool,
    /// What the survey has learned.
    column: time::Column,
    reading: Reading,
    /// How a text is read that is not written as the others are.
    or: Option<Reading>,
}

impl Moment {
    /// Converts a time that was read from `text` to the unit of its column. An integer that is already in that unit keeps all
    /// its digits.
    fn in_unit(&self, ms: i64, text: &str) -> i64 {
        /// No unit can be recognized in smaller integers.
        const LEAST_RECOGNIZED: i64 = 1_000_000_000;
        let (converted, tolerance) = match self.unit {
            TimeUnit::Milliseconds => return ms,
            TimeUnit::Seconds => (ms.div_euclid(1000), 1_u64),
            TimeUnit::Microseconds => (ms.saturating_mul(1000), 1000),
            TimeUnit::Nanoseconds => (ms.saturating_mul(1_000_000), 1_000_000),
        };
        let is_in_unit = |n: &i64| {
            n.abs_diff(converted) < tolerance
                || (!self.is_given && *n == ms && *n < LEAST_RECOGNIZED)
        };
        // The digits of a time of day beyond the ms.
        let fraction = text
            .split_once(':')
            .and_then(|(_, rest)| rest.split_once(['.', ',']))
            .map_or("", |(_, digits)| digits);
        let digits =
            fraction.bytes().take_while(u8::is_ascii_digit).skip(3).chain(std::iter::repeat(b'0'));
        let finer = digits
            .take(tolerance.ilog10() as usize)
            .fold(0, |all, digit| all * 10 + i64::from(digit - b'0'));
        text.trim().parse().ok().filter(is_in_unit).unwrap_or(converted.saturating_add(finer))
    }

    fn text<'a>(&self, record: &'a Record) -> Result<Cow<'a, str>, InvalidRow> {
        match self.fields[..] {
            [at] => Ok(match text(record.field(at), at)? {
                Cow::Borrowed(text) => value::narrow(text),
                owned => owned,
            }),
            _ => {
                let texts: Result<Vec<String>, InvalidRow> = self
                    .fields
                    .iter()
                    .map(|at| Ok(text(record.field(*at), *at)?.trim().to_owned()))
                    .collect();
                let texts = texts?;
                let empty = texts.iter().filter(|text| text.is_empty()).count();
                if empty > 0 && empty < texts.len() {
                    return Err(InvalidRow::IncompleteTime { text: texts.join(" ").trim().into() });
                }
                Ok(texts.join(" ").trim().to_owned().into())
            }
        }
    }

    /// The field, if it is a time already, and not a text.
    fn typed(&self, record: &Record) -> Option<Wall> {
        let [at] = self.fields[..] else { return None };
        let field = record.field(at);
        match field.kind {
            Kind::Moment => field.number().map(Wall::Once),
            Kind::Wall => field.number().map(|ms| self.reading.wall(ms)),
            Kind::Day => field.number()?.checked_mul(time::DAY).map(Wall::Once),
            Kind::Plain | Kind::Exact | Kind::Bytes | Kind::Null | Kind::Number => None,
        }
    }

    /// Reads the time of a record. `None`: it has none.
    fn read(&self, record: &Record, numbers: &Numbers) -> Result<Option<Wall>, InvalidRow> {
        if let Some(wall) = self.typed(record) {
            return Ok(Some(wall));
        }
        let text = self.text(record)?;
        let field = record.field(self.fields.first().copied().unwrap_or(usize::MAX));
        if numbers.is_null(field, text.trim()) {
            return Ok(None);
        }
        let read = self.reading.read(&text);
        let or = |error| self.or.as_ref().and_then(|or| or.read(&text).ok()).ok_or(error);
        Ok(Some(read.or_else(or)?))
    }
}

/// A row, and where it belongs.
pub(super) struct Placed {
    pub(super) row: Row,
    /// Its time in the first index.
    pub(super) time: u64,
    /// It is too old for all indexes.
    pub(super) expired: bool,
    /// The last fields of the record are missing.
    pub(super) short: bool,
}

/// The parts of a row before it is encoded.
#[derive(Clone, PartialEq, Debug)]
enum Content {
    Plain {
        key: Bytes,
        value: Bytes,
        time: u64,
    },
    /// `time`: that of the request, for indexes without a time column.
    Values {
        values: Vec<Value>,
        time: Option<u64>,
    },
}

impl Mapping {
    /// Finds a source for each part that the table needs.
    pub(super) fn new(table: &Table, columns: &Columns, wanted: &Wanted) -> anyhow::Result<Self> {
        let find::Located { parts, moments, own } = if table.has_schema() {
            find::schema(table, columns, wanted)?
        } else {
            find::plain(table, columns, wanted)?
        };
        let (numbers, binary) = (wanted.numbers.clone(), wanted.binary);
        let (other, separators, blanks, twice) =
            (None, Separators::default(), Blanks::default(), Twice::default());
        let width = columns.width();
        Ok(Self { width, parts, moments, own, numbers, other, binary, separators, blanks, twice })
    }

    /// The part of the row that a column of the file becomes. `None`: the column is not used.
    pub(super) fn role(&self, at: usize) -> Option<String> {
        let in_moment = |moment: usize| self.moments[moment].fields.contains(&at);
        match &self.parts {
            Parts::Plain { key: Key::Fields(fields), .. } if fields.contains(&at) => {
                Some("key".into())
            }
            Parts::Plain { value, .. } if *value == at => Some("value".into()),
            Parts::Plain { .. } => in_moment(0).then(|| "time".into()),
            Parts::Schema { columns, time } => {
                let from = |from: &ColumnSource| match from {
                    ColumnSource::Field { at: field, .. } => *field == at,
                    ColumnSource::Moment(moment) => in_moment(*moment),
                    ColumnSource::All(_) => false,
                };
                let column = columns.iter().find(|(_, source)| from(source));
                let time = || time.filter(|moment| in_moment(*moment)).map(|_| "time".into());
                column.map(|(column, _)| column.name.clone()).or_else(time)
            }
        }
    }

    /// The columns of the file with the time of the row.
    pub(super) fn time_fields(&self) -> &[usize] {
        self.moments.get(self.own).map_or(&[], |moment| &moment.fields)
    }

    /// The columns of the file with the key of the row.
    fn key_fields(&self) -> Vec<usize> {
        match &self.parts {
            Parts::Plain { key: Key::Fields(fields), .. } => fields.clone(),
            Parts::Plain { .. } => Vec::new(),
            Parts::Schema { columns, .. } => {
                let key = columns.iter().filter_map(|(_, from)| match from {
                    ColumnSource::Field { at, is_key: true } => Some(*at),
                    ColumnSource::Field { .. } | ColumnSource::Moment(_) | ColumnSource::All(_) => {
                        None
                    }
                });
                key.collect()
            }
        }
    }

    /// Whether a record has no key, or all have the same.
    pub(super) fn lacks_key(&self, record: &Record) -> bool {
        self.key_fields().iter().all(|at| record.get(*at).trim_ascii().is_empty())
    }

    /// Learns from a record how times are written.
    pub(super) fn look(&mut self, record: &Record) {
        if self.blanks != Blanks::NotEverywhere {
            let plain = |field: &Field<'_>| field.kind == Kind::Plain && !field.bytes.is_empty();
            for field in record.fields().skip(1).filter(plain) {
                self.blanks = match field.bytes.first() {
                    Some(b' ') if self.blanks != Blanks::NotEverywhere => Blanks::Everywhere,
                    _ => Blanks::NotEverywhere,
                };
            }
        }
        for moment in &mut self.moments {
            moment.is_truncated |=
                matches!(moment.unit, TimeUnit::Microseconds | TimeUnit::Nanoseconds)
                    && moment.typed(record).is_some();
            if moment.typed(record).is_none()
                && let Ok(text) = moment.text(record)
                && !text.trim().is_empty()
            {
                moment.column.add(&text);
            }
        }
        match &self.parts {
            Parts::Schema { columns, .. } => {
                for (column, from) in columns {
                    if let ColumnSource::Field { at, .. } = from {
                        self.separators.look(&self.numbers, column, *at, record.field(*at));
                    }
                }
            }
            Parts::Plain { value, .. } if self.other.is_none() => {
                let field = record.field(*value);
                let text = text(field, *value).ok();
                let decides = self.numbers.decimal.is_some() && field.kind != Kind::Number;
                let other = text.filter(|text| decides && self.numbers.is_other(text));
                self.other = other.map(Cow::into_owned);
            }
            Parts::Plain { .. } => {}
        }
    }

    /// Why numbers can be read in two ways, with the cure.
    pub(super) fn doubt(&self) -> Option<&str> {
        self.separators.doubt.as_deref()
    }

    /// Decides how times are read. The flags are for the time of the row: other columns may have theirs in another way.
    /// Returns what is worth saying of it.
    pub(super) fn settle(
        &mut self,
        given: Option<&Reading>,
        zone: Option<super::time::Tz>,
        columns: &Columns,
    ) -> anyhow::Result<Vec<String>> {
        let (mut notes, own) = (Vec::new(), self.own);
        let alone = own >= self.moments.len();
        for (at, moment) in self.moments.iter_mut().enumerate() {
            let name =
                moment.fields.iter().map(|at| columns.name(*at)).collect::<Vec<_>>().join(", ");
            let of_header =
                super::time::zones::in_header(&name).filter(|_| zone.is_none() && !moment.is_day);
            notes.extend(of_header.map(|zone| {
                format!(
                    "times of column {name} without an offset are in {}, as its header says; --time-zone overrides that",
                    zone.name()
                )
            }));
            if zone.or(of_header).is_none()
                && !moment.is_day
                && let Some(short) = super::time::zones::abbreviation_in_header(&name)
            {
                notes.push(format!(
                    "column {name} mentions {short}, but times without an offset are read as UTC: give --time-zone"
                ));
            }
            if moment.is_truncated {
                notes.push(format!(
                    "the timestamps of column {name} are imported with a precision of ms: convert them to integers to keep all digits"
                ));
            }
            let zone = zone.or(of_header).filter(|_| !moment.is_day);
            let (learned, doubtful) = (moment.column.reading(), moment.column.doubtful());
            let given = given.map(|given| given.clone().in_zone(zone));
            let is_meant = at == own || alone || moment.is_number;
            if let Some(given) = &given
                && (is_meant || given.is_for_all_columns || learned.is_err() || doubtful.is_some())
            {
                (moment.reading, moment.is_given) = (given.clone(), true);
                continue;
            }
            let learned = learned.map_err(|e| anyhow::anyhow!("column {name}: {e}"))?;
            (moment.reading, moment.or) = (learned.in_zone(zone), given);
            let notable = moment.reading.notable().or(doubtful);
            notes.extend(notable.map(|how| format!("the times of column {name} are {how}")));
        }
        notes.dedup();
        if self.blanks == Blanks::Everywhere {
            notes.push("the blank behind each separator belongs to no text".into());
        }
        if let Some(text) = &self.other {
            notes.push(format!("the values are text, and not numbers: '{text}'"));
        }
        Ok(notes)
    }

    /// The key of a record as a number.
    pub(super) fn key_number(&self, record: &Record) -> u64 {
        let mut hash = DefaultHasher::new();
        self.key_fields().iter().for_each(|at| record.get(*at).trim_ascii().hash(&mut hash));
        hash.finish()
    }

    /// Counts the times that clocks showed twice, once all is [settled](Self::settle).
    pub(super) fn count_twice(&mut self, record: &Record) {
        let Some(own) = self.moments.get(self.own) else { return };
        match own.read(record, &self.numbers) {
            Ok(Some(Wall::Once(ms))) => self.twice.pass(self.key_number(record), ms),
            Ok(Some(Wall::Twice(ms, _))) => self.twice.add(self.key_number(record), ms),
            _ => {}
        }
    }

    /// The text of the row's own time. `None`: the table takes no time from the file.
    pub(super) fn time<'a>(&self, record: &'a Record) -> Option<Cow<'a, str>> {
        self.moments.get(self.own)?.text(record).ok()
    }

    /// The time of a moment, in milliseconds since 1970. `None`: the record has none.
    fn ms(&self, at: usize, record: &Record) -> Result<Option<i64>, InvalidRow> {
        let moment = &self.moments[at];
        match moment.read(record, &self.numbers)? {
            None => Ok(None),
            Some(Wall::Once(ms)) => Ok(Some(ms)),
            Some(wall) => {
                let chosen = match wall {
                    Wall::Twice(one, other) if at == self.own => {
                        self.twice.choose(self.key_number(record), (one, other))
                    }
                    _ => None,
                };
                let odd = || moment.reading.odd(&moment.text(record).unwrap_or_default(), wall);
                Ok(Some(chosen.ok_or_else(odd)?))
            }
        }
    }

    /// The time of a row, which must have one and cannot be before 1970.
    fn row_time(&self, at: usize, record: &Record) -> Result<u64, InvalidRow> {
        let ms = self.ms(at, record)?.ok_or(TimeError::Empty)?;
        u64::try_from(ms).map_err(|_| {
            let text = self.moments[at].text(record).unwrap_or_default();
            InvalidRow::NegativeTime { text: text.trim().into() }
        })
    }

    /// Returns the row of a record, and whether it is expired already.
    ///
    /// # Errors
    /// The mistake in the record.
    pub(super) fn row(
        &self,
        table: &TableHandle,
        record: &Record,
        now: u64,
    ) -> Result<Placed, InvalidRow> {
        let schema = table.schema();
        let short = record.is_short() || record.len() < self.width;
        let placed = match self.content(record)? {
            Content::Plain { key, value, time } => Placed {
                row: table.plain(key, value, time),
                time,
                expired: schema.expired(&[], time, now),
                short,
            },
            Content::Values { values, time } => {
                let lacks = |index: &Index| schema.time(index, &values).is_none();
                let empty = schema.live_indexes().find(|(_, index)| lacks(index));
                if let (None, Some((_, index))) = (time, empty) {
                    let column = index.ts.as_deref().unwrap_or("time");
                    return Err(InvalidRow::MissingIndexTime { column: column.into() });
                }
                schema.check_time_units(&values).map_err(|e| InvalidRow::TimeUnit(e.into()))?;
                let time = time.unwrap_or(0);
                let first = schema.indexes.get(table.first_index() as usize);
                let of_first = first.and_then(|index| schema.time(index, &values));
                let expired = schema.expired(&values, time, now);
                let row = table.row(&values, time)?;
                Placed { row, time: of_first.unwrap_or(time), expired, short }
            }
        };
        check(schema, &placed.row).map(|()| placed)
    }

    fn content(&self, record: &Record) -> Result<Content, InvalidRow> {
        match &self.parts {
            Parts::Plain { key, value } => Ok(Content::Plain {
                key: match key {
                    Key::All(key) => key.clone(),
                    Key::Fields(fields) => self.key(record, fields)?,
                },
                value: self.value(record.field(*value), *value)?,
                time: self.row_time(0, record)?,
            }),
            Parts::Schema { columns, time } => {
                let value =
                    |(column, from): &(Column, ColumnSource)| self.column(column, from, record);
                let values = columns.iter().map(value).collect::<Result<_, _>>()?;
                let time = time.map(|at| self.row_time(at, record)).transpose()?;
                Ok(Content::Values { values, time })
            }
        }
    }

    fn key(&self, record: &Record, fields: &[usize]) -> Result<Bytes, InvalidRow> {
        if let [at] = fields {
            let field = record.field(*at);
            if self.binary || field.kind == Kind::Bytes {
                return Ok(Bytes::copy_from_slice(field.bytes));
            }
        }
        let part = |at: &usize| {
            let field = record.field(*at);
            let text = text(field, *at)?;
            let exact = field.kind == Kind::Exact && fields.len() == 1;
            Ok(if exact { text.into_owned() } else { text.trim().to_owned() })
        };
        let texts: Result<Vec<String>, InvalidRow> = fields.iter().map(part).collect();
        Ok(texts?.join("|").into())
    }

    /// The value of a row without columns.
    fn value(&self, field: Field<'_>, at: usize) -> Result<Bytes, InvalidRow> {
        if self.binary || field.kind == Kind::Bytes {
            return Ok(Bytes::copy_from_slice(field.bytes));
        }
        let is_text = field.kind != Kind::Number;
        let convert = is_text && self.numbers.decimal.is_some() && self.other.is_none();
        let text = text(field, at)?;
        let text = self.bare(field, at, &text);
        let text = self.numbers.text(text, field.kind == Kind::Exact, convert);
        Ok(Bytes::copy_from_slice(text.as_bytes()))
    }

    /// The text without the blank that follows each separator.
    fn bare<'a>(&self, field: Field<'_>, at: usize, text: &'a str) -> &'a str {
        let is_spaced = self.blanks == Blanks::Everywhere && field.kind == Kind::Plain && at > 0;
        if is_spaced { text.trim_start() } else { text }
    }

    fn column(
        &self,
        column: &Column,
        from: &ColumnSource,
        record: &Record,
    ) -> Result<Value, InvalidRow> {
        match from {
            ColumnSource::All(text) => {
                let field = Field { bytes: text.as_bytes(), kind: Kind::Exact };
                Ok(value::parse(column, field, text, true, &self.numbers)?)
            }
            ColumnSource::Field { at, is_key } => {
                let field = record.field(*at);
                let text = text(field, *at)?;
                Ok(value::parse(
                    column,
                    field,
                    self.bare(field, *at, &text),
                    *is_key,
                    &self.numbers,
                )?)
            }
            ColumnSource::Moment(at) => {
                let in_column = |error| InvalidRow::InColumn {
                    error: Box::new(error),
                    column: column.name.clone(),
                };
                match self.ms(*at, record).map_err(in_column)? {
                    None if column.not_null => {
                        Err(InvalidRow::NullTime { column: column.name.clone() })
                    }
                    None => Ok(Value::Null),
                    Some(ms) => {
                        let text = self.moments[*at].text(record)?;
                        Ok(value::moment(column, self.moments[*at].in_unit(ms, &text), &text)?)
                    }
                }
            }
        }
    }
}

/// The text of a field, for which `at` is its place.
fn text(field: Field<'_>, at: usize) -> Result<Cow<'_, str>, InvalidRow> {
    let time = || DateTime::from_timestamp_millis(field.number()?);
    let shown = match field.kind {
        Kind::Moment => time().map(|time| time.format("%Y-%m-%dT%H:%M:%S%.fZ").to_string()),
        Kind::Wall => time().map(|time| time.format("%Y-%m-%dT%H:%M:%S%.f").to_string()),
        Kind::Day => {
            let ms = field.number().and_then(|days| days.checked_mul(time::DAY));
            let day = ms.and_then(DateTime::from_timestamp_millis);
            day.map(|day| day.format("%Y-%m-%d").to_string())
        }
        Kind::Plain | Kind::Exact | Kind::Bytes | Kind::Null | Kind::Number => None,
    };
    if let Some(shown) = shown {
        return Ok(shown.into());
    }
    std::str::from_utf8(field.bytes)
        .map(Cow::Borrowed)
        .map_err(|_| InvalidRow::NotUtf8 { number: at + 1 })
}

/// Checks the limits of a row, so that an error is reported with its line.
fn check(table: &Table, row: &Row) -> Result<(), InvalidRow> {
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
