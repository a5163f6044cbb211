//! `stela openmldb inspect`: lists and checks the tables in OpenMLDB tablet directories.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{BufWriter, Write as _};
use std::process::ExitCode;

use crate::rows::{Row, Rows, Value, rows};
use crate::survey::Table;
use anyhow::{Result, ensure};

use super::strings::{self, FallbackEncoding};
use super::{
    EXIT_PARTIAL, Source, best_replica, evident_problems, fields, is_ambiguous, is_torn, name,
    sql_export_hint,
};
use stela_terminal::print::{self, Answer, AnswerPart, Cell, Style, write};

/// The arguments of `stela openmldb inspect`.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Everything is read, and nothing is changed. The exit status is 0 if all tables are complete, and 3 if not.

Example: stela openmldb inspect /mnt/tablet1/db /mnt/tablet2/db")]
pub struct Args {
    #[command(flatten)]
    source: Source,
    /// Print the rows of one table as JSON Lines, in insertion order
    #[arg(long)]
    rows: bool,
    /// The output format; json is meant for scripts
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "json"])]
    output: String,
}

pub(super) fn run(args: &Args) -> Result<ExitCode> {
    match inspect(args) {
        Err(error) if stela_terminal::is_broken_pipe(&error) => Ok(ExitCode::SUCCESS),
        result => result,
    }
}

fn inspect(args: &Args) -> Result<ExitCode> {
    let (tables, may_lack_table) = args.source.tables()?;
    for table in &tables {
        super::warn_about_log_tails(table);
    }
    for table in &tables {
        super::warn_about_defaults(table);
    }

    if args.rows {
        ensure!(tables.len() == 1, "--rows prints one table: name it with --table");
        return print_rows(&tables[0], args.source.selection.encoding);
    }

    let mut listing = print::Table::new(&["table", "rows", "partitions", "copies", "state"]);
    let mut notes = Vec::new();
    for table in &tables {
        let (count, mut problems) = scan_table(table, args.source.selection.encoding);
        let (rows, state) = match &table.unsupported {
            Some(reason) => {
                problems = vec![format!("{reason}: {}", sql_export_hint(table))];
                (None, "not supported")
            }
            None if !problems.is_empty() => (Some(count), "INCOMPLETE"),
            None if is_ambiguous(table) => (Some(count), "DIVERGED"),
            None if is_torn(table) => (Some(count), "TORN END"),
            None => (Some(count), "complete"),
        };
        notes.extend(problems.iter().map(|text| format!("{}: {text}", name(table))));

        let present = table.parts.iter().filter(|part| best_replica(part).is_some()).count();
        let replicas: usize = table.parts.iter().map(|part| part.replicas.len()).sum();
        listing.push(vec![
            Cell::text(name(table)),
            Cell::optional_number(rows),
            Cell::text(format!("{present} of {}", table.partitions)),
            Cell::number(replicas as u64),
            Cell::text(state),
        ]);
    }

    let answer = Answer { parts: vec![AnswerPart::Plain(listing)], ..Answer::default() };
    write(&mut std::io::stdout(), &answer, Style::untruncated(args.output == "json"))?;
    for note in &notes {
        stela_terminal::eprint_status(note);
    }

    let is_complete = notes.is_empty()
        && !may_lack_table
        && !tables.iter().any(|table| is_torn(table) || is_ambiguous(table));
    Ok(if is_complete { ExitCode::SUCCESS } else { EXIT_PARTIAL.into() })
}

/// Reads all rows of a table, and returns their number and the problems found.
fn scan_table(table: &Table, fallback: FallbackEncoding) -> (u64, Vec<String>) {
    let mut problems = evident_problems(table);
    let mut count = 0;
    let mut undecodable = 0;
    let mut first_error = None;

    for replica in table.parts.iter().filter_map(best_replica) {
        for row in rows(table, replica).into_iter().flatten() {
            match row.map_err(|problem| problem.to_string()) {
                Ok(row) => {
                    count += 1;
                    if let Some(error) = encoding_error(table, &row, fallback) {
                        undecodable += 1;
                        first_error.get_or_insert(error);
                    }
                }
                Err(problem) if problems.contains(&problem) => {}
                Err(problem) => problems.push(problem),
            }
        }
    }

    if let Some(error) = first_error {
        problems.push(format!("rows with strings that cannot be read: {undecodable}; {error}"));
    }
    (count, problems)
}

/// Returns the reason why an import would reject the row's strings, if any.
fn encoding_error(table: &Table, row: &Row, fallback: FallbackEncoding) -> Option<String> {
    let mut columns = row.values.iter().zip(&table.columns);
    let (_, column) = columns.find(|(value, _)| match value {
        Value::Text(text) => strings::decode_text(text, fallback).is_none(),
        _ => false,
    })?;
    Some(format!("column {} is {}", column.name, strings::decode_error_text(fallback)))
}

/// Returns the next row of a partition, and adds the new problems that precede it to `problems`.
fn next_row(rows: &mut Rows, problems: &mut Vec<String>) -> Option<Row> {
    for row in rows {
        match row.map_err(|problem| problem.to_string()) {
            Ok(row) => return Some(row),
            Err(problem) if problems.contains(&problem) => {}
            Err(problem) => problems.push(problem),
        }
    }
    None
}

/// Prints the rows of all partitions, merged by insertion time.
fn print_rows(table: &Table, fallback: FallbackEncoding) -> Result<ExitCode> {
    let mut problems = evident_problems(table);
    let replicas = table.parts.iter().filter_map(best_replica);
    let mut parts =
        replicas.map(|replica| rows(table, replica)).collect::<Result<Vec<Rows>, _>>()?;

    // The heap orders the partitions by the insertion time of their next row.
    let mut heads: Vec<Option<Row>> =
        parts.iter_mut().map(|part| next_row(part, &mut problems)).collect();
    let entry = |i: usize, row: &Option<Row>| row.as_ref().map(|row| Reverse((row.inserted_at, i)));
    let mut heap: BinaryHeap<_> =
        heads.iter().enumerate().filter_map(|(i, row)| entry(i, row)).collect();

    let mut out = BufWriter::new(std::io::stdout());
    while let Some(Reverse((_, i))) = heap.pop() {
        if let Some(row) = heads[i].take() {
            writeln!(out, "{}", fields::row_to_json(table, &row, fallback))?;
        }
        heads[i] = next_row(&mut parts[i], &mut problems);
        heap.extend(entry(i, &heads[i]));
    }

    out.flush()?;
    for problem in &problems {
        stela_terminal::eprint_status(problem);
    }
    Ok(if problems.is_empty() && !is_torn(table) && !is_ambiguous(table) {
        ExitCode::SUCCESS
    } else {
        EXIT_PARTIAL.into()
    })
}
