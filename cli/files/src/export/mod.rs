//! `stela export`: writes all rows of a table to a CSV or Parquet file.
//!
//! Invariants: each row is exported once, as the table's first index holds it, even under concurrent writes.
//! `stela import` reads the same rows back: null differs from the empty string, each row keeps its timestamp, and rows
//! with the same key and timestamp keep their write order.
//!
//! The file appears under its final name only when it is complete. Memory is bounded by one row group, plus the
//! batches with the rows that share a key and timestamp.

mod csv;
mod parquet;
mod scan;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use flate2::write::GzEncoder;
use stela_client::Client;
use stela_common::fs;
use stela_types::code::Code;
use stela_types::row::{self, Value};
use stela_types::schema::{ColumnType, Index, Table};
use tokio::signal::unix::{SignalKind, signal};

use self::csv::{Csv, GzipCsv};
use self::parquet::Parquet;
use crate::import::time::{column_name, format_exact};
use stela_terminal::print::Cell;
use stela_terminal::signals::CaughtSignal;
use stela_terminal::table_args::TableSelector;

/// The arguments of `stela export`.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
The file extension selects the format: .csv, .csv.gz (compressed) or .parquet. stela import can read the file back.

A table without a schema has the columns key, time and value. If no column has the time of a row, there is one more: time, \
or row_time if the table has a column of that name.

Example: stela export --table flow --to flow.parquet --nameservers 10.0.0.1:6527")]
pub struct Args {
    #[command(flatten)]
    of: TableSelector,
    #[command(flatten)]
    output: Output,
}

/// The arguments that select the file and its format.
#[derive(clap::Args, Clone, Debug)]
pub struct Output {
    /// The output file, or - for CSV on standard output
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Put an apostrophe before text that a spreadsheet would evaluate as a formula: =, +, - or @ at the start of a
    /// string, or after a semicolon, tab or line break. Such a file is for viewing and should not be imported again
    #[arg(long)]
    for_spreadsheet: bool,
    /// The text for null in CSV (default: an empty field, and \N in a key). A string that equals it is quoted
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    null: Option<String>,
    /// Do not add a column for row timestamps, for applications that accept only the table's own columns
    #[arg(long)]
    without_time: bool,
}

/// Where the timestamp of a row goes in the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TimeColumn {
    /// One of the table's own columns holds the timestamp.
    Own,
    /// The file gets an extra column for the timestamp.
    Added,
    /// The timestamp is omitted unless a table column holds it.
    Omitted,
}

/// A column of the file.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Column {
    name: String,
    kind: ColumnKind,
}

/// The type of a column in the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ColumnKind {
    Value(ColumnType),
    /// Arbitrary bytes: the key or value of a table without a schema.
    Bytes,
}

/// A field of a row.
#[derive(Clone, PartialEq, Debug)]
enum Field<'a> {
    Value(Value),
    /// Arbitrary bytes, or a borrowed string.
    Bytes(&'a [u8]),
}

/// Writes rows in one file format.
trait RowWriter {
    fn write_row(&mut self, row: &[Field<'_>]) -> io::Result<()>;

    /// Completes the file.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// Returns the columns of the file. `row_time` names the extra timestamp column, if there is one.
fn columns(table: &Table, row_time: Option<&str>) -> Vec<Column> {
    let column = |name: &str, kind| Column { name: name.to_owned(), kind };
    let time = |name| column(name, ColumnKind::Value(ColumnType::Timestamp));
    if !table.has_schema() {
        return vec![
            column("key", ColumnKind::Bytes),
            time("time"),
            column("value", ColumnKind::Bytes),
        ];
    }

    let table_columns =
        table.columns.iter().map(|source| column(&source.name, ColumnKind::Value(source.kind)));
    table_columns.chain(row_time.map(time)).collect()
}

/// Returns the name of the extra timestamp column, or `None` if the table's own columns are expected to hold the
/// timestamps.
fn extra_time_column(table: &Table) -> Option<String> {
    let has_time_column = table.first_index().is_some_and(|i| table.indexes[i].ts.is_some());
    (table.has_schema() && !has_time_column).then(|| column_name(table, false))
}

/// Runs the command.
///
/// # Errors
/// Fails if the table cannot be read or the file cannot be written. The message states the cause and the remedy.
pub fn run(args: &Args) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(Box::pin(export(args)))
}

async fn export(args: &Args) -> Result<ExitCode> {
    let options = args.of.options();
    let client = Client::connect(options).await?;

    let target = args.of.resolve(&client).await?;
    let handle = client.table(&target.db, &target.table).await;
    let handle = handle.map_err(|error| match error.code {
        // The message for an unqualified name is released.
        Code::TableNotFound if target.table != args.of.table => {
            anyhow!("table {} does not exist: stela table list shows the tables", args.of.table)
        }
        _ => anyhow!("table {}: {}", args.of.table, error.text),
    })?;

    let listing = client.admin().show_table(&target.db, &target.table, false).await;
    let listing = listing.map_err(|e| anyhow!("table {}: {}", args.of.table, e.text))?.tables;
    let table =
        listing.first().and_then(|row| row.table.as_ref()).context("the table was dropped")?;
    let table = Table::try_from(table)?;

    let read_rows = async |sink: &mut RowSink<'_>| scan::write_all(&handle, sink).await;
    write_file(&args.output, &table, read_rows).await?;
    Ok(ExitCode::SUCCESS)
}

/// Writes the rows that `read_rows` supplies. It is called a second time if the file turns out to need a timestamp
/// column. SIGINT and SIGTERM end the process once the partial file has been removed.
///
/// # Errors
/// Fails if `read_rows` fails or the file cannot be written.
pub async fn write_file(
    output: &Output,
    table: &Table,
    read_rows: impl AsyncFnMut(&mut RowSink<'_>) -> Result<()>,
) -> Result<()> {
    // Standard output needs no cleanup, and a handler could not end a write that blocks on a full pipe.
    let work = Box::pin(write_and_publish(output, table, read_rows));
    if output.to == Path::new("-") {
        return work.await;
    }

    // A handler for SIGHUP would override `nohup`.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let caught = tokio::select! {
        outcome = work => return outcome,
        _ = interrupt.recv() => CaughtSignal::Interrupt,
        _ = terminate.recv() => CaughtSignal::Terminate,
    };
    std::process::exit(caught.status().into())
}

async fn write_and_publish(
    output: &Output,
    table: &Table,
    mut read_rows: impl AsyncFnMut(&mut RowSink<'_>) -> Result<()>,
) -> Result<()> {
    let mut row_time = extra_time_column(table).filter(|_| !output.without_time);
    let (sink, file) = loop {
        let mut file = Target::create(&output.to)?;
        let columns = columns(table, row_time.as_deref());
        let rows =
            file.open_writer(table, &columns, output.for_spreadsheet, output.null.as_deref())?;
        let times = match &row_time {
            Some(_) => TimeColumn::Added,
            None if output.without_time => TimeColumn::Omitted,
            None => TimeColumn::Own,
        };

        let mut sink = RowSink::new(rows, table, times);
        match read_rows(&mut sink).await {
            Ok(()) => break (sink, file),
            // Start over with an extra timestamp column.
            Err(error) if error.is::<MissingTime>() && file.temp_path.is_some() => {
                row_time = Some(column_name(table, true));
            }
            Err(error) => return Err(error),
        }
    };
    sink.rows.finish()?;

    if let Some(column) = sink.ambiguous_column {
        stela_terminal::eprint_status(&format!(
            "the time unit of column {column} is ambiguous: import it with --time-unit ms"
        ));
    }
    if let Some(bytes) = file.publish()? {
        let size = Cell::size(bytes).text;
        let path = output.to.display();
        stela_terminal::eprint_status(&format!("{} rows are in {path} ({size})", sink.written));
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
#[error(
    "a row has no time in its time column: export to a file, so that a timestamp column can be added"
)]
struct MissingTime;

/// Receives the rows of a file, and detects ambiguous timestamps. Numbers are written unchanged, even those that
/// `stela import` would not recognize as milliseconds since 1970.
pub struct RowSink<'a> {
    rows: Box<dyn RowWriter>,
    table: &'a Table,
    times: TimeColumn,
    /// The position of the first index's time column.
    time_position: Option<usize>,
    /// The positions of the index time columns without a declared unit.
    unitless_positions: Vec<usize>,
    written: u64,
    /// The first index time column in which an ambiguous number was seen.
    ambiguous_column: Option<String>,
}

impl<'a> RowSink<'a> {
    fn new(rows: Box<dyn RowWriter>, table: &'a Table, times: TimeColumn) -> Self {
        let position = |index: &Index| table.column(index.ts.as_ref()?);
        let time_position = table.first_index().and_then(|id| position(&table.indexes[id]));
        let unitless = table.live_indexes().filter(|(_, index)| index.time_unit.is_none());
        let unitless_positions = unitless.filter_map(|(_, index)| position(index)).collect();
        Self {
            rows,
            table,
            times,
            time_position,
            unitless_positions,
            written: 0,
            ambiguous_column: None,
        }
    }

    /// Writes a row, given as its key and time in the first index and its stored bytes.
    ///
    /// # Errors
    /// Fails if the row cannot be decoded or written. The caller must return the error to [`write_file`].
    pub fn write(&mut self, (key, ts, value): (Bytes, u64, Bytes)) -> Result<()> {
        let time = Value::Timestamp(ts.cast_signed());
        if !self.table.has_schema() {
            return self.write_values(&key, time, [Field::Bytes(&value)]);
        }

        // A row that is older than a column has no value for it.
        let mut values = row::decode(&self.table.columns, &value)?;
        values.resize(self.table.columns.len(), Value::Null);
        self.write_values(&key, time, values.into_iter().map(Field::Value))
    }

    /// Writes a row that has a value for each column, or a single value if the table has no schema.
    fn write_values<'r>(
        &mut self,
        key: &'r [u8],
        time: Value,
        values: impl IntoIterator<Item = Field<'r>>,
    ) -> Result<()> {
        let time = Field::Value(time);
        let fields: Vec<Field<'r>> = if self.table.has_schema() {
            values.into_iter().chain((self.times == TimeColumn::Added).then_some(time)).collect()
        } else {
            [Field::Bytes(key), time].into_iter().chain(values).collect()
        };

        if self.loses_time(&fields) {
            return Err(MissingTime.into());
        }
        if self.ambiguous_column.is_none() {
            self.ambiguous_column = self.find_ambiguous_time(&fields);
        }

        self.written += 1;
        Ok(self.rows.write_row(&fields)?)
    }

    /// Returns whether the row's timestamp would be lost, because its time column is null or negative.
    fn loses_time(&self, row: &[Field<'_>]) -> bool {
        let Some(position) = self.time_position else { return false };
        let has_time =
            matches!(row[position], Field::Value(Value::BigInt(0..) | Value::Timestamp(0..)));
        self.times == TimeColumn::Own && !has_time
    }

    /// Returns the first index time column whose number in `row` would not be imported as milliseconds.
    fn find_ambiguous_time(&self, row: &[Field<'_>]) -> Option<String> {
        let is_ambiguous = |position: &usize| match row[*position] {
            Field::Value(Value::BigInt(ms)) => format_exact(ms) != ms.to_string(),
            _ => false,
        };
        let position = self.unitless_positions.iter().copied().find(is_ambiguous)?;
        Some(self.table.columns[position].name.clone())
    }
}

/// The output. A file is written under a temporary name and renamed when complete.
struct Target {
    path: PathBuf,
    /// The temporary file, or `None` for standard output.
    temp_path: Option<PathBuf>,
}

impl Target {
    fn create(path: &Path) -> Result<Self> {
        if path == Path::new("-") {
            return Ok(Self { path: path.to_owned(), temp_path: None });
        }
        check_absent(path)?;

        // Concurrent exports to one name must not share a temporary file.
        let mut temp_path = path.as_os_str().to_owned();
        temp_path.push(format!(".{:08x}.part", rand::random::<u32>()));
        Ok(Self { path: path.to_owned(), temp_path: Some(temp_path.into()) })
    }

    fn open_writer(
        &mut self,
        table: &Table,
        columns: &[Column],
        for_spreadsheet: bool,
        null: Option<&str>,
    ) -> Result<Box<dyn RowWriter>> {
        let is_key = |column: &Column| {
            table.live_indexes().any(|(_, index)| index.columns.contains(&column.name))
        };
        let keys = columns.iter().map(is_key).collect();
        let Some(temp_path) = &self.temp_path else {
            return Ok(Box::new(
                Csv::new(io::stdout(), columns, keys, for_spreadsheet)?.with_null(null),
            ));
        };

        let name = self.path.to_string_lossy().to_ascii_lowercase();
        let extensions = [".csv", ".csv.gz", ".parquet"];
        if !extensions.iter().any(|extension| name.ends_with(extension)) {
            bail!(
                "{} has no supported file extension: use one of {}",
                self.path.display(),
                extensions.join(", ")
            );
        }

        let error_context = || format!("{} cannot be written", self.path.display());
        let file = fs::create(temp_path).with_context(error_context)?;
        if name.ends_with(".parquet") {
            ensure!(
                !for_spreadsheet,
                "--for-spreadsheet is for CSV: spreadsheets do not evaluate Parquet strings"
            );
            ensure!(null.is_none(), "--null is for CSV: Parquet has null values of its own");
            return Ok(Box::new(Parquet::new(file, columns)?));
        }

        if name.ends_with(".gz") {
            let encoder = GzEncoder::new(file, flate2::Compression::fast());
            let csv = Csv::new(encoder, columns, keys, for_spreadsheet)?.with_null(null);
            return Ok(Box::new(GzipCsv(csv)));
        }
        Ok(Box::new(Csv::new(file, columns, keys, for_spreadsheet)?.with_null(null)))
    }

    /// Syncs the complete file and renames it to its final name. Returns its size, or `None` for standard output.
    fn publish(mut self) -> Result<Option<u64>> {
        let Some(temp_path) = &self.temp_path else { return Ok(None) };
        let disk = fs::Disk::real();
        let file = disk.open_write(temp_path)?;
        file.sync(fs::SyncReason::Replace)?;
        check_absent(&self.path)?;
        disk.rename(temp_path, &self.path)?;

        // The path is cleared last, so that `drop` removes the partial file after an error.
        self.temp_path = None;
        Ok(Some(file.len()?))
    }
}

fn check_absent(path: &Path) -> Result<()> {
    ensure!(!fs::exists(path), "{} already exists: choose another file name", path.display());
    Ok(())
}

impl Drop for Target {
    fn drop(&mut self) {
        if let Some(temp_path) = self.temp_path.take().filter(|temp_path| fs::exists(temp_path)) {
            // The export did not finish, so remove the partial file.
            let _ = fs::remove_file(temp_path);
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::Column as SchemaColumn;

    use super::*;

    fn table(columns: &[(&str, ColumnType)], ts: Option<&str>) -> Table {
        let column = |(name, kind): &(&str, ColumnType)| SchemaColumn {
            name: (*name).into(),
            kind: *kind,
            not_null: false,
        };
        let mut index = Index::new("i", &["a"]);
        index.ts = ts.map(Into::into);
        let columns = columns.iter().map(column).collect();
        Table { columns, indexes: vec![index], ..Table::new("t", 1, 1) }
    }

    /// Exports the row `x,at` with the timestamp 1709212455000. Returns its line, and the ambiguous column.
    fn export_row(table: &Table, times: TimeColumn, at: Value) -> Result<(String, Option<String>)> {
        let (reader, writer) = io::pipe()?;
        let csv = Csv::new(writer, &[], Vec::new(), false)?;
        let mut sink = RowSink::new(Box::new(csv), table, times);

        let stored = row::encode(&table.columns, &[Value::Varchar("x".into()), at])?;
        sink.write(("x".into(), 1_709_212_455_000, stored.into()))?;
        sink.rows.finish()?;
        Ok((io::read_to_string(reader)?.trim().to_owned(), sink.ambiguous_column))
    }

    #[test]
    fn row_timestamp_is_always_exported_in_a_column() {
        let names = |table: &Table| {
            let time = extra_time_column(table);
            columns(table, time.as_deref()).into_iter().map(|c| c.name).collect::<Vec<_>>()
        };
        assert_eq!(names(&Table::new("t", 1, 1)), ["key", "time", "value"]);
        let timed = [("a", ColumnType::Varchar), ("at", ColumnType::Timestamp)];
        assert_eq!(names(&table(&timed, Some("at"))), ["a", "at"]);
        assert_eq!(names(&table(&timed, None)), ["a", "at", "time"]);
        let taken = [("a", ColumnType::Varchar), ("Time", ColumnType::Varchar)];
        assert_eq!(names(&table(&taken, None)), ["a", "Time", "row_time"]);

        let line = |times| export_row(&table(&timed, Some("at")), times, Value::Null);
        assert_eq!(line(TimeColumn::Added).unwrap().0, "x,,1709212455000");
        assert_eq!(line(TimeColumn::Omitted).unwrap().0, "x,");
        assert!(line(TimeColumn::Own).unwrap_err().is::<MissingTime>());
    }

    #[test]
    fn failed_rename_removes_the_partial_file() {
        let dir = tempfile::tempdir().unwrap();
        let temp_path = dir.path().join("rows.partial");
        fs::write(&temp_path, b"key,time,value").unwrap();

        let path = dir.path().join("missing/rows.csv");
        let target = Target { path, temp_path: Some(temp_path.clone()) };
        assert!(target.publish().is_err());
        assert!(!fs::exists(&temp_path));
    }

    #[test]
    fn the_slower_of_two_exports_to_one_name_fails() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rows.csv");
        let [faster, slower] = ["faster", "slower"].map(|content| {
            let target = Target::create(&path).unwrap();
            fs::write(target.temp_path.as_ref().unwrap(), content).unwrap();
            target
        });

        faster.publish().unwrap();
        let error = slower.publish().unwrap_err();

        assert!(error.to_string().contains("already exists"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), b"faster");
        assert_eq!(fs::read_dir(dir.path()).unwrap(), [path]);
    }

    #[test]
    fn ambiguous_time_number_is_reported() {
        let table = table(&[("a", ColumnType::Varchar), ("at", ColumnType::BigInt)], Some("at"));
        let reported = |ms| export_row(&table, TimeColumn::Own, Value::BigInt(ms)).unwrap().1;
        assert_eq!(reported(1_709_212_455), Some("at".into()), "it may be seconds");
        assert_eq!(reported(1_709_212_455_000), None);
    }
}
