//! `stela import`: loads rows from files or standard input into a table.
//!
//! ```text
//! input (text in UTF-8) -> source (records, lines) -> mapping (record -> row) -> batches ==channel==> sender -> report
//!                                         one thread                                                  the client
//! ```
//!
//! Before any row is stored, a plan for each input determines how to parse it.
//!
//! Invariants:
//! * Memory is bounded by the batches in flight and by the longest record, not by the size of the file.
//! * Every row of the file is counted once: as stored, as bad, or within a range of lines whose outcome is reported. A
//!   bad row is reported with its line number and does not stop the import, unless `--strict` is given.
//! * Anything ambiguous about a file is either inferred from all of its rows and reported, or must be given by a flag.
//!   Nothing is guessed silently.
//! * The exit status is 0 only if every row of every file is stored.

mod batch;
mod columns;
mod csv;
mod current_time;
mod document;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod input;
mod json;
mod lines;
mod mapping;
mod parquet;
mod pipe;
mod plan;
mod preview;
mod record;
mod report;
mod sections;
pub mod send;
mod source;
pub mod time;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use stela_client::{Client, Options, TableHandle};
use stela_types::code::Code;

use self::batch::BatchOptions;
use self::csv::Delimiter;
use self::input::TextEncoding;
use self::mapping::{Decimal, MappingOptions, NumberFormat};
use self::plan::{Flags, Plan};
use self::report::Report;
use self::time::{TimeParser, Unit};
use stela_terminal::table_args::TableSelector;

/// How long a batch is retried before its outcome counts as unknown: longer than any failover.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The arguments of `stela import`.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Supported formats are CSV, JSON Lines and Parquet. .gz and .zst files are decompressed, and a directory is expanded to its files.

Columns are named by the file's header, or by --columns, or by their number from 1. \
A table without a schema takes --key, --time and --value (by default the columns key, time and value). \
A table with a schema takes for each of its columns the file's column of the same name; where the names differ, \
--key, --time and --value name the file's columns for its key, its time and its one other column.

Times are numbers since 1970, in a unit inferred from the whole column, or dates and times in common formats; \
without an offset they are UTC. An empty field is null, and \"\" is an empty string.

--dry-run shows how the first rows are read, and stores nothing.

The exit status is 0 if every row is stored, 3 if some were bad or left out, and 1 if the import failed or all rows were bad.")]
pub struct Args {
    /// The files or directories to import; - or none reads standard input
    #[arg(value_name = "FILE")]
    file: Vec<PathBuf>,
    #[command(flatten)]
    of: TableSelector,
    /// Show how the first rows are read, and store nothing
    #[arg(long, short = 'n')]
    dry_run: bool,
    /// The key column; several comma-separated columns form a composite key
    #[arg(long, value_name = "COL")]
    key: Option<String>,
    /// A constant key for all rows
    #[arg(long, value_name = "KEY", conflicts_with = "key")]
    key_value: Option<String>,
    /// Use the name of each file, without its extension, as the key of its rows
    #[arg(long, conflicts_with_all = ["key", "key_value"])]
    key_from_name: bool,
    /// The time column, or separate date and time columns
    #[arg(long, value_name = "COL")]
    time: Option<String>,
    /// Give rows the current time if the file has no time column
    #[arg(long, conflicts_with = "time")]
    time_now: bool,
    /// The value column
    #[arg(long, value_name = "COL")]
    value: Option<String>,
    /// Names for the file's columns, instead of those in its header
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    columns: Vec<String>,
    /// The first line is a row, not a header
    #[arg(long)]
    no_header: bool,
    /// The number of lines to skip before the header (default: the leading lines whose fields do not match the rows)
    #[arg(long, value_name = "LINES")]
    skip: Option<u64>,
    /// The field separator: one character, \t or tab, or blanks for runs of spaces. If not given, it is detected
    #[arg(long, value_name = "CHAR", default_value = ",", value_parser = parse_delimiter)]
    delimiter: Delimiter,
    /// The text encoding, such as windows-1252, or binary (default: UTF-8, or UTF-16 if detected)
    #[arg(long, value_name = "NAME", value_parser = input::parse_encoding)]
    encoding: Option<TextEncoding>,
    /// The unit of numeric times (default: inferred from the column)
    #[arg(long, value_name = "UNIT")]
    time_unit: Option<Unit>,
    /// Read numbers as milliseconds in every time column, as OpenMLDB exports them, instead of recognizing their unit
    #[arg(long, conflicts_with_all = ["time_unit", "time_format"])]
    raw_times: bool,
    /// The time format: day-first, month-first, interval (its start is used), offset, or a pattern such as '%d.%m.%y
    /// %H:%M'
    #[arg(long, value_name = "FORMAT")]
    time_format: Option<String>,
    /// The time zone for times without one, such as Europe/Vienna (default: UTC)
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true, value_parser = time::zones::parse)]
    time_zone: Option<time::Tz>,
    /// The point in time from which numeric times count, such as the start of a logger that counts from 0
    #[arg(long, value_name = "TIME", requires = "time_unit")]
    time_start: Option<String>,
    /// The decimal separator
    #[arg(long, value_name = "SIGN")]
    decimal: Option<Decimal>,
    /// Strings that stand for null, such as ? or NA
    #[arg(long, value_name = "TEXT,...", value_delimiter = ',', allow_hyphen_values = true)]
    null: Vec<String>,
    /// Stop at the first bad row
    #[arg(long)]
    strict: bool,
    /// The number of rows per batch
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: u32,
    /// Show progress even if standard error is not a terminal
    #[arg(long, conflicts_with = "quiet")]
    progress: bool,
    /// Show no progress, and only the number of bad rows
    #[arg(long, short)]
    quiet: bool,
}

fn parse_delimiter(text: &str) -> Result<Delimiter> {
    match text.as_bytes() {
        br"\t" | b"tab" => Ok(Delimiter::byte(b'\t')),
        b"blanks" => Ok(Delimiter::BLANKS),
        [b'\n' | b'\r' | b'"'] => bail!("the delimiter must not be a line break or a quote"),
        [byte] if byte.is_ascii() => Ok(Delimiter::byte(*byte)),
        _ => bail!(r"give one ASCII character, \t for a tab, or blanks"),
    }
}

impl Args {
    /// Collects the flags that control parsing. `delimiter_given` is true if `--delimiter` was passed explicitly.
    fn flags(&self, delimiter_given: bool) -> Result<Flags> {
        let times = if self.raw_times {
            Ok(Some(TimeParser::raw()))
        } else {
            TimeParser::from_flags(self.time_unit, self.time_format.as_deref())
        };
        let start = self.time_start.as_deref().map(|start| {
            if stela_types::time_unit::sub_millisecond_nanos(start) != 0 {
                return Err(anyhow!(
                    "--time-start has a fraction of a ms: add that to the times instead"
                ));
            }
            let timestamp = TimeParser::default().in_zone(self.time_zone).parse(start);
            timestamp.map_err(|e| anyhow!("--time-start: {e}"))
        });
        let start = start.transpose()?;

        Ok(Flags {
            mapping_options: MappingOptions {
                key: self.key.clone(),
                key_value: self.key_value.clone(),
                time: self.time.clone(),
                time_now: self.time_now,
                value: self.value.clone(),
                numbers: NumberFormat { decimal: self.decimal, nulls: self.null.clone() },
                binary: self.encoding == Some(TextEncoding::Binary),
            },
            key_from_name: self.key_from_name,
            columns: self.columns.clone(),
            no_header: self.no_header,
            skip: self.skip,
            delimiter: delimiter_given.then_some(self.delimiter),
            text_encoding: self.encoding.unwrap_or(TextEncoding::Unicode),
            times: times?.map(|parser| parser.with_epoch(start)),
            zone: self.time_zone,
            strict: self.strict,
        })
    }
}

/// Runs the import. The summary goes to standard output, everything else to standard error. `delimiter_given` is true
/// if `--delimiter` was passed explicitly.
///
/// # Errors
/// Fails if nothing could be imported. The message states the cause and the remedy.
pub fn run(args: &Args, delimiter_given: bool) -> Result<ExitCode> {
    let flags = args.flags(delimiter_given)?;
    let (files, skipped_files) = input::expand_paths(&args.file)?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start")?;
    runtime.block_on(Box::pin(import(args, &flags, &files, &skipped_files)))
}

/// Plans all inputs, and then previews or stores their rows.
async fn import(
    args: &Args,
    flags: &Flags,
    files: &[Option<PathBuf>],
    skipped_files: &[PathBuf],
) -> Result<ExitCode> {
    let client = Client::connect(Options { timeout: BATCH_TIMEOUT, ..args.of.options() }).await?;
    let target = args.of.resolve(&client).await?;
    let table = open_table(&client, &target).await?;

    // An input that cannot be planned fails the import before any row is stored.
    let has_several_files = files.len() > 1;
    let mut plans = Vec::new();
    for file in files {
        let plan = Plan::new(file.as_deref(), table.schema(), flags);
        plans.push(match file {
            Some(file) if has_several_files => plan.with_context(|| file.display().to_string())?,
            _ => plan?,
        });
    }
    if args.dry_run {
        return preview::show(plans, &table);
    }

    let mut report = Report::new(&target.db, &target.table, args.progress, args.quiet);
    for file in skipped_files {
        report
            .note(&format!("{} is not read: pass it as an argument to import it", file.display()));
    }

    for plan in plans {
        if has_several_files {
            report.start_file(&plan.name);
        }
        report_plan(&plan, &target.table, &mut report);

        let rows = plan.into_rows()?;
        let batching = BatchOptions { max_rows: args.batch as usize, strict: args.strict };
        let batches = batch::spawn_reader(rows, table.clone(), batching)?;
        if !send::send_batches(&client, &table, batches, &mut report).await? {
            break;
        }
    }
    Ok(report.finish()?)
}

/// Reports what was detected in an input, and which parts of it are left out.
fn report_plan(plan: &Plan, table: &str, report: &mut Report) {
    for note in &plan.notes {
        report.note(note);
    }

    let mut unused = plan.unused_columns();
    unused.retain(|name| !name.is_empty());
    if !unused.is_empty() {
        report.note(&format!("columns that are not in table {table}: {}", unused.join(", ")));
    }
    report.count_totals(plan.totals.map_or(0, |totals| totals.records));
}

async fn open_table(
    client: &Client,
    target: &TableSelector,
) -> Result<std::sync::Arc<TableHandle>> {
    client.table(&target.db, &target.table).await.map_err(|refusal| match refusal.code {
        Code::TableNotFound => {
            anyhow!(
                "{}: create it with stela table create, or correct --db and --table",
                refusal.text
            )
        }
        Code::DatabaseNotFound => {
            anyhow!("database {}: {}: correct --db", target.db, refusal.text)
        }
        _ => anyhow!("{refusal}"),
    })
}

#[cfg(test)]
mod tests;
