//! PostgreSQL's functions that describe the session and the catalog.
//!
//! Most of them are overloaded for names and OIDs, so they receive their arguments as strings. Their results are
//! strings too, which are cast to the declared type. A null argument gives a null result.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use datafusion::arrow::array::StringArray;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, ScalarValue, TableReference, not_impl_err};
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, TypeSignature,
    Volatility,
};

use super::builtins::{quote_identifier, type_oid};
use super::rows::index_definition;
use super::snapshot::{PUBLIC_SCHEMA, SCHEMAS, Snapshot};
use super::system;
use crate::dialect::SERVER_VERSION;
use crate::error::{SqlError, sqlstate};

/// No qualified name is longer. Without a limit, nested calls of `quote_ident` would grow exponentially.
const MAX_ARGUMENT_BYTES: usize = 1024;

/// Computes the result for one row. The signature guarantees the number of arguments.
type Body = fn(&Snapshot, &[String]) -> Result<Option<String>>;

/// Returns whether a function reads the relations of the snapshot.
pub fn needs_listing(name: &str) -> bool {
    name.contains("regclass")
        || name == "pg_get_indexdef"
        || (name.starts_with("pg_") && name.ends_with("_size"))
}

/// Returns the function with this name.
pub fn find(name: &str, snapshot: &Arc<Snapshot>) -> Option<ScalarUDF> {
    use DataType::{Boolean, Int32, Int64, Utf8};

    let define = |arities: &[usize], return_type: DataType, body: Body| {
        let overloads = arities.iter().map(|&arity| match arity {
            0 => TypeSignature::Nullary,
            _ => TypeSignature::Any(arity),
        });
        let signature = Signature::one_of(overloads.collect(), Volatility::Stable);
        Some(
            CatalogFunction {
                name: name.to_owned(),
                signature,
                return_type,
                body,
                snapshot: snapshot.clone(),
            }
            .into(),
        )
    };

    match name {
        "version" => define(&[0], Utf8, |_, _| {
            text(format!("PostgreSQL {SERVER_VERSION} (Stela {})", env!("CARGO_PKG_VERSION")))
        }),
        "current_database" | "current_catalog" => {
            define(&[0], Utf8, |snapshot, _| text(&snapshot.database))
        }
        "current_schema" => define(&[0], Utf8, |_, _| text(PUBLIC_SCHEMA)),
        "current_user" | "session_user" | "user" => {
            define(&[0], Utf8, |snapshot, _| text(&snapshot.user))
        }
        "current_setting" => define(&[1, 2], Utf8, current_setting),
        "set_config" => define(&[3], Utf8, set_config),
        "pg_my_temp_schema" => define(&[0], Int32, |_, _| text(0)),
        "pg_get_userbyid" => define(&[1], Utf8, |snapshot, _| text(&snapshot.user)),
        "pg_encoding_to_char" => define(&[1], Utf8, |_, _| text("UTF8")),
        "quote_ident" => define(&[1], Utf8, |_, arguments| text(quote_identifier(&arguments[0]))),

        "regclassin" => define(&[1], Int32, require_relation_oid),
        "to_regclass" => {
            define(&[1], Int32, |snapshot, arguments| Ok(relation_oid(snapshot, &arguments[0])))
        }
        "regclassout" => {
            define(&[1], Utf8, |snapshot, arguments| match snapshot.relation(&arguments[0]) {
                Some(relation) => text(quote_identifier(&relation.name)),
                None => text(&arguments[0]),
            })
        }
        "to_regnamespace" => define(&[1], Int32, |_, arguments| {
            Ok(schema(&arguments[0]).map(|(oid, _)| oid.to_string()))
        }),
        "regnamespaceout" => define(&[1], Utf8, |_, arguments| {
            Ok(schema(&arguments[0]).map(|(_, name)| name.to_owned()))
        }),
        "to_regtype" => define(&[1], Int32, |_, arguments| {
            let oid = type_oid(&arguments[0]).or_else(|| arguments[0].parse().ok());
            Ok(oid.map(|oid| oid.to_string()))
        }),

        "pg_get_indexdef" => {
            define(&[1, 3], Utf8, |snapshot, arguments| Ok(describe_index(snapshot, arguments)))
        }
        "pg_table_size" | "pg_relation_size" | "pg_total_relation_size" => {
            define(&[1], Int64, |snapshot, arguments| {
                let bytes =
                    snapshot.relation(&arguments[0]).and_then(|relation| relation.disk_bytes);
                Ok(bytes.map(|bytes| bytes.to_string()))
            })
        }
        "pg_database_size" => define(&[1], Int64, |snapshot, arguments| {
            let bytes: u64 = snapshot.tables().filter_map(|table| table.disk_bytes).sum();
            Ok((arguments[0] == snapshot.database).then(|| bytes.to_string()))
        }),
        "pg_size_pretty" => {
            define(&[1], Utf8, |_, arguments| Ok(arguments[0].parse().ok().map(format_size)))
        }

        // Every listed object is in the search path, and can be read but not changed.
        "pg_table_is_visible"
        | "pg_type_is_visible"
        | "pg_function_is_visible"
        | "pg_collation_is_visible" => define(&[1], Boolean, |_, _| text(true)),
        _ if name.starts_with("has_") && name.ends_with("_privilege") => {
            define(&[2, 3, 4], Boolean, |_, arguments| {
                let privileges = arguments[arguments.len() - 1].to_ascii_lowercase();
                text(
                    privileges.split(',').any(|privilege| {
                        matches!(privilege.trim(), "select" | "usage" | "connect")
                    }),
                )
            })
        }

        // Stela has no comments, defaults, constraints, sequences, views or partitioning expressions.
        "obj_description"
        | "col_description"
        | "shobj_description"
        | "pg_get_expr"
        | "pg_get_constraintdef"
        | "pg_get_serial_sequence"
        | "pg_get_viewdef"
        | "pg_get_partkeydef" => define(&[1, 2, 3], Utf8, |_, _| Ok(None)),
        _ => None,
    }
}

fn text(value: impl ToString) -> Result<Option<String>> {
    Ok(Some(value.to_string()))
}

fn current_setting(snapshot: &Snapshot, arguments: &[String]) -> Result<Option<String>> {
    let name = &arguments[0];
    let allows_missing = arguments.get(1).is_some_and(|flag| flag == "true");

    match snapshot.settings.iter().find(|(setting, _)| setting.eq_ignore_ascii_case(name)) {
        Some((_, value)) => text(value),
        None if allows_missing => Ok(None),
        None => {
            let message = format!(
                "unrecognized configuration parameter \"{name}\"; SHOW ALL lists the parameters"
            );
            Err(SqlError::new(sqlstate::UNDEFINED_OBJECT, message).into())
        }
    }
}

/// Accepts only the value that a parameter already has, which is all that drivers need.
fn set_config(snapshot: &Snapshot, arguments: &[String]) -> Result<Option<String>> {
    let current = current_setting(snapshot, &arguments[..1])?;
    if current.as_ref() == Some(&arguments[1]) {
        return Ok(current);
    }
    not_impl_err!("set_config cannot change a parameter; use SET")
}

fn schema(oid_or_name: &str) -> Option<(i32, &'static str)> {
    SCHEMAS.into_iter().find(|&(oid, name)| name == oid_or_name || oid_or_name.parse() == Ok(oid))
}

fn relation_oid(snapshot: &Snapshot, name: &str) -> Option<String> {
    match system::find(&TableReference::parse_str(name)) {
        Some(table) => Some(table.oid.to_string()),
        None => snapshot.relation(name).map(|relation| relation.oid.to_string()),
    }
}

fn require_relation_oid(snapshot: &Snapshot, arguments: &[String]) -> Result<Option<String>> {
    let name = &arguments[0];
    let missing =
        || SqlError::new(sqlstate::UNDEFINED_TABLE, format!("relation \"{name}\" does not exist"));
    text(relation_oid(snapshot, name).ok_or_else(missing)?)
}

/// Returns the definition of an index or, given a column number other than 0, the name of that column.
fn describe_index(snapshot: &Snapshot, arguments: &[String]) -> Option<String> {
    let index = snapshot.relation(&arguments[0])?;
    let details = index.index.as_ref()?;

    match arguments.get(1).map_or(Ok(0), |number| number.parse::<usize>()).ok()? {
        0 => Some(index_definition(index, details)),
        number => index.columns.get(number - 1).map(|column| quote_identifier(column.name())),
    }
}

fn format_size(bytes: f64) -> String {
    let mut amount = bytes;
    for unit in ["bytes", "kB", "MB", "GB", "TB"] {
        if amount.abs() < 10.0 * 1024.0 {
            return format!("{} {unit}", amount.round());
        }
        amount /= 1024.0;
    }
    format!("{} PB", amount.round())
}

#[derive(Debug)]
struct CatalogFunction {
    name: String,
    signature: Signature,
    return_type: DataType,
    body: Body,
    snapshot: Arc<Snapshot>,
}

impl CatalogFunction {
    fn evaluate_row(&self, columns: &[ColumnarValue], row: usize) -> Result<Option<String>> {
        let mut arguments = Vec::new();
        for column in columns {
            let value = match column {
                ColumnarValue::Array(array) => ScalarValue::try_from_array(array, row)?,
                ColumnarValue::Scalar(value) => value.clone(),
            };
            if value.is_null() {
                return Ok(None);
            }
            arguments.push(value.to_string());
        }

        if arguments.iter().any(|argument| argument.len() > MAX_ARGUMENT_BYTES) {
            let message =
                format!("an argument of {} must not exceed {MAX_ARGUMENT_BYTES} bytes", self.name);
            return Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message).into());
        }
        (self.body)(&self.snapshot, &arguments)
    }
}

impl ScalarUDFImpl for CatalogFunction {
    fn name(&self) -> &str {
        &self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(self.return_type.clone())
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let results = (0..call.number_rows).map(|row| self.evaluate_row(&call.args, row));
        let results = StringArray::from(results.collect::<Result<Vec<_>>>()?);
        Ok(ColumnarValue::Array(cast(&results, &self.return_type)?))
    }
}

impl PartialEq for CatalogFunction {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && Arc::ptr_eq(&self.snapshot, &other.snapshot)
    }
}

impl Eq for CatalogFunction {}

impl Hash for CatalogFunction {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}
