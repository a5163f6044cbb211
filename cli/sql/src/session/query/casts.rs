//! Distinguishes expressions that differ only by a cast.
//!
//! DataFusion identifies expressions by names that omit casts. It therefore rejects `sum(i::float8), sum(i)`, and takes
//! `at::date` for a unique key if `at` is one. An affected statement is planned again with a label around each cast.

use std::collections::HashSet;
use std::mem;
use std::ops::ControlFlow;
use std::sync::Arc;

use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{DataFusionError, Result, SchemaError};
use datafusion::logical_expr::{Expr, LogicalPlan, ScalarUDF, Signature, Volatility};
use datafusion::sql::sqlparser::ast::{self, VisitMut, VisitorMut};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;

use crate::catalog::Planned;
use crate::kernel::Kernel;

/// Returns whether DataFusion may have confused a cast with its operand, or would do so in the optimizer.
pub fn needs_labels(outcome: &Result<Planned>) -> bool {
    match outcome.as_ref().map_err(DataFusionError::find_root) {
        Ok(planned) => matches!(
            planned.plan.apply_with_subqueries(stop_at_cast_key),
            Ok(TreeNodeRecursion::Stop)
        ),
        Err(DataFusionError::SchemaError(cause, _)) => {
            !matches!(**cause, SchemaError::FieldNotFound { .. })
        }
        Err(error) => error.message().contains("unique expression names"),
    }
}

fn stop_at_cast_key(node: &LogicalPlan) -> Result<TreeNodeRecursion> {
    let keys: Vec<_> = match node {
        LogicalPlan::Sort(sort) => sort.expr.iter().map(|key| &key.expr).collect(),
        LogicalPlan::Aggregate(aggregate) => aggregate.group_expr.iter().collect(),
        _ => Vec::new(),
    };
    if keys.len() < 2 || !keys.iter().any(|key| matches!(key, Expr::Cast(_))) {
        return Ok(TreeNodeRecursion::Continue);
    }

    let names: HashSet<_> = keys.iter().map(|key| key.schema_name().to_string()).collect();
    let has_unique_key = !node.inputs()[0].schema().functional_dependencies().is_empty();
    let is_affected = has_unique_key || names.len() < keys.len();
    Ok(if is_affected { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
}

/// Labels the casts of a statement, except in `WHERE` and `ON`, where a label would prevent pushdown.
pub fn add_labels(statement: &mut ast::Statement) {
    let _ = statement.visit(&mut Labeller);
}

struct Labeller;

impl VisitorMut for Labeller {
    type Break = ();

    fn post_visit_query(&mut self, query: &mut ast::Query) -> ControlFlow<()> {
        ast::visit_expressions_mut(&mut query.order_by, label)
    }

    fn post_visit_select(&mut self, select: &mut ast::Select) -> ControlFlow<()> {
        ast::visit_expressions_mut(&mut select.distinct, label)?;
        ast::visit_expressions_mut(&mut select.projection, label)?;
        ast::visit_expressions_mut(&mut select.group_by, label)?;
        ast::visit_expressions_mut(&mut select.having, label)?;
        ast::visit_expressions_mut(&mut select.named_window, label)
    }
}

fn label(expr: &mut ast::Expr) -> ControlFlow<()> {
    if let ast::Expr::Cast { expr: operand, data_type, .. } = expr
        && !matches!(**operand, ast::Expr::Value(_))
    {
        let type_name = ast::Expr::value(ast::Value::SingleQuotedString(data_type.to_string()));
        let parser = Parser::new(&PostgreSqlDialect {}).try_with_sql("labelled()");
        let call = parser.and_then(|mut parser| parser.parse_expr()).expect("the call is valid");
        let cast = mem::replace(expr, call);
        if let ast::Expr::Function(ast::Function {
            args: ast::FunctionArguments::List(list), ..
        }) = expr
        {
            list.args.extend(
                [cast, type_name].map(|argument| ast::FunctionArg::Unnamed(argument.into())),
            );
        }
    }
    ControlFlow::Continue(())
}

/// Returns the function `labelled(value, label)`, whose result is `value`.
pub fn label_function() -> Arc<ScalarUDF> {
    let identity = Kernel::unary("labelled", |values| Ok(values.clone()));
    identity.declare(Signature::any(2, Volatility::Immutable))
}
