//! The statements that the server supports. Nothing but a query ever reaches DataFusion.

use datafusion::sql::sqlparser::ast::{self, Expr, FetchDirection, Ident};

use super::copy;
use super::limits::complexity::read_only_error;
use super::query::Query;
use super::settings::{ISOLATION, TIME_ZONE, canonical_name};
use crate::error::{SqlError, sqlstate};
use crate::values::copy::CopyFormat;

/// A statement, reduced to what the session does with it.
pub enum Command {
    Query(Query),
    Copy {
        query: Query,
        format: CopyFormat,
    },
    Declare {
        cursor: String,
        query: Query,
        is_held: bool,
    },
    Fetch {
        cursor: String,
        rows: usize,
    },
    /// Closes one cursor, or all.
    Close(Option<String>),
    Set {
        name: String,
        value: Option<String>,
        is_local: bool,
    },
    /// Resets one parameter, or all.
    Reset(Option<String>),
    /// Shows one parameter, or all.
    Show(Option<&'static str>),
    Transaction(TransactionCommand),
    /// Removes one prepared statement, or all.
    Deallocate(Option<String>),
    DiscardAll,
    /// Has no effect, and returns this tag.
    NoOp(&'static str),
}

pub enum TransactionCommand {
    Begin,
    End { commit: bool, chain: bool },
    Savepoint(String),
    Release(String),
    RollbackTo(String),
}

impl Command {
    pub fn new(statement: ast::Statement) -> Result<Self, SqlError> {
        use TransactionCommand::{Begin, End, Release, RollbackTo, Savepoint};
        use ast::Statement as Sql;

        Ok(match statement {
            Sql::Query(_) => Self::Query(Query::new(statement)),
            Sql::Explain { statement: ref explained, .. }
                if matches!(**explained, Sql::Query(_)) =>
            {
                Self::Query(Query::new(statement))
            }

            Sql::Copy { to: false, .. } => return Err(read_only_error("COPY FROM")),
            Sql::Copy {
                source, target: ast::CopyTarget::Stdout, options, legacy_options, ..
            } => {
                let query = Query::new(Sql::Query(copy::query(source)?));
                Self::Copy { query, format: copy::format(options, legacy_options)? }
            }
            Sql::Copy { .. } => {
                return Err(unsupported(
                    "COPY writes only to STDOUT; for a file, use psql's \\copy",
                ));
            }

            Sql::Declare { stmts } => declare(stmts)?,
            Sql::Fetch { name, direction, into: None, .. } => {
                Self::Fetch { cursor: normalize(&name), rows: fetch_count(&direction)? }
            }
            Sql::Close { cursor: ast::CloseCursor::All } => Self::Close(None),
            Sql::Close { cursor: ast::CloseCursor::Specific { name } } => {
                Self::Close(Some(normalize(&name)))
            }

            Sql::Set(assignment) => set(assignment)?,
            Sql::Reset(statement) => match statement.reset {
                ast::Reset::ALL => Self::Reset(None),
                ast::Reset::ConfigurationParameter(name) => {
                    Self::Reset(Some(parameter_name(&name)))
                }
            },
            Sql::ShowVariable { variable } => show(&variable)?,

            Sql::StartTransaction { modes, statements, .. } if statements.is_empty() => {
                check_isolation(&modes)?;
                Self::Transaction(Begin)
            }
            Sql::Commit { chain, .. } => Self::Transaction(End { commit: true, chain }),
            Sql::Rollback { chain, savepoint: None } => {
                Self::Transaction(End { commit: false, chain })
            }
            Sql::Rollback { savepoint: Some(name), .. } => {
                Self::Transaction(RollbackTo(normalize(&name)))
            }
            Sql::Savepoint { name } => Self::Transaction(Savepoint(normalize(&name))),
            Sql::ReleaseSavepoint { name } => Self::Transaction(Release(normalize(&name))),

            Sql::Deallocate { name, .. } => {
                Self::Deallocate((!is_keyword(&name, "all")).then(|| normalize(&name)))
            }
            Sql::Discard { object_type: ast::DiscardObject::ALL } => Self::DiscardAll,
            Sql::Discard { .. } => Self::NoOp("DISCARD"),
            Sql::UNLISTEN { .. } => Self::NoOp("UNLISTEN"),

            Sql::Prepare { .. } | Sql::Execute { .. } => {
                return Err(unsupported(
                    "PREPARE and EXECUTE are not supported; use the driver's prepared statements",
                ));
            }
            Sql::ShowTables { .. }
            | Sql::ShowDatabases { .. }
            | Sql::ShowColumns { .. }
            | Sql::ExplainTable { .. } => {
                return Err(unsupported(
                    "this statement is not supported; use information_schema, or \\l and \\d",
                ));
            }
            _ => {
                return Err(unsupported(
                    "this statement is not supported; stela-sql runs only read-only queries",
                ));
            }
        })
    }
}

fn unsupported(message: &str) -> SqlError {
    SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message)
}

/// Folds and truncates an identifier as PostgreSQL does.
fn normalize(identifier: &Ident) -> String {
    const MAX_IDENTIFIER_BYTES: usize = 63;
    let name = &identifier.value[..identifier.value.floor_char_boundary(MAX_IDENTIFIER_BYTES)];
    if identifier.quote_style.is_some() { name.to_owned() } else { name.to_ascii_lowercase() }
}

fn is_keyword(identifier: &Ident, keyword: &str) -> bool {
    identifier.quote_style.is_none() && identifier.value.eq_ignore_ascii_case(keyword)
}

fn parameter_name(name: &ast::ObjectName) -> String {
    name.to_string().replace('"', "")
}

fn declare(mut declarations: Vec<ast::Declare>) -> Result<Command, SqlError> {
    if let Some(declaration) = declarations.pop()
        && let [name] = declaration.names.as_slice()
        && declaration.binary != Some(true)
        && declaration.scroll != Some(true)
        && let Some(query) = declaration.for_query
    {
        let query = Query::new(ast::Statement::Query(query));
        return Ok(Command::Declare {
            cursor: normalize(name),
            query,
            is_held: declaration.hold == Some(true),
        });
    }
    Err(unsupported(
        "BINARY and SCROLL cursors are not supported; write DECLARE name CURSOR FOR query",
    ))
}

fn fetch_count(direction: &FetchDirection) -> Result<usize, SqlError> {
    let rows = match direction {
        FetchDirection::Next | FetchDirection::Forward { limit: None } => Some(1),
        FetchDirection::All | FetchDirection::ForwardAll => Some(usize::MAX),
        FetchDirection::Count { limit } | FetchDirection::Forward { limit: Some(limit) } => {
            limit.to_string().parse().ok()
        }
        _ => None,
    };
    rows.filter(|rows| *rows > 0)
        .ok_or_else(|| unsupported("a cursor only moves forward; fetch NEXT, ALL or a count"))
}

fn set(assignment: ast::Set) -> Result<Command, SqlError> {
    let (name, values, is_local) = match assignment {
        ast::Set::SingleAssignment { scope, variable, values, .. } => {
            (parameter_name(&variable), values, scope == Some(ast::ContextModifier::Local))
        }
        ast::Set::SetTimeZone { local, value } => (TIME_ZONE.to_owned(), vec![value], local),
        ast::Set::SetNames { charset_name, .. } => {
            ("client_encoding".to_owned(), vec![Expr::Identifier(charset_name)], false)
        }
        ast::Set::SetTransaction { modes, snapshot: None, .. } => {
            return check_isolation(&modes).map(|()| Command::NoOp("SET"));
        }
        _ => return Err(unsupported("this form of SET is not supported; write SET name = value")),
    };

    let words = values.iter().map(|value| match value {
        Expr::Identifier(word) if is_keyword(word, "default") || is_keyword(word, "local") => None,
        Expr::Identifier(word) => Some(word.value.clone()),
        Expr::Value(literal) => {
            Some(literal.clone().into_string().unwrap_or_else(|| literal.to_string()))
        }
        other => Some(other.to_string()),
    });
    let value = words.collect::<Option<Vec<_>>>().map(|words| words.join(", "));
    Ok(Command::Set { name, value, is_local })
}

fn show(words: &[Ident]) -> Result<Command, SqlError> {
    // The parser does not distinguish dots from spaces, and drops the word SESSION.
    let words: Vec<_> = words.iter().map(normalize).collect();
    Ok(Command::Show(match words.join(".").as_str() {
        "all" => None,
        "time.zone" => Some(TIME_ZONE),
        "transaction.isolation.level" => Some(ISOLATION),
        "authorization" => Some("session_authorization"),
        name => Some(canonical_name(name)?),
    }))
}

/// Returns the warning for `REPEATABLE READ`, which is accepted because bulk readers always ask for it.
pub fn warning(statement: &ast::Statement) -> Option<&'static str> {
    let (ast::Statement::StartTransaction { modes, .. }
    | ast::Statement::Set(ast::Set::SetTransaction { modes, .. })) = statement
    else {
        return None;
    };

    let level = ast::TransactionIsolationLevel::RepeatableRead;
    modes.contains(&ast::TransactionMode::IsolationLevel(level)).then_some(
        "REPEATABLE READ takes no snapshot: each query also sees the rows that are written meanwhile",
    )
}

fn check_isolation(modes: &[ast::TransactionMode]) -> Result<(), SqlError> {
    use ast::TransactionIsolationLevel::{ReadCommitted, ReadUncommitted, RepeatableRead};

    for mode in modes {
        if let ast::TransactionMode::IsolationLevel(level) = mode
            && !matches!(level, ReadCommitted | ReadUncommitted | RepeatableRead)
        {
            return Err(unsupported(&format!(
                "{level} is not supported: a query is not a snapshot; use READ COMMITTED"
            )));
        }
    }
    Ok(())
}
