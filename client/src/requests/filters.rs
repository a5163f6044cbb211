//! Compiles filters and aggregate queries against a table's schema.

use std::ops::Range;
use std::sync::Arc;

use stela_query::{ColumnPredicate, Condition, RowFilter};
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::row::Value;
use stela_types::schema::{Table, TimeUnit};

use crate::TableHandle;

/// The format level that introduced filters. An older tablet would ignore a filter and return all rows.
pub(super) const FILTER_LEVEL: Level = Level(3);
/// The times from 2001 to 2096 in ms, which no other unit has in those years.
const PLAUSIBLE_MILLIS: Range<i64> = 1_000_000_000_000..4_000_000_000_000;

/// Rejects a filter that compares a time column in another unit with a time in ms, as a bound `datetime` is.
///
/// # Errors
/// Fails for such a filter, or for an invalid one.
pub fn check_time_units(conditions: &[String], table: &Table) -> Result<(), Refusal> {
    for (_, index) in table.live_indexes() {
        let unit = index.time_unit.filter(|unit| *unit != TimeUnit::Milliseconds);
        let Some((unit, name)) = unit.zip(index.ts.as_ref()) else { continue };
        let parsed = Condition::parse_all(conditions, &table.columns)?;
        let Some((condition, column)) = parsed.zip(table.column(name)) else { continue };

        if compares_with_millis(&condition, column) {
            let text = format!(
                "the filter compares {name}, whose unit is {unit}, with a time in ms: give an integer in that unit, or use start and end"
            );
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
    }
    Ok(())
}

fn compares_with_millis(condition: &Condition, column: usize) -> bool {
    let is_millis =
        |value: &Value| matches!(value, Value::BigInt(time) if PLAUSIBLE_MILLIS.contains(time));
    match condition {
        Condition::All(operands) | Condition::Any(operands) => {
            operands.iter().any(|operand| compares_with_millis(operand, column))
        }
        Condition::Column(other, _) if *other != column => false,
        Condition::Column(_, ColumnPredicate::Is(_, value)) => is_millis(value),
        Condition::Column(_, ColumnPredicate::In(_, values)) => values.iter().any(is_millis),
        Condition::Column(..) => false,
    }
}

impl TableHandle {
    /// Checks that the format level is active which these features need.
    pub(crate) async fn require_level(&self, level: Level, features: &str) -> Result<(), Refusal> {
        if self.routes.level() < level {
            self.refresh().await?;
        }
        if self.routes.level() < level {
            let text = format!(
                "{features} need format level {level}: upgrade all servers; 'stela cluster level' shows what blocks the upgrade"
            );
            return Err(Refusal::new(Code::LevelTooLow, text));
        }
        Ok(())
    }

    /// Builds a filter or a query from the table's schema, after checking that all tablets support them.
    pub(crate) async fn prepare<T>(
        &self,
        compile: impl Fn(Arc<Table>) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        self.require_level(FILTER_LEVEL, "aggregates and conditions").await?;
        self.compile(compile).await
    }

    /// Builds something from the cached schema or, if that fails, from a refreshed one.
    pub(super) async fn compile<T>(
        &self,
        compile: impl Fn(Arc<Table>) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        if let Ok(compiled) = compile(self.routes.definition()) {
            return Ok(compiled);
        }

        // The expression may use a newly added column. If no nameserver responds, report the error for the cached
        // schema.
        let _ = self.refresh().await;
        compile(self.routes.definition())
    }

    /// Builds the filter that combines all `conditions` and `extra` with AND. Returns `None` if `conditions` is empty.
    pub(crate) async fn row_filter(
        &self,
        conditions: &[String],
        extra: Option<Condition>,
    ) -> Result<Option<RowFilter>, Refusal> {
        if conditions.is_empty() {
            return Ok(None);
        }

        let compile = |table: Arc<Table>| {
            check_time_units(conditions, &table)?;
            let parsed = Condition::parse_all(conditions, &table.columns)?;
            let condition = Condition::both(extra.clone(), parsed);
            condition.map(|condition| RowFilter::new(condition, table)).transpose()
        };
        // Box the future, so that it does not enlarge the futures of unfiltered reads.
        Box::pin(self.prepare(compile)).await
    }
}
