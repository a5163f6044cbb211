//! `stela import`: rows of files, or of standard input, into a table.
//!
//! ```text
//! input (text in UTF-8) -> source (records, lines) -> mapping (record -> row) -> batches ==channel==> sender -> report
//!                                         one thread                                                  the client
//! ```
//!
//! Before a row is stored, a [`Plan`] for each input finds out how it is to be read.
//!
//! Invariants:
//! * Memory is bounded by the batches in flight and by the longest record, not by the size of the file.
//! * Every row of the file is counted once: as stored, as bad, or in a range of lines whose outcome is reported. A bad
//!   row is reported with its line number and does not stop the import, unless `--strict` is given.
//! * What a file leaves open is recognized from all of its rows and said, or asked for. It is never guessed in silence.
//! * The status is 0 only if every row of the files is stored.

mod batch;
mod columns;
mod csv;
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

use self::batch::Gather;
use self::csv::Delimiter;
use self::input::Text;
use self::mapping::{Decimal, Numbers, Wanted};
use self::plan::{Flags, Plan};
use self::report::Report;
use self::time::{Reading, Unit};
use stela_terminal::of_table::OfTable;

/// How long a batch is retried before its outcome counts as unknown: longer than any failover.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The arguments of `stela import`.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Files are CSV, lines of JSON, or Parquet; .gz and .zst are unpacked, and a directory stands for its files.

Columns are named by the file's header, or by --columns, or by their number from 1. \
A table without a schema takes --key, --time and --value (by default the columns key, time and value). \
A table with a schema takes for each of its columns the file's column of the same name; where the names differ, \
--key, --time and --value name the file's columns for its key, its time and its one other column.

Times are numbers since 1970, in a unit that the whole column shows, or dates and times as people write them; \
without an offset they are UTC. An empty field is null, and \"\" is an empty text.

--dry-run shows how the first rows are read, and stores nothing.

The status is 0 if every row is stored, 3 if some were bad or left out, and 1 if the import failed or all rows were bad.")]
pub struct Args {
    /// The files or directories; without any, or as -, standard input
    #[arg(value_name = "FILE")]
    file: Vec<PathBuf>,
    #[command(flatten)]
    of: OfTable,
    /// Show how the first rows are read, and store nothing
    #[arg(long, short = 'n')]
    dry_run: bool,
    /// The column of the key; several columns, separated by commas, are one key
    #[arg(long, value_name = "COL")]
    key: Option<String>,
    /// The key of all rows
    #[arg(long, value_name = "KEY", conflicts_with = "key")]
    key_value: Option<String>,
    /// The name of each file, without its ending, is the key of its rows
    #[arg(long, conflicts_with_all = ["key", "key_value"])]
    key_from_name: bool,
    /// The column of the time, or those of date and time
    #[arg(long, value_name = "COL")]
    time: Option<String>,
    /// The column of the value
    #[arg(long, value_name = "COL")]
    value: Option<String>,
    /// Names for the file's columns, instead of those in its header
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    columns: Vec<String>,
    /// The first line is a row, not a header
    #[arg(long)]
    no_header: bool,
    /// The lines above the header (default: those that have other fields than the rows)
    #[arg(long, value_name = "LINES")]
    skip: Option<u64>,
    /// The separator of fields: one character, or \t or tab, or blanks for any number of them. Others than a comma are
    /// recognized
    #[arg(long, value_name = "CHAR", default_value = ",", value_parser = delimiter)]
    delimiter: Delimiter,
    /// The encoding of the text, such as windows-1252, or binary (default: UTF-8, or UTF-16 if the text shows it)
    #[arg(long, value_name = "NAME", value_parser = input::encoding)]
    encoding: Option<Text>,
    /// What numbers are as times (default: what the column shows)
    #[arg(long, value_name = "UNIT")]
    time_unit: Option<Unit>,
    /// Read numbers as milliseconds in every time column, as OpenMLDB exports them, instead of recognizing their unit
    #[arg(long, conflicts_with_all = ["time_unit", "time_format"])]
    raw_times: bool,
    /// How times are written: day-first, month-first, interval (of which the beginning counts), offset, or a pattern such
    /// as '%d.%m.%y %H:%M'
    #[arg(long, value_name = "FORMAT")]
    time_format: Option<String>,
    /// The zone of times that do not name one, as Europe/Vienna (default: UTC)
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true, value_parser = time::zones::parse)]
    time_zone: Option<time::Tz>,
    /// The moment that numbers as times count from, as a logger's that begins with 0
    #[arg(long, value_name = "TIME", requires = "time_unit")]
    time_start: Option<String>,
    /// What begins the decimals of a number
    #[arg(long, value_name = "SIGN")]
    decimal: Option<Decimal>,
    /// Texts that mean that there is no value, as ? or NA
    #[arg(long, value_name = "TEXT,...", value_delimiter = ',', allow_hyphen_values = true)]
    null: Vec<String>,
    /// Stop at the first bad row
    #[arg(long)]
    strict: bool,
    /// Rows that are sent together
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: u32,
    /// Show progress even if standard error is not a terminal
    #[arg(long, conflicts_with = "quiet")]
    progress: bool,
    /// Show no progress, and only the number of bad rows
    #[arg(long, short)]
    quiet: bool,
}

fn delimiter(text: &str) -> Result<Delimiter> {
    match text.as_bytes() {
        br"\t" | b"tab" => Ok(Delimiter::byte(b'\t')),
        b"blanks" => Ok(Delimiter::BLANKS),
        [b'\n' | b'\r' | b'"'] => bail!("a line end or a quote cannot stand between fields"),
        [one] if one.is_ascii() => Ok(Delimiter::byte(*one)),
        _ => bail!(r"give one ASCII character, \t for a tab, or blanks"),
    }
}

impl Args {
    /// What the flags say of the files. `delimiter_given`: the delimiter is not the default.
    fn flags(&self, delimiter_given: bool) -> Result<Flags> {
        let times = if self.raw_times {
            Ok(Some(Reading::raw()))
        } else {
            Reading::given(self.time_unit, self.time_format.as_deref())
        };
        let start = self.time_start.as_deref().map(|start| {
            let moment = Reading::default().in_zone(self.time_zone).parse(start);
            moment.map_err(|e| anyhow!("--time-start: {e}"))
        });
        let start = start.transpose()?;
        Ok(Flags {
            wanted: Wanted {
                key: self.key.clone(),
                key_value: self.key_value.clone(),
                time: self.time.clone(),
                value: self.value.clone(),
                numbers: Numbers { decimal: self.decimal, nulls: self.null.clone() },
                binary: self.encoding == Some(Text::Binary),
            },
            key_from_name: self.key_from_name,
            columns: self.columns.clone(),
            no_header: self.no_header,
            skip: self.skip,
            delimiter: delimiter_given.then_some(self.delimiter),
            text: self.encoding.unwrap_or(Text::Unicode),
            times: times?.map(|reading| reading.since(start)),
            zone: self.time_zone,
            strict: self.strict,
        })
    }
}

/// Runs the import. The summary goes to standard output, everything else to standard error. `delimiter_given`: the
/// delimiter is not the default.
///
/// # Errors
/// Nothing could be imported. The text has the cause and the cure.
pub fn run(args: &Args, delimiter_given: bool) -> Result<ExitCode> {
    let flags = args.flags(delimiter_given)?;
    let (files, others) = input::files(&args.file)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start")?;
    runtime.block_on(Box::pin(async {
        let (client, table) = connect(args).await?;
        let mut plans = Vec::new();
        for file in &files {
            let plan = Plan::new(file.as_deref(), table.schema(), &flags);
            plans.push(match file {
                Some(file) if files.len() > 1 => {
                    plan.with_context(|| file.display().to_string())?
                }
                _ => plan?,
            });
        }
        if args.dry_run {
            return preview::show(plans, &table);
        }
        let mut report = Report::new(&args.of.db, &args.of.table, args.progress, args.quiet);
        for other in others {
            report.note(&format!("{} is not read: name it, if it is a table", other.display()));
        }
        let several = plans.len() > 1;
        for plan in plans {
            if several {
                report.file(&plan.name);
            }
            plan.notes.iter().for_each(|note| report.note(note));
            let mut unused = plan.unused();
            unused.retain(|name| !name.is_empty());
            if !unused.is_empty() {
                report.note(&format!(
                    "columns that table {} has not: {}",
                    args.of.table,
                    unused.join(", ")
                ));
            }
            report.left_out(plan.totals.map_or(0, |totals| totals.records));
            let rows = plan.into_rows()?;
            let gather = Gather { most: args.batch as usize, strict: args.strict };
            let batches = batch::read(rows, table.clone(), gather)?;
            if !send::all(&client, &table, batches, &mut report).await? {
                break;
            }
        }
        Ok(report.conclude()?)
    }))
}

async fn connect(args: &Args) -> Result<(Client, std::sync::Arc<TableHandle>)> {
    let options = Options { timeout: BATCH_TIMEOUT, ..args.of.options() };
    let client = Client::connect(options).await?;
    let table =
        client.table(&args.of.db, &args.of.table).await.map_err(|refusal| match refusal.code {
            Code::TableNotFound => {
                anyhow!("{}: create it with ns_client, or correct --db and --table", refusal.text)
            }
            Code::DatabaseNotFound => {
                anyhow!("database {}: {}: correct --db", args.of.db, refusal.text)
            }
            _ => anyhow!("{refusal}"),
        })?;
    Ok((client, table))
}

#[cfg(test)]
mod tests;
