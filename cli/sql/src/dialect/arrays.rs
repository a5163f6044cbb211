//! Gives the subscripts and the nulls of arrays PostgreSQL's meaning, once types are coerced.

use std::mem;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array as _, ArrayRef, AsArray as _, BooleanArray, ListArray, Scalar,
};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::kernels::cmp;
use datafusion::arrow::compute::{concat, filter};
use datafusion::arrow::datatypes::{DataType, Int64Type};
use datafusion::common::{Result, not_impl_err};
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};

use crate::kernel::{Kernel, cast};
use crate::rules::Context;

pub(super) fn correct(expr: &mut Expr, context: &Context) -> Result<()> {
    use Operator::{ArrowAt, AtArrow, Gt, GtEq, Lt, LtEq};
    let is_list = |operand: &Expr| matches!(context.type_of(operand), DataType::List(_));

    match expr {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Lt | LtEq | Gt | GtEq | AtArrow | ArrowAt,
            right,
        }) if is_list(left) => {
            without_nulls().wrap(left);
            without_nulls().wrap(right);
        }
        Expr::ScalarFunction(call) => match (call.func.name(), &mut call.args[..]) {
            // DataFusion counts a negative subscript from the end, but finds no element at 0.
            ("array_element", [_, subscript]) => at_least("subscript", 0).wrap(subscript),
            ("array_slice", [_, first, last, ..]) => {
                at_least("first_subscript", 1).wrap(first);
                at_least("subscript", 0).wrap(last);
            }
            ("array_remove", [array, _]) if is_list(array) => {
                *expr = Kernel::binary("array_remove", remove).call(mem::take(&mut call.args));
            }
            ("array_has_all", [_, members]) if is_list(members) => without_nulls().wrap(members),
            // This call stands for `x = ANY (array)`, which is unknown instead of false if an element is null.
            ("array_has", [array, _]) if is_list(array) => {
                let kernel = Kernel::unary("null_if_any_null", null_if_any_null);
                let unknown =
                    kernel.returning(DataType::Boolean).nullable().call(vec![array.clone()]);
                *expr = mem::take(expr).or(unknown);
            }
            _ => {}
        },
        _ => {}
    }
    Ok(())
}

/// Unlike `greatest`, this function keeps a null.
fn at_least(name: &'static str, lowest: i64) -> Kernel {
    Kernel::unary(name, move |subscripts| {
        let subscripts = cast(subscripts, &DataType::Int64)?;
        Ok(Arc::new(
            subscripts
                .as_primitive::<Int64Type>()
                .unary::<_, Int64Type>(|subscript| subscript.max(lowest)),
        ))
    })
}

fn has_null(list: Option<ArrayRef>) -> bool {
    list.is_some_and(|elements| elements.logical_null_count() > 0)
}

fn null_if_any_null(lists: &ArrayRef) -> Result<ArrayRef> {
    let results = lists.as_list::<i32>().iter().map(|list| (!has_null(list)).then_some(false));
    Ok(Arc::new(results.collect::<BooleanArray>()))
}

/// DataFusion finds a null in an array, and sorts it before all other elements.
fn without_nulls() -> Kernel {
    Kernel::unary("without_nulls", |lists| {
        if lists.as_list_opt::<i32>().is_some_and(|lists| lists.iter().any(has_null)) {
            return not_impl_err!(
                "<, >, @> and <@ do not support a null in an array; use array_remove(a, NULL)"
            );
        }
        Ok(lists.clone())
    })
}

/// Removes every occurrence of a value, which may be null. DataFusion removes only the first one.
fn remove(lists: &ArrayRef, removed: &ArrayRef) -> Result<ArrayRef> {
    let (field, _, values, nulls) = lists.as_list::<i32>().clone().into_parts();
    let mut remaining = Vec::new();
    for (row, list) in lists.as_list::<i32>().iter().enumerate() {
        let elements = list.unwrap_or_else(|| values.slice(0, 0));
        remaining.push(filter(
            &elements,
            &cmp::distinct(&elements, &Scalar::new(removed.slice(row, 1)))?,
        )?);
    }

    let offsets = OffsetBuffer::from_lengths(remaining.iter().map(|elements| elements.len()));
    let empty = values.slice(0, 0);
    let parts: Vec<_> = remaining.iter().chain([&empty]).map(AsRef::as_ref).collect();
    Ok(Arc::new(ListArray::try_new(field, offsets, concat(&parts)?, nulls)?))
}
