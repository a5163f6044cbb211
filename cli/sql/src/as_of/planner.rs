//! Plans an as-of join, after matching its conditions with an index of the table on its right.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use datafusion::common::{
    DFSchema, DataFusionError, Result, not_impl_datafusion_err, not_impl_err,
};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::planner::{
    PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning,
};
use datafusion::logical_expr::utils::split_conjunction_owned;
use datafusion::logical_expr::{
    BinaryExpr, Expr, Extension, LogicalPlan, LogicalPlanBuilder, Operator,
};
use datafusion::sql::sqlparser::ast::{
    Join, JoinConstraint, JoinOperator, TableFactor, TableWithJoins,
};
use stela_client::Client;

use super::node::{AsOfJoin, found_column};
use super::syntax::{Kind, MatchCondition, is_as_of, nested};
use crate::scan::{NewestRows, StelaTable, TimeBound};

/// Plans the joins that [`nest_joins`](super::nest_joins) has put into parentheses.
pub struct AsOfPlanner(pub Client);

impl fmt::Debug for AsOfPlanner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("AsOfPlanner")
    }
}

impl RelationPlanner for AsOfPlanner {
    fn plan_relation(
        &self,
        relation: TableFactor,
        context: &mut dyn RelationPlannerContext,
    ) -> Result<RelationPlanning> {
        let TableFactor::NestedJoin { table_with_joins: mut tables, alias } = relation else {
            return Ok(RelationPlanning::Original(Box::new(relation)));
        };
        if let Some(join) = tables.joins.pop_if(|join| is_as_of(join)) {
            let plan = self.plan_join(context.plan(nested(*tables))?, join, context)?;
            return Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, alias))));
        }

        // DataFusion plans the joins that follow the last as-of join.
        if let Some(position) = tables.joins.iter().rposition(is_as_of) {
            let joins = tables.joins.split_off(position + 1);
            tables = Box::new(TableWithJoins { relation: nested(*tables), joins });
        }
        let relation = TableFactor::NestedJoin { table_with_joins: tables, alias };
        Ok(RelationPlanning::Original(Box::new(relation)))
    }
}

impl AsOfPlanner {
    fn plan_join(
        &self,
        left: LogicalPlan,
        join: Join,
        context: &mut dyn RelationPlannerContext,
    ) -> Result<LogicalPlan> {
        let JoinOperator::AsOf { match_condition, constraint: JoinConstraint::On(on) } =
            join.join_operator
        else {
            return not_impl_err!("an as-of join needs ON, with the keys of an index");
        };
        let MatchCondition { kind, condition, order } = MatchCondition::new(match_condition);

        let right = context.plan(join.relation)?;
        let (table, positions) = table_columns(&right).ok_or_else(|| {
            not_impl_datafusion_err!(
                "the right side of an as-of join must be a table, or plain columns of one; filter or compute after \
                 the join"
            )
        })?;

        // Divide the conditions into keys and a bound on the time.
        let sides = Sides { left: left.schema(), right: right.schema(), positions: &positions };
        let schema = sides.left.join(sides.right)?;
        let mut conditions = Conditions::default();
        for condition in condition.into_iter().chain([on]) {
            for part in split_conjunction_owned(context.sql_to_expr(condition, &schema)?) {
                conditions.add(&part, &sides).ok_or_else(|| unsupported_condition(&part))?;
            }
        }
        let order = order.map(|order| context.sql_to_expr(order, sides.right)).transpose()?;
        let time_column = conditions.time_column(kind, order, &sides)?;

        let Conditions { mut keys, time } = conditions;
        let bound = time.as_ref().map_or(TimeBound::None, |(_, bound, _)| *bound);
        let key_columns = keys.keys().copied().collect();
        let rows = NewestRows::new(table, self.0.clone(), &key_columns, time_column, bound)?;
        let rows = if kind == Kind::Last { rows.matching_nulls() } else { rows };
        let mut operands: Vec<_> =
            rows.key_columns().iter().filter_map(|column| keys.remove(column)).collect();
        operands.extend(time.map(|(_, _, limit)| limit));

        // The found columns get the names of the right side.
        let found = positions.iter().zip(right.schema().columns()).map(|(position, column)| {
            Expr::from(found_column(*position)).alias_qualified(column.relation, column.name)
        });
        let outputs: Vec<_> = left.schema().iter().map(Expr::from).chain(found).collect();

        let node = Arc::new(AsOfJoin::new(left, operands, rows)?);
        let mut plan = LogicalPlanBuilder::from(LogicalPlan::Extension(Extension { node }));
        if let Some(time_column) = time_column.filter(|_| kind == Kind::Inner) {
            plan = plan.filter(Expr::from(found_column(time_column)).is_not_null())?;
        }
        plan.project(outputs)?.build()
    }
}

/// Returns the table of a plan that has all of its rows, and the position in it of each column.
fn table_columns(plan: &LogicalPlan) -> Option<(StelaTable, Vec<usize>)> {
    match plan {
        LogicalPlan::TableScan(scan) => {
            let provider = source_as_provider(&scan.source).ok()?;
            let positions = (0..plan.schema().fields().len()).collect();
            Some((provider.downcast_ref::<StelaTable>()?.clone(), positions))
        }
        LogicalPlan::SubqueryAlias(alias) => table_columns(&alias.input),
        LogicalPlan::Projection(projection) => {
            let (table, inputs) = table_columns(&projection.input)?;
            let position = |expr: &Expr| {
                let column = expr.clone().unalias().try_as_col()?.clone();
                Some(inputs[projection.input.schema().maybe_index_of_column(&column)?])
            };
            Some((table, projection.expr.iter().map(position).collect::<Option<_>>()?))
        }
        _ => None,
    }
}

/// The columns of the two sides of a join.
struct Sides<'a> {
    left: &'a DFSchema,
    right: &'a DFSchema,
    /// The position in the table of each column on the right.
    positions: &'a [usize],
}

impl Sides<'_> {
    /// Returns the position in the table of a column on the right.
    fn position(&self, expr: &Expr) -> Option<usize> {
        let column = expr.try_as_col().filter(|column| !self.left.has_column(column))?;
        Some(self.positions[self.right.maybe_index_of_column(column)?])
    }

    fn is_left(&self, expr: &Expr) -> bool {
        !expr.column_refs().into_iter().any(|column| self.right.has_column(column))
    }
}

/// The conditions on the table's columns, by position, with the values that the left side gives them.
#[derive(Default)]
struct Conditions {
    keys: BTreeMap<usize, Expr>,
    time: Option<(usize, TimeBound, Expr)>,
}

impl Conditions {
    /// Adds a condition, or returns `None` if no index could apply it.
    fn add(&mut self, condition: &Expr, sides: &Sides<'_>) -> Option<()> {
        let Expr::BinaryExpr(BinaryExpr { left, op, right }) = condition else { return None };
        let (column, operator, value) = match sides.position(left) {
            Some(column) => (column, *op, right.as_ref().clone()),
            None => (sides.position(right)?, op.swap()?, left.as_ref().clone()),
        };
        if !sides.is_left(&value) {
            return None;
        }

        let is_first = match operator {
            Operator::Eq => self.keys.insert(column, value).is_none(),
            Operator::Lt => self.time.replace((column, TimeBound::Before, value)).is_none(),
            Operator::LtEq => self.time.replace((column, TimeBound::Until, value)).is_none(),
            _ => false,
        };
        is_first.then_some(())
    }

    /// Returns the column by which the newest row is chosen, unless the join leaves that to the index.
    fn time_column(
        &self,
        kind: Kind,
        order: Option<Expr>,
        sides: &Sides<'_>,
    ) -> Result<Option<usize>> {
        let bounded = self.time.as_ref().map(|(column, ..)| *column);
        match order.map(|order| sides.position(&order)) {
            None if bounded.is_none() && kind != Kind::Last => {
                not_impl_err!("ASOF JOIN needs a bound on the time, such as right.at <= left.at")
            }
            None => Ok(bounded),
            Some(Some(sorted)) if bounded.is_none_or(|bounded| bounded == sorted) => {
                Ok(Some(sorted))
            }
            Some(_) => not_impl_err!(
                "LAST JOIN must be ordered by the time column of an index, which is also the only one that it may bound"
            ),
        }
    }
}

fn unsupported_condition(condition: &Expr) -> DataFusionError {
    not_impl_datafusion_err!(
        "an as-of join does not support the condition {condition}; set each key column of the right table with =, and \
         give its time at most one upper bound"
    )
}
