//! The types and values of the parameters `$1`, `$2` and so on.

use std::ops::ControlFlow;

use datafusion::arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable, LogicalPlan};
use datafusion::sql::sqlparser::ast;

use crate::error::{SqlError, sqlstate};
use crate::values::times::cast_constant;

/// Returns the position of a placeholder's value. The protocol counts parameters in 16 bits.
pub fn position(placeholder: &str) -> Option<usize> {
    usize::from(placeholder.strip_prefix('$')?.parse::<u16>().ok()?).checked_sub(1)
}

/// Completes the declared types from the uses of the parameters. As in PostgreSQL, the last resort is text.
pub fn infer(
    statement: &ast::Statement,
    plan: &LogicalPlan,
    declared: &[Option<DataType>],
) -> Result<Vec<DataType>> {
    // The client also binds the parameters that a rewrite has removed from the plan.
    let mut types = declared.to_vec();
    let _: ControlFlow<()> = ast::visit_expressions(statement, |expression| {
        if let ast::Expr::Value(literal) = expression
            && let ast::Value::Placeholder(name) = &literal.value
            && let Some(position) = position(name)
        {
            types.resize(types.len().max(position + 1), None);
        }
        ControlFlow::Continue(())
    });

    plan.apply_with_subqueries(|node| {
        node.apply_expressions(|root| {
            root.apply(|expression| {
                for (operand, expected) in expected_types(expression, node) {
                    let Expr::Placeholder(placeholder) = operand else { continue };
                    let position =
                        position(&placeholder.id).ok_or_else(|| missing(&placeholder.id))?;
                    types.resize(types.len().max(position + 1), None);
                    if types[position].is_none() {
                        let inferred = placeholder.field.as_ref().map(|field| field.data_type());
                        types[position] = expected.as_ref().or(inferred).and_then(postgres_type);
                    }
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    Ok(types.into_iter().map(|data_type| data_type.unwrap_or(DataType::Utf8)).collect())
}

/// Returns an expression or its operands, each with the type that its context requires.
fn expected_types<'a>(
    expression: &'a Expr,
    node: &LogicalPlan,
) -> Vec<(&'a Expr, Option<DataType>)> {
    match (expression, node) {
        (Expr::Cast(cast), _) => vec![(cast.expr.as_ref(), Some(cast.field.data_type().clone()))],
        (Expr::ScalarFunction(call), _) => {
            let arguments = call.args.iter().enumerate();
            let parameters =
                arguments.filter(|(_, argument)| matches!(argument, Expr::Placeholder(_)));
            parameters
                .map(|(index, parameter)| (parameter, argument_type(call, index, node)))
                .collect()
        }
        (Expr::WindowFunction(call), _) => {
            let count = match call.fun.name() {
                "ntile" => call.params.args.first(),
                "lag" | "lead" | "nth_value" => call.params.args.get(1),
                _ => None,
            };
            count.map(|count| (count, Some(DataType::Int32))).into_iter().collect()
        }
        (_, LogicalPlan::Limit(_)) => vec![(expression, Some(DataType::Int64))],
        _ => vec![(expression, None)],
    }
}

fn argument_type(call: &ScalarFunction, index: usize, node: &LogicalPlan) -> Option<DataType> {
    let schema = merge_schema(&node.inputs());
    let type_of = |argument: &Expr| postgres_type(&argument.get_type(&schema).ok()?);

    match (call.name(), index) {
        // This call stands for `element = ANY($1)` and `element <> ALL($1)`.
        ("array_has", 0) => Some(DataType::new_list(type_of(call.args.get(1)?)?, true)),
        ("to_timestamp", 0) if call.args.len() == 1 => Some(DataType::Float64),
        ("abs" | "sqrt" | "power" | "ln" | "exp", _) => Some(DataType::Float64),
        (
            "array_element" | "left" | "right" | "lpad" | "rpad" | "repeat" | "round" | "trunc",
            1,
        )
        | ("substr", 1 | 2)
        | ("split_part", 2) => Some(DataType::Int32),
        ("date_bin", 0) => Some(DataType::Interval(IntervalUnit::MonthDayNano)),
        ("date_bin", 2) => type_of(&call.args[1]),
        ("coalesce" | "greatest" | "least" | "nullif", _) => call.args.iter().find_map(type_of),
        _ => None,
    }
}

/// Returns a type that holds every value that a client may send for an inferred type.
fn postgres_type(inferred: &DataType) -> Option<DataType> {
    Some(match inferred {
        DataType::Null => return None,
        DataType::Timestamp(unit, zone) => {
            DataType::Timestamp(TimeUnit::Microsecond.max(*unit), zone.clone())
        }
        DataType::Duration(_) => DataType::Interval(IntervalUnit::MonthDayNano),
        DataType::UInt64 => DataType::Int64,
        other => other.clone(),
    })
}

/// Converts values to the types of their parameters.
pub fn cast(mut values: Vec<ScalarValue>, types: &[DataType]) -> Result<Vec<ScalarValue>> {
    if values.len() < types.len() {
        return Err(missing(&format!("${}", types.len())).into());
    }

    for (value, data_type) in values.iter_mut().zip(types) {
        if value.data_type() != *data_type {
            *value = cast_constant(value, data_type)?;
        }
    }
    Ok(values)
}

fn missing(placeholder: &str) -> SqlError {
    let message = format!(
        "there is no parameter {placeholder}; write $1, $2 and so on, and bind a value to each"
    );
    SqlError::new(sqlstate::UNDEFINED_PARAMETER, message)
}
