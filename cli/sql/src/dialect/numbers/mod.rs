//! Computes with each number as PostgreSQL does with its type, which [`kinds`] derives.
//!
//! A `numeric` that a cast has produced is an Arrow decimal. Any other, such as a literal, a quotient or an average, is
//! a double, with which [`decimal`] computes. It keeps its fraction in a division, and rounds a tie away from zero. A
//! float rounds a tie to the even integer. These rules apply to [`operators`], [`casts`] and [`calls`].

mod calls;
mod casts;
mod decimal;
mod kinds;
mod operators;

use datafusion::arrow::datatypes::DataType::Float64;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Result, ScalarValue};
use datafusion::config::ConfigOptions;
use datafusion::logical_expr::{Expr, LogicalPlan, cast};

use self::calls::{check_frame, rewrite_call, widen_addends};
pub(super) use self::casts::correct_cast;
use self::casts::{narrow_to_real, rewrite_cast, rewrite_list};
pub use self::kinds::Kind;
use self::kinds::Scope;
use self::operators::rewrite_operator;
use crate::rules::rewrite_expressions;

/// The analyzer rule, which must precede type coercion.
pub(super) fn apply_kinds(plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
    rewrite_plan(plan, None).data()
}

fn rewrite_plan(plan: LogicalPlan, outer: Option<&Scope>) -> Result<Transformed<LogicalPlan>> {
    // The second term of a recursive query reads rows that have the kinds of the first.
    let first_term = match &plan {
        LogicalPlan::RecursiveQuery(query) => Some((query.name.clone(), query.static_term.clone())),
        _ => None,
    };
    let recursion = first_term.as_ref().map(|(name, term)| Scope::of_work_table(name, term, outer));
    let plan = plan.map_children(|input| rewrite_plan(input, recursion.as_ref().or(outer)))?;

    let inputs: Vec<LogicalPlan> = plan.data.inputs().into_iter().cloned().collect();
    let scope = Scope::new(inputs.iter().collect(), outer);
    let plan = plan
        .transform_data(|node| {
            node.map_subqueries(|subquery| rewrite_plan(subquery, Some(&scope)))
        })?
        .transform_data(|node| rewrite_expressions(node, &|expr| rewrite(expr, &scope)))?;

    if plan.transformed { plan.map_data(LogicalPlan::recompute_schema) } else { Ok(plan) }
}

fn rewrite(mut expr: Expr, scope: &Scope) -> Result<Transformed<Expr>> {
    let replacement = match &mut expr {
        Expr::BinaryExpr(binary) => rewrite_operator(binary, scope),
        Expr::Cast(cast) => rewrite_cast(cast, scope),
        Expr::InList(list) => rewrite_list(list, scope),
        Expr::Case(case) => {
            let results = case.when_then_expr.iter_mut().map(|(_, result)| result);
            let results = results.chain(&mut case.else_expr).map(Box::as_mut);
            narrow_to_real(results.collect(), scope).then(|| expr.clone())
        }
        Expr::ScalarFunction(call) => rewrite_call(call, scope),
        Expr::AggregateFunction(call) => {
            widen_addends(call.func.name(), &mut call.params.args, scope).then(|| expr.clone())
        }
        Expr::WindowFunction(call) => {
            check_frame(&call.params, scope)?;
            widen_addends(call.fun.name(), &mut call.params.args, scope).then(|| expr.clone())
        }
        _ => None,
    };
    Ok(replacement.map_or(Transformed::no(expr), Transformed::yes))
}

/// Casts each parameter that is a double, so that its value is not taken for a decimal literal.
pub fn mark_doubles(plan: LogicalPlan, values: &[ScalarValue]) -> Result<LogicalPlan> {
    if !values.iter().any(|value| value.data_type() == Float64) {
        return Ok(plan);
    }

    let mark = |expr: Expr| {
        let is_double = matches!(&expr, Expr::Placeholder(parameter)
            if parameter.field.as_ref().is_some_and(|field| *field.data_type() == Float64));
        Ok(if is_double { Transformed::yes(cast(expr, Float64)) } else { Transformed::no(expr) })
    };
    plan.transform_up_with_subqueries(|node| rewrite_expressions(node, &mark)).data()
}
