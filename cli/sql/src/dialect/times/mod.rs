//! Gives dates, timestamps and intervals PostgreSQL's semantics.
//!
//! Arrow drops a zone by converting to UTC, and rejects local times that the clocks skip or repeat. The [`planner`]
//! corrects the expressions for which DataFusion finds no type or the wrong one, and the [`analyzer`] corrects the
//! rest. Both insert calls of [`functions`]. DataFusion also adds intervals in a [`series`] and in window [`frames`],
//! and has other [`patterns`].
//!
//! The difference of two timestamps stays an Arrow duration, which stands for days and less than 24 hours. Arithmetic
//! on it yields an Arrow interval, because its hours may then exceed a day.

mod analyzer;
mod frames;
mod functions;
mod patterns;
mod planner;
mod series;

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::execution::SessionStateBuilder;

pub use self::analyzer::type_series_arguments;
pub(super) use self::functions::convert;
pub use self::planner::rewrite_syntax;
pub use self::series::calendar_series;

pub(super) fn register(builder: &mut SessionStateBuilder) {
    builder.expr_planners().get_or_insert_default().insert(0, Arc::new(planner::TimeOperators));
    for rule in &mut builder.analyzer().get_or_insert_default().rules {
        if rule.name() == "type_coercion" {
            *rule = Arc::new(analyzer::CoerceTimes(rule.clone()));
        }
    }
}

/// Returns whether a type has a zone in which local time may differ from UTC.
fn has_offset(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Timestamp(_, Some(zone)) if !matches!(&**zone, "UTC" | "+00" | "+00:00"))
}
