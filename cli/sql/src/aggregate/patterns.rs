//! Hides regular expressions that DataFusion would simplify incorrectly.
//!
//! It copies a backslash into a `LIKE` pattern without escaping it, and makes `NULL ~ '.*'` false.

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable as _, Operator, binary_expr, lit};

/// Prefixes a pattern with an empty group, which the simplifier does not translate.
#[derive(Debug)]
pub(super) struct ProtectPatterns;

impl FunctionRewrite for ProtectPatterns {
    fn name(&self) -> &str {
        "protect_patterns"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
        let pattern = match &mut expr {
            Expr::BinaryExpr(BinaryExpr {
                op: RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch,
                right,
                ..
            }) => right.as_mut(),
            Expr::ScalarFunction(call) if call.name() == "regexp_like" => &mut call.args[1],
            _ => return Ok(Transformed::no(expr)),
        };

        let data_type = pattern.get_type(schema)?;
        if !data_type.is_null() && !is_safe(pattern) {
            let prefix = lit("()").cast_to(&data_type, schema)?;
            *pattern = binary_expr(prefix, Operator::StringConcat, std::mem::take(pattern));
        }
        Ok(Transformed::yes(expr))
    }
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
