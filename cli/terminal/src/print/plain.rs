//! The plain table format: padded cells with two spaces before each, and a line of dashes that is two characters longer
//! than a row.

use std::borrow::Cow;

use super::{Table, escaped};

/// The header and cells of a table, as they are printed.
pub(super) struct Cells<'a> {
    pub(super) header: Vec<&'a str>,
    pub(super) rows: Vec<Vec<Cow<'a, str>>>,
}

impl<'a> Cells<'a> {
    /// Prepares the cells. An empty cell becomes `-`, and a cell longer than `max_cell_bytes` bytes is truncated.
    pub(super) fn new(table: &'a Table, max_cell_bytes: usize) -> Self {
        let header = table.text_columns();
        let row = |row: &'a Vec<super::Cell>| {
            row.iter()
                .take(header.len())
                .map(|cell| format_cell(&cell.text, max_cell_bytes))
                .collect()
        };
        let rows = table.rows.iter().map(row).collect();
        Self { header, rows }
    }

    fn widths(&self, measure: fn(&str) -> usize) -> Vec<usize> {
        let column = |i: usize| self.rows.iter().filter_map(move |row| row.get(i));
        let longest = |i| column(i).map(|cell| measure(cell)).max().unwrap_or(0);
        (0..).zip(&self.header).map(|(i, name)| measure(name).max(longest(i))).collect()
    }
}

/// Formats a table. Widths are measured in bytes, as in OpenMLDB.
pub(super) fn table(table: &Table, max_cell_bytes: usize) -> String {
    text(&Cells::new(table, max_cell_bytes), str::len)
}

/// Returns the length of the longest line, which is the line of dashes.
pub(super) fn width(cells: &Cells<'_>, measure: fn(&str) -> usize) -> usize {
    cells.widths(measure).iter().map(|width| width + 2).sum::<usize>() + 2
}

/// Formats a table, using `measure` for the width of a cell.
pub(super) fn text(cells: &Cells<'_>, measure: fn(&str) -> usize) -> String {
    let widths = cells.widths(measure);
    let mut text = format_line(&cells.header, &widths, measure);
    text.extend(std::iter::repeat_n('-', width(cells, measure)));
    text.push('\n');
    text.extend(cells.rows.iter().map(|row| format_line(row, &widths, measure)));
    text
}

/// Formats one line of a table, padding each cell to the width of its column.
fn format_line(cells: &[impl AsRef<str>], widths: &[usize], measure: fn(&str) -> usize) -> String {
    let mut line = String::new();
    for (cell, width) in cells.iter().zip(widths) {
        let cell = cell.as_ref();
        line.push_str("  ");
        line.push_str(cell);
        line.extend(std::iter::repeat_n(' ', width - measure(cell)));
    }
    line + "\n"
}

/// Truncates a cell at a character boundary and escapes it. An empty cell becomes `-`.
fn format_cell(text: &str, max_cell_bytes: usize) -> Cow<'_, str> {
    if text.is_empty() {
        return "-".into();
    }
    let end =
        (0..=max_cell_bytes.min(text.len())).rev().find(|offset| text.is_char_boundary(*offset));
    escaped(&text[..end.unwrap_or(0)])
}

#[cfg(test)]
mod tests {
    use super::super::Cell;
    use super::*;

    /// Parses a table from a sample whose columns are separated by two or more spaces.
    fn read(sample: &str) -> Table {
        let cells = |line: &str| -> Vec<String> {
            line.trim()
                .split("  ")
                .map(str::trim)
                .filter(|c| !c.is_empty())
                .map(Into::into)
                .collect()
        };
        let mut lines = sample.lines().filter(|l| !l.starts_with("------"));
        let columns = cells(lines.next().unwrap());
        let mut table = Table { columns, details: 0, rows: vec![] };
        for line in lines {
            table.push(
                cells(line)
                    .into_iter()
                    .map(|c| if c == "-" { Cell::none() } else { Cell::text(c) })
                    .collect(),
            );
        }
        table
    }

    /// Asserts that a documented sample is reproduced exactly, except for the trailing spaces that it has lost.
    fn assert_reproduces(sample: &str) {
        let text = table(&read(sample), 256);
        let stripped: String = text.lines().map(|l| format!("{}\n", l.trim_end())).collect();
        assert_eq!(stripped, sample);
        let width = sample.lines().nth(1).unwrap().len();
        for line in text.lines().filter(|l| !l.starts_with('-')) {
            assert_eq!(line.len() + 2, width, "every cell is padded, the last one too");
        }
    }

    #[test]
    fn the_documented_samples_byte_for_byte() {
        assert_reproduces(concat!(
            "  endpoint            real_endpoint  state     age\n",
            "----------------------------------------------------\n",
            "  172.27.128.31:8541  -              kHealthy  3h\n",
            "  172.27.128.32:8541  -              kOffline  7m\n",
            "  172.27.128.33:8541  -              kHealthy  3h\n",
        ));
        assert_reproduces(concat!(
            "  endpoint            state           age\n",
            "-------------------------------------------\n",
            "  172.27.128.31:8541  kTabletHealthy  3h\n",
            "  172.27.128.32:8541  kTabletOffline  7m\n",
            "  172.27.128.33:8541  kTabletHealthy  3h\n",
        ));
        assert_reproduces(concat!(
            "  name           tid  pid  endpoint          role    is_alive  offset  record_cnt  memused  diskused\n",
            "------------------------------------------------------------------------------------------------------\n",
            "  aaa            22   0    172.24.4.55:9971  leader  yes       0       0           0.000    8.646 K\n",
            "  auto_VCeOIIKA  25   0    172.24.4.55:9971  leader  yes       8       4           498.000  9.128 K\n",
            "  t1             21   0    172.24.4.55:9971  leader  yes       1       1           301.000  9.353 K\n",
        ));
        assert_reproduces(concat!(
            "  name  tid  pid  endpoint            role      ttl   is_alive  compress_type  offset  record_cnt  memused\n",
            "------------------------------------------------------------------------------------------------------------\n",
            "  flow  4    0    172.27.128.32:8541  leader    0min  no        kNoCompress    0       0           0.000\n",
            "  flow  4    0    172.27.128.33:8541  follower  0min  yes       kNoCompress    0       0           0.000\n",
        ));
        assert_reproduces(concat!(
            "  key            value\n",
            "------------------------\n",
            "  auto_failover  false\n",
        ));
        assert_reproduces(concat!(
            "  #  tid  pid  leader_offset  follower            offset\n",
            "-----------------------------------------------------------\n",
            "  0  4    1    5923724        172.27.128.31:8541  5920714\n",
            "  1  4    1    5923724        172.27.128.32:8541  5921707\n",
        ));
        assert_reproduces(concat!(
            "  zk_endpoints                                           zk_path             alias   state            age\n",
            "-----------------------------------------------------------------------------------------------------------\n",
            "  172.24.4.27:62181,172.24.4.40:62181,172.24.4.55:62182  /openmldb_cluster   backup  kClusterHealthy  2d\n",
            "  10.100.121.5:12181                                     /openmldb_cluster2  local   kClusterHealthy  16d\n",
        ));
    }

    #[test]
    fn without_rows_there_is_still_a_header() {
        assert_eq!(table(&Table::new(&["#", "name"]), 256), "  #  name\n-----------\n");
    }

    #[test]
    fn long_cell_is_truncated_at_a_character_boundary() {
        let mut wide = Table::new(&["a"]);
        wide.push(vec![Cell::text("xxé")]);
        assert_eq!(table(&wide, 3), "  a \n------\n  xx\n");
    }
}
