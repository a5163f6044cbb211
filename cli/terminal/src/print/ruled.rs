//! The ruled table format: a space follows each cell and ruler, and an empty cell stays empty.

use super::Table;

/// Formats a table with rulers.
pub(super) fn table(table: &Table) -> String {
    let header = table.text_columns();
    let text = |row: &Vec<super::Cell>| {
        row.iter().map(|cell| super::escaped(&cell.text).into_owned()).collect::<Vec<_>>()
    };
    let header: Vec<String> = header.into_iter().map(Into::into).collect();
    let rows: Vec<Vec<String>> = table.rows.iter().map(text).collect();

    // Each column is as wide as its longest cell, plus a space on either side.
    let lines = || std::iter::once(&header).chain(&rows);
    let longest = |i| lines().filter_map(|row| row.get(i)).map(String::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..header.len()).map(|i| longest(i) + 2).collect();
    let ruler: String = widths.iter().map(|width| format!("{} ", "-".repeat(*width))).collect();

    let mut text = format!(" {ruler}\n");
    line(&mut text, &header, &widths);
    text.push_str(&format!(" {ruler}\n"));
    for row in &rows {
        line(&mut text, row, &widths);
    }
    text.push_str(&format!(" {ruler}\n"));
    text
}

fn line(text: &mut String, cells: &[String], widths: &[usize]) {
    text.push(' ');
    for (i, width) in widths.iter().enumerate() {
        let cell = cells.get(i).map_or("", String::as_str);
        text.push(' ');
        text.push_str(cell);
        text.extend(std::iter::repeat_n(' ', width - cell.len()));
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use super::super::Cell;
    use super::*;

    #[test]
    fn the_documented_sample_byte_for_byte() {
        let mut sample = Table::new(&["#", "Field", "Type", "Null", "Default"]);
        sample.push(["1", "c1", "Varchar", "YES", ""].into_iter().map(Cell::text).collect());
        let want = concat!(
            " --- ------- --------- ------ --------- \n",
            "  #   Field   Type      Null   Default  \n",
            " --- ------- --------- ------ --------- \n",
            "  1   c1      Varchar   YES             \n",
            " --- ------- --------- ------ --------- \n",
        );
        assert_eq!(table(&sample), want);
        // The sample of the reference also has a longer type in a row that it does not show.
        sample.push(["2", "c2", "Timestamp", "YES", ""].into_iter().map(Cell::text).collect());
        let text = table(&sample);
        assert!(text.starts_with(" --- ------- ----------- ------ --------- \n  #   Field   Type        Null   Default  \n"));
        assert!(text.contains("\n  1   c1      Varchar     YES             \n"));
    }
}
