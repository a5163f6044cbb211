//! Casts times, intervals, floats and arrays to the text that a client would receive for them. Arrow has formats of its own.

use std::sync::Arc;

use bytes::BytesMut;
use datafusion::arrow::array::{ArrayRef, RecordBatch, StringBuilder};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, not_impl_err};
use datafusion::logical_expr::Expr;

use crate::kernel::Kernel;
use crate::rules::Context;
use crate::values::Column;

pub(super) fn correct(expr: &mut Expr, context: &Context) -> Result<()> {
    // This call would ignore its pattern.
    if let Expr::ScalarFunction(call) = &expr
        && call.name() == "to_char"
        && matches!(context.type_of(&call.args[0]), DataType::Duration(_) | DataType::Interval(_))
    {
        return not_impl_err!(
            "to_char does not support an interval; cast it to text, or use extract"
        );
    }

    let Expr::Cast(cast) = expr else { return Ok(()) };
    if !cast.field.data_type().is_string() {
        return Ok(());
    }

    let source = context.type_of(&cast.expr);
    if source.is_temporal() || source.is_floating() || matches!(source, DataType::List(_)) {
        let zone = context.zone.to_owned();
        let kernel = Kernel::unary("to_text", move |values| to_text(values, &zone));
        kernel.returning(DataType::Utf8).wrap(&mut cast.expr);
    }
    Ok(())
}

fn to_text(values: &ArrayRef, zone: &str) -> Result<ArrayRef> {
    let batch = RecordBatch::try_from_iter([("value", values.clone())])?;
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
