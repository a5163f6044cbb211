//! Hides regular expressions that DataFusion would simplify incorrectly.
//!
//! It copies a backslash into a `LIKE` pattern without escaping it, and makes `NULL ~ '.*'` false.

use datafusion::common::Result;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable as _, Operator, binary_expr, lit};

use crate::rules::Context;

/// Prefixes a pattern with an empty group, which the simplifier does not translate.
pub(super) fn protect(expr: &mut Expr, context: &Context) -> Result<()> {
    use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
    let pattern = match expr {
        Expr::BinaryExpr(BinaryExpr {
            op: RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch,
            right,
            ..
        }) => right.as_mut(),
        Expr::ScalarFunction(call) if call.name() == "regexp_like" => &mut call.args[1],
        _ => return Ok(()),
    };

    let data_type = context.type_of(pattern);
    if !data_type.is_null() && !is_safe(pattern) {
        let prefix = lit("()").cast_to(&data_type, &context.schema)?;
        *pattern = binary_expr(prefix, Operator::StringConcat, std::mem::take(pattern));
    }
    Ok(())
}

/// A safe pattern is left to the simplifier, so that `^prefix` and `^(a|b)$` are pushed down.
fn is_safe(pattern: &Expr) -> bool {
    match pattern {
        Expr::Cast(cast) => is_safe(&cast.expr),
        Expr::Literal(value, _) => value.try_as_str().flatten().is_none_or(|text| {
            text != ".*" && ![r"\\", r"\x", r"\u", r"\U"].iter().any(|escape| text.contains(escape))
        }),
        _ => pattern.any_column_refs(),
    }
}
