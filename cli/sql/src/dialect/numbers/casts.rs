//! Applies PostgreSQL's explicit and implicit casts of numbers.

use std::mem;

use datafusion::arrow::datatypes::DataType::{self, Float32, Float64};
use datafusion::common::Result;
use datafusion::functions::expr_fn::round;
use datafusion::logical_expr::expr::InList;
use datafusion::logical_expr::{Cast, Expr, cast};

use super::decimal;
use super::kinds::{Kind, Scope};
use crate::kernel::{Kernel, map_elements};
use crate::rules::Context;
use crate::values::numeric;

/// Rounds a number that is cast to an integer, which DataFusion would truncate.
pub(super) fn rewrite_cast(Cast { expr, field }: &mut Cast, scope: &Scope) -> Option<Expr> {
    let target = field.data_type();
    if target.is_string() {
        write_numerics([expr.as_mut()], scope).then_some(())?;
    } else if element_type(target).is_integer() {
        let source = scope.type_of(expr);
        if source.is_decimal() {
            **expr = round(vec![mem::take(expr)]);
        } else if !element_type(&source).is_floating() {
            return None;
        } else if scope.kind(expr) == Kind::Numeric {
            Kernel::float("round_away", f64::round).wrap(expr);
        } else {
            Kernel::float("round_even", f64::round_ties_even).wrap(expr);
        }
    } else {
        return None;
    }
    Some(Expr::Cast(Cast::new_from_field(mem::take(expr), field.clone())))
}

fn element_type(data_type: &DataType) -> &DataType {
    match data_type {
        DataType::List(element) => element_type(element.data_type()),
        scalar => scalar,
    }
}

/// Narrows the constants that a `real` is compared with. PostgreSQL does so only if it has several.
pub(super) fn rewrite_list(list: &mut InList, scope: &Scope) -> Option<Expr> {
    let constants: Vec<_> = list.list.iter_mut().filter(|item| !item.any_column_refs()).collect();
    if constants.len() < 2 {
        return None;
    }

    let operands = constants.into_iter().chain([list.expr.as_mut()]).collect();
    narrow_to_real(operands, scope).then(|| Expr::InList(list.clone()))
}

/// Casts the `numeric` values next to a `real`, unless there is also a double. Returns whether it has cast any.
pub(super) fn narrow_to_real(mut operands: Vec<&mut Expr>, scope: &Scope) -> bool {
    if !operands.iter().any(|operand| scope.type_of(operand) == Float32) {
        return false;
    }
    operands.retain(|operand| scope.type_of(operand) != Float32);
    if operands.iter().map(|operand| scope.kind(operand)).max() != Some(Kind::Numeric) {
        return false;
    }

    for operand in operands {
        *operand = cast(mem::take(operand), Float32);
    }
    true
}

/// Converts the doubles that stand for a `numeric` to text. Returns whether there were any.
pub(super) fn write_numerics<'a>(
    operands: impl IntoIterator<Item = &'a mut Expr>,
    scope: &Scope,
) -> bool {
    let mut is_changed = false;
    for operand in operands {
        if scope.type_of(operand) == Float64 && scope.kind(operand) == Kind::Numeric {
            decimal::text().wrap(operand);
            is_changed = true;
        }
    }
    is_changed
}

/// Converts the operand of a coerced cast from or to a decimal, for which Arrow would compute with powers of ten.
pub fn correct_cast(expr: &mut Expr, context: &Context) -> Result<()> {
    let Expr::Cast(Cast { expr: operand, field }) = expr else { return Ok(()) };
    let target = field.data_type().clone();
    let element = element_type(&target).clone();
    let source = context.type_of(operand);
    if source.is_nested() == target.is_nested()
        && numeric::needs_conversion(element_type(&source), &element)
    {
        let kernel = Kernel::unary("convert_number", move |numbers| {
            map_elements(numbers, &|numbers| numeric::convert(numbers, &element))
        });
        kernel.returning(target).wrap(operand);
    } else if numeric::scale(&source)
        .zip(numeric::scale(&target))
        .is_some_and(|(from, to)| to < from)
    {
        // The simplifier would remove this cast from a comparison, although it rounds.
        Kernel::unary("reduce_scale", |numbers| Ok(numbers.clone()))
            .returning(target)
            .wrap(operand);
    }
    Ok(())
}
