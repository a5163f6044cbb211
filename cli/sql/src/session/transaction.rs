//! Transaction blocks and cursors.
//!
//! A transaction isolates nothing. It has the status that drivers expect, and is the scope of settings, cursors
//! and `now()`.

use std::collections::HashMap;
use std::time::SystemTime;

use super::rows::Rows;
use super::settings::Assignments;
use super::statement::{Command, TransactionCommand};
use crate::error::{SqlError, sqlstate};

const MAX_CURSORS: usize = 16;
const MAX_SAVEPOINTS: usize = 1000;

/// The status that the server reports whenever it is ready for a query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TransactionStatus {
    /// No transaction block is open.
    #[default]
    Idle,
    /// A transaction block is open.
    Open,
    /// A statement of the open block has failed.
    Failed,
}

struct Cursor {
    rows: Rows,
    /// Whether the cursor outlives a commit.
    is_held: bool,
    /// Whether the cursor outlives a rollback.
    is_committed: bool,
}

#[derive(Default)]
pub struct Transaction {
    pub status: TransactionStatus,
    /// The time at which the open block has begun, which is the value of `now()` within it.
    pub started: Option<SystemTime>,
    assignments_at_begin: Assignments,
    savepoints: Vec<(String, Assignments)>,
    cursors: HashMap<String, Cursor>,
}

impl Transaction {
    /// Rejects a command that is not allowed in the current status.
    pub fn check(&self, command: &Command) -> Result<(), SqlError> {
        use TransactionCommand::{End, Release, RollbackTo, Savepoint};
        use TransactionStatus::{Failed, Idle, Open};

        let (code, message) = match (self.status, command) {
            (Failed, Command::Transaction(End { .. } | RollbackTo(_))) => return Ok(()),
            (Failed, _) => (
                sqlstate::IN_FAILED_SQL_TRANSACTION,
                "current transaction is aborted, commands ignored until end of transaction block",
            ),
            (
                Idle,
                Command::Transaction(
                    Savepoint(_) | Release(_) | RollbackTo(_) | End { chain: true, .. },
                ),
            )
            | (Idle, Command::Declare { is_held: false, .. }) => (
                sqlstate::NO_ACTIVE_SQL_TRANSACTION,
                "this statement needs a transaction block; run BEGIN first",
            ),
            (Open, Command::DiscardAll) => (
                sqlstate::ACTIVE_SQL_TRANSACTION,
                "DISCARD ALL cannot run inside a transaction block",
            ),
            _ => return Ok(()),
        };
        Err(SqlError::new(code, message))
    }

    /// Executes a command that has passed [`Self::check`], and returns its tag.
    pub fn apply(
        &mut self,
        command: &TransactionCommand,
        settings: &mut Assignments,
    ) -> Result<&'static str, SqlError> {
        match command {
            TransactionCommand::Begin => {
                self.begin(settings);
                Ok("BEGIN")
            }
            TransactionCommand::End { commit, chain } => {
                let commit = *commit && self.status != TransactionStatus::Failed;
                self.end(commit, settings);
                if *chain {
                    self.begin(settings);
                }
                Ok(if commit { "COMMIT" } else { "ROLLBACK" })
            }
            TransactionCommand::Savepoint(name) => {
                if self.savepoints.len() >= MAX_SAVEPOINTS {
                    let message = format!(
                        "a transaction can have at most {MAX_SAVEPOINTS} savepoints; release some"
                    );
                    return Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message));
                }
                self.savepoints.push((name.clone(), settings.clone()));
                Ok("SAVEPOINT")
            }
            TransactionCommand::Release(name) => {
                self.savepoints.truncate(self.find_savepoint(name)?);
                Ok("RELEASE")
            }
            TransactionCommand::RollbackTo(name) => {
                let position = self.find_savepoint(name)?;
                settings.clone_from(&self.savepoints[position].1);
                self.savepoints.truncate(position + 1);
                self.status = TransactionStatus::Open;
                Ok("ROLLBACK")
            }
        }
    }

    fn begin(&mut self, settings: &Assignments) {
        if self.status == TransactionStatus::Idle {
            self.assignments_at_begin.clone_from(settings);
            self.started = Some(SystemTime::now());
            self.status = TransactionStatus::Open;
        }
    }

    fn end(&mut self, commit: bool, settings: &mut Assignments) {
        if !commit && self.status != TransactionStatus::Idle {
            settings.clone_from(&self.assignments_at_begin);
        }
        settings.local.clear();

        self.cursors.retain(|_, cursor| {
            cursor.is_committed |= commit;
            cursor.is_held && cursor.is_committed
        });
        self.savepoints.clear();
        self.started = None;
        self.status = TransactionStatus::Idle;
    }

    fn find_savepoint(&self, name: &str) -> Result<usize, SqlError> {
        self.savepoints.iter().rposition(|(savepoint, _)| savepoint == name).ok_or_else(|| {
            SqlError::new(
                sqlstate::INVALID_SAVEPOINT_SPECIFICATION,
                format!("savepoint \"{name}\" does not exist"),
            )
        })
    }

    pub fn declare(&mut self, name: &str, rows: Rows, is_held: bool) -> Result<(), SqlError> {
        if self.cursors.contains_key(name) {
            return Err(SqlError::new(
                sqlstate::DUPLICATE_CURSOR,
                format!("cursor \"{name}\" already exists"),
            ));
        }
        if self.cursors.len() >= MAX_CURSORS {
            let message =
                format!("a connection can have at most {MAX_CURSORS} cursors; close some");
            return Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message));
        }

        let is_committed = self.status == TransactionStatus::Idle;
        self.cursors.insert(name.to_owned(), Cursor { rows, is_held, is_committed });
        Ok(())
    }

    pub fn has_cursors(&self) -> bool {
        !self.cursors.is_empty()
    }

    pub fn cursor(&self, name: &str) -> Result<&Rows, SqlError> {
        let rows = self.cursors.get(name).map(|cursor| &cursor.rows);
        rows.ok_or_else(|| {
            SqlError::new(
                sqlstate::INVALID_CURSOR_NAME,
                format!("cursor \"{name}\" does not exist"),
            )
        })
    }

    /// Closes one cursor, or all.
    pub fn close(&mut self, name: Option<&str>) -> Result<(), SqlError> {
        if let Some(name) = name {
            self.cursor(name)?;
            self.cursors.remove(name);
        } else {
            self.cursors.clear();
        }
        Ok(())
    }
}
