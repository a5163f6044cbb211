//! `stela lost export`: writes the selected rows in the formats of `stela export`.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use stela_files::export::{Output, RowSink, write_file};
use stela_terminal::eprint_status;

use super::file::SavedFile;
use super::rows::RowReader;
use super::selection::Selection;

/// Exports the rows of one index, so that the files of all partitions together have each row once.
pub(super) async fn run(
    selection: &Selection,
    index: Option<&str>,
    output: &Output,
) -> Result<ExitCode> {
    let file = selection.newest_definition();
    let mut table = file.table.clone();
    let number = match index {
        Some(name) => table.index(name).with_context(|| {
            format!("the table had no index '{name}'; stela lost show prints the indexes")
        })?,
        None => table.first_index().unwrap_or(0),
    };

    // An export takes the times from the first index that is not deleted.
    for index in &mut table.indexes[..number] {
        index.deleted = true;
    }

    let mut report = Report::default();
    let read_rows = async |sink: &mut RowSink<'_>| {
        for file in &selection.files {
            report.write_rows(file, number, selection.is_table, sink).await?;
        }
        Ok(())
    };
    write_file(output, &table, read_rows).await?;

    for (count, note) in [
        (report.other_indexes, "entries of other indexes are omitted; --index exports them"),
        (report.superseded, "rows that later entries deleted or replaced are omitted"),
        (report.uncertain, "rows are from compare-and-puts that may have failed"),
        (
            selection.deletes(),
            "deletes in the file are not exported; stela lost show --deletes prints them",
        ),
    ] {
        if count > 0 {
            eprint_status(&format!("{count} {note}"));
        }
    }
    if !file.is_defined {
        eprint_status(
            "the table's definition is unknown, so the values are exported as they were stored",
        );
    }

    match report.damage {
        Some(note) => Err(anyhow::anyhow!(note)),
        None if report.undecided > 0 => Err(anyhow::anyhow!(
            "{} of the exported rows may have been deleted or replaced by saved entries whose file is missing: if a tablet is down, start it and repeat the command",
            report.undecided
        )),
        None => Ok(ExitCode::SUCCESS),
    }
}

/// The rows that the operator should know about.
#[derive(Default)]
struct Report {
    other_indexes: u64,
    superseded: u64,
    uncertain: u64,
    undecided: u64,
    damage: Option<String>,
}

impl Report {
    /// Writes and counts the rows of a file. `with_children` means that the files of its children are exported too.
    async fn write_rows(
        &mut self,
        file: &SavedFile,
        index: usize,
        with_children: bool,
        sink: &mut RowSink<'_>,
    ) -> Result<()> {
        let assumes_success = false;
        let mut reader = RowReader::new(file, assumes_success)?;
        while let Some(rows) = reader.next().await? {
            for row in &rows {
                match row.surviving_keys().find(|key| key.entry.index as usize == index) {
                    Some(key) if with_children && key.is_in_child_snapshot => {}
                    Some(key) => {
                        self.uncertain += u64::from(row.is_uncertain);
                        self.undecided += u64::from(row.lacks_later_file);
                        sink.write((key.entry.key.clone(), key.entry.ts, row.value.clone()))?;
                    }
                    None if row.surviving_keys().next().is_some() => self.other_indexes += 1,
                    None => self.superseded += 1,
                }
            }
        }

        self.damage = self.damage.take().or(reader.damage_note());
        Ok(())
    }
}
