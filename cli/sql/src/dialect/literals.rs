//! Gives a quoted literal the type of the values next to it, before DataFusion's type coercion.
//!
//! DataFusion would turn the numbers in `CASE WHEN b THEN n ELSE '0' END` into text.

use std::mem;
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::config::ConfigOptions;
use datafusion::functions::expr_fn::{character_length, encode};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::type_coercion::binary::comparison_coercion;
use datafusion::logical_expr::{
    Expr, ExprSchemable as _, LogicalPlan, Projection, Union, cast, lit,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;

use super::text_casts;
use crate::rules::{Context, retype, rewrite_expressions};

pub(super) fn type_literals(plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
    retype(plan, config, |node, context| match node {
        LogicalPlan::Union(union) => type_union(union),
        _ => rewrite_expressions(node, &|expr| Ok(type_operands(expr, context))),
    })
}

/// Plans `flag = 'true'`, for which DataFusion finds no type.
#[derive(Debug)]
pub(super) struct CompareBooleans;

impl ExprPlanner for CompareBooleans {
    fn plan_binary_op(
        &self,
        mut expr: RawBinaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        let is_boolean =
            |operand: &Expr| operand.get_type(schema).is_ok_and(|found| found == DataType::Boolean);
        if matches!(expr.op, BinaryOperator::Eq | BinaryOperator::NotEq) {
            if is_untyped(&expr.right) && is_boolean(&expr.left) {
                expr.right = cast(expr.right, DataType::Boolean);
            } else if is_untyped(&expr.left) && is_boolean(&expr.right) {
                expr.left = cast(expr.left, DataType::Boolean);
            }
        }
        Ok(PlannerResult::Original(expr))
    }
}

/// A text parameter counts too, so that a statement has the same types before and after its values are bound.
fn is_untyped(expr: &Expr) -> bool {
    match expr {
        Expr::Alias(alias) => is_untyped(&alias.expr),
        Expr::Literal(..) | Expr::Placeholder(_) => {
            expr.get_type(&DFSchema::empty()).is_ok_and(|data_type| data_type.is_string())
        }
        _ => false,
    }
}

/// Returns the type that a literal takes next to values of these types, unless DataFusion finds it too.
fn literal_type(mut peers: impl Iterator<Item = DataType>) -> Option<DataType> {
    let common = peers.try_fold(DataType::Null, |common, peer| {
        comparison_coercion(&common, &peer).filter(|_| !peer.is_string())
    })?;
    (common.is_numeric() || common == DataType::Boolean).then_some(common)
}

fn type_operands(mut expr: Expr, context: &Context) -> Transformed<Expr> {
    let schema = &context.schema;
    let operands: Vec<_> = match &mut expr {
        Expr::Case(case) => {
            let results = case.when_then_expr.iter_mut().map(|(_, result)| result);
            results.chain(&mut case.else_expr).map(Box::as_mut).collect()
        }
        Expr::InList(list)
            if list.expr.get_type(schema).is_ok_and(|found| found == DataType::Boolean) =>
        {
            list.list.iter_mut().chain([list.expr.as_mut()]).collect()
        }
        Expr::ScalarFunction(call) => match (call.func.name(), &mut call.args[..]) {
            // Coercion would decode the bytes, after which their characters would be counted.
            ("character_length", [bytes])
                if bytes.get_type(schema).is_ok_and(|found| found.is_binary()) =>
            {
                let digits = character_length(encode(mem::take(bytes), lit("hex")));
                return Transformed::yes(digits / lit(2_i32));
            }
            ("coalesce" | "greatest" | "least" | "nullif" | "make_array", arguments) => {
                arguments.iter_mut().collect()
            }
            (function, arguments) => {
                let is_changed = text_casts::convert_arguments(function, arguments, context);
                return Transformed::new_transformed(expr, is_changed);
            }
        },
        _ => Vec::new(),
    };

    let (literals, peers): (Vec<_>, Vec<_>) =
        operands.into_iter().partition(|operand| is_untyped(operand));
    if literals.is_empty() {
        return Transformed::no(expr);
    }
    let Some(target) = literal_type(peers.iter().filter_map(|peer| peer.get_type(schema).ok()))
    else {
        return Transformed::no(expr);
    };

    for literal in literals {
        *literal = cast(mem::take(literal), target.clone());
    }
    Transformed::yes(expr)
}

/// Types the literals and the dates that one operand of a union selects by the columns of the other.
fn type_union(mut union: Union) -> Result<Transformed<LogicalPlan>> {
    let schemas: Vec<_> = union.inputs.iter().map(|input| input.schema().clone()).collect();
    let mut is_changed = false;

    for (input, other) in union.inputs.iter_mut().zip(schemas.iter().rev()) {
        let target = |position: usize| {
            let peer = other.fields().get(position)?.data_type();
            match (input.as_ref(), input.schema().field(position).data_type(), peer) {
                (LogicalPlan::Projection(projection), ..)
                    if is_untyped(&projection.expr[position]) =>
                {
                    literal_type([peer.clone()].into_iter())
                }
                (LogicalPlan::Projection(projection), DataType::Float64, DataType::Float32) => {
                    projection.expr[position]
                        .clone()
                        .unalias()
                        .as_literal()
                        .map(|_| DataType::Float32)
                }
                // DataFusion would drop the zone.
                (_, DataType::Date32, DataType::Timestamp(_, Some(_))) => Some(peer.clone()),
                _ => None,
            }
        };

        let originals = input.schema().columns().into_iter().enumerate();
        let columns = originals.map(|(position, column)| match target(position) {
            Some(target) => cast(Expr::Column(column.clone()), target)
                .alias_qualified(column.relation, column.name),
            None => Expr::Column(column),
        });
        let columns: Vec<_> = columns.collect();
        if columns.iter().any(|column| column.try_as_col().is_none()) {
            *input =
                Arc::new(LogicalPlan::Projection(Projection::try_new(columns, input.clone())?));
            is_changed = true;
        }
    }

    if is_changed {
        union = Union::try_new_with_loose_types(union.inputs)?;
    }
    Ok(Transformed::new_transformed(LogicalPlan::Union(union), is_changed))
}
