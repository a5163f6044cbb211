//! The prepared statements and portals of a connection, and their limits.
//!
//! The unnamed statement and the unnamed portal are replaced silently, and do not count toward the maximum numbers.

use std::collections::HashMap;
use std::rc::Rc;

use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::ScalarValue;
use postgres_types::Type;

use crate::error::{SqlError, sqlstate};
use crate::protocol::frontend::MAX_MESSAGE_BYTES;
use crate::session::{Prepared, Rows};
use crate::values::Format;

const MAX_STATEMENTS: usize = 1000;
const MAX_PORTALS: usize = 100;
/// The maximum size of the decoded parameters in all portals of a connection.
const MAX_BOUND_BYTES: usize = 4 * MAX_MESSAGE_BYTES;
const INVALID_STATEMENT_NAME: &str = "26000";
const DUPLICATE_PREPARED_STATEMENT: &str = "42P05";

/// The result of a `Parse` message.
#[derive(Default)]
pub struct Statement {
    /// The plan, or `None` for an empty query.
    pub prepared: Option<Prepared>,
    pub parameter_types: Vec<Type>,
}

impl Statement {
    /// Returns the columns of the result, if the statement has one.
    pub fn schema(&self) -> Option<SchemaRef> {
        self.prepared.as_ref()?.schema().cloned()
    }
}

/// Prepared statements by name.
#[derive(Default)]
pub struct Statements(HashMap<String, Rc<Statement>>);

impl Statements {
    pub fn insert(&mut self, name: String, statement: Statement) -> Result<(), SqlError> {
        check_vacancy(
            &self.0,
            &name,
            "prepared statement",
            MAX_STATEMENTS,
            DUPLICATE_PREPARED_STATEMENT,
        )?;
        self.0.insert(name, Rc::new(statement));
        Ok(())
    }

    pub fn get(&self, name: &str) -> Result<&Rc<Statement>, SqlError> {
        self.0.get(name).ok_or_else(|| {
            SqlError::new(
                INVALID_STATEMENT_NAME,
                format!("prepared statement \"{name}\" does not exist"),
            )
        })
    }

    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// One execution of a statement, which the client may fetch in several steps.
pub struct Portal {
    pub statement: Rc<Statement>,
    /// The formats of the result, as the client has listed them.
    pub formats: Vec<Format>,
    pub state: PortalState,
    /// Whether the query is still running, and so holds memory.
    pub is_suspended: bool,
    bound_bytes: usize,
}

/// The parameters of a portal until its first `Execute` message, and then its remaining rows.
pub enum PortalState {
    Bound(Vec<ScalarValue>),
    Started(Box<Rows>),
}

impl Portal {
    pub fn new(statement: Rc<Statement>, values: Vec<ScalarValue>, formats: Vec<Format>) -> Self {
        let bound_bytes = values.iter().map(ScalarValue::size).sum::<usize>() + formats.len();
        Self {
            statement,
            formats,
            state: PortalState::Bound(values),
            is_suspended: false,
            bound_bytes,
        }
    }
}

/// Portals by name.
#[derive(Default)]
pub struct Portals(HashMap<String, Portal>);

impl Portals {
    pub fn insert(&mut self, name: String, portal: Portal) -> Result<(), SqlError> {
        check_vacancy(&self.0, &name, "portal", MAX_PORTALS, sqlstate::DUPLICATE_CURSOR)?;
        self.0.remove(&name);

        let bound_bytes: usize = self.0.values().map(|other| other.bound_bytes).sum();
        if bound_bytes + portal.bound_bytes > MAX_BOUND_BYTES {
            let message = format!(
                "the parameters of open portals exceed {} MiB; close some",
                MAX_BOUND_BYTES >> 20
            );
            return Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message));
        }
        self.0.insert(name, portal);
        Ok(())
    }

    pub fn has_suspended(&self) -> bool {
        self.0.values().any(|portal| portal.is_suspended)
    }

    pub fn get(&self, name: &str) -> Option<&Portal> {
        self.0.get(name)
    }

    pub fn remove(&mut self, name: &str) -> Option<Portal> {
        self.0.remove(name)
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Returns the error for a portal that was never bound, or that has ended with its transaction.
pub fn unknown_portal(name: &str) -> SqlError {
    SqlError::new(sqlstate::INVALID_CURSOR_NAME, format!("portal \"{name}\" does not exist"))
}

/// Checks that an object of some `kind` may be added under `name`.
fn check_vacancy<T>(
    objects: &HashMap<String, T>,
    name: &str,
    kind: &str,
    limit: usize,
    duplicate_code: &'static str,
) -> Result<(), SqlError> {
    if name.is_empty() {
        return Ok(());
    }
    if objects.contains_key(name) {
        return Err(SqlError::new(duplicate_code, format!("{kind} \"{name}\" already exists")));
    }
    if objects.len() - usize::from(objects.contains_key("")) >= limit {
        let message = format!("a connection can have at most {limit} {kind}s; close some");
        return Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message));
    }
    Ok(())
}
