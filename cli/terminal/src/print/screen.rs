//! Fits tables to a terminal. If a table is too wide, the values that several rows share are printed once above them.
//! If it still does not fit, each row is printed as a block.

use std::borrow::Cow;

use unicode_width::UnicodeWidthStr;

use super::plain::{self, Cells};
use super::{Table, escaped};

/// Formats a table for a terminal that is `width` columns wide.
pub(super) fn table(table: &Table, max_cell_bytes: usize, width: usize) -> String {
    let cells = Cells::new(table, max_cell_bytes);
    if cells.rows.is_empty() || plain::width(&cells, screen_width) <= width {
        return plain::text(&cells, screen_width);
    }

    // Rows with the same first cell form a group, such as the rows of one table in `showtable`.
    let groups: Vec<&[Vec<_>]> = cells.rows.chunk_by(|a, b| a[0] == b[0]).collect();

    // A single row shares no values. If no group has more, all rows are treated as one group.
    let groups =
        if groups.iter().all(|rows| rows.len() == 1) { vec![&cells.rows[..]] } else { groups };

    let texts: Option<String> =
        groups.into_iter().map(|rows| group(&cells.header, rows, width)).collect();
    texts.unwrap_or_else(|| blocks(table))
}

/// Formats a group of rows, with the columns that are equal in all of them moved to a heading. Returns `None` if the
/// rest is still too wide.
fn group<'a>(header: &[&'a str], rows: &[Vec<Cow<'a, str>>], width: usize) -> Option<String> {
    let is_constant = |i: &usize| rows.len() > 1 && rows.iter().all(|row| row[*i] == rows[0][*i]);
    let (constant_columns, varying_columns): (Vec<usize>, Vec<usize>) =
        (0..header.len()).partition(is_constant);

    let pick = |row: &Vec<Cow<'a, str>>| -> Vec<Cow<'a, str>> {
        varying_columns.iter().map(|i| row[*i].clone()).collect()
    };
    let cells = Cells {
        header: varying_columns.iter().map(|i| header[*i]).collect(),
        rows: rows.iter().map(pick).collect(),
    };
    if plain::width(&cells, screen_width) > width {
        return None;
    }

    // The heading wraps between columns, so that a name stays on the line of its value.
    let mut text = String::new();
    for i in constant_columns {
        let word = format!("{} {}", header[i], rows[0][i]);
        let line_width = text.rsplit('\n').next().map_or(0, UnicodeWidthStr::width);
        if line_width > 0 {
            text.push_str(if line_width + word.width() + 2 > width { ",\n" } else { ", " });
        }
        text.push_str(&word);
    }
    if !text.is_empty() {
        text.push('\n');
    }

    Some(text + &plain::text(&cells, screen_width))
}

fn screen_width(text: &str) -> usize {
    text.width()
}

/// Formats each row as a block with one line per cell, and a separator between blocks.
fn blocks(table: &Table) -> String {
    let header = table.text_columns();
    let name_width = header.iter().map(|name| name.width()).max().unwrap_or(0);

    let mut text = String::new();
    for (i, row) in table.rows.iter().enumerate() {
        if i > 0 {
            text.push_str(&"-".repeat(name_width + 4));
            text.push('\n');
        }
        for (name, cell) in header.iter().zip(row) {
            let value = if cell.text.is_empty() { "-".into() } else { escaped(&cell.text) };
            let padding = " ".repeat(name_width - name.width());
            text.push_str(&format!("  {name}{padding}  {value}\n"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::Cell;
    use super::*;

    fn sample(rows: &[[&str; 4]]) -> Table {
        let mut table = Table::new(&["name", "role", "state", "note"]);
        for row in rows {
            table.push(row.iter().map(|cell| Cell::text(*cell)).collect());
        }
        table
    }

    #[test]
    fn a_narrow_terminal_shows_what_differs() {
        let rows = sample(&[["a", "leader", "healthy", "x"], ["b", "leader", "healthy", ""]]);
        let wide = "  name  role    state    note\n-------------------------------\n  a     leader  healthy  x   \n  b     leader  healthy  -   \n";
        assert_eq!(table(&rows, 256, 80), wide);
        assert_eq!(
            table(&rows, 256, 30),
            "role leader, state healthy\n  name  note\n--------------\n  a     x   \n  b     -   \n"
        );
        let two = sample(&[
            ["a", "leader", "healthy", "x"],
            ["a", "follower", "healthy", "x"],
            ["b", "leader", "offline", "y"],
            ["b", "follower", "offline", "y"],
        ]);
        assert_eq!(
            table(&two, 256, 30),
            "name a, state healthy, note x\n  role    \n------------\n  leader  \n  follower\nname b, state offline, note y\n  role    \n------------\n  leader  \n  follower\n"
        );
        assert_eq!(
            table(&rows, 256, 5),
            "  name   a\n  role   leader\n  state  healthy\n  note   x\n---------\n  name   b\n  role   leader\n  state  healthy\n  note   -\n"
        );
        assert!(table(&sample(&[]), 256, 5).starts_with("  name  role"));
    }

    #[test]
    fn columns_align_with_wide_characters() {
        let rows = sample(&[["東京", "x", "x", "x"], ["Zürich", "x", "x", "x"]]);
        let text = table(&rows, 256, 80);
        let ends: Vec<usize> = text.lines().map(|line| line.width()).collect();
        assert_eq!(ends[2], ends[3], "{text}");
    }
}
