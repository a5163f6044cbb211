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
    /// The index of the time source of the row's timestamp, or the number of time sources if there is none.
    pub(super) row_time_index: usize,
}

impl Located {
    /// Returns the names of the columns for which the current time stands in.
    pub(super) fn stamped_columns(&self, table: &Table) -> Vec<String> {
        let is_stamped = |at: usize| self.time_sources[at].is_current_time();
        let (columns, row_time) = match &self.layout {
            RowLayout::Plain { .. } => (&[][..], Some(0)),
            RowLayout::Schema { columns, time } => (columns.as_slice(), *time),
        };
        let row_time_name =
            row_time.is_some_and(is_stamped).then(|| time::column_name(table, false));
        columns
            .iter()
            .filter(|(_, source)| matches!(source, ColumnSource::Time(at) if is_stamped(*at)))
            .map(|(column, _)| column.name.clone())
            .chain(row_time_name)
            .collect()
    }
}

fn time_source(fields: Vec<usize>, is_day: bool) -> TimeSource {
    TimeSource { fields, is_day, ..TimeSource::default() }
}

/// Finds the key, time and value columns for a table without a schema.
pub(super) fn locate_plain(
    table: &Table,
    columns: &Columns,
    wanted: &MappingOptions,
) -> Result<Located> {
    let time_now = wanted.time_now;
    let find = |flag: &str, wanted: Option<&str>| match (wanted, columns.by_name(flag)) {
        (Some(wanted), _) => columns.find_all(flag, wanted),
        (None, Some(at)) => Ok(vec![at]),
        (None, None) if flag == "time" && time_now => Ok(Vec::new()),
        (None, None) => bail!(
            "table {} has no schema: name the file's column of the {flag} with --{flag} (it has {}){}",
            table.name,
            columns.list(),
            match flag {
                "key" => ", or give the key with --key-value",
                "time" => TIME_NOW_HINT,
                _ => "",
            }
        ),
    };
    let key = match &wanted.key_value {
        Some(key) => Key::Constant(key.clone().into()),
        None => Key::Fields(find("key", wanted.key.as_deref())?),
    };
    let time = time_source(find("time", wanted.time.as_deref())?, false);
    let value = match find("value", wanted.value.as_deref())?[..] {
        [value] => value,
        _ => bail!("--value: a table without a schema takes one column as the value"),
    };
    Ok(Located {
        layout: RowLayout::Plain { key, value },
        time_sources: vec![time],
        row_time_index: 0,
    })
}

/// Finds the source of each column for a table with a schema.
pub(super) fn locate_schema(
    table: &Table,
    columns: &Columns,
    options: &MappingOptions,
) -> Result<Located> {
    let live = || table.live_indexes().map(|(_, index)| index);
    let Some(first) = live().next() else { bail!("table {} has no index", table.name) };
    let is_key = |name: &String| live().any(|index| index.columns.contains(name));
    let is_time = |name: &String| live().any(|index| index.ts.as_ref() == Some(name));
    let mut sources: Vec<Option<Vec<usize>>> =
        table.columns.iter().map(|c| columns.by_name(&c.name).map(|at| vec![at])).collect();
    let mut put = |column: &str, fields: Vec<usize>| {
        if let Some(source) = table.column(column).and_then(|c| sources.get_mut(c)) {
            *source = Some(fields);
        }
    };
    if let Some(key) = &options.key {
        let fields = columns.find_all("key", key)?;
        ensure!(
            fields.len() == first.columns.len(),
            "--key {key}: the key of table {} is {}: give as many columns",
            table.name,
            first.columns.join(",")
        );
        first.columns.iter().zip(fields).for_each(|(column, field)| put(column, vec![field]));
    }
    let row_time_fields = match (&options.time, &first.ts) {
        (Some(options), Some(ts)) => {
            let fields = columns.find_all("time", options)?;
            put(ts, fields.clone());
            (!live().all(|i| i.ts.is_some())).then_some(fields)
        }
        (Some(options), None) => Some(columns.find_all("time", options)?),
        (None, _) => {
            let timed = live().all(|i| i.ts.is_some());
            let found = columns.by_name(&time::column_name(table, timed));
            ensure!(
                timed || found.is_some() || options.time_now,
                "table {} has an index without a time column: name the file's column for the time with --time \
                 (it has {}){TIME_NOW_HINT}",
                table.name,
                columns.list()
            );
            found.map(|at| vec![at]).or_else(|| (!timed).then(Vec::new))
        }
    };
    if let Some(value) = &options.value {
        let mut others =
            table.columns.iter().map(|c| &c.name).filter(|n| !is_key(n) && !is_time(n));
        let (Some(column), None) = (others.next(), others.next()) else {
            bail!(
                "--value {value}: table {} does not have exactly one column besides key and time: name the file's with --columns",
                table.name
            );
        };
        put(column, vec![columns.find("value", value)?]);
    }
    let constant = constant_key_column(table, first, options)?;
    let missing: Vec<&str> = (0..)
        .zip(table.columns.iter().zip(&sources))
        .filter(|(at, (_, source))| source.is_none() && Some(*at) != constant)
        .filter(|(_, (column, _))| !(options.time_now && is_time(&column.name)))
        .map(|(_, (column, _))| &*column.name)
        .collect();
    let lacks_time =
        live().filter_map(|index| index.ts.as_deref()).any(|name| missing.contains(&name));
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
    let mut moments = Vec::new();
    let mut source = |at: usize, fields: Vec<usize>| {
        let column = &table.columns[at];
        let holds_time = matches!(column.kind, ColumnType::Timestamp | ColumnType::Date)
            || is_time(&column.name);
        match (fields[..].first(), holds_time) {
            (Some(field), false) => {
                ColumnSource::Field { at: *field, is_key: is_key(&column.name) }
            }
            _ => {
                let is_number = column.kind == ColumnType::BigInt;
                let moment = time_source(fields, column.kind == ColumnType::Date);
                let unit = live()
                    .filter(|index| index.ts.as_ref() == Some(&column.name))
                    .find_map(|index| index.time_unit);
                moments.push(TimeSource { is_number, unit: unit.unwrap_or_default(), ..moment });
                ColumnSource::Time(moments.len() - 1)
            }
        }
    };
    let found = (0..).zip(table.columns.iter().cloned().zip(sources));
    let found = found.map(|(at, (column, fields))| match &options.key_value {
        Some(key) if constant == Some(at) => (column, ColumnSource::Constant(key.clone())),
        _ => (column, source(at, fields.unwrap_or_default())),
    });
    let columns: Vec<(Column, ColumnSource)> = found.collect();
    let time = row_time_fields.map(|fields| {
        moments.push(time_source(fields, false));
        moments.len() - 1
    });
    let first_index_time =
        first.ts.as_ref().and_then(|ts| match columns.get(table.column(ts)?)?.1 {
            ColumnSource::Time(moment) => Some(moment),
            _ => None,
        });
    let own = first_index_time.or(time).unwrap_or(moments.len());
    Ok(Located {
        layout: RowLayout::Schema { columns, time },
        time_sources: moments,
        row_time_index: own,
    })
}

/// Returns the table column that `--key-value` fills.
fn constant_key_column(
    table: &Table,
    first: &Index,
    wanted: &MappingOptions,
) -> Result<Option<usize>> {
    let Some(key) = &wanted.key_value else { return Ok(None) };
    let [column] = first.columns.as_slice() else {
        bail!(
            "cannot use the constant key '{key}': the key of table {} is several columns: {}",
            table.name,
            first.columns.join(", ")
        );
    };
    Ok(table.column(column))
}

fn column_list(table: &Table) -> String {
    table.columns.iter().map(|c| c.name.as_str()).collect::<Vec<_>>().join(", ")
}
