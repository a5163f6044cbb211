//! Rejects the correlated subqueries for which DataFusion returns wrong rows.
//!
//! DataFusion turns a subquery into a join by moving each correlated filter above all other operators of the subquery.
//! This module lists the operators for which that preserves the result, and rejects all others.

use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Column, Result, not_impl_err};
use datafusion::logical_expr::expr::{Exists, InSubquery, SetComparison};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{BinaryExpr, Distinct, Expr, JoinType, LogicalPlan, Operator};

/// How the rows of a plan depend on the row of the enclosing query.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Correlation {
    None,
    /// The outer row fixes the values of some columns, so grouping by those columns splits no group.
    Equality,
    Other,
}

/// What the operators above a plan do with its rows.
#[derive(Clone, Copy, Default)]
struct Usage {
    ignores_duplicates: bool,
    only_tests_existence: bool,
    /// Whether the rows are joined, aggregated or filtered. DataFusion restores the total of an empty input only
    /// afterwards.
    is_combined: bool,
    /// Whether a constant is selected, which DataFusion does not restore for an empty input.
    has_constant: bool,
}

/// Checks all subqueries of a plan whose types are not yet coerced.
pub fn check_subqueries(plan: &LogicalPlan) -> Result<()> {
    check(plan, Usage::default()).map(drop)
}

fn check(plan: &LogicalPlan, usage: Usage) -> Result<Correlation> {
    // The references of a LATERAL subquery are resolved by its own join.
    if let LogicalPlan::Subquery(lateral) = plan {
        check_subqueries(&lateral.subquery)?;
        check_names(&lateral.subquery)?;
        return Ok(Correlation::None);
    }
    plan.apply_expressions(|root| root.apply(check_expression))?;

    let inputs = plan.inputs().into_iter().map(|input| check(input, input_usage(plan, usage)));
    let inputs = inputs.collect::<Result<Vec<_>>>()?;
    let inherited = inputs.iter().copied().max().unwrap_or(Correlation::None);
    if inherited != Correlation::None
        && let Some(feature) = unsupported_feature(plan, &inputs, usage)
    {
        return not_impl_err!(
            "a correlated subquery does not support {feature}; use a JOIN or LEFT JOIN with a subquery that has \
             GROUP BY, or that filters by row_number() OVER (PARTITION BY ...)"
        );
    }

    if let LogicalPlan::Join(join) = plan
        && join.filter.as_ref().is_some_and(Expr::contains_outer)
    {
        return not_impl_err!(
            "a correlated subquery does not support an outer reference in ON; move it to WHERE"
        );
    }
    if let LogicalPlan::SubqueryAlias(alias) = plan {
        check_names(&alias.input)?;
    }

    Ok(conditions(plan).map(correlation_of).fold(inherited, Ord::max))
}

fn conditions(plan: &LogicalPlan) -> impl Iterator<Item = &Expr> {
    let predicate = match plan {
        LogicalPlan::Filter(filter) => Some(&filter.predicate),
        _ => None,
    };
    predicate.into_iter().flat_map(split_conjunction)
}

/// Checks that the columns of correlated filters can be told by name alone. DataFusion appends them to the subquery's
/// result under one alias, and then takes the first column of each name.
fn check_names(subquery: &LogicalPlan) -> Result<()> {
    let filtered = filtered_columns(subquery);
    let selected = subquery.schema().columns();

    for column in &filtered {
        let is_namesake = |other: &&Column| other.name == column.name && other.relation.is_some();
        if let Some(first) = selected.iter().chain(&filtered).find(is_namesake)
            && first != column
        {
            return not_impl_err!(
                "a correlated subquery cannot tell {column} from {first}; rename one of them in a subquery in FROM"
            );
        }
    }
    Ok(())
}

/// Returns a plan's own columns that occur in its correlated filters.
fn filtered_columns(plan: &LogicalPlan) -> Vec<Column> {
    if matches!(plan, LogicalPlan::Subquery(_)) {
        return Vec::new();
    }

    let mut columns: Vec<Column> = plan.inputs().into_iter().flat_map(filtered_columns).collect();
    if let LogicalPlan::SubqueryAlias(alias) = plan {
        columns.iter_mut().for_each(|column| column.relation = Some(alias.alias.clone()));
    }

    let correlated = conditions(plan).filter(|condition| condition.contains_outer());
    columns.extend(correlated.flat_map(Expr::column_refs).cloned());
    columns
}

fn check_expression(expr: &Expr) -> Result<TreeNodeRecursion> {
    let as_set = Usage { ignores_duplicates: true, ..Usage::default() };
    let (subquery, usage) = match expr {
        Expr::ScalarSubquery(subquery) => (subquery, Usage::default()),
        Expr::InSubquery(InSubquery { subquery, .. })
        | Expr::SetComparison(SetComparison { subquery, .. }) => (subquery, as_set),
        Expr::Exists(Exists { subquery, .. }) => {
            (subquery, Usage { only_tests_existence: true, ..as_set })
        }
        _ => return Ok(TreeNodeRecursion::Continue),
    };
    check(&subquery.subquery, usage)?;
    check_names(&subquery.subquery)?;
    Ok(TreeNodeRecursion::Continue)
}

fn input_usage(plan: &LogicalPlan, usage: Usage) -> Usage {
    match plan {
        LogicalPlan::SubqueryAlias(_) => usage,
        LogicalPlan::Projection(projection) => {
            let is_constant = |expr: &Expr| !expr.any_column_refs();
            Usage {
                has_constant: usage.has_constant || projection.expr.iter().any(is_constant),
                ..usage
            }
        }
        LogicalPlan::Sort(_) | LogicalPlan::Limit(_) => {
            Usage { only_tests_existence: false, ..usage }
        }
        _ => Usage { only_tests_existence: false, is_combined: true, ..usage },
    }
}

/// Names the feature of an operator above which a correlated filter must not be moved.
fn unsupported_feature(
    plan: &LogicalPlan,
    inputs: &[Correlation],
    usage: Usage,
) -> Option<&'static str> {
    let check_groups = |only_removes_duplicates: bool| {
        let is_safe = inputs[0] == Correlation::Equality
            || (only_removes_duplicates && usage.ignores_duplicates);
        (!is_safe)
            .then_some("aggregates or DISTINCT, unless its own plain columns are compared with =")
    };

    match plan {
        LogicalPlan::Projection(_)
        | LogicalPlan::SubqueryAlias(_)
        | LogicalPlan::Filter(_)
        | LogicalPlan::Sort(_)
        | LogicalPlan::Unnest(_) => None,
        LogicalPlan::Limit(limit) if limit.skip.is_none() && usage.only_tests_existence => None,
        LogicalPlan::Limit(_) => Some("LIMIT or OFFSET"),
        LogicalPlan::Distinct(distinct) => check_groups(matches!(distinct, Distinct::All(_))),
        LogicalPlan::Aggregate(aggregate) => match aggregate.group_expr[..] {
            [Expr::GroupingSet(_), ..] => Some("grouping sets"),
            [] if usage.ignores_duplicates => {
                Some("an ungrouped aggregate in EXISTS, IN, ANY or ALL")
            }
            [] if usage.is_combined => {
                Some("joining, grouping or filtering an ungrouped aggregate")
            }
            [] if usage.has_constant => Some("a constant beside an ungrouped aggregate"),
            _ => check_groups(aggregate.aggr_expr.is_empty()),
        },
        LogicalPlan::Join(join) => match (join.join_type, inputs) {
            (JoinType::Inner, _)
            | (JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti, [_, Correlation::None])
            | (JoinType::Right, [Correlation::None, _]) => None,
            _ => Some("an outer reference on this side of an outer join or a set operation"),
        },
        LogicalPlan::Extension(_) => Some("as-of joins"),
        LogicalPlan::Window(_) => Some("window functions"),
        _ => Some("set operations"),
    }
}

fn correlation_of(condition: &Expr) -> Correlation {
    let fixes =
        |column: &Expr, value: &Expr| matches!(column, Expr::Column(_)) && !value.any_column_refs();
    match condition {
        _ if !condition.contains_outer() => Correlation::None,
        _ if !condition.any_column_refs() => Correlation::Equality,
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Eq, right })
            if fixes(left, right) || fixes(right, left) =>
        {
            Correlation::Equality
        }
        _ => Correlation::Other,
    }
}
