//! Converts times, intervals, floats, Booleans and arrays to PostgreSQL's text. Arrow has formats of its own.

use std::fmt::LowerExp;
use std::sync::Arc;

use bytes::BytesMut;
use datafusion::arrow::array::{ArrayRef, AsArray as _, RecordBatch, StringArray, StringBuilder};
use datafusion::arrow::datatypes::{DataType, Float32Type, Float64Type};
use datafusion::common::Result;
use datafusion::logical_expr::Expr;

use crate::kernel::{Kernel, map_elements};
use crate::rules::Context;
use crate::values::Column;

/// Converts the arguments of a function that writes values as a client would receive them. Returns whether there were
/// any. This must precede type coercion, whose cast writes a Boolean as `true` instead of `t`.
pub(super) fn convert_arguments(function: &str, arguments: &mut [Expr], context: &Context) -> bool {
    let mut is_changed = false;
    for argument in arguments {
        match (function, context.type_of(argument)) {
            ("concat" | "concat_ws", DataType::Boolean) => to_text(context.zone).wrap(argument),
            ("array_to_string", DataType::List(element))
                if !element.data_type().is_string() && !element.data_type().is_nested() =>
            {
                let zone = context.zone.to_owned();
                let kernel = Kernel::unary("to_texts", move |lists| {
                    map_elements(lists, &|values| write(values, &zone))
                });
                kernel.returning(DataType::new_list(DataType::Utf8, true)).wrap(argument);
            }
            _ => continue,
        }
        is_changed = true;
    }
    is_changed
}

/// Converts the operand of a cast to text.
pub(super) fn correct(expr: &mut Expr, context: &Context) -> Result<()> {
    if let Expr::Cast(cast) = expr
        && cast.field.data_type().is_string()
    {
        let source = context.type_of(&cast.expr);
        if source.is_temporal() || source.is_floating() || source.is_nested() {
            to_text(context.zone).wrap(&mut cast.expr);
        }
    }
    Ok(())
}

fn to_text(zone: &str) -> Kernel {
    let zone = zone.to_owned();
    Kernel::unary("to_text", move |values| write(values, &zone)).returning(DataType::Utf8)
}

fn write(values: &ArrayRef, zone: &str) -> Result<ArrayRef> {
    let batch = RecordBatch::try_from_iter([("value", map_elements(values, &write_floats)?)])?;
    let column = Column::of_batch(&batch, zone)?.remove(0);

    let mut texts = StringBuilder::new();
    let mut text = BytesMut::new();
    for row in 0..batch.num_rows() {
        if column.is_null(row) {
            texts.append_null();
        } else {
            text.clear();
            column.write_text(row, &mut text)?;
            texts.append_value(String::from_utf8_lossy(&text));
        }
    }
    Ok(Arc::new(texts.finish()))
}

/// Writes floats with PostgreSQL's exponents. A result column keeps the released format, which clients parse alike.
fn write_floats(values: &ArrayRef) -> Result<ArrayRef> {
    let texts: StringArray = if let Some(reals) = values.as_primitive_opt::<Float32Type>() {
        reals.iter().map(|real| Some(float_text(real?, f32::DIGITS))).collect()
    } else if let Some(doubles) = values.as_primitive_opt::<Float64Type>() {
        doubles.iter().map(|double| Some(float_text(double?, f64::DIGITS))).collect()
    } else {
        return Ok(values.clone());
    };
    Ok(Arc::new(texts))
}

fn float_text(number: impl LowerExp + ToString, digits: u32) -> String {
    let scientific = format!("{number:e}");
    let parts = scientific
        .split_once('e')
        .and_then(|(mantissa, exponent)| Some((mantissa, exponent.parse().ok()?)));
    match parts {
        None => scientific.replace("inf", "Infinity"),
        Some((_, exponent)) if (-4..i64::from(digits)).contains(&exponent) => number.to_string(),
        Some((mantissa, exponent)) => format!("{mantissa}e{exponent:+03}"),
    }
}
