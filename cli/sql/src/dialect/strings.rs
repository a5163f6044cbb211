//! Decodes `bytea` literals, and corrects the arguments of string functions, once types are coerced.

use std::mem;

use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::{Expr, lit, when};

use crate::rules::Context;
use crate::values::times::cast_constant;

pub(super) fn correct(expr: &mut Expr, context: &Context) -> Result<()> {
    match expr {
        Expr::Cast(cast) if cast.field.data_type().is_binary() => {
            if let Some(text) = string_constant(&cast.expr) {
                *cast.expr = lit(cast_constant(&text.into(), cast.field.data_type())?);
            }
            Ok(())
        }
        Expr::ScalarFunction(call) => correct_call(call, context),
        _ => Ok(()),
    }
}

fn string_constant(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Cast(cast) if cast.field.data_type().is_string() => string_constant(&cast.expr),
        _ => expr.as_literal()?.try_as_str()?,
    }
}

fn correct_call(call: &mut ScalarFunction, context: &Context) -> Result<()> {
    match (call.func.name(), &mut call.args[..]) {
        // DataFusion panics on a negative length in a column.
        ("lpad" | "rpad", [_, length, ..]) => {
            let zero = lit(ScalarValue::new_zero(&context.type_of(length))?);
            *length = when(length.clone().lt(zero.clone()), zero).otherwise(mem::take(length))?;
        }
        ("encode", [_, format]) if string_constant(format) == Some("base64") => {
            *format = lit("base64pad");
        }
        _ => {}
    }
    Ok(())
}
