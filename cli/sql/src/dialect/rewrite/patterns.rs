//! Translates the patterns of `LIKE`, and the constant ones of `to_char`, `to_date`, `to_timestamp` and `format`.

use datafusion::common::{Result, not_impl_err};
use datafusion::sql::sqlparser::ast::{Expr, Value, ValueWithSpan};

use super::positional_arguments;
use crate::dialect::syntax::{expand, take};
use crate::error::SqlError;

const INVALID_ESCAPE_SEQUENCE: &str = "22025";

/// The fields of PostgreSQL's patterns, and strftime's for writing and for reading them. A longer one comes first.
const TIME_FIELDS: [(&str, &str, &str); 9] = [
    ("YYYY", "%Y", "%Y"),
    ("HH24", "%H", "%H"),
    ("MM", "%m", "%m"),
    ("DD", "%d", "%d"),
    ("MI", "%M", "%M"),
    ("SS", "%S", "%S"),
    (".US", "%.6f", "%.f"),
    (".MS", "%.3f", "%.f"),
    ("\"T\"", "T", "T"),
];

/// A pattern is a single token, so the limits on the size of a statement do not cover its parts.
const MAX_FORMAT_PARTS: usize = 100;

/// Translates a pattern such as `YYYY-MM-DD` for strftime, unless it already is one of those.
pub fn translate_time(function: &str, pattern: &mut String) -> Result<()> {
    if !pattern.contains('%') {
        *pattern = to_strftime(function, pattern)?;
    }

    // DataFusion would read only the date of such a time.
    let has_hour = ["%H", "%I", "%k", "%l"].iter().any(|field| pattern.contains(field));
    if function == "to_timestamp" && has_hour != pattern.contains("%M") {
        return not_impl_err!(
            "to_timestamp needs both the hour and the minute, or neither; append ':00' to the text, and MI to the \
             pattern"
        );
    }
    Ok(())
}

fn to_strftime(function: &str, pattern: &str) -> Result<String> {
    let mut translated = String::new();
    let mut rest = pattern;
    while let Some(first) = rest.chars().next() {
        let starts_with = |name: &str| {
            rest.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name))
        };
        let field = TIME_FIELDS.iter().find(|(name, ..)| starts_with(name));

        // DDD and SSSS are fields of their own.
        let length = match field.filter(|_| !starts_with("DDD") && !starts_with("SSSS")) {
            Some((name, written, read)) => {
                translated += if function == "to_char" { written } else { read };
                name.len()
            }
            None if " -/:.".contains(first) => {
                translated.push(first);
                1
            }
            None => {
                return not_impl_err!(
                    "{function} does not support '{pattern}'; use only YYYY, MM, DD, HH24, MI, SS, MS and US, or a \
                     strftime format such as '%Y-%m-%d'"
                );
            }
        };
        rest = &rest[length..];
    }
    Ok(translated)
}

/// Expresses `format(pattern, ...)` as a call of `concat`, which also ignores nulls.
pub fn format(pattern: &str, values: &mut [&mut Expr]) -> Result<Expr> {
    let text = |text: &str| Expr::value(Value::SingleQuotedString(text.to_owned()));
    let mut values = values.iter_mut().map(|value| take(value));
    let mut parts = Vec::new();

    let mut rest = pattern;
    while let Some((literal, specifier)) = rest.split_once('%') {
        let part = match specifier.get(..1) {
            Some("%") if parts.len() < MAX_FORMAT_PARTS => Some(text("%")),
            Some("s") => values.next(),
            Some("I") => values
                .next()
                .map(|mut name| expand("quote_ident($1)", &mut [&mut name]))
                .transpose()?,
            _ => None,
        };
        let Some(part) = part else {
            return not_impl_err!(
                "format supports only %s, %I and %%, with a value for each; use concat()"
            );
        };
        parts.extend([text(literal), part]);
        rest = &specifier[1..];
    }
    parts.push(text(rest));

    let mut call = expand(&format!("concat({})", vec!["NULL"; parts.len()].join(", ")), &mut [])?;
    if let Expr::Function(function) = &mut call {
        let arguments = positional_arguments(&mut function.args).unwrap_or_default();
        arguments.into_iter().zip(parts).for_each(|(argument, part)| *argument = part);
    }
    Ok(call)
}

/// Makes the backslash the escape character of a `LIKE` pattern, because DataFusion supports no other.
pub fn use_backslash(pattern: &mut Expr, escape: &mut Option<ValueWithSpan>) -> Result<()> {
    let Some(given) = escape.take() else { return Ok(()) };
    let characters: Option<Vec<char>> = given.into_string().map(|text| text.chars().collect());

    // PostgreSQL rejects such a pattern, whose last character would here match itself.
    if let Some(&[escape]) = characters.as_deref()
        && let Expr::Value(ValueWithSpan { value: Value::SingleQuotedString(text), .. }) = &*pattern
        && text.chars().rev().take_while(|last| *last == escape).count() % 2 == 1
    {
        let message = "a LIKE pattern must not end with its escape character; double it";
        return Err(SqlError::new(INVALID_ESCAPE_SEQUENCE, message).into());
    }

    // Each match is an escaped character or a backslash, and only one of the two groups has it.
    let escaped = match characters.as_deref() {
        Some(['\\']) => return Ok(()),
        Some([]) => r"()(\\)".to_owned(),
        Some(&[escape]) => format!(r"(?s)\x{{{:x}}}(.)|(\\)", u32::from(escape)),
        _ => return not_impl_err!("ESCAPE must be a constant of at most one character"),
    };
    let template = format!(r"regexp_replace($1, '{escaped}', '\\\1\2', 'g')");
    *pattern = expand(&template, &mut [pattern])?;
    Ok(())
}
