//! Errors with a SQLSTATE, and their conversion from the errors of DataFusion and of the cluster.
//!
//! A [`SqlError`] that is converted to a [`DataFusionError`] and back keeps its SQLSTATE and its message.

use std::error::Error;
use std::fmt;

use datafusion::arrow::error::ArrowError;
use datafusion::common::{DataFusionError, SchemaError};
use datafusion::sql::sqlparser::parser::ParserError;
use stela_client::{Code, Refusal};

/// DataFusion's messages can quote entire expressions and values.
const MAX_MESSAGE_BYTES: usize = 2000;

/// The advice in every error about the memory limits.
pub const OUT_OF_MEMORY_REMEDY: &str =
    "sort, join or group fewer rows, or raise --max-query-memory-mb and --max-memory-mb";

/// The SQLSTATEs, under the names that PostgreSQL gives them.
pub mod sqlstate {
    pub const FEATURE_NOT_SUPPORTED: &str = "0A000";
    pub const CARDINALITY_VIOLATION: &str = "21000";
    pub const DATA_EXCEPTION: &str = "22000";
    pub const NUMERIC_VALUE_OUT_OF_RANGE: &str = "22003";
    pub const DATETIME_FIELD_OVERFLOW: &str = "22008";
    pub const DIVISION_BY_ZERO: &str = "22012";
    pub const INVALID_PARAMETER_VALUE: &str = "22023";
    pub const INVALID_TEXT_REPRESENTATION: &str = "22P02";
    pub const ACTIVE_SQL_TRANSACTION: &str = "25001";
    pub const READ_ONLY_SQL_TRANSACTION: &str = "25006";
    pub const NO_ACTIVE_SQL_TRANSACTION: &str = "25P01";
    pub const IN_FAILED_SQL_TRANSACTION: &str = "25P02";
    pub const INVALID_AUTHORIZATION: &str = "28000";
    pub const INVALID_CURSOR_NAME: &str = "34000";
    pub const INVALID_SAVEPOINT_SPECIFICATION: &str = "3B001";
    pub const INVALID_CATALOG_NAME: &str = "3D000";
    pub const SYNTAX_ERROR_OR_ACCESS_RULE_VIOLATION: &str = "42000";
    pub const INSUFFICIENT_PRIVILEGE: &str = "42501";
    pub const SYNTAX_ERROR: &str = "42601";
    pub const DUPLICATE_COLUMN: &str = "42701";
    pub const AMBIGUOUS_COLUMN: &str = "42702";
    pub const UNDEFINED_COLUMN: &str = "42703";
    pub const UNDEFINED_OBJECT: &str = "42704";
    pub const GROUPING_ERROR: &str = "42803";
    pub const DATATYPE_MISMATCH: &str = "42804";
    pub const UNDEFINED_FUNCTION: &str = "42883";
    pub const UNDEFINED_TABLE: &str = "42P01";
    pub const UNDEFINED_PARAMETER: &str = "42P02";
    pub const DUPLICATE_CURSOR: &str = "42P03";
    pub const INSUFFICIENT_RESOURCES: &str = "53000";
    pub const OUT_OF_MEMORY: &str = "53200";
    pub const PROGRAM_LIMIT_EXCEEDED: &str = "54000";
    pub const STATEMENT_TOO_COMPLEX: &str = "54001";
    pub const OBJECT_NOT_IN_PREREQUISITE_STATE: &str = "55000";
    pub const CANT_CHANGE_RUNTIME_PARAM: &str = "55P02";
    pub const QUERY_CANCELED: &str = "57014";
    pub const SYSTEM_ERROR: &str = "58000";
    pub const INTERNAL_ERROR: &str = "XX000";
}

/// The failure of a statement or of a login, as the client receives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqlError {
    /// The SQLSTATE.
    pub code: &'static str,
    /// The description of the failure and its remedy.
    pub message: String,
}

impl SqlError {
    /// Creates an error, truncating a long message. The protocol cannot carry a zero byte in a message.
    pub fn new(code: &'static str, message: impl Into<String>) -> Self {
        let mut message: String = message.into();
        if message.len() > MAX_MESSAGE_BYTES {
            message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
            message.push_str("...");
        }
        Self { code, message: message.replace('\0', "\\0") }
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl Error for SqlError {}

impl From<SqlError> for DataFusionError {
    fn from(error: SqlError) -> Self {
        Self::External(Box::new(error))
    }
}

impl From<Refusal> for SqlError {
    fn from(refusal: Refusal) -> Self {
        let code = match refusal.code {
            Code::NotAllowed => sqlstate::INSUFFICIENT_PRIVILEGE,
            Code::TableNotFound => sqlstate::UNDEFINED_TABLE,
            Code::DatabaseNotFound => sqlstate::INVALID_CATALOG_NAME,
            Code::TooLarge => sqlstate::PROGRAM_LIMIT_EXCEEDED,
            Code::InvalidParameter => sqlstate::INVALID_PARAMETER_VALUE,
            Code::Busy | Code::MemoryFull | Code::RateLimited => sqlstate::INSUFFICIENT_RESOURCES,
            Code::IndexNotFound => {
                let message = "the indexes of a table changed during the query; run it again";
                return Self::new(sqlstate::OBJECT_NOT_IN_PREREQUISITE_STATE, message);
            }
            Code::IndexFilling | Code::StaleTable | Code::LevelTooLow => {
                sqlstate::OBJECT_NOT_IN_PREREQUISITE_STATE
            }
            // Class 08 would make a pool discard its connection to this server, which is still usable.
            _ => {
                return Self::new(
                    sqlstate::SYSTEM_ERROR,
                    format!("cannot read from the cluster: {refusal}"),
                );
            }
        };
        Self::new(code, refusal.text)
    }
}

impl From<ParserError> for SqlError {
    fn from(error: ParserError) -> Self {
        match error {
            ParserError::TokenizerError(message) | ParserError::ParserError(message) => {
                Self::new(sqlstate::SYNTAX_ERROR, format!("syntax error: {message}"))
            }
            ParserError::RecursionLimitExceeded => Self::new(
                sqlstate::STATEMENT_TOO_COMPLEX,
                "the statement is nested too deeply; simplify it",
            ),
        }
    }
}

impl From<ArrowError> for SqlError {
    fn from(error: ArrowError) -> Self {
        DataFusionError::from(error).into()
    }
}

impl From<DataFusionError> for SqlError {
    fn from(error: DataFusionError) -> Self {
        let root = error.find_root();
        let mut causes = std::iter::successors(root.source(), |&cause| cause.source());
        if let Some(original) = causes.find_map(|cause| cause.downcast_ref::<Self>()) {
            return original.clone();
        }

        if let Some(reworded) = reword(root) {
            return reworded;
        }

        let code = match root {
            DataFusionError::SQL(cause, _) => return cause.as_ref().clone().into(),
            DataFusionError::ArrowError(cause, _) => arrow_code(cause),
            DataFusionError::SchemaError(cause, _) => match cause.as_ref() {
                SchemaError::FieldNotFound { .. } => sqlstate::UNDEFINED_COLUMN,
                SchemaError::AmbiguousReference { .. } => sqlstate::AMBIGUOUS_COLUMN,
                _ => sqlstate::DUPLICATE_COLUMN,
            },
            DataFusionError::Plan(message) => planning_code(message),
            DataFusionError::Execution(message) if message.contains("more than one row") => {
                sqlstate::CARDINALITY_VIOLATION
            }
            DataFusionError::Execution(_) | DataFusionError::External(_) => {
                sqlstate::DATA_EXCEPTION
            }
            DataFusionError::NotImplemented(_) => sqlstate::FEATURE_NOT_SUPPORTED,
            // DataFusion's own message recommends spilling and settings that are not available here.
            DataFusionError::ResourcesExhausted(_) => {
                let message = format!("out of memory; {OUT_OF_MEMORY_REMEDY}");
                return Self::new(sqlstate::OUT_OF_MEMORY, message);
            }
            _ => sqlstate::INTERNAL_ERROR,
        };
        Self::new(code, root.message())
    }
}

/// Replaces the messages that print DataFusion's data structures, or that report a mistake in a query as a bug.
fn reword(error: &DataFusionError) -> Option<SqlError> {
    let (DataFusionError::Plan(message) | DataFusionError::NotImplemented(message)) = error else {
        return None;
    };

    if message.starts_with("Internal error") {
        let call = message[message.find("No function matches")?..].split('\'').nth(1)?;
        let remedy = match call.split('(').next()? {
            "date_trunc" => "pass a unit and a time, and choose the zone with SET timezone",
            "substr" => "pass integer positions, or write (regexp_match(s, pattern))[1]",
            _ => "check the number of arguments, or cast them",
        };
        let message = format!("function {call} does not exist; {remedy}");
        return Some(SqlError::new(sqlstate::UNDEFINED_FUNCTION, message));
    }

    let expression = message.strip_prefix("Physical plan does not support logical expression ")?;
    let remedy = match expression.split('(').next()? {
        "ScalarSubquery" | "OuterReferenceColumn" => {
            "this correlated subquery is not supported; refer to the outer query only with = in the subquery's \
             WHERE clause, or use a window function or a LEFT JOIN with GROUP BY"
        }
        "Exists" | "InSubquery" | "SetComparison" => {
            "this EXISTS, IN, ANY or ALL subquery is not supported; outside WHERE, write \
             (SELECT count(*) ...) > 0, and instead of a correlated LIMIT, filter by row_number()"
        }
        _ => return None,
    };
    Some(SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, remedy))
}

fn arrow_code(error: &ArrowError) -> &'static str {
    match error {
        ArrowError::DivideByZero => sqlstate::DIVISION_BY_ZERO,
        ArrowError::ArithmeticOverflow(_) => sqlstate::NUMERIC_VALUE_OUT_OF_RANGE,
        ArrowError::CastError(message) if message.starts_with("Can't cast value") => {
            sqlstate::NUMERIC_VALUE_OUT_OF_RANGE
        }
        ArrowError::CastError(_) | ArrowError::ParseError(_) => {
            sqlstate::INVALID_TEXT_REPRESENTATION
        }
        ArrowError::NotYetImplemented(_) => sqlstate::FEATURE_NOT_SUPPORTED,
        ArrowError::OffsetOverflowError(_) => sqlstate::PROGRAM_LIMIT_EXCEEDED,
        _ => sqlstate::DATA_EXCEPTION,
    }
}

/// Classifies a planning error, which DataFusion describes only in its message.
fn planning_code(message: &str) -> &'static str {
    const PHRASES: [(&str, &str); 7] = [
        ("table function '", sqlstate::UNDEFINED_FUNCTION),
        ("table '", sqlstate::UNDEFINED_TABLE),
        ("Invalid function", sqlstate::UNDEFINED_FUNCTION),
        ("No function matches", sqlstate::UNDEFINED_FUNCTION),
        ("GROUP BY", sqlstate::GROUPING_ERROR),
        ("coerce", sqlstate::DATATYPE_MISMATCH),
        ("Cannot infer common", sqlstate::DATATYPE_MISMATCH),
    ];
    let matching = PHRASES.iter().find(|(phrase, _)| message.contains(phrase));
    matching.map_or(sqlstate::SYNTAX_ERROR_OR_ACCESS_RULE_VIOLATION, |(_, code)| code)
}
