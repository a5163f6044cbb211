//! Keeps DataFusion from relying on functional dependencies.
//!
//! DataFusion assumes that the keys of a grouped subquery still determine a row after `unnest`, or after a join and a
//! second `GROUP BY`. It then drops keys from `ORDER BY`, adds or drops keys of `GROUP BY`, and skips `DISTINCT`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, FunctionalDependencies, Result};
use datafusion::logical_expr::planner::{
    PlannedRelation, RelationPlanner, RelationPlannerContext, RelationPlanning,
};
use datafusion::logical_expr::{Distinct, LogicalPlan};
use datafusion::optimizer::replace_distinct_aggregate::ReplaceDistinctWithAggregate;
use datafusion::optimizer::{ApplyOrder, Optimizer, OptimizerConfig, OptimizerRule};
use datafusion::sql::sqlparser::ast::TableFactor;

/// The optimizer rules that read dependencies from the root down.
const DEPENDENT_RULES: [&str; 3] =
    ["eliminate_join", "eliminate_duplicated_expr", "optimize_projections"];

/// Removes the dependencies of each subquery and CTE in `FROM`. It must be the first relation planner of a statement.
#[derive(Debug, Default)]
pub struct WithoutDependencies {
    /// Whether the next relation is one that this planner has passed back to DataFusion.
    is_delegating: AtomicBool,
}

impl RelationPlanner for WithoutDependencies {
    fn plan_relation(
        &self,
        relation: TableFactor,
        context: &mut dyn RelationPlannerContext,
    ) -> Result<RelationPlanning> {
        let may_be_grouped =
            matches!(relation, TableFactor::Derived { .. } | TableFactor::Table { .. });
        if self.is_delegating.swap(false, Ordering::Relaxed) || !may_be_grouped {
            return Ok(RelationPlanning::Original(Box::new(relation)));
        }

        self.is_delegating.store(true, Ordering::Relaxed);
        let plan = remove_all(context.plan(relation)?)?.data;
        Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, None))))
    }
}

/// Removes the dependencies again before each rule that reads them, because rebuilding a node derives them anew.
pub(super) fn register(optimizer: &mut Optimizer) {
    let position_of = |optimizer: &Optimizer, name: &str| {
        let position = optimizer.rules.iter().position(|rule| rule.name() == name);
        position.expect("DataFusion has this rule")
    };

    for name in DEPENDENT_RULES {
        let position = position_of(optimizer, name);
        optimizer.rules.insert(position, Arc::new(RemoveDependencies));
    }
    let position = position_of(optimizer, ReplaceDistinct.name());
    optimizer.rules[position] = Arc::new(ReplaceDistinct);
}

/// Takes the place of a rule that works from the leaves up, and so reads the dependencies of its own results.
#[derive(Debug)]
struct ReplaceDistinct;

impl OptimizerRule for ReplaceDistinct {
    fn name(&self) -> &str {
        "replace_distinct_aggregate"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        config: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        if !matches!(plan, LogicalPlan::Distinct(_)) {
            return Ok(Transformed::no(plan));
        }
        ReplaceDistinctWithAggregate::new().rewrite(remove_all(plan)?.data, config)
    }
}

#[derive(Debug)]
struct RemoveDependencies;

impl OptimizerRule for RemoveDependencies {
    fn name(&self) -> &str {
        "remove_dependencies"
    }

    fn rewrite(
        &self,
        plan: LogicalPlan,
        _: &dyn OptimizerConfig,
    ) -> Result<Transformed<LogicalPlan>> {
        remove_all(plan)
    }
}

fn remove_all(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    plan.transform_up_with_subqueries(|mut node| {
        if node.schema().functional_dependencies().is_empty() {
            return Ok(Transformed::no(node));
        }

        let schema = match &mut node {
            LogicalPlan::Aggregate(aggregate) => &mut aggregate.schema,
            LogicalPlan::Distinct(Distinct::On(distinct)) => &mut distinct.schema,
            LogicalPlan::Join(join) => &mut join.schema,
            LogicalPlan::Projection(projection) => &mut projection.schema,
            LogicalPlan::SubqueryAlias(alias) => &mut alias.schema,
            LogicalPlan::Union(union) => &mut union.schema,
            LogicalPlan::Unnest(unnest) => &mut unnest.schema,
            LogicalPlan::Window(window) => &mut window.schema,
            _ => return Ok(Transformed::no(node)),
        };
        let none = FunctionalDependencies::empty();
        *schema = Arc::new(DFSchema::clone(schema).with_functional_dependencies(none)?);
        Ok(Transformed::yes(node))
    })
}
