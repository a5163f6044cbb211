//! Variances, correlations and regressions that do not lose their precision to large values.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, Signature};

use super::sliding::{Formula, Sliding, Summary};

/// The means of two variables, and the sums of the products of their deviations from those means.
#[derive(Clone, Copy, Debug, Default)]
struct Moments {
    count: f64,
    mean_x: f64,
    mean_y: f64,
    xx: f64,
    yy: f64,
    xy: f64,
}

impl Summary for Moments {
    fn of(y: f64, x: f64) -> Self {
        // The deviation of an infinity or a NaN is NaN.
        let xx = x.abs() * 0.0;
        let yy = y.abs() * 0.0;
        Self { count: 1.0, mean_x: x, mean_y: y, xx, yy, xy: xx + yy }
    }

    fn merge(self, other: Self) -> Self {
        if self.count == 0.0 || other.count == 0.0 {
            return if self.count == 0.0 { other } else { self };
        }

        let count = self.count + other.count;
        let share = other.count / count;
        let dx = other.mean_x - self.mean_x;
        let dy = other.mean_y - self.mean_y;
        Self {
            count,
            mean_x: self.mean_x + dx * share,
            mean_y: self.mean_y + dy * share,
            xx: self.xx + other.xx + dx * dx * self.count * share,
            yy: self.yy + other.yy + dy * dy * self.count * share,
            xy: self.xy + other.xy + dx * dy * self.count * share,
        }
    }
}

fn formula(function: &str) -> Option<Formula<Moments>> {
    let formula: Formula<Moments> = match function {
        "var" | "covar_samp" => |m, _| ratio(m.xy, m.count - 1.0),
        "var_pop" | "covar_pop" => |m, _| ratio(m.xy, m.count),
        "stddev" => |m, _| ratio(m.xx, m.count - 1.0).map(f64::sqrt),
        "stddev_pop" => |m, _| ratio(m.xx, m.count).map(f64::sqrt),
        "corr" => |m, _| ratio(m.xy, (m.xx * m.yy).sqrt()),
        "regr_slope" => |m, _| ratio(m.xy, m.xx),
        "regr_intercept" => |m, _| Some(m.mean_y - m.mean_x * ratio(m.xy, m.xx)?),
        "regr_r2" => |m, _| Some(ratio(m.xy * ratio(m.xy, m.xx)?, m.yy).unwrap_or(1.0)),
        "regr_avgx" => |m, _| Some(m.mean_x),
        "regr_avgy" => |m, _| Some(m.mean_y),
        "regr_sxx" => |m, _| Some(m.xx),
        "regr_syy" => |m, _| Some(m.yy),
        "regr_sxy" => |m, _| Some(m.xy),
        // The mean of equal values is exact.
        "bool_or" => |m, _| Some(f64::from(m.mean_x > 0.0)),
        "bool_and" => |m, _| Some(f64::from(m.mean_x == 1.0)),
        _ => return None,
    };
    Some(formula)
}

fn ratio(dividend: f64, divisor: f64) -> Option<f64> {
    (divisor != 0.0).then(|| dividend / divisor)
}

/// Replaces a function with a [`Statistic`] where DataFusion's own would be imprecise.
pub(super) fn stabilize(function: &mut Arc<AggregateUDF>, is_window: bool) {
    // With GROUP BY, DataFusion's `corr` subtracts sums of squares. Its accumulator for a single group does not.
    let is_affected = is_window || function.name() == "corr";
    if is_affected && formula(function.name()).is_some() {
        *function = Arc::new(AggregateUDF::from(Statistic(function.clone())));
    }
}

/// A built-in function that uses [`Moments`] in a sliding window, and its plain accumulator everywhere else.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Statistic(Arc<AggregateUDF>);

impl AggregateUDFImpl for Statistic {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, argument_types: &[DataType]) -> Result<DataType> {
        self.0.return_type(argument_types)
    }

    fn state_fields(&self, args: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        self.0.state_fields(args)
    }

    fn accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        self.0.accumulator(args)
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        match formula(self.name()).filter(|_| !args.is_distinct) {
            Some(formula) => Ok(Box::new(Sliding::new(formula, args.return_type()))),
            None => self.0.create_sliding_accumulator(args),
        }
    }
}
