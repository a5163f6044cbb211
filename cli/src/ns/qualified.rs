//! Runs a command whose table is named `db/table` or `db.table`, by selecting that database for its duration.
//!
//! `a.b` can mean the table `a.b` of the selected database (the *literal* meaning), or the table `b` of database `a`.
//!
//! Invariant: a destructive command reaches another database only as `db/table`. Otherwise, running `drop a.b` twice
//! would first drop the table `a.b`, and then the table `b` of database `a`.

use std::sync::Arc;

use parking_lot::Mutex;
use stela_terminal::table_name::{QualifiedName, Scope, TableName};

use super::commands::COMMANDS;
use super::{Session, table};
use crate::print::Answer;
use crate::shell::{Confirm, Words, commands};

/// The prefix of the table in commands that take named arguments.
const NAMED_TABLE: &str = "table_name=";
/// The commands that only read a table.
const READING_COMMANDS: &[&str] = &[
    "agg",
    "count",
    "get",
    "gettablepartition",
    "info",
    "preview",
    "scan",
    "showopstatus",
    "showschema",
    "showtable",
];
/// The commands that only add something. A command in neither list counts as destructive.
const ADDING_COMMANDS: &[&str] = &["addindex", "addreplica", "addtablefield", "put", "undrop"];

/// Restores the selected database when a command ends or is interrupted.
struct SelectionGuard {
    selection: Arc<Mutex<String>>,
    previous: String,
}

impl Drop for SelectionGuard {
    fn drop(&mut self) {
        *self.selection.lock() = std::mem::take(&mut self.previous);
    }
}

/// Runs any command of the shell.
pub(super) async fn run(
    session: &mut Session,
    words: &Words<'_>,
    prompt: &mut dyn Confirm,
) -> Answer {
    let args = words.args();
    let position = table_position(words.command(), &args);
    let Some(position) =
        position.filter(|i| args.get(*i).is_some_and(|word| word.contains(['.', '/'])))
    else {
        return commands::run(COMMANDS, session, words, prompt).await;
    };
    let prefix = if args[position].starts_with(NAMED_TABLE) { NAMED_TABLE } else { "" };

    // While the database of `--db` is selected, naming a table of another database is an error.
    let selected = session.db();
    let is_required = !selected.is_empty() && selected == session.db_flag;
    let scope = if is_required { Scope::Required(&selected) } else { Scope::Preferred(&selected) };
    let name = TableName::new(&args[position][prefix.len()..], scope);

    // A dot may also be part of a table's name, so the existing tables decide how the name is read.
    let existing = existing_tables(session, words.command(), name).await;
    let (reachable, protected): (Vec<_>, Vec<_>) = existing.into_iter().partition(|candidate| {
        *candidate == name.literal() || may_split(words.command(), &selected, candidate.0)
    });
    let (db, table) = match name.select(|candidate| reachable.contains(&candidate)) {
        Ok(resolved) => resolved,
        Err(error) => return Answer::error(&error),
    };

    let _guard = SelectionGuard { selection: session.db.clone(), previous: selected.clone() };
    db.clone_into(&mut session.db.lock());
    let words = words.with_arg(position, format!("{prefix}{table}"));
    let answer = commands::run(COMMANDS, session, &words, prompt).await;

    // If the only matches were out of this command's reach, the answer explains how to name them.
    match protected.first() {
        Some((db, table)) if answer.failed && reachable.is_empty() => {
            answer.because(format!("to change a table of database '{db}', write {db}/{table}"))
        }
        _ => answer,
    }
}

/// Returns whether a command may reach a table of `db` by splitting a name at a dot.
///
/// Any command may do so within the selected database. Reading commands may reach every database, and so may adding
/// commands while none is selected.
fn may_split(command: &str, selected: &str, db: &str) -> bool {
    let may_change =
        if selected.is_empty() { ADDING_COMMANDS.contains(&command) } else { db == selected };
    may_change || READING_COMMANDS.contains(&command)
}

/// Returns the position of the argument that names a table.
fn table_position(command: &str, args: &[&str]) -> Option<usize> {
    match command {
        // A single argument is the path of a file.
        "create" => (args.len() > 1).then_some(0),
        "undrop" => Some(0),
        "get" | "scan" | "count" => args.iter().position(|word| !word.starts_with("--")),
        _ => commands::table_position(COMMANDS, command),
    }
}

/// Returns the tables that a name can stand for.
async fn existing_tables<'a>(
    session: &Session,
    command: &str,
    name: TableName<'a>,
) -> Vec<QualifiedName<'a>> {
    // Released scripts create tables with dots in their names, and use open tables while no nameserver responds.
    let (db, table) = name.literal();
    let is_open = session.tables.lock().contains_key(&(db.to_owned(), table.to_owned()));
    if command == "create" || is_open || !name.needs_lookup() {
        return vec![(db, table)];
    }

    // If a lookup fails, the name is taken literally, and the command reports the failure in its own words.
    if command == "undrop" {
        let dropped = table::dropped_tables(session).await.unwrap_or_default();
        let mut candidates = name.candidates();
        candidates
            .retain(|&(db, table)| dropped.iter().any(|row| row.db == db && row.name == table));
        return candidates;
    }
    name.look_up(&session.client).await.unwrap_or_default()
}
