//! `--dry-run`: shows how the files are read.

use std::process::ExitCode;

use anyhow::Result;
use stela_client::TableHandle;
use stela_common::clock::wall_ms;

use super::mapping::InvalidRow;
use super::plan::Plan;
use super::record::Record;
use super::time;
use stela_terminal::print::{self, Answer, Cell, Part, Style, Table};

/// The rows that are shown of each file.
const SHOWN: usize = 5;
/// The bad rows that are shown of each file.
const BAD: u64 = 5;

/// Shows for each file what was recognized, which column is what, the first rows, and the number of all.
pub(super) fn show(plans: Vec<Plan>, table: &TableHandle) -> Result<ExitCode> {
    for plan in plans {
        let answer = file(plan, table)?;
        print::write(&mut std::io::stdout(), &answer, Style::whole(false))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn file(plan: Plan, table: &TableHandle) -> Result<Answer> {
    let left_out = plan.totals.map_or(0, |totals| totals.records);
    let mut parts = vec![Part::Line(plan.name.clone())];
    parts.extend(plan.notes.iter().map(|note| Part::Line(format!("  {note}"))));
    let mut columns = Table::new(&["column of the file", "becomes"]);
    for at in 0..plan.columns.width() {
        let role = plan.mapping.role(at).unwrap_or_else(|| "(not used)".into());
        columns.push(vec![Cell::text(plan.columns.name(at)), Cell::text(role)]);
    }
    parts.push(Part::Plain(columns));

    let schema = table.schema();
    let mut names = vec!["line", "key", "time"];
    if schema.has_schema() {
        names.extend(schema.columns.iter().map(|c| c.name.as_str()));
    } else {
        names.push("value");
    }
    let mut shown = Table::new(&names);
    let (mut rows, mut bad, mut expired) = (0u64, 0u64, 0u64);
    let (mut source, mut record, now) = (plan.into_rows()?, Record::default(), wall_ms());
    while let Some((line, found)) = source.next(&mut record)? {
        let row = match found
            .map_err(InvalidRow::from)
            .and_then(|()| source.mapping.row(table, &record, now))
        {
            Ok(placed) => {
                rows += 1;
                expired += u64::from(placed.expired);
                placed.row
            }
            Err(why) => {
                bad += 1;
                if bad <= BAD {
                    parts.push(Part::Line(format!("line {line}: {why}")));
                }
                continue;
            }
        };
        if shown.rows.len() < SHOWN {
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
            shown.push(cells);
        }
    }
    parts.push(Part::Plain(shown));
    let expired = if expired > 0 {
        format!(", {expired} of them older than the table keeps")
    } else {
        String::new()
    };
    let left_out = match left_out {
        0 => String::new(),
        records => format!(", {records} left out as totals"),
    };
    parts
        .push(Part::Line(format!("{rows} rows would be stored{expired}; {bad} are bad{left_out}")));
    Ok(Answer { parts, ..Answer::default() })
}
