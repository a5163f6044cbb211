//! Compiles filters and aggregate queries against a table's schema.

use std::sync::Arc;

use stela_query::{Condition, RowFilter};
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::schema::Table;

use crate::TableHandle;

/// The format level that introduced filters. An older tablet would ignore a filter and return all rows.
pub(super) const FILTER_LEVEL: Level = Level(3);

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
            let parsed = Condition::parse_all(conditions, &table.columns)?;
            let condition = Condition::both(extra.clone(), parsed);
            condition.map(|condition| RowFilter::new(condition, table)).transpose()
        };
        // Box the future, so that it does not enlarge the futures of unfiltered reads.
        Box::pin(self.prepare(compile)).await
    }
}
