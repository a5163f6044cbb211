//! Sorts, partitions and compares floats by their value.
//!
//! DataFusion uses their bits, which separates -0 from 0, and puts a computed NaN before all numbers.

use std::sync::Arc;

use datafusion::arrow::array::Float64Array;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::cast::as_float64_array;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{
    Between, BinaryExpr, ColumnarValue, Expr, ExprSchemable as _, LogicalPlan, Operator,
    ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::optimizer::AnalyzerRule;

use super::accumulators::canonical;

/// Makes floats [`canonical`] where they are compared. The selected values keep their sign.
#[derive(Debug)]
pub(super) struct OrderFloats;

impl AnalyzerRule for OrderFloats {
    fn name(&self) -> &str {
        "order_floats_in_sorts"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        let rewritten = plan.transform_up_with_subqueries(|node| {
            let LogicalPlan::Sort(mut sort) = node else { return Ok(Transformed::no(node)) };
            canonicalize(sort.expr.iter_mut().map(|key| &mut key.expr), sort.input.schema())?;
            Ok(Transformed::yes(LogicalPlan::Sort(sort)))
        });
        rewritten.data()
    }
}

impl FunctionRewrite for OrderFloats {
    fn name(&self) -> &str {
        "order_floats_in_expressions"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
        match &mut expr {
            Expr::WindowFunction(call) => {
                canonicalize(&mut call.params.partition_by, schema)?;
                canonicalize(call.params.order_by.iter_mut().map(|key| &mut key.expr), schema)?;
            }
            Expr::AggregateFunction(call)
                if call.params.distinct && call.params.order_by.is_empty() =>
            {
                canonicalize(&mut call.params.args, schema)?;
            }
            Expr::BinaryExpr(BinaryExpr {
                left,
                op: Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom,
                right,
            }) => {
                let operands = [left, right].map(Box::as_mut);
                canonicalize(operands.into_iter().filter(|operand| is_computed(operand)), schema)?;
            }
            Expr::Between(Between { expr, low, high, .. }) => {
                let operands = [expr, low, high].map(Box::as_mut);
                canonicalize(operands.into_iter().filter(|operand| is_computed(operand)), schema)?;
            }
            _ => return Ok(Transformed::no(expr)),
        }
        Ok(Transformed::yes(expr))
    }
}

/// Comparisons of columns must stay as they are, so that the tablets can evaluate them.
fn is_computed(expr: &Expr) -> bool {
    match expr {
        Expr::Cast(cast) => is_computed(&cast.expr),
        Expr::BinaryExpr(_) | Expr::Negative(_) | Expr::ScalarFunction(_) | Expr::Case(_) => true,
        _ => false,
    }
}

fn canonicalize<'a>(
    operands: impl IntoIterator<Item = &'a mut Expr>,
    schema: &DFSchema,
) -> Result<()> {
    for operand in operands {
        if operand.get_type(schema)?.is_floating() {
            let function = ScalarUDF::from(Canonical(Signature::any(1, Volatility::Immutable)));
            *operand = function.call(vec![std::mem::take(operand)]);
        }
    }
    Ok(())
}

/// The SQL function for [`canonical`]. It has the name and the type of its argument.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Canonical(Signature);

impl ScalarUDFImpl for Canonical {
    fn name(&self) -> &str {
        "canonical"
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
        Ok(Arc::clone(&args.arg_fields[0]))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let doubles = cast(&call.args[0].to_array(call.number_rows)?, &DataType::Float64)?;
        let doubles: Float64Array = as_float64_array(&doubles)?.unary(canonical);
        Ok(ColumnarValue::Array(cast(&doubles, call.return_type())?))
    }
}
