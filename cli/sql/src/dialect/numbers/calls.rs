//! Chooses the type in which a scalar, aggregate or window function computes.

use std::mem;

use datafusion::arrow::datatypes::DataType::{Float32, Float64};
use datafusion::common::{Result, not_impl_err};
use datafusion::logical_expr::expr::{ScalarFunction, WindowFunctionParams};
use datafusion::logical_expr::{Expr, cast, lit};

use super::casts::{narrow_to_real, write_numerics};
use super::decimal;
use super::kinds::{Kind, Scope};
use crate::kernel::Kernel;
use crate::values::numeric;

/// The functions that PostgreSQL has only for doubles, whereas DataFusion would compute with a `real`.
const DOUBLE_FUNCTIONS: &str = "acos acosh asin asinh atan atan2 atanh cbrt cos cosh cot degrees exp ln log10 \
                                radians sin sinh sqrt tan tanh";

/// Returns the replacement for a call, if it needs one.
pub(super) fn rewrite_call(call: &mut ScalarFunction, scope: &Scope) -> Option<Expr> {
    let name = call.func.name();
    match (name, &mut call.args[..]) {
        ("round" | "trunc", [number, places @ ..]) if scope.type_of(number).is_floating() => {
            if scope.kind(number) == Kind::Numeric {
                let places = places.first_mut().map_or(lit(0), mem::take);
                return Some(decimal::rounding(name).call(vec![mem::take(number), places]));
            }

            let is_affected = name == "round" && places.is_empty();
            let kernel = Kernel::float("round_even", f64::round_ties_even);
            return is_affected.then(|| kernel.call(vec![mem::take(number)]));
        }
        // The scale of the result would change once the optimizer has evaluated the number of places.
        ("round" | "trunc", [number, _]) if scope.type_of(number).is_decimal() => {
            let rounded = Expr::ScalarFunction(call.clone());
            let result_type = scope.type_of(&rounded);
            return Some(cast(rounded, result_type));
        }
        ("log", [_, _]) | ("power", _) => {
            // PostgreSQL has a logarithm with a base only for `numeric`.
            let is_log = name == "log";
            let result = Expr::ScalarFunction(call.clone());
            let is_affected = scope.type_of(&result) == Float64
                && (is_log || scope.kind(&result) == Kind::Numeric);
            return is_affected.then(|| decimal::significant_digits().call(vec![result]));
        }
        ("coalesce" | "greatest" | "least", values) => {
            narrow_to_real(values.iter_mut().collect(), scope).then_some(())?
        }
        // Only the comparison is made with doubles.
        ("nullif", [value, _]) if scope.type_of(value) == Float32 => {
            return Some(cast(Expr::ScalarFunction(call.clone()), Float32));
        }
        ("concat" | "concat_ws", parts) => write_numerics(parts, scope).then_some(())?,
        ("to_hex", [number])
            if scope.type_of(number).is_integer() && scope.kind(number) == Kind::Integer =>
        {
            *number = mem::take(number) & lit(i64::from(u32::MAX));
        }
        (_, arguments) if DOUBLE_FUNCTIONS.split(' ').any(|function| function == name) => {
            arguments.iter().any(|argument| scope.type_of(argument) == Float32).then_some(())?;
            for argument in arguments {
                *argument = cast(mem::take(argument), Float64);
            }
        }
        _ => return None,
    }
    Some(Expr::ScalarFunction(call.clone()))
}

/// Keeps `avg` from truncating after four more places than its decimals have. Returns whether it has changed anything.
pub(super) fn widen_addends(function: &str, arguments: &mut [Expr], scope: &Scope) -> bool {
    let ("avg", [addend]) = (function, arguments) else { return false };
    let addend_type = scope.type_of(addend);
    let is_affected = addend_type.is_decimal() && !numeric::is_unconstrained(&addend_type);
    if is_affected {
        *addend = cast(mem::take(addend), numeric::UNCONSTRAINED);
    }
    is_affected
}

/// Rejects a frame whose bounds DataFusion would compute in binary, so that `0.4 - 0.1` would exclude `0.3`.
pub(super) fn check_frame(window: &WindowFunctionParams, scope: &Scope) -> Result<()> {
    let frame = &window.window_frame;
    if let [key] = &window.order_by[..]
        && [&frame.start_bound, &frame.end_bound]
            .iter()
            .any(|bound| bound.to_string().contains('.'))
        && scope.type_of(&key.expr) == Float64
        && scope.kind(&key.expr) == Kind::Numeric
    {
        return not_impl_err!(
            "this RANGE frame does not support a fraction; cast its sort key to numeric or float8"
        );
    }
    Ok(())
}
