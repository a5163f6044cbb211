//! Charges the session for calls such as `repeat('x', 1000000000)` before they allocate their result.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use datafusion::arrow::array::{Array, AsArray};
use datafusion::arrow::compute::{cast, max, min};
use datafusion::arrow::datatypes::{DataType, FieldRef, Int64Type};
use datafusion::common::utils::take_function_args;
use datafusion::common::{DFSchema, Result};
use datafusion::execution::SessionStateBuilder;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{
    ColumnarValue, Expr, Operator, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl,
    Signature, Volatility,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;

use super::budget::Budget;
use crate::error::{SqlError, sqlstate};

/// Estimates the bytes that a call allocates. Floating-point products cannot overflow.
type Estimate = fn(&Call) -> Result<f64>;

fn estimate_for(function: &str) -> Option<Estimate> {
    let estimate: Estimate = match function {
        "repeat" => |call| Ok(call.bytes(0)? * call.bounds(1)?.1),
        "array_repeat" => |call| Ok((call.bytes(0)? + 16.0 * call.rows()) * call.bounds(1)?.1),
        "lpad" | "rpad" => |call| Ok(4.0 * call.rows() * call.bounds(1)?.1),
        "array_resize" => |call| Ok((call.bytes(2)? + 16.0 * call.rows()) * call.bounds(1)?.1),
        "replace" | "regexp_replace" | "array_replace_n" | "array_replace_all" => {
            |call| Ok((call.bytes(0)? + call.rows()) * (1.0 + call.widest(2)?))
        }
        "array_to_string" => |call| Ok(call.bytes(0)? * (1.0 + call.widest(1)? + call.widest(2)?)),
        "concat" | "overlay" | "array_concat" | "make_array" | "operand" => |call| call.all_bytes(),
        "concat_ws" => |call| Ok(call.all_bytes()? + call.bytes(0)? * call.0.args.len() as f64),
        "encode" | "string_to_array" | "to_char" => |call| Ok(16.0 * call.all_bytes()?),
        "range" | "generate_series" => |call| call.series_bytes(),
        // This function allocates little, but its quadratic work cannot be interrupted.
        "levenshtein" => |call| Ok(call.bytes(0)? * call.widest(1)?),
        _ => return None,
    };
    Some(estimate)
}

/// Makes the builder's functions and the operator `||` charge `budget`.
pub fn register(builder: &mut SessionStateBuilder, budget: &Arc<Budget>) {
    let charged = |inner: Arc<ScalarUDF>| match estimate_for(inner.name()) {
        Some(estimate) => {
            Arc::new(ScalarUDF::from(ChargedFunction { inner, estimate, budget: budget.clone() }))
        }
        None => inner,
    };
    for function in builder.scalar_functions().iter_mut().flatten() {
        *function = charged(function.clone());
    }

    let operand =
        charged(Arc::new(ScalarUDF::from(Operand(Signature::any(1, Volatility::Immutable)))));
    builder.expr_planners().get_or_insert_default().insert(0, Arc::new(ConcatPlanner { operand }));
}

/// The total and the largest size of the values of an array.
#[derive(Default)]
pub struct ValueBytes {
    pub total: usize,
    pub widest: usize,
}

impl ValueBytes {
    /// Measures the values themselves, since an array may share its buffers or repeat parts of them.
    pub fn of(array: &dyn Array) -> Self {
        match array.data_type() {
            DataType::Utf8 => Self::sum(array.as_string::<i32>().offsets().lengths()),
            DataType::Binary => Self::sum(array.as_binary::<i32>().offsets().lengths()),
            DataType::Utf8View => {
                Self::sum(array.as_string_view().lengths().map(|length| length as usize))
            }
            DataType::List(_) => {
                let lists = array.as_list::<i32>().iter().flatten();
                Self::sum(lists.map(|list| Self::of(&list).total + list.len()))
            }
            other => match other.primitive_width() {
                Some(widest) => Self { total: widest * array.len(), widest },
                None => {
                    let total = array.to_data().get_slice_memory_size().unwrap_or(0);
                    Self { total, widest: total / array.len().max(1) }
                }
            },
        }
    }

    fn sum(lengths: impl Iterator<Item = usize>) -> Self {
        lengths.fold(Self::default(), |sum, length| Self {
            total: sum.total + length,
            widest: sum.widest.max(length),
        })
    }
}

/// The arguments of a call. A constant counts once for each row, and a missing argument counts as zero.
struct Call(ScalarFunctionArgs);

impl Call {
    fn rows(&self) -> f64 {
        self.0.number_rows.max(1) as f64
    }

    fn bytes(&self, position: usize) -> Result<f64> {
        match self.0.args.get(position) {
            Some(ColumnarValue::Array(array)) => Ok(ValueBytes::of(array).total as f64),
            _ => Ok(self.widest(position)? * self.rows()),
        }
    }

    fn all_bytes(&self) -> Result<f64> {
        (0..self.0.args.len()).map(|position| self.bytes(position)).sum()
    }

    fn widest(&self, position: usize) -> Result<f64> {
        let Some(argument) = self.0.args.get(position) else { return Ok(0.0) };
        Ok(ValueBytes::of(&argument.to_array(1)?).widest as f64)
    }

    /// Returns the minimum and the maximum of an integer argument.
    fn bounds(&self, position: usize) -> Result<(f64, f64)> {
        let Some(argument) = self.0.args.get(position) else { return Ok((0.0, 0.0)) };
        let integers = cast(&argument.to_array(1)?, &DataType::Int64)?;
        let integers = integers.as_primitive::<Int64Type>();
        Ok((min(integers).unwrap_or(0) as f64, max(integers).unwrap_or(0) as f64))
    }

    fn series_bytes(&self) -> Result<f64> {
        if self.0.args.iter().any(|argument| argument.data_type().is_temporal()) {
            let message =
                "a series of times is supported only as a table; write FROM generate_series(...)";
            return Err(SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message).into());
        }

        let (min_start, max_start) = self.bounds(0)?;
        let (min_end, max_end) = self.bounds(1)?;
        let span = (max_end - min_start).max(max_start - min_end);
        Ok(8.0 * self.rows() * span / self.bounds(2)?.0.max(1.0))
    }
}

#[derive(Debug)]
struct ChargedFunction {
    inner: Arc<ScalarUDF>,
    estimate: Estimate,
    budget: Arc<Budget>,
}

impl PartialEq for ChargedFunction {
    fn eq(&self, other: &Self) -> bool {
        self.inner == other.inner
    }
}

impl Eq for ChargedFunction {}

impl Hash for ChargedFunction {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.inner.hash(hasher);
    }
}

// `simplify` is not delegated, because it would replace this function with the one that it wraps.
impl ScalarUDFImpl for ChargedFunction {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.inner.coerce_types(types)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn return_field_from_args(&self, arguments: ReturnFieldArgs) -> Result<FieldRef> {
        self.inner.return_field_from_args(arguments)
    }

    fn invoke_with_args(&self, arguments: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let call = Call(arguments);
        self.budget.reserve_temporary((self.estimate)(&call)? as usize)?;
        self.inner.invoke_with_args(call.0)
    }
}

/// The identity function, through which an operator's operand is charged.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Operand(Signature);

impl ScalarUDFImpl for Operand {
    fn name(&self) -> &str {
        "operand"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        take_function_args(self.name(), types).map(|[operand]| operand.clone())
    }

    fn invoke_with_args(&self, arguments: ScalarFunctionArgs) -> Result<ColumnarValue> {
        take_function_args(self.name(), arguments.args).map(|[operand]| operand)
    }
}

/// Wraps the operands of `||` and `ARRAY[...]`, with which a recursive query can double a value in each step.
#[derive(Debug)]
struct ConcatPlanner {
    operand: Arc<ScalarUDF>,
}

impl ExprPlanner for ConcatPlanner {
    fn plan_array_literal(
        &self,
        elements: Vec<Expr>,
        _: &DFSchema,
    ) -> Result<PlannerResult<Vec<Expr>>> {
        let charged = elements.into_iter().map(|element| match element {
            Expr::Literal(..) | Expr::Placeholder(_) => element,
            _ => self.operand.call(vec![element]),
        });
        Ok(PlannerResult::Original(charged.collect()))
    }

    fn plan_binary_op(
        &self,
        mut operation: RawBinaryExpr,
        _: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        if operation.op == BinaryOperator::StringConcat {
            // In a chain, the parts of the left operand have already been charged.
            if !matches!(&operation.left, Expr::BinaryExpr(left) if left.op == Operator::StringConcat)
            {
                operation.left = self.operand.call(vec![operation.left]);
            }
            operation.right = self.operand.call(vec![operation.right]);
        }
        Ok(PlannerResult::Original(operation))
    }
}
