//! Arithmetic that fails if an integer overflows, or if a float is divided by zero. DataFusion itself checks only the
//! division of integers.

use std::mem;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray as _, Datum};
use datafusion::arrow::compute::cast;
use datafusion::arrow::compute::kernels::bitwise::bitwise_xor;
use datafusion::arrow::compute::kernels::numeric;
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type};
use datafusion::arrow::error::ArrowError;
use datafusion::common::{DataFusionError, Result};
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use datafusion::physical_expr_common::datum;

use crate::error::{SqlError, sqlstate};
use crate::kernel::Kernel;
use crate::rules::Context;

type Operation = fn(&dyn Datum, &dyn Datum) -> Result<ArrayRef, ArrowError>;

/// Replaces the addition, subtraction, multiplication and negation of integers, and the division of floats.
pub(super) fn check(expr: &mut Expr, context: &Context) -> Result<()> {
    let is_integer = |operand: &Expr| is_checked(operand) || context.type_of(operand).is_integer();

    match expr {
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            let are_integers = || is_integer(right) && is_integer(left);
            let (name, operation): (_, Operation) = match op {
                Operator::Plus if are_integers() => ("checked_plus", numeric::add),
                Operator::Minus if are_integers() => ("checked_minus", numeric::sub),
                Operator::Multiply if are_integers() => ("checked_multiply", numeric::mul),
                Operator::Divide if context.type_of(right).is_floating() => {
                    ("float_divide", divide)
                }
                // The simplifier would replace `i # i` with 0, even for a null.
                Operator::BitwiseXor if are_integers() => {
                    *expr = Kernel::binary("bitwise_xor", xor)
                        .call(vec![mem::take(left), mem::take(right)]);
                    return Ok(());
                }
                _ => return Ok(()),
            };

            let kernel = Kernel::new(name, move |operands| {
                let results = datum::apply(&operands[0], &operands[1], operation);
                results.map_err(explain_overflow)?.into_array(1)
            });
            *expr = kernel.call(vec![mem::take(left), mem::take(right)]);
        }
        Expr::Negative(operand) if is_integer(operand) => {
            let kernel = Kernel::unary("checked_negative", |numbers| {
                numeric::neg(numbers).map_err(|error| explain_overflow(error.into()))
            });
            *expr = kernel.call(vec![mem::take(operand)]);
        }
        _ => {}
    }
    Ok(())
}

/// Recognizes an integer without deriving its type, which visits all arguments and is slow in a long chain.
fn is_checked(expr: &Expr) -> bool {
    matches!(expr, Expr::ScalarFunction(call) if call.name().starts_with("checked_"))
}

fn explain_overflow(error: DataFusionError) -> DataFusionError {
    if let DataFusionError::ArrowError(cause, _) = &error
        && let ArrowError::ArithmeticOverflow(detail) = cause.as_ref()
    {
        return overflow_error(detail.trim_start_matches("Overflow happened on: "));
    }
    error
}

fn xor(left: &ArrayRef, right: &ArrayRef) -> Result<ArrayRef> {
    let left = cast(left, &DataType::Int64)?;
    let right = cast(right, &DataType::Int64)?;
    Ok(Arc::new(bitwise_xor::<Int64Type>(left.as_primitive(), right.as_primitive())?))
}

/// Divides floats. As in PostgreSQL, only a null or NaN may be divided by zero.
fn divide(dividends: &dyn Datum, divisors: &dyn Datum) -> Result<ArrayRef, ArrowError> {
    let quotients = numeric::div(dividends, divisors)?;
    let doubles = |operand: &dyn Datum| cast(operand.get().0, &DataType::Float64);
    let divisors = doubles(divisors)?;
    if !divisors.as_primitive::<Float64Type>().values().contains(&0.0) {
        return Ok(quotients);
    }

    // A constant is an array with one value.
    let dividends = doubles(dividends)?;
    let value = |values: &ArrayRef, row: usize| {
        values.as_primitive::<Float64Type>().value(row.min(values.len() - 1))
    };
    let is_invalid = |row| {
        value(&divisors, row) == 0.0 && quotients.is_valid(row) && !value(&dividends, row).is_nan()
    };
    if (0..quotients.len()).any(is_invalid) {
        return Err(ArrowError::DivideByZero);
    }
    Ok(quotients)
}

/// Returns the error for an operation whose result does not fit its integer type.
pub(super) fn overflow_error(operation: &str) -> DataFusionError {
    let message = format!(
        "integer out of range: {operation}; cast the values to numeric(38) or double precision"
    );
    SqlError::new(sqlstate::NUMERIC_VALUE_OUT_OF_RANGE, message).into()
}
