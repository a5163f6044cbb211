//! `stela openmldb`: migrates tables from OpenMLDB.
//!
//! ```text
//! directories --survey--> tables --define--> a table of Stela
//!             --rows--> partition import (one thread each) --> batches with ids --> client
//!                                                                      \--> checkpoints of each partition
//! a running cluster --logs of its leaders--> follow --> rows and deletes with ids --> client, checkpoints
//! ```
//!
//! Invariants:
//! * The source directories are never modified.
//! * Each row is stored exactly once, even if the command is interrupted at any point and restarted.
//! * A table counts as migrated when Stela holds as many rows as were read, with the same checksum. Its TTLs are
//!   applied only then, because OpenMLDB's rows may already be older than them.

mod checkpoints;
mod compare;
mod definition;
mod fields;
mod follow;
mod import;
mod inspect;
mod level;
mod partition_import;
mod put;
#[cfg(test)]
mod released;
mod strings;

use std::path::PathBuf;
use std::process::ExitCode;

use crate::survey::{FoundPartition, IrregularTail, Skipped, Survey, Table, survey};
use anyhow::{Result, bail, ensure};
use stela_terminal::table_name::{QualifiedName, Scope, TableName};

use self::definition::name;

/// The exit status if some data could not be read or stored.
const EXIT_PARTIAL: u8 = 3;

/// The subcommands of `stela openmldb`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum Command {
    /// List the tables in OpenMLDB tablet directories, and check that they are complete
    #[command(alias = "look")]
    Inspect(inspect::Args),
    /// Import the tables in OpenMLDB tablet directories into a cluster
    Import(import::Args),
    /// Import tables from a running OpenMLDB, and replicate every later change until applications have switched over
    Follow(follow::Args),
    /// Stop OpenMLDB from replicating to a `follow` that exited without deregistering
    Release(follow::ReleaseArgs),
}

/// The tablet directories to read, and the tables to select from them.
#[derive(clap::Args, Clone, Debug)]
struct Source {
    /// Data directories (db_root_path) of OpenMLDB's tablets, from all machines and disks. The tablets must be
    /// stopped, or the directories must be copies
    #[arg(value_name = "DIR", required = true)]
    dir: Vec<PathBuf>,
    #[command(flatten)]
    selection: TableSelection,
}

/// Selects the tables and the encoding of their strings.
#[derive(clap::Args, Clone, Debug)]
struct TableSelection {
    /// Only the tables of this database
    #[arg(long, value_name = "NAME")]
    db: Option<String>,
    /// Only this table, as TABLE, DB/TABLE or DB.TABLE
    #[arg(long, value_name = "DB/TABLE")]
    table: Option<String>,
    /// The encoding of strings that are not UTF-8, for example gbk
    #[arg(long, value_name = "NAME", value_parser = strings::parse_encoding)]
    encoding: Option<&'static encoding_rs::Encoding>,
}

impl TableSelection {
    /// Whether the flags name a database or a table.
    fn is_restricted(&self) -> bool {
        self.db.is_some() || self.table.is_some()
    }

    /// Whether the table is selected.
    fn includes(&self, db: &str, name: &str) -> bool {
        self.db.as_ref().is_none_or(|selected| selected == db)
            && self.table.as_deref().is_none_or(|text| {
                TableName::new(text, Scope::Preferred(db)).candidates().contains(&(db, name))
            })
    }

    /// Keeps the selected tables. `a.b` can mean a table with that name, or table `b` in database `a`.
    /// [`includes`](Self::includes) accepts both, whereas this function decides by the tables that exist.
    fn retain<T>(&self, tables: &mut Vec<T>, name_of: fn(&T) -> QualifiedName<'_>) -> Result<()> {
        let is_in_db = |table: &T| self.db.as_deref().is_none_or(|db| db == name_of(table).0);
        let Some(text) = self.table.as_deref() else {
            tables.retain(is_in_db);
            return Ok(());
        };

        // An unqualified name selects the tables of that name in all databases.
        let has_name = |table: &T| is_in_db(table) && name_of(table).1 == text;
        if tables.iter().any(has_name) {
            tables.retain(has_name);
        } else {
            let name = TableName::new(text, Scope::of_flag(self.db.as_deref()));
            let selected =
                name.select(|candidate| tables.iter().any(|table| name_of(table) == candidate))?;
            tables.retain(|table| name_of(table) == selected);
        }
        Ok(())
    }
}

impl Source {
    /// Returns the selected tables, and whether one may be missing because no replica describes it. Directories without
    /// user rows are skipped and reported.
    fn tables(&self) -> Result<(Vec<Table>, bool)> {
        let Survey { mut tables, skipped, undescribed } = survey(&self.dir)?;
        report_skipped(&skipped);
        ensure!(
            !tables.is_empty(),
            "there are no tables in these directories: name those of --db_root_path"
        );

        self.selection.retain(&mut tables, |table| (&table.db, &table.name))?;
        if tables.is_empty() {
            let names: Vec<String> = survey(&self.dir)?.tables.iter().map(name).collect();
            bail!("there is no such table in these directories: they have {}", names.join(", "));
        }

        // This may read entire logs, so it is done only for the selected tables.
        for partition in tables.iter_mut().flat_map(|table| &mut table.parts) {
            partition.prefer_intact_replica();
        }
        Ok((tables, !undescribed.is_empty() && self.selection.table.is_none()))
    }
}

/// Prints one line for each reason for which paths were skipped.
fn report_skipped(skipped: &[Skipped]) {
    let mut groups: Vec<(&Skipped, usize)> = Vec::new();
    for entry in skipped {
        match groups.iter_mut().find(|(first, _)| first.reason == entry.reason) {
            Some((_, count)) => *count += 1,
            None => groups.push((entry, 1)),
        }
    }

    for (Skipped { path, reason }, count) in groups {
        let more = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        stela_terminal::eprint_status(&format!("left out: {}{more}: {reason}", path.display()));
    }
}

/// Warns about skipped replicas, and about logs whose last entries may be missing. `follow` needs no such warning,
/// because it checks the last entries against the leaders.
fn warn_about_log_tails(table: &Table) {
    for other in table.parts.iter().flat_map(|part| &part.skipped_replicas) {
        stela_terminal::eprint_status(&format!("{}: {}", name(table), other.text));
    }

    for replica in table.parts.iter().filter_map(best_replica) {
        let Some(IrregularTail { text: description, .. }) = &replica.irregular_tail else {
            continue;
        };
        stela_terminal::eprint_status(&format!(
            "{}: partition {}: {description}. That is usual if the tablet ran, was killed or got no entries; \
             otherwise the copy lacks the entries after {}: copy it again",
            name(table),
            replica.pid,
            replica.last
        ));
    }
}

/// Warns that column defaults are not migrated, because Stela has none.
fn warn_about_defaults(table: &Table) {
    if !table.defaults.is_empty() {
        let columns = table.defaults.join(", ");
        stela_terminal::eprint_status(&format!(
            "{}: the DEFAULT of {columns} is not migrated: existing rows keep their values, and applications must supply them from now on",
            name(table)
        ));
    }
}

/// Whether the tail of a log is torn. The replica still has everything that OpenMLDB itself would load from it.
fn is_torn(table: &Table) -> bool {
    table
        .parts
        .iter()
        .filter_map(|part| best_replica(part)?.irregular_tail.as_ref())
        .any(|end| end.is_torn)
}

/// Whether a skipped replica may have rows that the cluster has served.
fn is_ambiguous(table: &Table) -> bool {
    table.parts.iter().flat_map(|part| &part.skipped_replicas).any(|other| other.is_ambiguous)
}

/// Returns the problems of a table that are evident without reading its rows.
fn evident_problems(table: &Table) -> Vec<String> {
    let mut problems = table.differences.clone();
    for part in &table.parts {
        match best_replica(part) {
            Some(replica) => problems.extend(replica.problems.iter().map(ToString::to_string)),
            None => problems.push(format!(
                "partition {}: it is in none of these directories: all its rows are lost",
                part.pid
            )),
        }
    }
    problems
}

fn best_replica(part: &FoundPartition) -> Option<&crate::survey::ReplicaSummary> {
    part.replicas.get(part.best?)
}

/// Returns instructions for exporting a table that only OpenMLDB itself can read.
fn sql_export_hint(table: &Table) -> String {
    let prefix = if table.db.is_empty() { String::new() } else { format!("{}.", table.db) };
    format!(
        r#"export it in OpenMLDB with SET @@execute_mode='online'; SELECT * FROM {prefix}{0} INTO OUTFILE '/tmp/{0}.csv' OPTIONS(null_value='\\N', quote='"'); then create the table and use stela import --raw-times (docs/migrate/from-openmldb.md#disk-tables lists what changes)"#,
        table.name
    )
}

/// Runs the command.
///
/// # Errors
/// Fails if the subcommand fails. The message states the cause and the remedy.
pub fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Inspect(args) => inspect::run(&args),
        Command::Import(args) => import::run(args),
        Command::Follow(args) => follow::run(args),
        Command::Release(args) => follow::release(&args),
    }
}
