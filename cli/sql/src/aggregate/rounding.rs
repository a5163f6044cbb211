//! Rounds a number that is cast to an integer, as PostgreSQL does. DataFusion would truncate it.

use datafusion::arrow::array::Float64Array;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::cast::as_float64_array;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::functions::math;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable as _, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility,
};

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
        let function = if source.is_floating() && cast.expr.as_literal().is_none() {
            ScalarUDF::from(RoundEven(Signature::any(1, Volatility::Immutable))).into()
        } else if source.is_floating() || source.is_decimal() {
            math::round()
        } else {
            return Ok(Transformed::no(Expr::Cast(cast)));
        };

        *cast.expr = function.call(vec![*cast.expr]);
        Ok(Transformed::yes(Expr::Cast(cast)))
    }
}

/// Rounds a float to the nearest integer, and a tie to the even one. It has the name and the type of its argument.
#[derive(Debug, PartialEq, Eq, Hash)]
struct RoundEven(Signature);

impl ScalarUDFImpl for RoundEven {
    fn name(&self) -> &str {
        "round_even"
    }

    fn schema_name(&self, arguments: &[Expr]) -> Result<String> {
        Ok(arguments[0].schema_name().to_string())
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, argument_types: &[DataType]) -> Result<DataType> {
        Ok(argument_types[0].clone())
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        Ok(args.arg_fields[0].clone())
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let doubles = cast(&call.args[0].to_array(call.number_rows)?, &DataType::Float64)?;
        let rounded: Float64Array = as_float64_array(&doubles)?.unary(f64::round_ties_even);
        Ok(ColumnarValue::Array(cast(&rounded, call.return_type())?))
    }
}
