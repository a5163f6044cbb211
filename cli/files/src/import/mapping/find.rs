//! Matches the columns of the file to the table.

use anyhow::{Result, bail, ensure};
use stela_types::schema::{Column, ColumnType, Index, Table};

use super::super::columns::Columns;
use super::super::time;
use super::{ColumnSource, Key, MappingOptions, RowLayout, TimeSource};

const TIME_NOW_HINT: &str = "; if the file has no times, --time-now gives rows the current time";

/// The sources in the file of everything that a table needs.
pub(super) struct Located {
    pub(super) layout: RowLayout,
    pub(super) time_sources: Vec<TimeSource>,
    /// The index of the time source of the row's timestamp, if there is one.
    pub(super) row_time_index: Option<usize>,
}

/// The origin of a row's timestamp, which indexes without a time column use.
enum RowTime {
    /// The table's own columns supply the time of every index.
    InColumns,
    /// These fields of the file supply the timestamp.
    Fields(Vec<usize>),
    /// The row gets the time at which it is read.
    Current,
}

impl Located {
    /// Returns the names of the columns for which the current time stands in.
    pub(super) fn stamped_columns(&self, table: &Table) -> Vec<String> {
        let is_stamped = |i: usize| self.time_sources[i].is_current_time();
        let (columns, row_time) = match &self.layout {
            RowLayout::Plain { .. } => (&[][..], Some(0)),
            RowLayout::Schema { columns, time } => (columns.as_slice(), *time),
        };
        let row_time_name =
            row_time.is_some_and(is_stamped).then(|| time::column_name(table, false));

        columns
            .iter()
            .filter(|(_, source)| matches!(source, ColumnSource::Time(i) if is_stamped(*i)))
            .map(|(column, _)| column.name.clone())
            .chain(row_time_name)
            .collect()
    }
}

/// Returns the source of the time that `fields` form, or of the current time if there are none.
fn time_source(fields: Vec<usize>, is_day: bool) -> TimeSource {
    TimeSource { fields, is_day, ..TimeSource::default() }
}

/// Finds the key, time and value columns for a table without a schema.
pub(super) fn locate_plain(
    table: &Table,
    columns: &Columns,
    options: &MappingOptions,
) -> Result<Located> {
    let find =
        |flag: &str, names: Option<&str>| find_plain_fields(table, columns, options, flag, names);

    let key = match &options.key_value {
        Some(key) => Key::Constant(key.clone().into()),
        None => Key::Fields(find("key", options.key.as_deref())?),
    };
    let time = time_source(find("time", options.time.as_deref())?, false);
    let value = match find("value", options.value.as_deref())?[..] {
        [value] => value,
        _ => bail!("--value: a table without a schema takes one column as the value"),
    };

    Ok(Located {
        layout: RowLayout::Plain { key, value },
        time_sources: vec![time],
        row_time_index: Some(0),
    })
}

/// Returns the fields that `--key`, `--time` or `--value` names, or else the column that has the name of that flag.
/// With `--time-now`, a missing time has no fields.
fn find_plain_fields(
    table: &Table,
    columns: &Columns,
    options: &MappingOptions,
    flag: &str,
    names: Option<&str>,
) -> Result<Vec<usize>> {
    if let Some(names) = names {
        return columns.find_all(flag, names);
    }
    if let Some(field) = columns.by_name(flag) {
        return Ok(vec![field]);
    }
    if flag == "time" && options.time_now {
        return Ok(Vec::new());
    }

    let hint = match flag {
        "key" => ", or give the key with --key-value",
        "time" => TIME_NOW_HINT,
        _ => "",
    };
    bail!(
        "table {} has no schema: name the file's column of the {flag} with --{flag} (it has {}){hint}",
        table.name,
        columns.list()
    )
}

/// Finds the source of each column for a table with a schema.
pub(super) fn locate_schema(
    table: &Table,
    columns: &Columns,
    options: &MappingOptions,
) -> Result<Located> {
    let Some((_, first_index)) = table.live_indexes().next() else {
        bail!("table {} has no index", table.name)
    };

    // Columns are matched by name, unless a flag names another source.
    let by_name = |column: &Column| columns.by_name(&column.name).map(|field| vec![field]);
    let sources = table.columns.iter().map(by_name).collect();
    let mut matcher = SchemaMatcher { table, first_index, columns, options, sources };
    matcher.match_key()?;
    let row_time = matcher.match_time()?;
    matcher.match_value()?;

    let constant_column = constant_key_column(table, first_index, options)?;
    matcher.check_complete(constant_column)?;
    Ok(matcher.into_located(constant_column, row_time))
}

/// Matches the columns of a file to those of a table with a schema.
struct SchemaMatcher<'a> {
    table: &'a Table,
    first_index: &'a Index,
    columns: &'a Columns,
    options: &'a MappingOptions,
    /// The fields of the file that supply each column of the table.
    sources: Vec<Option<Vec<usize>>>,
}

impl SchemaMatcher<'_> {
    fn set_source(&mut self, column: &str, fields: Vec<usize>) {
        if let Some(source) = self.table.column(column).and_then(|i| self.sources.get_mut(i)) {
            *source = Some(fields);
        }
    }

    /// Applies `--key` to the key columns of the first index.
    fn match_key(&mut self) -> Result<()> {
        let Self { table, first_index, columns, options, .. } = *self;
        let Some(key) = &options.key else { return Ok(()) };

        let fields = columns.find_all("key", key)?;
        ensure!(
            fields.len() == first_index.columns.len(),
            "--key {key}: the key of table {} is {}: give as many columns",
            table.name,
            first_index.columns.join(",")
        );

        for (column, field) in first_index.columns.iter().zip(fields) {
            self.set_source(column, vec![field]);
        }
        Ok(())
    }

    /// Applies `--time`, and returns the origin of the row's timestamp.
    fn match_time(&mut self) -> Result<RowTime> {
        let Self { table, first_index, columns, options, .. } = *self;
        let has_time_columns = table.live_indexes().all(|(_, index)| index.ts.is_some());

        if let Some(names) = &options.time {
            let fields = columns.find_all("time", names)?;
            let Some(time_column) = &first_index.ts else { return Ok(RowTime::Fields(fields)) };
            self.set_source(time_column, fields.clone());
            return Ok(if has_time_columns { RowTime::InColumns } else { RowTime::Fields(fields) });
        }

        // The file may have the extra column that `stela export` writes.
        if let Some(field) = columns.by_name(&time::column_name(table, has_time_columns)) {
            return Ok(RowTime::Fields(vec![field]));
        }
        if has_time_columns {
            return Ok(RowTime::InColumns);
        }

        ensure!(
            options.time_now,
            "table {} has an index without a time column: name the file's column for the time with --time \
             (it has {}){TIME_NOW_HINT}",
            table.name,
            columns.list()
        );
        Ok(RowTime::Current)
    }

    /// Applies `--value` to the only column that is neither a key nor a time.
    fn match_value(&mut self) -> Result<()> {
        let Self { table, columns, options, .. } = *self;
        let Some(value) = &options.value else { return Ok(()) };

        let names = table.columns.iter().map(|column| &column.name);
        let value_columns: Vec<_> =
            names.filter(|name| !is_key(table, name) && !is_time(table, name)).collect();
        let [column] = value_columns[..] else {
            bail!(
                "--value {value}: table {} does not have exactly one column besides key and time: name the file's with --columns",
                table.name
            );
        };

        self.set_source(column, vec![columns.find("value", value)?]);
        Ok(())
    }

    /// Checks that every column is supplied by the file, a constant or the current time.
    fn check_complete(&self, constant_column: Option<usize>) -> Result<()> {
        let Self { table, columns, options, .. } = *self;
        let mut missing = Vec::new();
        for (i, column) in table.columns.iter().enumerate() {
            let is_supplied = self.sources[i].is_some() || constant_column == Some(i);
            let gets_current_time = options.time_now && is_time(table, &column.name);
            if !is_supplied && !gets_current_time {
                missing.push(column.name.as_str());
            }
        }

        let lacks_time = missing.iter().any(|name| is_time(table, name));
        let hint = if lacks_time { TIME_NOW_HINT } else { "" };
        ensure!(
            columns.has_names() || missing.is_empty(),
            "without a header, name the {} columns of the file with --columns (table {} has {}){hint}",
            columns.width(),
            table.name,
            column_list(table)
        );
        ensure!(
            missing.is_empty(),
            "the file has no column, or two, for {} of table {}: it has {}; correct --delimiter, or name its columns \
             with --columns{hint}",
            missing.join(", "),
            table.name,
            columns.list()
        );
        Ok(())
    }

    /// Builds the row layout from the matched fields.
    fn into_located(self, constant_column: Option<usize>, row_time: RowTime) -> Located {
        let Self { table, first_index, options, sources, .. } = self;

        let mut time_sources = Vec::new();
        let mut columns = Vec::new();
        for (i, (column, fields)) in table.columns.iter().zip(sources).enumerate() {
            let source = match &options.key_value {
                Some(key) if constant_column == Some(i) => ColumnSource::Constant(key.clone()),
                _ => column_source(table, column, fields.unwrap_or_default(), &mut time_sources),
            };
            columns.push((column.clone(), source));
        }

        let row_time_source = match row_time {
            RowTime::InColumns => None,
            RowTime::Fields(fields) => Some(time_source(fields, false)),
            RowTime::Current => Some(time_source(Vec::new(), false)),
        };
        let mut time = None;
        if let Some(source) = row_time_source {
            time = Some(time_sources.len());
            time_sources.push(source);
        }

        // The time column of the first index takes precedence as the row's timestamp.
        let time_column = first_index.ts.as_ref().and_then(|name| table.column(name));
        let row_time_index = match time_column.and_then(|i| columns.get(i)) {
            Some((_, ColumnSource::Time(source_index))) => Some(*source_index),
            _ => time,
        };
        Located { layout: RowLayout::Schema { columns, time }, time_sources, row_time_index }
    }
}

/// Returns the source of a column. If the column holds times, their source is added to `time_sources`.
fn column_source(
    table: &Table,
    column: &Column,
    fields: Vec<usize>,
    time_sources: &mut Vec<TimeSource>,
) -> ColumnSource {
    let holds_time = matches!(column.kind, ColumnType::Timestamp | ColumnType::Date)
        || is_time(table, &column.name);
    if !holds_time && let Some(&position) = fields.first() {
        return ColumnSource::Field { position, is_key: is_key(table, &column.name) };
    }

    let unit = table
        .live_indexes()
        .filter(|(_, index)| index.ts.as_ref() == Some(&column.name))
        .find_map(|(_, index)| index.time_unit);
    time_sources.push(TimeSource {
        is_number: column.kind == ColumnType::BigInt,
        unit: unit.unwrap_or_default(),
        ..time_source(fields, column.kind == ColumnType::Date)
    });
    ColumnSource::Time(time_sources.len() - 1)
}

fn is_key(table: &Table, column: &str) -> bool {
    table.live_indexes().any(|(_, index)| index.columns.iter().any(|name| name == column))
}

fn is_time(table: &Table, column: &str) -> bool {
    table.live_indexes().any(|(_, index)| index.ts.as_deref() == Some(column))
}

/// Returns the table column that `--key-value` fills.
fn constant_key_column(
    table: &Table,
    first_index: &Index,
    options: &MappingOptions,
) -> Result<Option<usize>> {
    let Some(key) = &options.key_value else { return Ok(None) };
    let [column] = first_index.columns.as_slice() else {
        bail!(
            "cannot use the constant key '{key}': the key of table {} is several columns: {}",
            table.name,
            first_index.columns.join(", ")
        );
    };
    Ok(table.column(column))
}

fn column_list(table: &Table) -> String {
    table.columns.iter().map(|column| column.name.as_str()).collect::<Vec<_>>().join(", ")
}
