//! Decodes `bytea` literals, and corrects the arguments of string and array functions, once types are coerced.

use std::mem;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::functions::expr_fn::greatest;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{Expr, ExprSchemable as _, lit, when};

use crate::values::times::cast_constant;

#[derive(Debug)]
pub(super) struct CorrectStrings;

impl FunctionRewrite for CorrectStrings {
    fn name(&self) -> &str {
        "correct_strings"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        match &mut expr {
            Expr::Cast(cast) if cast.field.data_type().is_binary() => {
                if let Some(text) = string_constant(&cast.expr) {
                    *cast.expr = lit(cast_constant(&text.into(), cast.field.data_type())?);
                }
            }
            Expr::ScalarFunction(call) => correct_call(call, schema)?,
            _ => return Ok(Transformed::no(expr)),
        }
        Ok(Transformed::yes(expr))
    }
}

fn string_constant(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Cast(cast) if cast.field.data_type().is_string() => string_constant(&cast.expr),
        _ => expr.as_literal()?.try_as_str()?,
    }
}

fn correct_call(call: &mut ScalarFunction, schema: &DFSchema) -> Result<()> {
    match (call.func.name(), &mut call.args[..]) {
        // DataFusion panics on a negative length in a column.
        ("lpad" | "rpad", [_, length, ..]) => {
            let zero = lit(ScalarValue::new_zero(&length.get_type(schema)?)?);
            *length = when(length.clone().lt(zero.clone()), zero).otherwise(mem::take(length))?;
        }
        // DataFusion counts a negative subscript from the end, but finds no element at 0.
        ("array_element", [_, subscript]) => {
            *subscript = greatest(vec![mem::take(subscript), lit(0_i64)]);
        }
        ("encode", [_, format]) if string_constant(format) == Some("base64") => {
            *format = lit("base64pad");
        }
        _ => {}
    }
    Ok(())
}
