//! The types and values of the parameters `$1`, `$2` and so on.

use std::ops::ControlFlow;

use datafusion::arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue};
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
                let (operand, expected) = match (expression, node) {
                    (Expr::Cast(cast), _) => {
                        (cast.expr.as_ref(), Some(cast.field.data_type().clone()))
                    }
                    // This call stands for `element = ANY($1)` and `element <> ALL($1)`.
                    (Expr::ScalarFunction(call), _)
                        if call.name() == "array_has" && call.args.len() == 2 =>
                    {
                        (&call.args[0], list_type(&call.args[1], node))
                    }
                    (Expr::ScalarFunction(call), _)
                        if call.name() == "to_timestamp" && call.args.len() == 1 =>
                    {
                        (&call.args[0], Some(DataType::Float64))
                    }
                    (_, LogicalPlan::Limit(_)) => (expression, Some(DataType::Int64)),
                    _ => (expression, None),
                };
                let Expr::Placeholder(placeholder) = operand else {
                    return Ok(TreeNodeRecursion::Continue);
                };

                let position = position(&placeholder.id).ok_or_else(|| missing(&placeholder.id))?;
                types.resize(types.len().max(position + 1), None);
                if types[position].is_none() {
                    let inferred = placeholder.field.as_ref().map(|field| field.data_type());
                    types[position] = expected.as_ref().or(inferred).and_then(postgres_type);
                }
                Ok(TreeNodeRecursion::Continue)
            })
        })
    })?;
    Ok(types.into_iter().map(|data_type| data_type.unwrap_or(DataType::Utf8)).collect())
}

fn list_type(element: &Expr, node: &LogicalPlan) -> Option<DataType> {
    let element_type = element.get_type(&merge_schema(&node.inputs())).ok()?;
    Some(DataType::new_list(postgres_type(&element_type)?, true))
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
