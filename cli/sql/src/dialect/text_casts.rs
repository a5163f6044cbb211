//! Casts times, intervals, floats and arrays to the text that a client would receive for them. Arrow has formats of its own.

use std::mem;
use std::sync::Arc;

use bytes::BytesMut;
use datafusion::arrow::array::{RecordBatch, StringBuilder};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, not_impl_err};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable as _, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility,
};

use crate::values::Column;

#[derive(Debug)]
pub(super) struct CorrectTextCasts;

impl FunctionRewrite for CorrectTextCasts {
    fn name(&self) -> &str {
        "correct_text_casts"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        config: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        // This call would ignore its pattern.
        if let Expr::ScalarFunction(call) = &expr
            && call.name() == "to_char"
            && matches!(
                call.args[0].get_type(schema)?,
                DataType::Duration(_) | DataType::Interval(_)
            )
        {
            return not_impl_err!(
                "to_char does not support an interval; cast it to text, or use extract"
            );
        }

        let Expr::Cast(cast) = &mut expr else { return Ok(Transformed::no(expr)) };
        if !cast.field.data_type().is_string() {
            return Ok(Transformed::no(expr));
        }
        let source = cast.expr.get_type(schema)?;
        if !source.is_temporal() && !source.is_floating() && !matches!(source, DataType::List(_)) {
            return Ok(Transformed::no(expr));
        }

        let zone = config.execution.time_zone.clone().unwrap_or_else(|| "UTC".to_owned());
        let function = ToText { zone, signature: Signature::any(1, Volatility::Immutable) };
        *cast.expr = ScalarUDF::from(function).call(vec![mem::take(cast.expr.as_mut())]);
        Ok(Transformed::yes(expr))
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ToText {
    zone: String,
    signature: Signature,
}

impl ScalarUDFImpl for ToText {
    fn name(&self) -> &str {
        "to_text"
    }

    /// Keeps the name of the cast, because a member of a grouping set cannot be given an alias.
    fn schema_name(&self, arguments: &[Expr]) -> Result<String> {
        Ok(arguments[0].schema_name().to_string())
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Utf8)
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs) -> Result<FieldRef> {
        Ok(Arc::new(Field::new(self.name(), DataType::Utf8, call.arg_fields[0].is_nullable())))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let batch =
            RecordBatch::try_from_iter([("value", call.args[0].to_array(call.number_rows)?)])?;
        let column = Column::of_batch(&batch, &self.zone)?.remove(0);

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
        Ok(ColumnarValue::Array(Arc::new(texts.finish())))
    }
}
