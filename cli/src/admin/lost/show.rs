//! `stela lost show`: prints the rows or the deletions of a file, in parts of a bounded size.

use std::io::{self, Write as _};
use std::process::ExitCode;

use anyhow::Result;
use stela_proto::tablet::{LostDelete, LostDimension};
use stela_types::row;
use stela_types::schema::Table as Definition;

use super::file::SavedFile;
use crate::admin::Cluster;
use crate::print::{Answer, AnswerPart, Cell, Style, Table, write};

/// The size of the cells that are printed together. In text, each part has its own header.
const PART_BYTES: usize = 32 << 20;
const ROW_COLUMNS: &[&str] = &["offset", "index", "key", "ts", "value"];
const DELETE_COLUMNS: &[&str] = &["offset", "index", "key", "after_ts", "up_to_ts", "one_value"];

pub(super) async fn run(cluster: &Cluster, file: &SavedFile, deletes: bool) -> Result<ExitCode> {
    let part = Table::new(if deletes { DELETE_COLUMNS } else { ROW_COLUMNS });
    let style = Style::untruncated(cluster.output == "json");
    let mut printer = Printer { part, style, bytes: 0, has_open_array: false };

    let mut pages = file.pages()?;
    while let Some(entries) = pages.next().await? {
        for entry in entries {
            if deletes {
                for delete in &entry.deletes {
                    printer.push(delete_cells(&file.table, entry.offset, delete))?;
                }
                continue;
            }

            for row in &entry.rows {
                for dimension in &row.dimensions {
                    printer.push(row_cells(&file.table, entry.offset, dimension, &row.value))?;
                }
            }
        }
    }

    let mut answer = printer.finish()?;
    if file.listing.deletes > 0 && !style.json {
        let note = format!("{} deletes in the file are not applied", file.listing.deletes);
        answer.parts.push(AnswerPart::Line(note));
    }
    if !pages.damage.is_empty() {
        answer.parts.push(AnswerPart::Line(file.damage_note(&pages.damage)));
        answer.failed = true;
    }
    cluster.print_answer(&answer)
}

/// Prints a table in parts, which form a single array in JSON.
struct Printer {
    part: Table,
    style: Style,
    bytes: usize,
    has_open_array: bool,
}

impl Printer {
    fn push(&mut self, cells: Vec<Cell>) -> io::Result<()> {
        if self.bytes >= PART_BYTES {
            self.print_part()?;
        }
        self.bytes += cells.iter().map(|cell| size_of::<Cell>() + cell.text.len()).sum::<usize>();
        self.part.push(cells);
        Ok(())
    }

    fn print_part(&mut self) -> io::Result<()> {
        let rows = std::mem::take(&mut self.part.rows);
        self.bytes = 0;
        let mut text = Vec::new();
        write(&mut text, &Answer::table(Table { rows, ..self.part.clone() }), self.style)?;

        // The parts form one array: each loses its closing bracket, and a comma replaces all later opening ones.
        if self.style.json {
            text.truncate(text.len() - "]\n".len());
            if std::mem::replace(&mut self.has_open_array, true) {
                text[0] = b',';
            }
        }
        io::stdout().write_all(&text)
    }

    /// Returns what remains to be printed.
    fn finish(mut self) -> io::Result<Answer> {
        if !self.has_open_array {
            return Ok(Answer::table(self.part));
        }
        self.print_part()?;
        io::stdout().write_all(b"]\n")?;
        Ok(Answer::default())
    }
}

fn index_cell(table: &Definition, index: u32) -> Cell {
    Cell::text(table.indexes.get(index as usize).map_or("?", |index| index.name.as_str()))
}

fn row_cells(
    table: &Definition,
    offset: u64,
    dimension: &LostDimension,
    value: &[u8],
) -> Vec<Cell> {
    let value = match row::decode(&table.columns, value) {
        Ok(values) if table.has_schema() => {
            values.iter().map(|value| value.text()).collect::<Vec<_>>().join(" ")
        }
        _ => String::from_utf8_lossy(value).into_owned(),
    };

    vec![
        Cell::number(offset),
        index_cell(table, dimension.index),
        Cell::text(String::from_utf8_lossy(&dimension.key)),
        Cell::number(dimension.ts),
        Cell::text(value),
    ]
}

fn delete_cells(table: &Definition, offset: u64, delete: &LostDelete) -> Vec<Cell> {
    vec![
        Cell::number(offset),
        index_cell(table, delete.index),
        Cell::text(String::from_utf8_lossy(&delete.key)),
        Cell::optional_number(delete.oldest),
        Cell::optional_number(delete.newest),
        Cell::yes_no(delete.value_hash.is_some()),
    ]
}
