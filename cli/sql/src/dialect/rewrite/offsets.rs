//! Lets the default of `lag` and `lead` depend on the row. DataFusion accepts only a constant, and truncates it to
//! the type of the value.

use std::mem;

use datafusion::common::Result;
use datafusion::sql::sqlparser::ast::{Expr, Value};

use super::copies::CopyBudget;
use super::positional_arguments;
use crate::dialect::syntax::{
    builtin_name, column_name, contains, expand, is_decimal_literal, take,
};

/// Replaces `lag(v, n, d)` with `CASE WHEN lag(true, n) THEN lag(v, n) ELSE d END`. Unlike `coalesce`, this keeps a
/// null in an existing row.
pub fn rewrite_default(expr: &mut Expr, copies: &mut CopyBudget) -> Result<()> {
    let Some([value, _, default]) = arguments(expr) else { return Ok(()) };
    let needs_case = |part: &Expr| {
        matches!(part, Expr::Function(_)) || is_decimal_literal(part) || column_name(part).is_some()
    };
    if !contains(&*default, needs_case) {
        return Ok(());
    }

    let mut default = take(default);
    let value = mem::replace(value, Expr::value(Value::Boolean(true)));
    let mut row_exists = copies.copy(expr)?;
    let [first, ..] = arguments(expr).expect("the call still has three arguments");
    *first = value;

    *expr = expand("CASE WHEN $1 THEN $2 ELSE $3 END", &mut [&mut row_exists, expr, &mut default])?;
    Ok(())
}

/// Returns the value, the offset and the default of a call of `lag` or `lead`.
fn arguments(expr: &mut Expr) -> Option<[&mut Expr; 3]> {
    let Expr::Function(call) = expr else { return None };
    if !matches!(builtin_name(&call.name).as_str(), "lag" | "lead") || call.null_treatment.is_some()
    {
        return None;
    }
    positional_arguments(&mut call.args)?.try_into().ok()
}
