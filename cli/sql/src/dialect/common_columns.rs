//! Gives the common columns of `USING` and `NATURAL` their position under `*`, and checks their types.
//!
//! PostgreSQL lists these columns first, with a type that holds the values of both tables. DataFusion takes them from
//! one table, with that table's position and type.

use std::mem;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{JoinConstraint, Result, not_impl_err};
use datafusion::logical_expr::planner::{
    PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning,
};
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, LogicalPlanBuilder};
use datafusion::sql::sqlparser::ast::{
    self, JoinOperator, Select, SelectItem, TableFactor, TableWithJoins,
};

use super::unsupported::merges_columns;

/// Marks the joins whose common columns a `SELECT *` must list first. The mark is the keyword `GLOBAL`, which
/// DataFusion ignores. Each marked join is also put into parentheses, because DataFusion offers its extensions no other
/// joins.
pub(super) fn mark_joins(select: &mut Select) -> Result<()> {
    if !select.projection.iter().any(|item| matches!(item, SelectItem::Wildcard(_))) {
        return Ok(());
    }

    let marked: usize = select.from.iter_mut().map(mark).sum::<Result<_>>()?;
    if marked > 0
        && select.projection.iter().any(|item| matches!(item, SelectItem::QualifiedWildcard(..)))
    {
        return not_impl_err!(
            "a join with USING or NATURAL does not support both * and table.*; list the columns"
        );
    }
    Ok(())
}

/// Returns the number of marked joins.
fn mark(tables: &mut TableWithJoins) -> Result<usize> {
    let factors =
        tables.joins.iter_mut().map(|join| &mut join.relation).chain([&mut tables.relation]);
    let nested = factors.map(|factor| match factor {
        TableFactor::NestedJoin { table_with_joins, alias } => match mark(table_with_joins)? {
            // Under an alias, `*` would list both columns of each pair.
            1.. if alias.is_some() => not_impl_err!(
                "* does not support an alias of a join with USING or NATURAL; omit the alias"
            ),
            marked => Ok(marked),
        },
        _ => Ok(0),
    });
    let mut marked = nested.sum::<Result<usize>>()?;

    let mut rest = mem::take(&mut tables.joins);
    while let Some(position) = rest.iter().position(has_common_columns) {
        let mut joins: Vec<_> = rest.drain(..=position).collect();
        joins[position].global = true;

        let inner = TableWithJoins { relation: tables.relation.clone(), joins };
        tables.relation =
            TableFactor::NestedJoin { table_with_joins: Box::new(inner), alias: None };
        marked += 1;
    }
    tables.joins = rest;
    Ok(marked)
}

/// An outer join with common columns is rejected under `*`.
fn has_common_columns(join: &ast::Join) -> bool {
    matches!(
        &join.join_operator,
        JoinOperator::Join(constraint) | JoinOperator::Inner(constraint) if merges_columns(constraint)
    )
}

/// Plans a marked join, and moves its common columns to the front. `*` then omits one of each pair.
#[derive(Debug)]
pub struct CommonColumnsFirst;

impl RelationPlanner for CommonColumnsFirst {
    fn plan_relation(
        &self,
        mut relation: TableFactor,
        context: &mut dyn RelationPlannerContext,
    ) -> Result<RelationPlanning> {
        let last_join = match &mut relation {
            TableFactor::NestedJoin { table_with_joins, alias: None } => {
                table_with_joins.joins.last_mut()
            }
            _ => None,
        };
        let Some(join) = last_join.filter(|join| join.global) else {
            return Ok(RelationPlanning::Original(Box::new(relation)));
        };
        join.global = false;
        let is_natural = matches!(
            join.join_operator,
            JoinOperator::Join(ast::JoinConstraint::Natural)
                | JoinOperator::Inner(ast::JoinConstraint::Natural)
        );

        let plan = context.plan(relation)?;
        let mut columns = plan.schema().columns();
        if let LogicalPlan::Join(join) = &plan {
            let mut names: Vec<_> = join
                .on
                .iter()
                .filter_map(|(left, _)| Some(left.try_as_col()?.name.clone()))
                .collect();
            // DataFusion lists the keys of a natural join in the order of the right table.
            if is_natural {
                names.sort_by_key(|name| columns.iter().position(|column| column.name == *name));
            }
            columns.sort_by_key(|column| {
                names.iter().position(|name| *name == column.name).unwrap_or(names.len())
            });
        }

        let plan = LogicalPlanBuilder::from(plan)
            .project(columns.into_iter().map(Expr::Column))?
            .build()?;
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, None))))
    }
}

/// Rejects a common column that would compute differently in the type of the left table.
pub fn check_common_types(plan: &LogicalPlan) -> Result<()> {
    let checked = plan.apply_with_subqueries(|node| {
        let join = match node {
            LogicalPlan::Join(join) if join.join_constraint == JoinConstraint::Using => join,
            _ => return Ok(TreeNodeRecursion::Continue),
        };

        for (left, right) in &join.on {
            let left_type = left.get_type(join.left.schema())?;
            let right_type = right.get_type(join.right.schema())?;

            let loses_time = left_type == DataType::Date32 && matches!(right_type, DataType::Timestamp(..));
            let loses_fraction = left_type.is_integer() && (right_type.is_floating() || right_type.is_decimal());
            if loses_time || loses_fraction {
                return not_impl_err!(
                    "USING and NATURAL do not support the different types of {left} and {right}; use ON"
                );
            }
        }
        Ok(TreeNodeRecursion::Continue)
    });
    checked.map(drop)
}
