//! Functions of one float, which rules insert without changing the name or the type of an expression.

use std::sync::Arc;

use datafusion::arrow::array::Float64Array;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::common::cast::as_float64_array;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};

use super::accumulators::canonical;

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum FloatMap {
    /// Makes a float [`canonical`].
    Canonical,
    /// Replaces every NaN with the same one, and keeps the sign of a zero.
    OneNan,
    /// Rounds a float to the nearest integer, and a tie to the even one.
    RoundEven,
}

impl FloatMap {
    pub(super) fn call(self, operand: Expr) -> Expr {
        let signature = Signature::any(1, Volatility::Immutable);
        ScalarUDF::from(FloatFunction { map: self, signature }).call(vec![operand])
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct FloatFunction {
    map: FloatMap,
    signature: Signature,
}

impl ScalarUDFImpl for FloatFunction {
    fn name(&self) -> &str {
        match self.map {
            FloatMap::Canonical => "canonical",
            FloatMap::OneNan => "one_nan",
            FloatMap::RoundEven => "round_even",
        }
    }

    fn schema_name(&self, arguments: &[Expr]) -> Result<String> {
        Ok(arguments[0].schema_name().to_string())
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, argument_types: &[DataType]) -> Result<DataType> {
        Ok(argument_types[0].clone())
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        Ok(Arc::clone(&args.arg_fields[0]))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let operands = cast(&call.args[0].to_array(call.number_rows)?, &DataType::Float64)?;
        let doubles = as_float64_array(&operands)?;
        let mapped: Float64Array = match self.map {
            FloatMap::Canonical => doubles.unary(canonical),
            FloatMap::OneNan => {
                doubles.unary(|number| if number.is_nan() { f64::NAN } else { number })
            }
            FloatMap::RoundEven => doubles.unary(f64::round_ties_even),
        };
        Ok(ColumnarValue::Array(cast(&mapped, call.return_type())?))
    }
}
