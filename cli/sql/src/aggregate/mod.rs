//! Aggregate pushdown, and the numeric semantics that make its results equal to those of a scan.
//!
//! The optimizer [`rule`] splits an aggregation in two. The tablets compute [`partials`] by group columns and time
//! [`buckets`], and DataFusion merges them under the original `GROUP BY` expressions. If the tablets cannot answer,
//! [`exec`] scans the rows instead.
//!
//! DataFusion's integers wrap around, and its aggregates mishandle NaN and infinity. With or without pushdown, they are
//! therefore replaced by checked [`arithmetic`] and corrected aggregate [`functions`], which also take [`intervals`].
//! Sorts, groups and comparisons use the values of their [`keys`]. Further rules correct [`statistics`], a
//! [`percentile`], the [`input_order`] and [`sort_keys`] of aggregates, and the cost of [`collections`].

mod accumulators;
mod arithmetic;
mod buckets;
mod collections;
mod exec;
mod functions;
mod input_order;
mod intervals;
mod keys;
mod partials;
mod percentile;
mod rule;
mod sliding;
mod sort_keys;
mod statistics;

use std::sync::Arc;

use datafusion::execution::SessionStateBuilder;
use datafusion::functions_aggregate::average::avg_udaf;
use datafusion::functions_aggregate::sum::sum_udaf;
use datafusion::functions_aggregate::variance::var_samp_udaf;

use crate::rules::{self, Correction, Pass};

const CORRECTIONS: [Correction; 3] =
    [arithmetic::check, functions::correct_call, keys::correct_operands];

/// Adds this module's rules. The logical ones run after DataFusion's own, so types are coerced and filters are
/// pushed down.
pub fn register(mut builder: SessionStateBuilder) -> SessionStateBuilder {
    let variance = var_samp_udaf().as_ref().clone().with_aliases(["variance"]);
    let functions = builder.aggregate_functions().get_or_insert_default();
    functions.push(Arc::new(variance));
    functions.extend([sum_udaf(), avg_udaf()].map(intervals::WithIntervals::declare));

    builder
        .expr_planners()
        .get_or_insert_default()
        .insert(0, Arc::new(percentile::OrderedAggregates));

    let physical = builder.physical_optimizers().get_or_insert_default();
    physical.rules.insert(0, Arc::new(input_order::KeepInputOrder));

    let numbers =
        Pass("correct_numbers", |plan, config| rules::correct(plan, config, &CORRECTIONS));
    builder
        .with_analyzer_rule(Arc::new(numbers))
        .with_analyzer_rule(Arc::new(Pass("correct_keys", keys::correct_nodes)))
        .with_optimizer_rule(Arc::new(sort_keys::RemoveRepeatedSortKeys))
        .with_optimizer_rule(Arc::new(rule::PushDownAggregate))
}
