//! `--dry-run`: shows how the files would be imported.

use std::process::ExitCode;

use anyhow::Result;
use stela_client::{Row, TableHandle};
use stela_common::clock::wall_ms;

use super::mapping::InvalidRow;
use super::plan::Plan;
use super::record::Record;
use super::time;
use stela_terminal::print::{self, Answer, AnswerPart, Cell, Style, Table};

/// The number of rows shown per file.
const PREVIEW_ROWS: usize = 5;
/// The number of bad rows shown per file.
const PREVIEW_BAD_ROWS: u64 = 5;

/// Prints for each file what was detected, the column mapping, the first rows and the row counts.
pub(super) fn show(plans: Vec<Plan>, table: &TableHandle) -> Result<ExitCode> {
    for plan in plans {
        let answer = preview_file(plan, table)?;
        print::write(&mut std::io::stdout(), &answer, Style::untruncated(false))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The numbers of records in a file, by what an import would do with them.
#[derive(Default)]
struct Counts {
    stored: u64,
    expired: u64,
    bad: u64,
    totals: u64,
}

impl Counts {
    fn summary(&self) -> String {
        let expired = match self.expired {
            0 => String::new(),
            rows => format!(", {rows} of them older than the table keeps"),
        };
        let totals = match self.totals {
            0 => String::new(),
            records => format!(", {records} left out as totals"),
        };
        format!("{} rows would be stored{expired}; {} are bad{totals}", self.stored, self.bad)
    }
}

fn preview_file(plan: Plan, table: &TableHandle) -> Result<Answer> {
    let totals = plan.totals.map_or(0, |totals| totals.records);
    let mut parts = vec![AnswerPart::Line(plan.name.clone())];
    parts.extend(plan.notes.iter().map(|note| AnswerPart::Line(format!("  {note}"))));
    parts.push(AnswerPart::Plain(column_roles(&plan)));

    // Only the first rows are shown, but all are converted, so that the counts are exact.
    let mut preview = empty_preview(table);
    let mut counts = Counts { totals, ..Counts::default() };
    let mut reader = plan.into_rows()?;
    let mut record = Record::default();
    let now = wall_ms();
    while let Some((line, validity)) = reader.next(&mut record)? {
        let validity = validity.map_err(InvalidRow::from);
        match validity.and_then(|()| reader.mapping.row(table, &record, now)) {
            Ok(mapped) => {
                counts.stored += 1;
                counts.expired += u64::from(mapped.expired);
                if preview.rows.len() < PREVIEW_ROWS {
                    preview.push(row_cells(table, line, &mapped.row));
                }
            }
            Err(error) => {
                counts.bad += 1;
                if counts.bad <= PREVIEW_BAD_ROWS {
                    parts.push(AnswerPart::Line(format!("line {line}: {error}")));
                }
            }
        }
    }

    parts.push(AnswerPart::Plain(preview));
    parts.push(AnswerPart::Line(counts.summary()));
    Ok(Answer { parts, ..Answer::default() })
}

/// Lists what each column of the file becomes.
fn column_roles(plan: &Plan) -> Table {
    let mut columns = Table::new(&["column of the file", "becomes"]);
    for i in 0..plan.columns.width() {
        let role = plan.mapping.role(i).unwrap_or_else(|| "(not used)".into());
        columns.push(vec![Cell::text(plan.columns.name(i)), Cell::text(role)]);
    }
    columns
}

/// Returns a table with a column for each of the [`row_cells`].
fn empty_preview(table: &TableHandle) -> Table {
    let schema = table.schema();
    let mut names = vec!["line", "key", "time"];
    if schema.has_schema() {
        names.extend(schema.columns.iter().map(|column| column.name.as_str()));
    } else {
        names.push("value");
    }
    Table::new(&names)
}

/// Formats a row as it would be stored.
fn row_cells(table: &TableHandle, line: u64, row: &Row) -> Vec<Cell> {
    let schema = table.schema();
    let values = table.decode(&row.value).unwrap_or_default();
    let first_index = schema.live_indexes().next();
    let time = first_index.and_then(|(_, index)| schema.time(index, &values)).unwrap_or(row.time);
    let key = row.dimensions.first().map(|(_, key)| String::from_utf8_lossy(key));

    let mut cells = vec![
        Cell::number(line),
        Cell::text(key.unwrap_or_default()),
        Cell::text(time::format(time)),
    ];
    if schema.has_schema() {
        cells.extend(values.iter().map(|value| Cell::text(value.text())));
    } else {
        cells.push(Cell::text(String::from_utf8_lossy(&row.value)));
    }
    cells
}
