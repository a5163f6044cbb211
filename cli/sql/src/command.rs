//! `stela-sql -c`: runs statements without a server, and streams their rows to standard output.

use std::collections::HashSet;
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::sync::Arc;

use anyhow::{Result, bail};
use bytes::BytesMut;
use postgres_types::Type;
use serde_json::Value;
use stela_client::secure::Security;
use stela_terminal::credentials;
use stela_terminal::print::{self, Answer, Cell, Style, Table};
use stela_terminal::{eprint_status, one_line};

use crate::args::{Args, OutputFormat};
use crate::cluster::{self, INVALID_PASSWORD, Identity, Verifier};
use crate::error::SqlError;
use crate::session::{Engine, Host, Interruption, Outcome, Rows, Session, watchdog};
use crate::values::{self, Column};

/// A table is aligned and printed in pages of about this size, so that a result of any length can be streamed.
const PAGE_BYTES: usize = 1 << 20;

/// The text of each value in a row, or `None` for a null.
type TextRow = Vec<Option<String>>;

/// A process whose session has the entire memory pool.
#[derive(Debug)]
struct Standalone {
    memory_bytes: usize,
}

impl Host for Standalone {
    fn lease(&self, bytes: usize) -> bool {
        bytes <= self.memory_bytes
    }

    fn is_disconnected(&self) -> bool {
        false
    }

    fn terminate(&self, reason: Interruption) -> ! {
        print_error(&reason.fatal_error().into());
        std::process::exit(1);
    }
}

/// Prints the error with which the process exits.
pub fn print_error(error: &anyhow::Error) {
    let code = error.downcast_ref::<SqlError>().map(|error| error.code);
    let suffix = code.map(|code| format!(" (SQLSTATE {code})")).unwrap_or_default();
    eprint_status(&one_line(&format!("stela-sql: {error:#}{suffix}")));
}

/// Runs the statements in `sql` until one fails.
pub async fn run(args: &Args, sql: &str) -> Result<()> {
    let limits = args.limits();
    let engine = Engine::new(limits, Arc::new(Standalone { memory_bytes: limits.memory_bytes }))?;
    watchdog::start(engine.budget())?;

    credentials::apply(|name| args.credential(name))?;
    let security = Security::process_default();
    let options = args.client_options();
    let (identity, _) = Verifier::new(options.clone(), security.clone()).identify().await?;
    let user = match identity {
        Identity::Anonymous => "stela".to_owned(),
        Identity::User(name) => name,
        Identity::Denied(reason) => return Err(SqlError::new(INVALID_PASSWORD, reason).into()),
    };

    let client = cluster::connect(options, security).await?;
    let database = args.db.clone().or_else(|| std::env::var("STELA_DB").ok()).unwrap_or_default();
    let mut session = Session::open(&engine, client, &user, &database, &[]).await?;

    let mut out = BufWriter::new(io::stdout());
    for statement in session.parse(sql)? {
        session.start_statement();
        let prepared = session.prepare(statement, &[]).await?;
        if let Some(warning) = prepared.warning() {
            eprint_status(warning);
        }
        let rows = match session.execute(&prepared, Vec::new()).await? {
            Outcome::Rows(rows) => rows,
            Outcome::Copy(..) => {
                bail!("-c does not support COPY; give its query, and --format csv")
            }
            _ => continue,
        };

        match args.format {
            OutputFormat::Table => print_table(rows, session.time_zone(), &mut out).await?,
            OutputFormat::Csv => print_csv(rows, session.time_zone(), &mut out).await?,
            OutputFormat::Json => print_json(rows, session.time_zone(), &mut out).await?,
        }
        out.flush()?;
    }
    Ok(())
}

async fn for_each_row(
    mut rows: Rows,
    zone: &str,
    mut visit: impl FnMut(TextRow) -> io::Result<()>,
) -> Result<()> {
    let mut buffer = BytesMut::new();
    while let Some(batch) = rows.next(usize::MAX).await? {
        let columns = Column::of_batch(&batch, zone)?;
        for row in 0..batch.num_rows() {
            buffer.clear();
            let mut texts = vec![None; columns.len()];
            for (column, text) in
                columns.iter().zip(&mut texts).filter(|(column, _)| !column.is_null(row))
            {
                let start = buffer.len();
                column.write_text(row, &mut buffer)?;
                *text = Some(String::from_utf8_lossy(&buffer[start..]).into_owned());
            }
            visit(texts)?;
        }
    }
    Ok(())
}

async fn print_table(rows: Rows, zone: &str, out: &mut impl Write) -> Result<()> {
    let names =
        rows.schema().fields().iter().map(|field| print::escaped(field.name()).into_owned());
    let columns: Vec<String> = names.collect();
    let mut print_page = |rows| {
        let table = Table { columns: columns.clone(), details: 0, rows };
        print::write(out, &Answer::table(table), Style::untruncated(false))
    };

    // The values of EXPLAIN have several lines, which a table would escape.
    if rows.tag(0) == "EXPLAIN" {
        return for_each_row(rows, zone, |row| {
            let mut lines = row.iter().flatten().flat_map(|text| text.lines());
            lines.try_for_each(|line| writeln!(out, "{}", print::escaped(line)))
        })
        .await;
    }

    let mut page = Vec::new();
    let mut page_width = 0;
    for_each_row(rows, zone, |row| {
        let cells: Vec<Cell> =
            row.into_iter().map(|text| text.map_or_else(Cell::none, Cell::text)).collect();
        let width = 1 + cells.iter().map(|cell| cell.text.len() + 2).sum::<usize>();
        page_width = width.max(page_width);
        if page.len() * page_width > PAGE_BYTES {
            print_page(std::mem::take(&mut page))?;
            page_width = width;
        }
        page.push(cells);
        Ok(())
    })
    .await?;
    Ok(print_page(page)?)
}

/// Prints CSV with a header. As in PostgreSQL, a null is an empty field, and an empty string is quoted.
async fn print_csv(rows: Rows, zone: &str, out: &mut impl Write) -> Result<()> {
    let is_terminal = io::stdout().is_terminal();
    let quote = |text: Option<String>| match text {
        Some(text) if text.is_empty() || text.contains([',', '"', '\n', '\r']) => {
            format!("\"{}\"", text.replace('"', "\"\""))
        }
        text => text.unwrap_or_default(),
    };
    let mut print_row = |row: TextRow| {
        let line = row.into_iter().map(quote).collect::<Vec<_>>().join(",");
        writeln!(out, "{}", if is_terminal { print::escaped(&line) } else { line.as_str().into() })
    };

    print_row(rows.schema().fields().iter().map(|field| Some(field.name().clone())).collect())?;
    for_each_row(rows, zone, print_row).await
}

/// Prints an array of objects. After an error the array is left open, so that it cannot pass for a complete result.
async fn print_json(rows: Rows, zone: &str, out: &mut impl Write) -> Result<()> {
    let is_terminal = io::stdout().is_terminal();
    let schema = rows.schema().clone();
    let mut names = HashSet::new();
    if let Some(repeated) = schema.fields().iter().find(|field| !names.insert(field.name())) {
        bail!("JSON cannot have two columns named \"{}\"; rename one with AS", repeated.name());
    }

    let mut separator = "";

    write!(out, "[")?;
    for_each_row(rows, zone, |row| {
        let members = schema.fields().iter().zip(row).map(|(field, text)| {
            let value = json_value(text, &values::postgres_type(field.data_type()));
            format!("{}:{value}", Value::from(field.name().as_str()))
        });
        let object = members.collect::<Vec<_>>().join(",");
        let object = if is_terminal { print::escaped(&object) } else { object.as_str().into() };
        write!(out, "{}{{{object}}}", std::mem::replace(&mut separator, ","))
    })
    .await?;
    Ok(writeln!(out, "]")?)
}

/// Converts a value to JSON, in which NaN and the infinities have to be strings.
fn json_value(text: Option<String>, value_type: &Type) -> String {
    let Some(text) = text else { return "null".to_owned() };
    let is_finite = text.ends_with(|last: char| last.is_ascii_digit());
    match *value_type {
        Type::BOOL => (text == "t").to_string(),
        Type::INT2 | Type::INT4 | Type::INT8 | Type::NUMERIC => text,
        Type::FLOAT4 | Type::FLOAT8 if is_finite => text,
        _ => Value::from(text).to_string(),
    }
}
