//! The simple and the extended query protocol of a connection that has logged in.
//!
//! **Invariant**: `CommandComplete` is sent only after the last row. A portal whose rows have failed is removed, so
//! that it cannot be resumed and end as if it were complete.

use std::io;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use datafusion::common::ScalarValue;
use futures::FutureExt as _;
use pgwire::messages::data::{NoData, ParameterDescription};
use pgwire::messages::extendedquery::{
    BindComplete, CloseComplete, ParseComplete, PortalSuspended,
};
use pgwire::messages::response::{self, CommandComplete, EmptyQueryResponse, ReadyForQuery};
use pgwire::messages::startup::ParameterStatus;
use postgres_types::Type;
use tokio_util::sync::CancellationToken;

use super::copy;
use super::portals::{Portal, PortalState, Portals, Statement, Statements, unknown_portal};
use crate::error::{SqlError, sqlstate};
use crate::protocol::backend::{Failure, Writer};
use crate::protocol::frontend::{
    Body, Frame, MAX_MESSAGE_BYTES, Reader, Target, expand_formats, protocol_violation, tag,
};
use crate::session::{Outcome, Prepared, Rows, Session, TransactionStatus};
use crate::values::{Format, parameters};

const ADMIN_SHUTDOWN: &str = "57P01";
const IDLE_IN_TRANSACTION_SESSION_TIMEOUT: &str = "25P03";

struct Connection {
    session: Session,
    writer: Writer,
    statements: Statements,
    portals: Portals,
    /// After an error in the extended protocol, all messages up to the next `Sync` are ignored.
    awaits_sync: bool,
    /// An `Execute` that follows a `Parse` without a round trip shares its timeout and cancellation.
    is_statement_started: bool,
}

/// Answers messages until the client disconnects, or until it is idle during a shutdown.
pub async fn serve(
    session: Session,
    mut reader: Reader,
    writer: Writer,
    idle_cursor_timeout: Duration,
    shutdown: &CancellationToken,
) -> io::Result<()> {
    let mut connection = Connection {
        session,
        writer,
        statements: Statements::default(),
        portals: Portals::default(),
        awaits_sync: false,
        is_statement_started: false,
    };
    connection.send_ready().await?;

    let error = loop {
        // An open transaction reserves no memory, so the idle timeout applies only while a query is unfinished.
        let has_open_query = connection.portals.has_suspended() || connection.session.has_cursors();
        let frame = tokio::select! {
            biased;
            frame = reader.next(MAX_MESSAGE_BYTES) => frame?,
            () = shutdown.cancelled() => break SqlError::new(ADMIN_SHUTDOWN, "the server is shutting down; reconnect"),
            () = tokio::time::sleep(idle_cursor_timeout), if has_open_query => {
                let message = "a cursor was idle for too long; close it sooner, or raise --idle-cursor-timeout";
                break SqlError::new(IDLE_IN_TRANSACTION_SESSION_TIMEOUT, message);
            }
        };

        match frame.tag {
            tag::TERMINATE => return Ok(()),
            tag::SYNC => connection.send_ready().await?,
            tag::FLUSH => {
                connection.is_statement_started = false;
                connection.writer.flush().await?;
            }
            _ if connection.awaits_sync => {}
            tag::QUERY | tag::PARSE | tag::BIND | tag::DESCRIBE | tag::EXECUTE | tag::CLOSE => {
                // A disconnection drops the statement, which stops its work.
                tokio::select! {
                    biased;
                    outcome = connection.answer(frame) => outcome?,
                    error = reader.until_closed() => return Err(error),
                }
            }
            other => {
                break protocol_violation(format!(
                    "unsupported message type {:?}",
                    char::from(other)
                ));
            }
        }
    };
    connection.writer.close_with(error).await
}

impl Connection {
    /// Handles a message, and reports its failure or panic to the client.
    async fn answer(&mut self, frame: Frame) -> io::Result<()> {
        let is_simple_query = frame.tag == tag::QUERY;
        let outcome =
            AssertUnwindSafe(self.dispatch(frame)).catch_unwind().await.unwrap_or_else(|_| {
                let message = "internal error; please report the statement and the server's log";
                Err(SqlError::new(sqlstate::INTERNAL_ERROR, message).into())
            });

        match outcome {
            Ok(()) => {}
            Err(Failure::Io(error)) => return Err(error),
            Err(Failure::Sql(error)) => {
                self.session.fail();
                self.awaits_sync = true;
                self.writer.send_error(error).await?;
            }
        }
        if is_simple_query { self.send_ready().await } else { self.writer.flush_if_full().await }
    }

    async fn dispatch(&mut self, frame: Frame) -> Result<(), Failure> {
        let mut body = frame.body?;
        match frame.tag {
            tag::QUERY => Box::pin(self.query(&body.string()?)).await,
            tag::PARSE => Box::pin(self.parse(body)).await,
            tag::BIND => self.bind(body),
            tag::DESCRIBE => self.describe(body.target()?),
            tag::EXECUTE => Box::pin(self.execute(body)).await,
            _ => self.close(body.target()?),
        }
    }

    async fn send_ready(&mut self) -> io::Result<()> {
        self.awaits_sync = false;
        self.is_statement_started = false;
        let status = match self.session.transaction_status() {
            TransactionStatus::Idle => response::TransactionStatus::Idle,
            TransactionStatus::Open => response::TransactionStatus::Transaction,
            TransactionStatus::Failed => response::TransactionStatus::Error,
        };

        for (name, value) in self.session.changed_parameters() {
            self.writer.send(&ParameterStatus::new(name.to_owned(), value.replace('\0', "")))?;
        }
        self.writer.send(&ReadyForQuery::new(status))?;
        self.writer.flush().await?;

        // Outside a transaction block, this is the end of the implicit transaction and of its portals.
        if !self.is_in_transaction() {
            self.portals.clear();
        }
        Ok(())
    }

    fn is_in_transaction(&self) -> bool {
        !matches!(self.session.transaction_status(), TransactionStatus::Idle)
    }

    async fn query(&mut self, sql: &str) -> Result<(), Failure> {
        self.statements.remove("");
        self.portals.remove("");
        self.session.start_statement();
        let statements = self.session.parse(sql)?;
        if statements.is_empty() {
            self.writer.send(&EmptyQueryResponse::new())?;
        }

        for statement in statements {
            let prepared = self.session.prepare(statement, &[]).await?;
            if let Some(mut rows) = self.start(&prepared, Vec::new()).await? {
                self.writer.send_description(rows.schema(), &[])?;
                self.send_rows(&mut rows, &[], usize::MAX).await?;
            }
            self.writer.flush_if_full().await?;
        }
        Ok(())
    }

    async fn parse(&mut self, mut body: Body) -> Result<(), Failure> {
        let name = body.name()?;
        let sql = body.string()?;
        let type_oids = body.list(Body::integer)?;
        if name.is_empty() {
            self.statements.remove("");
        }

        self.session.start_statement();
        self.is_statement_started = true;
        let mut parsed = self.session.parse(&sql)?;
        if parsed.len() > 1 {
            let message =
                "a prepared statement must consist of one statement; send them separately";
            return Err(SqlError::new(sqlstate::SYNTAX_ERROR, message).into());
        }

        // The client encodes a parameter in the type that it has declared, or else in the inferred one.
        let declared = |index: usize| {
            Type::from_oid(type_oids.get(index)?.cast_unsigned())
                .filter(|declared| *declared != Type::UNKNOWN)
        };
        let mut statement = Statement::default();
        if let Some(parsed) = parsed.pop() {
            let arrow_type =
                |index| Some(parameters::arrow_type(&declared(index)?, self.session.time_zone()));
            let arrow_types: Vec<_> = (0..type_oids.len()).map(arrow_type).collect();
            let prepared = self.session.prepare(parsed, &arrow_types).await?;
            for (index, inferred) in prepared.parameter_types().iter().enumerate() {
                statement
                    .parameter_types
                    .push(declared(index).unwrap_or_else(|| parameters::described_type(inferred)));
            }
            statement.prepared = Some(prepared);
        }

        self.statements.insert(name, statement)?;
        Ok(self.writer.send(&ParseComplete::new())?)
    }

    fn bind(&mut self, mut body: Body) -> Result<(), Failure> {
        let name = body.name()?;
        let statement = self.statements.get(&body.name()?)?.clone();
        let formats = body.list(Body::format)?;
        let encoded_values = body.list(Body::value)?;
        let result_formats = body.list(Body::format)?;

        let count = statement.parameter_types.len();
        if encoded_values.len() != count {
            let message = format!(
                "the statement has {count} parameters, but {} are bound",
                encoded_values.len()
            );
            return Err(protocol_violation(message).into());
        }
        let formats = expand_formats(&formats, count)?;
        let values = encoded_values.iter().enumerate().map(|(index, data)| {
            parameters::decode(
                index + 1,
                &statement.parameter_types[index],
                formats[index],
                data.as_deref(),
            )
        });
        let values = values.collect::<Result<_, _>>()?;

        self.portals.insert(name, Portal::new(statement, values, result_formats))?;
        Ok(self.writer.send(&BindComplete::new())?)
    }

    fn describe(&mut self, target: Target) -> Result<(), Failure> {
        let mut formats: &[Format] = &[];
        let schema = match target {
            Target::Statement(name) => {
                let statement = self.statements.get(&name)?;
                let type_oids = statement.parameter_types.iter().map(Type::oid).collect();
                self.writer.send(&ParameterDescription::new(type_oids))?;
                statement.schema()
            }
            Target::Portal(name) => match self.portals.get(&name) {
                Some(portal) => {
                    formats = &portal.formats;
                    portal.statement.schema()
                }
                // In PostgreSQL, a cursor is a portal too.
                None => {
                    Some(self.session.cursor_schema(&name).ok_or_else(|| unknown_portal(&name))?)
                }
            },
        };

        match schema {
            Some(schema) => self.writer.send_description(&schema, formats),
            None => Ok(self.writer.send(&NoData::new())?),
        }
    }

    async fn execute(&mut self, mut body: Body) -> Result<(), Failure> {
        let name = body.name()?;
        let max_rows = match body.integer()? {
            ..=0 => usize::MAX,
            count => count as usize,
        };
        let mut portal = self.portals.remove(&name).ok_or_else(|| unknown_portal(&name))?;
        let Some(prepared) = &portal.statement.prepared else {
            return Ok(self.writer.send(&EmptyQueryResponse::new())?);
        };

        if !std::mem::take(&mut self.is_statement_started) {
            self.session.start_statement();
        }
        let has_failed = matches!(self.session.transaction_status(), TransactionStatus::Failed);
        let mut rows = match portal.state {
            PortalState::Bound(values) => match self.start(prepared, values).await? {
                Some(rows) => Box::new(rows),
                None => return Ok(()),
            },
            PortalState::Started(_) if has_failed => {
                let message = "the current transaction is aborted; end it with ROLLBACK";
                return Err(SqlError::new(sqlstate::IN_FAILED_SQL_TRANSACTION, message).into());
            }
            PortalState::Started(rows) => rows,
        };

        let sent_rows = self.send_rows(&mut rows, &portal.formats, max_rows).await?;
        portal.is_suspended = sent_rows == max_rows;
        portal.state = PortalState::Started(rows);
        Ok(self.portals.insert(name, portal)?)
    }

    fn close(&mut self, target: Target) -> Result<(), Failure> {
        match target {
            Target::Statement(name) => self.statements.remove(&name),
            Target::Portal(name) => drop(self.portals.remove(&name)),
        }
        Ok(self.writer.send(&CloseComplete::new())?)
    }

    /// Starts a statement and returns its rows. A statement without rows is completed immediately.
    async fn start(
        &mut self,
        prepared: &Prepared,
        values: Vec<ScalarValue>,
    ) -> Result<Option<Rows>, Failure> {
        let was_in_transaction = self.is_in_transaction();
        let outcome = self.session.execute(prepared, values).await?;
        if let Some(warning) = prepared.warning() {
            self.writer.send_warning(warning)?;
        }

        let command = match outcome {
            Outcome::Rows(rows) => return Ok(Some(rows)),
            Outcome::Copy(rows, format) => {
                let zone = self.session.time_zone();
                Box::pin(copy::send(&mut self.writer, rows, &format, zone)).await?;
                return Ok(None);
            }
            Outcome::Done(command) => command,
            Outcome::Deallocate(Some(name)) => {
                self.statements.get(&name)?;
                self.statements.remove(&name);
                "DEALLOCATE"
            }
            Outcome::Deallocate(None) => {
                self.statements.clear();
                "DEALLOCATE ALL"
            }
            Outcome::DiscardAll => {
                self.statements.clear();
                self.portals.clear();
                "DISCARD ALL"
            }
        };

        if was_in_transaction && !self.is_in_transaction() {
            self.portals.clear();
        }
        self.writer.send(&CommandComplete::new(command.to_owned()))?;
        Ok(None)
    }

    /// Sends up to `max_rows` rows, followed by the message that tells whether more may follow. Returns their number.
    async fn send_rows(
        &mut self,
        rows: &mut Rows,
        formats: &[Format],
        max_rows: usize,
    ) -> Result<usize, Failure> {
        let mut sent_rows = 0;
        while sent_rows < max_rows {
            let Some(batch) = rows.next(max_rows - sent_rows).await? else {
                self.writer.send(&CommandComplete::new(rows.tag(sent_rows)))?;
                return Ok(sent_rows);
            };
            self.writer.send_batch(&batch, formats, self.session.time_zone()).await?;
            sent_rows += batch.num_rows();
        }
        self.writer.send(&PortalSuspended::new())?;
        Ok(sent_rows)
    }
}
