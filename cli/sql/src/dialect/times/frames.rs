//! Protects the bounds of `RANGE` frames. If DataFusion cannot compute a bound, it treats the frame as unbounded.
//!
//! A short integer is therefore widened. A bound at a local time that the clocks skip or repeat is an error, and so is
//! one that overflows a nullable `bigint`, because the frame would then include the nulls.

use datafusion::arrow::datatypes::DataType::{Int16, Int32, Int64};
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::WindowFrameBound::{CurrentRow, Following, Preceding};
use datafusion::logical_expr::expr::WindowFunctionParams;
use datafusion::logical_expr::{
    Expr, ExprSchemable as _, LogicalPlan, WindowFrameUnits, cast, lit,
};

use super::functions::Operation;
use super::has_offset;
use crate::rules::rewrite_expressions;

/// Replaces the sort key of a coerced window operator. All of its functions must keep the same key.
pub(super) fn protect(window: LogicalPlan, schema: &DFSchema) -> Result<LogicalPlan> {
    let mut offsets = Vec::new();
    window.apply_expressions(|root| {
        root.apply(|expr| {
            if let Expr::WindowFunction(call) = expr {
                offsets.extend(signed_offsets(&call.params));
            }
            Ok(TreeNodeRecursion::Continue)
        })
    })?;
    let Some((key, _)) = offsets.first() else { return Ok(window) };

    let key_type = key.get_type(schema)?;
    let is_short = matches!(key_type, Int16 | Int32);
    let mut protected = if is_short { cast(key.clone(), Int64) } else { key.clone() };
    let check_bound = |key, offset: &ScalarValue| {
        Operation::CheckBound.call(vec![key, lit(offset.clone())], key_type.clone())
    };
    for (_, offset) in &offsets {
        if let ScalarValue::IntervalMonthDayNano(Some(step)) = offset
            && (step.months != 0 || step.days != 0)
            && has_offset(&key_type)
        {
            protected = check_bound(protected, offset);
        } else if key_type == Int64 && key.nullable(schema)? {
            protected = check_bound(protected, offset);
        }
    }
    if protected == *key {
        return Ok(window);
    }

    let rewritten = rewrite_expressions(window, &|mut expr| {
        if let Expr::WindowFunction(call) = &mut expr {
            replace_key(&mut call.params, key, &protected)?;
        }
        Ok(Transformed::yes(expr))
    })?;
    Ok(rewritten.data)
}

/// Returns the sort key of a `RANGE` frame with each amount that a bound adds to it.
fn signed_offsets(window: &WindowFunctionParams) -> Vec<(Expr, ScalarValue)> {
    let frame = &window.window_frame;
    let ([key], WindowFrameUnits::Range) = (&window.order_by[..], frame.units) else {
        return Vec::new();
    };

    let offsets = [&frame.start_bound, &frame.end_bound].map(|bound| match (bound, key.asc) {
        (Following(offset), true) | (Preceding(offset), false) => Some(offset.clone()),
        (Following(offset), false) | (Preceding(offset), true) => offset.arithmetic_negate().ok(),
        (CurrentRow, _) => None,
    });
    let finite = offsets.into_iter().flatten().filter(|offset| !offset.is_null());
    finite.map(|offset| (key.expr.clone(), offset)).collect()
}

fn replace_key(window: &mut WindowFunctionParams, key: &Expr, protected: &Expr) -> Result<()> {
    let is_sorted_by_key = window.order_by.first().is_some_and(|first| first.expr == *key);
    for bound in [&mut window.window_frame.start_bound, &mut window.window_frame.end_bound] {
        if let Preceding(offset) | Following(offset) = bound
            && matches!(offset.data_type(), Int16 | Int32)
            && is_sorted_by_key
        {
            *offset = offset.cast_to(&Int64)?;
        }
    }

    let sort_keys = window.order_by.iter_mut().map(|sort| &mut sort.expr);
    for expr in sort_keys.chain(&mut window.partition_by).filter(|expr| **expr == *key) {
        expr.clone_from(protected);
    }
    Ok(())
}
