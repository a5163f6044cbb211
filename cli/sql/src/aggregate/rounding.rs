//! Rounds a number that is cast to an integer, as PostgreSQL does. DataFusion would truncate it.

use std::mem;

use datafusion::common::Result;
use datafusion::functions::math;
use datafusion::logical_expr::Expr;

use crate::kernel::Kernel;
use crate::rules::Context;

/// Rounds the operand of a cast to an integer.
pub(super) fn round_cast(expr: &mut Expr, context: &Context) -> Result<()> {
    let Expr::Cast(cast) = expr else { return Ok(()) };
    if !cast.field.data_type().is_integer() {
        return Ok(());
    }

    // A decimal rounds ties away from zero, and in PostgreSQL a literal is a decimal.
    let source = context.type_of(&cast.expr);
    if source.is_floating() && cast.expr.as_literal().is_none() {
        Kernel::float("round_even", f64::round_ties_even).wrap(&mut cast.expr);
    } else if source.is_floating() || source.is_decimal() {
        *cast.expr = math::round().call(vec![mem::take(&mut cast.expr)]);
    }
    Ok(())
}
