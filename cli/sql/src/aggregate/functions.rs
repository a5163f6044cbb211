//! Versions of `sum`, `avg`, `min` and `max` that treat overflow, NaN and infinity as the tablets do, and intervals as
//! PostgreSQL does.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::functions_aggregate::sum::sum_udaf;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Expr, GroupsAccumulator, ReversedUDAF, Signature,
    WindowFunctionDefinition,
};

use super::accumulators::{Encoded, Encoding};
use super::collections::cache_size;
use super::intervals::WithIntervals;
use super::sliding::{Formula, Sliding};
use super::statistics::stabilize;
use crate::rules::Context;
use crate::values::intervals::INTERVAL;

/// Replaces an aggregate function, including one over a window, with its [`corrected`] version.
pub(super) fn correct_call(expr: &mut Expr, context: &Context) -> Result<()> {
    let is_window = matches!(expr, Expr::WindowFunction(_));
    let (function, arguments) = match expr {
        Expr::AggregateFunction(call) => {
            cache_size(call);
            (&mut call.func, &call.params.args)
        }
        Expr::WindowFunction(call) => match &mut call.fun {
            WindowFunctionDefinition::AggregateUDF(function) => (function, &call.params.args),
            WindowFunctionDefinition::WindowUDF(_) => return Ok(()),
        },
        _ => return Ok(()),
    };

    stabilize(function, is_window);
    if let [argument] = arguments.as_slice() {
        *function = corrected(Arc::clone(function), &context.type_of(argument));
    }
    Ok(())
}

/// Returns the version of a function that is correct for an argument of this type. It has the same name and type.
pub(super) fn corrected(builtin: Arc<AggregateUDF>, argument_type: &DataType) -> Arc<AggregateUDF> {
    // A plan may be analyzed more than once.
    if builtin.inner().is::<Corrected>() {
        return builtin;
    }

    let declared = builtin.inner().downcast_ref::<WithIntervals>();
    let builtin = declared.map_or_else(|| builtin.clone(), |declared| declared.builtin.clone());
    let encoding = match (builtin.name(), argument_type) {
        ("sum", &INTERVAL) => Encoding::IntervalSum,
        ("avg", &INTERVAL) => Encoding::IntervalMean,
        ("min" | "max", &INTERVAL) => Encoding::OrderedInterval,
        ("sum", DataType::Int64) => Encoding::WideInteger,
        ("sum" | "avg", DataType::Float64) => Encoding::Float,
        ("min" | "max", DataType::Float32 | DataType::Float64) => {
            Encoding::OrderedBits(argument_type.clone())
        }
        _ => return builtin,
    };

    let declared = if *argument_type == INTERVAL {
        WithIntervals::declare(builtin.clone())
    } else {
        builtin.clone()
    };
    let builtin = if encoding == Encoding::IntervalMean { sum_udaf() } else { builtin };
    Arc::new(AggregateUDF::from(Corrected { declared, builtin, encoding }))
}

/// A built-in function that runs on encoded values.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Corrected {
    /// The function whose name and types the plan has.
    declared: Arc<AggregateUDF>,
    builtin: Arc<AggregateUDF>,
    encoding: Encoding,
}

impl Corrected {
    fn encoded_field(&self, field: &FieldRef) -> FieldRef {
        Arc::new(field.as_ref().clone().with_data_type(self.encoding.data_type()))
    }

    /// The built-in functions choose their accumulator by the type of the result.
    fn encoded_args<'a>(&self, args: AccumulatorArgs<'a>) -> AccumulatorArgs<'a> {
        AccumulatorArgs { return_field: self.encoded_field(&args.return_field), ..args }
    }

    fn wrap<T>(&self, inner: T) -> Box<Encoded<T>> {
        Box::new(Encoded { inner, encoding: self.encoding.clone() })
    }
}

impl AggregateUDFImpl for Corrected {
    fn name(&self) -> &str {
        self.declared.name()
    }

    fn signature(&self) -> &Signature {
        self.declared.signature()
    }

    fn coerce_types(&self, argument_types: &[DataType]) -> Result<Vec<DataType>> {
        self.declared.coerce_types(argument_types)
    }

    fn return_type(&self, argument_types: &[DataType]) -> Result<DataType> {
        self.declared.return_type(argument_types)
    }

    fn state_fields(&self, args: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        let return_field = self.encoded_field(&args.return_field);
        self.builtin.state_fields(StateFieldsArgs { return_field, ..args })
    }

    fn accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        let inner = self.builtin.accumulator(self.encoded_args(args))?;
        Ok(self.wrap(inner))
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        if self.encoding == Encoding::Float && !args.is_distinct {
            let formula: Formula<f64> = match self.name() {
                "avg" => |sum, count| Some(sum / count),
                _ => |sum, _| Some(sum),
            };
            return Ok(Box::new(Sliding::new(formula, args.return_type())));
        }

        let inner = self.builtin.create_sliding_accumulator(self.encoded_args(args))?;
        Ok(self.wrap(inner))
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs) -> bool {
        self.builtin.groups_accumulator_supported(self.encoded_args(args))
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        let inner = self.builtin.create_groups_accumulator(self.encoded_args(args))?;
        Ok(self.wrap(inner))
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Insensitive
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Identical
    }
}
