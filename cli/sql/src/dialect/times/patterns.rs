//! Translates the patterns of `to_char`, `to_date` and `to_timestamp`. DataFusion would take `YYYY` for plain text.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray as _, StringArray};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, not_impl_err};
use datafusion::logical_expr::Expr;

use crate::kernel::{Kernel, cast};
use crate::rules::Context;
use crate::values::intervals::is_interval;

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

pub(super) fn correct(expr: &mut Expr, context: &Context) -> Result<()> {
    let Expr::ScalarFunction(call) = expr else { return Ok(()) };
    let (name, function, pattern) = match (call.func.name(), &mut call.args[..]) {
        ("to_char", [value, _]) if is_interval(&context.type_of(value)) => {
            return not_impl_err!(
                "to_char does not support an interval; cast it to text, or use extract"
            );
        }
        ("to_char", [_, pattern]) => ("to_char_pattern", "to_char", pattern),
        ("to_date", [_, pattern]) => ("to_date_pattern", "to_date", pattern),
        ("to_timestamp", [_, pattern]) => ("to_timestamp_pattern", "to_timestamp", pattern),
        _ => return Ok(()),
    };

    let kernel = Kernel::unary(name, move |patterns| {
        let patterns = cast(patterns, &DataType::Utf8)?;
        let patterns = patterns.as_string::<i32>().iter();
        let translated =
            patterns.map(|pattern| pattern.map(|pattern| translate(function, pattern)).transpose());
        Ok(Arc::new(translated.collect::<Result<StringArray>>()?))
    });
    if context.type_of(pattern).is_string() {
        kernel.wrap(pattern);
    }
    Ok(())
}

/// Translates a pattern such as `YYYY-MM-DD` for strftime, unless it already is one of those.
fn translate(function: &str, pattern: &str) -> Result<String> {
    let pattern =
        if pattern.contains('%') { pattern.to_owned() } else { to_strftime(function, pattern)? };

    // DataFusion would read only the date of such a time.
    let has_hour = ["%H", "%I", "%k", "%l"].iter().any(|field| pattern.contains(field));
    if function == "to_timestamp" && has_hour != pattern.contains("%M") {
        return not_impl_err!(
            "to_timestamp needs both the hour and the minute, or neither; append ':00' to the text, and MI to the \
             pattern"
        );
    }
    Ok(pattern)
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
