//! Aggregate pushdown, and the numeric semantics that make its results equal to those of a scan.
//!
//! The optimizer [`rule`] splits an aggregation in two. The tablets compute [`partials`] by group columns and time
//! [`buckets`], and DataFusion merges them under the original `GROUP BY` expressions. If the tablets cannot answer,
//! [`exec`] scans the rows instead.
//!
//! DataFusion's integers wrap around, and its aggregates mishandle NaN and infinity. With or without pushdown, they are
//! therefore replaced by checked [`arithmetic`] and corrected aggregate [`functions`]. Sorts and comparisons use
//! the same [`float_order`], and casts have PostgreSQL's [`rounding`].

mod accumulators;
mod arithmetic;
mod buckets;
mod exec;
mod float_order;
mod functions;
mod partials;
mod rounding;
mod rule;
mod sliding;

use std::sync::Arc;

use datafusion::execution::SessionStateBuilder;
use datafusion::optimizer::analyzer::function_rewrite::ApplyFunctionRewrites;

/// Adds this module's rules. They run after DataFusion's own, so types are coerced and filters are pushed down.
pub fn register(builder: SessionStateBuilder) -> SessionStateBuilder {
    let rewrites = ApplyFunctionRewrites::new(vec![
        Arc::new(arithmetic::CheckArithmetic),
        Arc::new(rounding::RoundCasts),
        Arc::new(functions::CorrectAggregates),
        Arc::new(float_order::OrderFloats),
    ]);
    builder
        .with_analyzer_rule(Arc::new(rewrites))
        .with_analyzer_rule(Arc::new(float_order::OrderFloats))
        .with_optimizer_rule(Arc::new(rule::PushDownAggregate))
}
