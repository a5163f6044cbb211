//! Translates the patterns of `LIKE`, and the constant ones of `format`.

use datafusion::common::{Result, not_impl_err};
use datafusion::sql::sqlparser::ast::{Expr, Value, ValueWithSpan};

use super::positional_arguments;
use crate::dialect::syntax::{expand, take};
use crate::error::SqlError;

const INVALID_ESCAPE_SEQUENCE: &str = "22025";

/// A pattern is a single token, so the limits on the size of a statement do not cover its parts.
const MAX_FORMAT_PARTS: usize = 100;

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
