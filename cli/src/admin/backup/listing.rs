//! Formats backups and their tables.

use std::io::IsTerminal as _;

use stela_backup::catalog::BackupFolder;
use stela_backup::manifest::Backup;

use crate::admin::time::time_cell;
use crate::print::{Cell, Table};

/// Formats the time up to which a backup has every acknowledged write.
pub(super) fn state_cell(backup: &Backup) -> Cell {
    backup.complete_until().map_or_else(Cell::none, time_cell)
}

/// Names the tables that a standby had not received up to the backup time.
pub(super) fn warn_of_lag(backup: &Backup) {
    for warning in backup.lag_warnings() {
        crate::eprint_error(&warning);
    }
}

/// Formats the earliest time to which a point-in-time restore is possible. The cell has no value unless `first` is
/// before `end`, the time up to which the backup is complete.
fn earliest_restore_cell(first: Option<u64>, end: u64) -> Cell {
    match first.filter(|first| *first < end) {
        Some(0) => Cell { text: "the beginning".into(), json: 0.into() },
        Some(first) => time_cell(first),
        None => Cell::none(),
    }
}

/// Returns the name of the backup's cluster, followed by its id if another cluster in the list has the same name.
fn cluster_label(backup: &Backup, folders: &[BackupFolder]) -> String {
    let is_other = |folder: &BackupFolder| match folder {
        BackupFolder::Complete(other) => other.cluster == backup.cluster && other.id != backup.id,
        BackupFolder::Unfinished(_) | BackupFolder::Unreadable(..) => false,
    };
    if folders.iter().any(is_other) {
        format!("{} ({})", backup.cluster, backup.id)
    } else {
        backup.cluster.clone()
    }
}

pub(super) fn backup_list_table(folders: &[BackupFolder]) -> Table {
    let columns = ["backup", "cluster", "of", "state_of", "any_since", "tables", "size", "status"];
    let mut table = Table::new(&columns);
    let status_only = |status: String| {
        let none = || Cell::none();
        vec![none(), none(), none(), none(), none(), none(), Cell::text(status)]
    };

    for folder in folders {
        let row = match folder {
            BackupFolder::Complete(backup) => vec![
                Cell::text(cluster_label(backup, folders)),
                Cell::text(match backup.of.trim_start_matches('/') {
                    "" => "all",
                    of => of,
                }),
                state_cell(backup),
                earliest_restore_cell(Some(backup.since), backup.complete_until().unwrap_or(0)),
                Cell::number(backup.visible_tables().count() as u64),
                Cell::size(backup.bytes()),
                Cell::text(match backup.complete_until() {
                    Some(_) if backup.gaps.is_empty() => "complete",
                    Some(_) => "complete, but after a gap in the log",
                    None => "partial: the standby lacked a table",
                }),
            ],
            BackupFolder::Unfinished(_) => {
                status_only("interrupted: the next backup continues it".into())
            }
            BackupFolder::Unreadable(_, reason) => status_only(format!("damaged: {reason}")),
        };
        table.push([vec![Cell::text(folder.name())], row].concat());
    }
    table
}

pub(super) fn tables(backup: &Backup) -> Table {
    let mut table =
        Table::new(&["database", "name", "partitions", "replicas", "size", "any_since"]);
    for saved in backup.visible_tables() {
        let bytes = saved.chunks().map(|chunk| chunk.bytes).sum();

        // A table can be restored only to a time that all of its partitions cover.
        let mut first = saved.partitions.iter().map(|partition| partition.earliest_restorable());
        let first = first.try_fold(0, |limit, since| since.map(|since| since.max(limit)));

        table.push(vec![
            Cell::text(&saved.table.db),
            Cell::text(&saved.table.name),
            Cell::number(saved.table.partition_num),
            Cell::number(saved.table.replica_num),
            // Released scripts read this column without a unit below 1 KiB.
            if std::io::stdout().is_terminal() { Cell::size(bytes) } else { Cell::bytes(bytes) },
            earliest_restore_cell(first, saved.complete_until.unwrap_or(backup.time)),
        ]);
    }
    table
}
