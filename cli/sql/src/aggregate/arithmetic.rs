//! Arithmetic that fails if an integer overflows, or if a float is divided by zero. DataFusion itself checks only the
//! division of integers.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray as _, Datum};
use datafusion::arrow::compute::cast;
use datafusion::arrow::compute::kernels::numeric;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type};
use datafusion::arrow::error::ArrowError;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, DataFusionError, Result, ScalarValue, internal_err};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable as _, Operator, ReturnFieldArgs,
    ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::physical_expr_common::datum;

use crate::error::{SqlError, sqlstate};

const CHECKED_DIVIDE: &str = "checked_divide";

/// Replaces the addition, subtraction, multiplication and negation of integers, and the division of floats, with a
/// [`CheckedOperator`].
#[derive(Debug)]
pub(super) struct CheckArithmetic;

impl FunctionRewrite for CheckArithmetic {
    fn name(&self) -> &str {
        "check_arithmetic"
    }

    fn rewrite(
        &self,
        expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        let (operator, operands) = match expr {
            Expr::BinaryExpr(BinaryExpr { left, op, right })
                if matches!(op, Operator::Plus | Operator::Minus | Operator::Multiply)
                    && is_integer(&right, schema)?
                    && is_integer(&left, schema)? =>
            {
                (op, vec![*left, *right])
            }
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::Divide, right })
                if right.get_type(schema)?.is_floating() =>
            {
                (Operator::Divide, vec![*left, *right])
            }
            Expr::Negative(operand) if is_integer(&operand, schema)? => {
                (Operator::Minus, vec![*operand])
            }
            other => return Ok(Transformed::no(other)),
        };

        let signature = Signature::any(operands.len(), Volatility::Immutable);
        Ok(Transformed::yes(
            ScalarUDF::from(CheckedOperator { operator, signature }).call(operands),
        ))
    }
}

fn is_integer(expr: &Expr, schema: &DFSchema) -> Result<bool> {
    match expr {
        // Deriving the type of a function visits all of its arguments, which is slow in a long chain.
        Expr::ScalarFunction(call) if call.func.inner().is::<CheckedOperator>() => {
            Ok(call.name() != CHECKED_DIVIDE)
        }
        _ => Ok(expr.get_type(schema)?.is_integer()),
    }
}

/// An operator on one or two numbers of the same type.
#[derive(Debug, PartialEq, Eq, Hash)]
struct CheckedOperator {
    operator: Operator,
    signature: Signature,
}

impl CheckedOperator {
    fn apply(&self, left: &ColumnarValue, right: &ColumnarValue) -> Result<ColumnarValue> {
        let outcome = datum::apply(left, right, |left, right| match self.operator {
            Operator::Plus => numeric::add(left, right),
            Operator::Minus => numeric::sub(left, right),
            Operator::Divide => divide(left, right),
            _ => numeric::mul(left, right),
        });

        if let Err(DataFusionError::ArrowError(cause, _)) = &outcome
            && let ArrowError::ArithmeticOverflow(detail) = cause.as_ref()
        {
            return Err(overflow_error(detail.trim_start_matches("Overflow happened on: ")));
        }
        outcome
    }
}

impl ScalarUDFImpl for CheckedOperator {
    fn name(&self) -> &str {
        match self.operator {
            Operator::Plus => "checked_plus",
            Operator::Minus => "checked_minus",
            Operator::Divide => CHECKED_DIVIDE,
            _ => "checked_multiply",
        }
    }

    /// Keeps the name of the replaced expression, because a member of a grouping set cannot be given an alias.
    fn schema_name(&self, operands: &[Expr]) -> Result<String> {
        match operands {
            [operand] => Ok(format!("(- {})", operand.schema_name())),
            [left, right] => {
                Ok(format!("{} {} {}", left.schema_name(), self.operator, right.schema_name()))
            }
            _ => internal_err!("an operator must have one or two operands"),
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, operand_types: &[DataType]) -> Result<DataType> {
        Ok(operand_types[0].clone())
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        let is_nullable = args.arg_fields.iter().any(|field| field.is_nullable());
        Ok(Arc::new(Field::new(self.name(), args.arg_fields[0].data_type().clone(), is_nullable)))
    }

    /// Restores a division by a constant other than zero, which the tablets may need to recognize.
    fn simplify(&self, operands: Vec<Expr>, _: &SimplifyContext) -> Result<ExprSimplifyResult> {
        if self.operator == Operator::Divide
            && let [dividend, divisor @ Expr::Literal(value, _)] = &operands[..]
            && value
                .cast_to(&DataType::Float64)
                .and_then(f64::try_from)
                .is_ok_and(|value| value != 0.0)
        {
            return Ok(ExprSimplifyResult::Simplified(dividend.clone() / divisor.clone()));
        }
        Ok(ExprSimplifyResult::Original(operands))
    }

    fn is_strict(&self) -> bool {
        true
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        match call.args.as_slice() {
            [operand] => self.apply(&ScalarValue::new_zero(&operand.data_type())?.into(), operand),
            [left, right] => self.apply(left, right),
            _ => internal_err!("an operator must have one or two operands"),
        }
    }
}

/// Divides floats. As in PostgreSQL, only a null or NaN may be divided by zero.
fn divide(dividends: &dyn Datum, divisors: &dyn Datum) -> Result<ArrayRef, ArrowError> {
    let quotients = numeric::div(dividends, divisors)?;
    let doubles = |operand: &dyn Datum| cast(operand.get().0, &DataType::Float64);
    let dividends = doubles(dividends)?;
    let divisors = doubles(divisors)?;

    // A constant is an array with one value.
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
