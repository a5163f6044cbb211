//! The state of one connection, independent of the protocol.
//!
//! A caller parses, prepares and executes statements, and reads their [`rows`]. [`statement`] decides what is
//! supported, [`query`] runs queries on the [`engine`] within the [`limits`], and [`settings`] and
//! [`transaction`] handle the other statements.
//!
//! Planning and computing block the calling thread, which needs a stack of [`STACK_BYTES`].

mod copy;
mod engine;
mod limits;
mod parameters;
mod query;
mod rows;
mod settings;
mod statement;
mod transaction;

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, StringArray};
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::common::ScalarValue;
use datafusion::execution::memory_pool::MemoryReservation;
use futures::{StreamExt, stream};
use stela_client::Client;

pub use self::engine::{Canceller, Engine, Limits};
use self::limits::budget::Budget;
pub use self::limits::host::{Host, Interruption};
pub use self::limits::watchdog;
use self::limits::{complexity, parser};
use self::query::{Planner, Query};
pub use self::rows::Rows;
use self::settings::{Assignments, Settings};
use self::statement::Command;
use self::transaction::Transaction;
pub use self::transaction::TransactionStatus;
use crate::catalog::Catalog;
use crate::error::SqlError;
use crate::values::copy::CopyFormat;

/// The stack for the deepest permitted statement. Only the pages that a statement touches take memory.
pub const STACK_BYTES: usize = 128 << 20;

/// A statement that has been parsed and checked.
pub struct Statement {
    command: Command,
    warning: Option<&'static str>,
    estimated_bytes: usize,
}

/// A statement that can be executed repeatedly.
pub struct Prepared {
    command: Command,
    warning: Option<&'static str>,
    parameter_types: Vec<DataType>,
    schema: Option<SchemaRef>,
    _memory: MemoryReservation,
}

impl Prepared {
    /// Returns the declared or inferred type of each parameter.
    pub fn parameter_types(&self) -> &[DataType] {
        &self.parameter_types
    }

    /// Returns the warning that the client must get with each execution.
    pub fn warning(&self) -> Option<&'static str> {
        self.warning
    }

    /// Returns the columns of the result, if the statement returns rows.
    pub fn schema(&self) -> Option<&SchemaRef> {
        self.schema.as_ref()
    }
}

/// The result of executing a statement.
pub enum Outcome {
    /// The statement returns these rows.
    Rows(Rows),
    /// The statement copies these rows to the client.
    Copy(Rows, CopyFormat),
    /// The statement has finished with this command tag.
    Done(&'static str),
    /// The caller must remove one of its prepared statements, or all.
    Deallocate(Option<String>),
    /// The session has been reset, and the caller must remove its prepared statements and portals.
    DiscardAll,
}

/// The settings, transaction and cursors of a connection.
pub struct Session {
    planner: Planner,
    settings: Settings,
    transaction: Transaction,
    budget: Arc<Budget>,
}

impl Session {
    /// Opens a database with the permissions of `client`. `startup` holds the parameters of the startup message.
    pub async fn open(
        engine: &Engine,
        client: Client,
        user: &str,
        database: &str,
        startup: &[(String, String)],
    ) -> Result<Self, SqlError> {
        let settings = Settings::new(user, engine.limits.statement_timeout, startup)?;
        let catalog = Box::pin(Catalog::open(client, database, user)).await?;

        let budget = engine.budget();
        let planner = Planner::new(engine.clone(), catalog, budget.clone(), &settings);
        Ok(Self { planner, settings, transaction: Transaction::default(), budget })
    }

    /// Restarts the timeout, also for suspended [`Rows`], and forgets an earlier cancellation.
    pub fn start_statement(&mut self) {
        self.planner.statement_number += 1;
        let timeout = self.settings.statement_timeout();
        self.planner.catalog.set_statement_timeout(timeout);
        self.budget.start(timeout);
    }

    /// Parses statements that are separated by semicolons, and fails if any of them is unsupported.
    pub fn parse(&self, sql: &str) -> Result<Vec<Statement>, SqlError> {
        let checked = parser::parse(sql, &self.budget)?.into_iter().map(|statement| {
            let estimated_bytes = sql.len() + complexity::check_syntax(&statement)?;
            let warning = statement::warning(&statement);
            Ok(Statement { command: Command::new(statement)?, warning, estimated_bytes })
        });
        checked.collect()
    }

    /// Plans a statement. The types of parameters that are not `declared` are inferred.
    pub async fn prepare(
        &mut self,
        statement: Statement,
        declared: &[Option<DataType>],
    ) -> Result<Prepared, SqlError> {
        let Statement { command, warning, estimated_bytes } = statement;
        self.transaction.check(&command)?;
        let memory = self.budget.reserve_statement(estimated_bytes)?;

        // Each statement of a message has its own timeout, which an earlier one may have set.
        self.budget.set_timeout(self.settings.statement_timeout());

        let mut parameter_types: Vec<_> =
            declared.iter().map(|given| given.clone().unwrap_or(DataType::Utf8)).collect();
        let schema = match &command {
            Command::Query(query)
            | Command::Copy { query, .. }
            | Command::Declare { query, .. } => {
                let plan = self
                    .budget
                    .run(Box::pin(self.planner.prepare(query, declared, &self.settings)))
                    .await?;
                parameter_types.clone_from(&plan.parameter_types);
                matches!(command, Command::Query(_)).then(|| plan.schema.clone())
            }
            Command::Fetch { cursor, .. } => {
                Some(self.transaction.cursor(cursor)?.schema().clone())
            }
            Command::Show(name) => Some(self.show(*name)?.schema()),
            _ => None,
        };

        // The plan and the protocol keep copies of the types, and `$65535` alone declares that many.
        if !parameter_types.is_empty() {
            memory.try_grow(3 * size_of_val(parameter_types.as_slice()))?;
        }
        Ok(Prepared { command, warning, parameter_types, schema, _memory: memory })
    }

    /// Executes a statement. The values are cast to the types of its parameters.
    pub async fn execute(
        &mut self,
        prepared: &Prepared,
        values: Vec<ScalarValue>,
    ) -> Result<Outcome, SqlError> {
        self.transaction.check(&prepared.command)?;

        Ok(match &prepared.command {
            Command::Query(query) => Outcome::Rows(self.run(query, values).await?),
            Command::Copy { query, format } => {
                Outcome::Copy(self.run(query, values).await?, format.clone())
            }
            Command::Declare { cursor, query, is_held } => {
                let rows = self.run(query, values).await?;
                self.transaction.declare(cursor, rows, *is_held)?;
                Outcome::Done("DECLARE CURSOR")
            }
            Command::Fetch { cursor, rows } => {
                // Another cursor may have taken the name since the statement was prepared.
                let cursor = self.transaction.cursor(cursor)?;
                if prepared.schema() != Some(cursor.schema()) {
                    return Err(query::changed_result_error());
                }
                Outcome::Rows(cursor.fetch(*rows))
            }
            Command::Close(cursor) => {
                self.transaction.close(cursor.as_deref())?;
                Outcome::Done("CLOSE CURSOR")
            }

            Command::Set { name, value, is_local } => {
                self.settings.set(name, value.as_deref(), *is_local)?;
                if self.transaction.status == TransactionStatus::Idle {
                    self.settings.assignments.local.clear();
                }
                Outcome::Done("SET")
            }
            Command::Reset(name) => {
                match name {
                    Some(name) => self.settings.set(name, None, false)?,
                    None => self.settings.assignments = Assignments::default(),
                }
                Outcome::Done("RESET")
            }
            Command::Show(name) => {
                let batch = self.show(*name)?;
                Outcome::Rows(Rows::new(
                    "SHOW",
                    batch.schema(),
                    stream::iter([Ok(batch)]).boxed(),
                    self.budget.clone(),
                ))
            }

            Command::Transaction(command) => {
                let tag = self.transaction.apply(command, &mut self.settings.assignments)?;
                self.planner.transaction_start = self.transaction.started;
                Outcome::Done(tag)
            }
            Command::Deallocate(name) => Outcome::Deallocate(name.clone()),
            Command::DiscardAll => {
                self.transaction = Transaction::default();
                self.settings.assignments = Assignments::default();
                Outcome::DiscardAll
            }
            Command::NoOp(tag) => Outcome::Done(tag),
        })
    }

    async fn run(&mut self, query: &Query, values: Vec<ScalarValue>) -> Result<Rows, SqlError> {
        self.budget.run(Box::pin(self.planner.execute(query, values, &self.settings))).await
    }

    fn show(&self, name: Option<&str>) -> Result<RecordBatch, SqlError> {
        let columns = match name {
            Some(name) => vec![(name, vec![self.settings.get(name).to_owned()])],
            None => {
                let (names, values) = self.settings.all().into_iter().unzip();
                vec![("name", names), ("setting", values)]
            }
        };
        let arrays = columns
            .into_iter()
            .map(|(name, values)| (name, Arc::new(StringArray::from(values)) as ArrayRef));
        Ok(RecordBatch::try_from_iter(arrays)?)
    }

    /// Records that the client has received an error, which aborts an open transaction.
    pub fn fail(&mut self) {
        if self.transaction.status == TransactionStatus::Open {
            self.transaction.status = TransactionStatus::Failed;
        }
        self.budget.release_temporary();

        // The cause may be a table that has been dropped or changed.
        self.planner.catalog.invalidate();
    }

    /// Returns whether a transaction block is open or has failed.
    pub fn transaction_status(&self) -> TransactionStatus {
        self.transaction.status
    }

    /// Returns the settings that must be reported to the client because they are new or have changed.
    pub fn changed_parameters(&mut self) -> Vec<(&'static str, String)> {
        self.settings.take_changes()
    }

    /// Returns the session's time zone in Arrow's notation.
    pub fn time_zone(&self) -> &str {
        self.settings.time_zone()
    }

    /// Returns whether any cursor is open.
    pub fn has_cursors(&self) -> bool {
        self.transaction.has_cursors()
    }

    /// Returns the columns of an open cursor.
    pub fn cursor_schema(&self, name: &str) -> Option<SchemaRef> {
        self.transaction.cursor(name).ok().map(|rows| rows.schema().clone())
    }
}
