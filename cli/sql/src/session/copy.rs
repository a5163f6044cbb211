//! The source and the options of `COPY ... TO STDOUT`.

use datafusion::sql::sqlparser::ast::{
    self, CopyLegacyCsvOption, CopyLegacyOption, CopyOption, CopySource, Ident,
};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;

use crate::error::{SqlError, sqlstate};
use crate::values::copy::{CopyFormat, LineFormat};

/// After a backslash, these characters have a meaning of their own in the format `text`.
const ESCAPE_CHARACTERS: &[u8] = b"\\.abcdefghijklmnopqrstuvwxyz0123456789N";

/// Returns the query whose rows are copied.
pub fn query(source: CopySource) -> Result<Box<ast::Query>, SqlError> {
    let (table, columns) = match source {
        CopySource::Query(query) => return Ok(query),
        CopySource::Table { table_name, columns } => (table_name, columns),
    };

    let names: Vec<_> = columns.iter().map(Ident::to_string).collect();
    let list = if names.is_empty() { "*".to_owned() } else { names.join(", ") };
    let sql = format!("SELECT {list} FROM {table}");
    Ok(Parser::new(&PostgreSqlDialect {}).try_with_sql(&sql)?.parse_query()?)
}

/// Reads the options, in both of their syntaxes.
pub fn format(
    mut options: Vec<CopyOption>,
    legacy_options: Vec<CopyLegacyOption>,
) -> Result<CopyFormat, SqlError> {
    for option in legacy_options {
        options.extend(modernize(option)?);
    }

    let mut name = "text".to_owned();
    let mut delimiter = None;
    let mut null = None;
    let mut has_header = false;
    for option in options {
        match option {
            CopyOption::Format(given) => name = given.value.to_ascii_lowercase(),
            CopyOption::Delimiter(given) => delimiter = Some(given),
            CopyOption::Null(given) => null = Some(given),
            CopyOption::Header(given) => has_header = given,
            CopyOption::Quote('"') | CopyOption::Escape('"') => {}
            CopyOption::Encoding(given) if given.replace('-', "").eq_ignore_ascii_case("utf8") => {}
            other => return Err(unsupported_option(&other)),
        }
    }

    let (is_csv, default_delimiter, default_null) = match name.as_str() {
        "text" => (false, '\t', "\\N"),
        "csv" => (true, ',', ""),
        "binary" if delimiter.is_none() && null.is_none() && !has_header => {
            return Ok(CopyFormat::Binary);
        }
        "binary" => return Err(invalid("the format binary takes no other options")),
        _ => return Err(invalid("the format must be text, csv or binary")),
    };

    let reserved = if is_csv { b"\"" } else { ESCAPE_CHARACTERS };
    let delimiter = u8::try_from(delimiter.unwrap_or(default_delimiter)).ok();
    let delimiter = delimiter
        .filter(|byte| byte.is_ascii() && !b"\r\n".contains(byte) && !reserved.contains(byte))
        .ok_or_else(|| invalid("the delimiter would be ambiguous; use one such as ',' or '|'"))?;

    let null = null.unwrap_or_else(|| default_null.to_owned());
    if null.contains([char::from(delimiter), '\r', '\n']) || (is_csv && null.contains('"')) {
        return Err(invalid("NULL must not contain the delimiter, a quote or a line break"));
    }
    Ok(CopyFormat::Lines(LineFormat { is_csv, delimiter, null, has_header }))
}

fn modernize(option: CopyLegacyOption) -> Result<Vec<CopyOption>, SqlError> {
    let format = |name| CopyOption::Format(Ident::new(name));
    let modernize_csv = |option| match option {
        CopyLegacyCsvOption::Header => Ok(CopyOption::Header(true)),
        CopyLegacyCsvOption::Quote(quote) => Ok(CopyOption::Quote(quote)),
        CopyLegacyCsvOption::Escape(escape) => Ok(CopyOption::Escape(escape)),
        other => Err(unsupported_option(&other)),
    };

    Ok(match option {
        CopyLegacyOption::Binary => vec![format("binary")],
        CopyLegacyOption::Delimiter(delimiter) => vec![CopyOption::Delimiter(delimiter)],
        CopyLegacyOption::Null(null) => vec![CopyOption::Null(null)],
        CopyLegacyOption::Header => vec![CopyOption::Header(true)],
        CopyLegacyOption::Csv(options) => {
            let options = options.into_iter().map(modernize_csv);
            options.chain([Ok(format("csv"))]).collect::<Result<_, _>>()?
        }
        other => return Err(unsupported_option(&other)),
    })
}

fn unsupported_option(option: &dyn std::fmt::Display) -> SqlError {
    let message = format!("COPY does not support {option}; use FORMAT, HEADER, DELIMITER and NULL");
    SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message)
}

fn invalid(problem: &str) -> SqlError {
    SqlError::new(sqlstate::INVALID_PARAMETER_VALUE, format!("invalid options of COPY: {problem}"))
}
