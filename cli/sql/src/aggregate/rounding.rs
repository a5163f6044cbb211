//! Rounds a number that is cast to an integer, as PostgreSQL does. DataFusion would truncate it.

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::functions::math;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{Expr, ExprSchemable as _};

use super::float_map::FloatMap;

/// Rounds the operand of each cast to an integer.
#[derive(Debug)]
pub(super) struct RoundCasts;

impl FunctionRewrite for RoundCasts {
    fn name(&self) -> &str {
        "round_casts"
    }

    fn rewrite(
        &self,
        expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        let mut cast = match expr {
            Expr::Cast(cast) if cast.field.data_type().is_integer() => cast,
            other => return Ok(Transformed::no(other)),
        };

        // A decimal rounds ties away from zero, and in PostgreSQL a literal is a decimal.
        let source = cast.expr.get_type(schema)?;
        *cast.expr = if source.is_floating() && cast.expr.as_literal().is_none() {
            FloatMap::RoundEven.call(*cast.expr)
        } else if source.is_floating() || source.is_decimal() {
            math::round().call(vec![*cast.expr])
        } else {
            return Ok(Transformed::no(Expr::Cast(cast)));
        };

        Ok(Transformed::yes(Expr::Cast(cast)))
    }
}
