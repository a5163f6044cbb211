//! `--dry-run`: shows how the files would be imported.

use std::process::ExitCode;

use anyhow::Result;
use stela_client::TableHandle;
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

fn preview_file(plan: Plan, table: &TableHandle) -> Result<Answer> {
    let left_out = plan.totals.map_or(0, |totals| totals.records);
    let mut parts = vec![AnswerPart::Line(plan.name.clone())];
    parts.extend(plan.notes.iter().map(|note| AnswerPart::Line(format!("  {note}"))));
    let mut columns = Table::new(&["column of the file", "becomes"]);
    for at in 0..plan.columns.width() {
        let role = plan.mapping.role(at).unwrap_or_else(|| "(not used)".into());
        columns.push(vec![Cell::text(plan.columns.name(at)), Cell::text(role)]);
    }
    parts.push(AnswerPart::Plain(columns));

    let schema = table.schema();
    let mut names = vec!["line", "key", "time"];
    if schema.has_schema() {
        names.extend(schema.columns.iter().map(|c| c.name.as_str()));
    } else {
        names.push("value");
    }
    let mut preview = Table::new(&names);
    let (mut rows, mut bad, mut expired) = (0u64, 0u64, 0u64);
    let (mut source, mut record, now) = (plan.into_rows()?, Record::default(), wall_ms());
    while let Some((line, found)) = source.next(&mut record)? {
        let row = match found
            .map_err(InvalidRow::from)
            .and_then(|()| source.mapping.row(table, &record, now))
        {
            Ok(mapped) => {
                rows += 1;
                expired += u64::from(mapped.expired);
                mapped.row
            }
            Err(error) => {
                bad += 1;
                if bad <= PREVIEW_BAD_ROWS {
                    parts.push(AnswerPart::Line(format!("line {line}: {error}")));
                }
                continue;
            }
        };
        if preview.rows.len() < PREVIEW_ROWS {
            let values = table.decode(&row.value).unwrap_or_default();
            let times = schema.live_indexes().next();
            let time = times.and_then(|(_, index)| schema.time(index, &values)).unwrap_or(row.time);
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
            preview.push(cells);
        }
    }
    parts.push(AnswerPart::Plain(preview));
    let expired = if expired > 0 {
        format!(", {expired} of them older than the table keeps")
    } else {
        String::new()
    };
    let left_out = match left_out {
        0 => String::new(),
        records => format!(", {records} left out as totals"),
    };
    parts.push(AnswerPart::Line(format!(
        "{rows} rows would be stored{expired}; {bad} are bad{left_out}"
    )));
    Ok(Answer { parts, ..Answer::default() })
}
