//! The optimizer rule that moves an aggregation to the tablets.
//!
//! ```text
//! SELECT upper(room), avg(celsius) FROM readings GROUP BY 1
//! -- becomes
//! SELECT upper(room), sum("sum(celsius)") / sum("count(celsius)") FROM partials_by_room GROUP BY 1
//! ```
//!
//! The tablets' `distinct` and percentiles are estimates, so they are never used.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::functions_aggregate::min_max::{max_udaf, min_udaf};
use datafusion::functions_aggregate::sum::sum_udaf;
use datafusion::logical_expr::expr_rewriter::unnormalize_col;
use datafusion::logical_expr::{
    Aggregate, Expr, LogicalPlan, LogicalPlanBuilder, TableScan, cast, ident, lit, when,
};
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use stela_query::{Function, QueryText};

use super::buckets::{Buckets, is_monotonic};
use super::exec::PartialTable;
use super::functions::corrected;
use super::partials::PartialQuery;
use crate::scan::StelaTable;

/// Inlining nested projections can double an expression at each level, so it stops at this size.
const MAX_INLINED_NODES: usize = 256;
/// Each function of the time is evaluated repeatedly during planning.
const MAX_TIME_FUNCTIONS: usize = 8;

/// Rewrites an aggregation directly above the scan of a Stela table.
#[derive(Debug)]
pub(super) struct PushDownAggregate;

impl OptimizerRule for PushDownAggregate {
    fn name(&self) -> &str {
        "push_down_aggregate"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        if let LogicalPlan::Aggregate(aggregate) = &plan
            && let Some(rewritten) = push_down(aggregate, config)
        {
            return Ok(Transformed::yes(rewritten));
        }
        Ok(Transformed::no(plan))
    }
}

/// Returns a plan with the same result that reads partial aggregates, if there is one.
fn push_down(aggregate: &Aggregate, config: &dyn OptimizerConfig) -> Option<LogicalPlan> {
    let scan = find_scan(&aggregate.input)?;
    let provider = source_as_provider(&scan.source).ok()?;
    let table = provider.downcast_ref::<StelaTable>()?;
    let filters: Vec<Expr> = scan.filters.iter().cloned().map(unnormalize_col).collect();
    let selection = table.select_exactly(&filters).filter(|selection| !selection.is_empty())?;

    let schema = provider.schema();
    let time = selection.time_column.map(|position| schema.field(position));
    let over_table = |expr: &Expr| inline(expr.clone(), &aggregate.input);
    let groups: Vec<Expr> = aggregate.group_expr.iter().map(over_table).collect::<Option<_>>()?;
    let (group_columns, time_functions) = group_inputs(&groups, time)?;

    // The partials consist of the group columns, the aggregates and the time, in this order.
    let mut split = Split::default();
    for name in group_columns {
        split.add_group(schema.field_with_name(name).ok()?)?;
    }

    let mut results = Vec::new();
    for call in &aggregate.aggr_expr {
        results.push(split.add_aggregate(&over_table(call)?, &schema)?);
    }
    if results.is_empty() {
        // The tablets require an aggregate, which `SELECT DISTINCT` does not have.
        split.add_partial(Function::Count, None, &DataType::Int64);
    }

    let mut buckets = None;
    if !time_functions.is_empty() {
        buckets = Some(Buckets::choose(&time_functions, time?, config.options())?);
        split.add_column(time?);
    }

    // Compiling the query checks the tablets' limits, and that all of its columns are stored ones.
    let Split { mut text, fields, row_partials, merges } = split;
    text.every = buckets.as_ref().map(Buckets::length);
    text.conditions.clone_from(&selection.filters);
    text.to_query(&table.definition().columns, None).ok()?;

    let schema = Arc::new(Schema::new(fields));
    let query = Arc::new(PartialQuery {
        table: Arc::clone(table.handle()),
        selection,
        text,
        buckets,
        schema,
    });
    let partials =
        provider_as_source(Arc::new(PartialTable { query, rows: provider, filters, row_partials }));

    // DataFusion compares scans by name, and evaluates subqueries that compare equal only once.
    let name = config.alias_generator().next("partials");
    let input = LogicalPlanBuilder::scan(name, partials, None).ok()?;
    merge_partials(input, groups, merges, results, aggregate).ok()
}

/// Aggregates the partials, and gives the groups and the results the names that they have in `original`.
fn merge_partials(
    partials: LogicalPlanBuilder,
    groups: Vec<Expr>,
    merges: Vec<Expr>,
    results: Vec<Expr>,
    original: &Aggregate,
) -> Result<LogicalPlan> {
    let group_names = (0..groups.len()).map(|position| format!("group {position}"));
    let groups = groups.into_iter().zip(group_names.clone()).map(|(group, name)| group.alias(name));

    let outputs = group_names.map(ident).chain(results).zip(original.schema.columns());
    let outputs =
        outputs.map(|(output, column)| output.alias_qualified(column.relation, column.name));
    partials.aggregate(groups, merges)?.project(outputs)?.build()
}

/// Returns the scan below a plan, if the plan yields one row for each row that matches the scan's filters.
fn find_scan(plan: &LogicalPlan) -> Option<&TableScan> {
    match plan {
        LogicalPlan::TableScan(scan) if scan.fetch.is_none() => Some(scan),
        LogicalPlan::Projection(projection) => find_scan(&projection.input),
        LogicalPlan::SubqueryAlias(alias) => find_scan(&alias.input),
        _ => None,
    }
}

/// Rewrites an expression over a plan into one over the unqualified columns of [its scan](find_scan).
fn inline(expr: Expr, plan: &LogicalPlan) -> Option<Expr> {
    let input = match plan {
        LogicalPlan::Projection(projection) => &projection.input,
        LogicalPlan::SubqueryAlias(alias) => &alias.input,
        _ => return Some(unnormalize_col(expr.unalias_nested().data)),
    };

    let mut inlined_nodes = 0;
    let inlined = expr.transform_up(|node| {
        let Expr::Column(column) = &node else { return Ok(Transformed::no(node)) };
        let position = plan.schema().index_of_column(column)?;
        let definition = match plan {
            LogicalPlan::Projection(projection) => projection.expr[position].clone(),
            _ => Expr::from(input.schema().qualified_field(position)),
        };

        let recursion = definition.apply(|_| {
            inlined_nodes += 1;
            Ok(if inlined_nodes > MAX_INLINED_NODES {
                TreeNodeRecursion::Stop
            } else {
                TreeNodeRecursion::Continue
            })
        })?;
        Ok(Transformed::new(definition, true, recursion))
    });
    inline(inlined.ok().filter(|_| inlined_nodes <= MAX_INLINED_NODES)?.data, input)
}

/// Returns the columns and the monotonic functions of the time that together determine the group of a row.
fn group_inputs<'a>(
    groups: &'a [Expr],
    time: Option<&Field>,
) -> Option<(BTreeSet<&'a str>, Vec<&'a Expr>)> {
    let mut columns = BTreeSet::new();
    let mut time_functions = Vec::new();
    for group in groups {
        if group.is_volatile() || matches!(group, Expr::GroupingSet(_)) {
            return None;
        }

        let visit = group.apply(|node| {
            if time.is_some_and(|time| is_monotonic(node, time.name())) {
                time_functions.push(node);
                return Ok(TreeNodeRecursion::Jump);
            }
            if let Expr::Column(column) = node {
                columns.insert(column.name.as_str());
            }
            Ok(TreeNodeRecursion::Continue)
        });
        visit.ok()?;
    }

    // Without groups, the tablets return a result even if no row matches. A constant must not make a group of it.
    let is_constant = !groups.is_empty() && columns.is_empty() && time_functions.is_empty();
    (!is_constant && time_functions.len() <= MAX_TIME_FUNCTIONS)
        .then_some((columns, time_functions))
}

/// The division of an aggregation between the tablets and DataFusion.
#[derive(Default)]
struct Split {
    text: QueryText,
    /// The columns of the partials.
    fields: Vec<Field>,
    /// The value of each of these columns for a single row of the table.
    row_partials: Vec<Expr>,
    /// The aggregates over the partials.
    merges: Vec<Expr>,
}

impl Split {
    fn add_column(&mut self, column: &Field) {
        self.fields.push(column.clone());
        self.row_partials.push(ident(column.name()));
    }

    fn add_group(&mut self, column: &Field) -> Option<()> {
        // Such values rarely repeat. The tablets also equate 0 and -0, which an expression could tell apart.
        if matches!(
            column.data_type(),
            DataType::Float32 | DataType::Float64 | DataType::Timestamp(..)
        ) {
            return None;
        }

        self.text.by.push(column.name().clone());
        self.add_column(column);
        Some(())
    }

    /// Adds the partials of an aggregate function. Returns its result as an expression over the merged partials.
    fn add_aggregate(&mut self, call: &Expr, schema: &Schema) -> Option<Expr> {
        let Expr::AggregateFunction(call) = call else { return None };
        let [argument] = call.params.args.as_slice() else { return None };
        if call.params.distinct || call.params.filter.is_some() {
            return None;
        }

        let name = call.func.name();
        if name == "count" && argument.as_literal().is_some_and(|value| !value.is_null()) {
            return self.add_count(None);
        }

        let (column, result_type) = widened_column(argument, schema)?;
        let function = match name {
            "count" => return self.add_count(Some(column)),
            "sum" | "avg" => Function::Sum,
            "min" => Function::Min,
            "max" => Function::Max,
            _ => return None,
        };

        let merged = self.add_partial(function, Some(column), result_type);
        if name == "avg" {
            let count = self.add_partial(Function::Count, Some(column), &DataType::Int64);
            return Some(merged / cast(count, DataType::Float64));
        }
        Some(merged)
    }

    fn add_count(&mut self, column: Option<&Field>) -> Option<Expr> {
        let count = self.add_partial(Function::Count, column, &DataType::Int64);
        when(count.clone().is_not_null(), count).otherwise(lit(0_i64)).ok()
    }

    /// Adds a partial aggregate unless it exists. Returns the column in which it is merged as `result_type`.
    fn add_partial(
        &mut self,
        function: Function,
        column: Option<&Field>,
        result_type: &DataType,
    ) -> Expr {
        let name = format!("{function}({})", column.map_or("*", |column| column.name().as_str()));
        let aggregate = (function, column.map(|column| column.name().clone()));
        if !self.text.aggregates.contains(&aggregate) {
            let (value, data_type) = row_partial(function, column);
            self.text.aggregates.push(aggregate);
            self.fields.push(Field::new(&name, data_type.clone(), true));
            self.row_partials.push(cast(value, data_type));
        }

        let builtin = match function {
            Function::Min => min_udaf(),
            Function::Max => max_udaf(),
            _ => sum_udaf(),
        };
        let merged_name = format!("{name}::{result_type}");
        let argument = cast(ident(name), result_type.clone());
        let merge = corrected(builtin, result_type).call(vec![argument]).alias(&merged_name);
        if !self.merges.contains(&merge) {
            self.merges.push(merge);
        }
        ident(merged_name)
    }
}

/// Returns the partial aggregate of a single row, and the type in which the tablets return that aggregate.
fn row_partial(function: Function, column: Option<&Field>) -> (Expr, DataType) {
    let Some(column) = column else { return (lit(1_i64), DataType::Int64) };
    let value = ident(column.name());
    match function {
        Function::Count => (value.is_not_null(), DataType::Int64),
        Function::Sum if column.data_type().is_integer() => (value, DataType::Int64),
        Function::Sum => (value, DataType::Float64),
        _ => (value, column.data_type().clone()),
    }
}

/// Returns the column and the type of an argument that is a column, or a cast of a number to a wider type.
fn widened_column<'a>(argument: &'a Expr, schema: &'a Schema) -> Option<(&'a Field, &'a DataType)> {
    let Expr::Cast(cast) = argument else {
        let column = schema.field_with_name(&argument.try_as_col()?.name).ok()?;
        return Some((column, column.data_type()));
    };

    let (column, source_type) = widened_column(&cast.expr, schema)?;
    let is_widening = match cast.field.data_type() {
        DataType::Int64 => source_type.is_integer(),
        DataType::Float64 => source_type.is_numeric(),
        _ => false,
    };
    is_widening.then_some((column, cast.field.data_type()))
}
