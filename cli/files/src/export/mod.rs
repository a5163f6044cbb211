//! `stela export`: writes all rows of a table to a CSV or Parquet file.
//!
//! Invariants: each row is exported once, as the table's first index holds it, even under concurrent writes.
//! `stela import` reads the same rows back: null differs from the empty string, each row keeps its timestamp, and rows
//! with the same key and timestamp keep their write order.
//!
//! The file appears under its final name only when it is complete. Memory is bounded by one row group, plus the rows
//! that share a key and timestamp.

mod csv;
mod parquet;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use flate2::write::GzEncoder;
use stela_client::{Client, TableHandle};
use stela_common::fs;
use stela_types::code::Code;
use stela_types::row::{self, Value};
use stela_types::schema::{ColumnType, Table};
use tokio::signal::unix::{SignalKind, signal};

use self::csv::{Csv, GzipCsv};
use self::parquet::Parquet;
use crate::import::time::{column_name, format_exact};
use stela_terminal::print::Cell;
use stela_terminal::signals::CaughtSignal;
use stela_terminal::table_args::TableSelector;

/// The number of rows fetched per request.
const PAGE_ROWS: u32 = 1000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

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
enum Field {
    Value(Value),
    Bytes(Bytes),
}

/// Writes rows in one file format.
trait RowWriter {
    fn write_row(&mut self, row: Vec<Field>) -> io::Result<()>;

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

/// Decodes a row into fields. Returns `None` if its timestamp would be lost because its time column is null.
fn decode_fields(
    table: &Table,
    times: TimeColumn,
    (key, ts, value): (Bytes, u64, Bytes),
) -> Result<Option<Vec<Field>>> {
    let time = || Field::Value(Value::Timestamp(ts.cast_signed()));
    if !table.has_schema() {
        return Ok(Some(vec![Field::Bytes(key), time(), Field::Bytes(value)]));
    }

    // A row that is older than a column has no value for it.
    let mut values = row::decode(&table.columns, &value)?;
    values.resize(table.columns.len(), Value::Null);

    let index = table.first_index().map(|i| &table.indexes[i]);
    if times == TimeColumn::Own && index.is_some_and(|index| table.time(index, &values).is_none()) {
        return Ok(None);
    }

    let row_time = (times == TimeColumn::Added).then(time);
    Ok(Some(values.into_iter().map(Field::Value).chain(row_time).collect()))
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

    let read_rows = async |sink: &mut RowSink<'_>| write_all(&client, &handle, sink).await;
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

        let mut sink = RowSink { rows, table, times, written: 0, ambiguous_column: None };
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
    written: u64,
    /// The first index time column in which an ambiguous number was seen.
    ambiguous_column: Option<String>,
}

impl RowSink<'_> {
    /// Writes a row, given as its key and time in the first index and its stored bytes.
    ///
    /// # Errors
    /// Fails if the row cannot be decoded or written. The caller must return the error to [`write_file`].
    pub fn write(&mut self, row: (Bytes, u64, Bytes)) -> Result<()> {
        let fields = decode_fields(self.table, self.times, row)?.ok_or(MissingTime)?;
        if self.ambiguous_column.is_none() {
            self.ambiguous_column = find_ambiguous_time(self.table, &fields);
        }
        self.written += 1;
        Ok(self.rows.write_row(fields)?)
    }
}

/// Returns the first index time column whose number in `row` would not be imported as milliseconds.
fn find_ambiguous_time(table: &Table, row: &[Field]) -> Option<String> {
    let undeclared = table.live_indexes().filter(|(_, index)| index.time_unit.is_none());
    let mut times = undeclared.filter_map(|(_, index)| index.ts.as_ref());
    let is_ambiguous = |name: &&String| match table.column(name).and_then(|i| row.get(i)) {
        Some(Field::Value(Value::BigInt(ms))) => format_exact(*ms) != ms.to_string(),
        _ => false,
    };
    times.find(is_ambiguous).cloned()
}

/// Writes the rows of all partitions.
async fn write_all(client: &Client, handle: &TableHandle, sink: &mut RowSink<'_>) -> Result<()> {
    let table = sink.table;
    let mut last_progress = Instant::now();
    for pid in 0..table.partition_num {
        let mut cursor = Bytes::new();
        // Rows with the same key and timestamp, newest first.
        let mut duplicates: Vec<(Bytes, u64, Bytes)> = Vec::new();
        loop {
            let page = client.traverse(handle, pid, handle.first_index(), PAGE_ROWS, cursor).await;
            let page = page.map_err(|e| anyhow!("partition {pid} cannot be read: {}", e.text))?;

            // Duplicates are written oldest first, so that an import restores their order. They may span pages.
            for row in page.rows {
                if duplicates.first().is_some_and(|first| (&first.0, first.1) != (&row.0, row.1)) {
                    for duplicate in duplicates.drain(..).rev() {
                        sink.write(duplicate)?;
                    }
                }
                duplicates.push(row);
            }

            if last_progress.elapsed() >= PROGRESS_INTERVAL {
                last_progress = Instant::now();
                stela_terminal::eprint_status(&format!(
                    "{} rows, {pid} of {} partitions",
                    sink.written, table.partition_num
                ));
            }
            match page.next {
                Some(next) => cursor = next,
                None => break,
            }
        }

        for duplicate in duplicates.into_iter().rev() {
            sink.write(duplicate)?;
        }
    }
    Ok(())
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
    use stela_types::schema::{Column as SchemaColumn, Index};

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

        let values = [Value::Varchar("x".into()), Value::Null];
        let bytes = Bytes::from(row::encode(&table(&timed, None).columns, &values).unwrap());
        let row = || ("x".into(), 7, bytes.clone());
        let [first, second] = values.map(Field::Value);
        let time = Field::Value(Value::Timestamp(7));
        let with_time = decode_fields(&table(&timed, None), TimeColumn::Added, row()).unwrap();
        assert_eq!(with_time, Some(vec![first, second, time]));
        assert_eq!(
            decode_fields(&table(&timed, Some("at")), TimeColumn::Own, row()).unwrap(),
            None
        );

        let without_time = decode_fields(&table(&timed, None), TimeColumn::Omitted, row()).unwrap();
        assert_eq!(without_time.map(|fields| fields.len()), Some(timed.len()));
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
        let reported = |ms| {
            let row = [Value::Varchar("x".into()), Value::BigInt(ms)].map(Field::Value);
            find_ambiguous_time(&table, &row)
        };
        assert_eq!(reported(1_709_212_455), Some("at".into()), "it may be seconds");
        assert_eq!(reported(1_709_212_455_000), None);
    }
}
