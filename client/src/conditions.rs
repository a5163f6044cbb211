//! Prepares conditions and questions for the tablets of a table.

use std::sync::Arc;

use stela_query::{Condition, RowFilter};
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::schema::Table;

use super::TableHandle;

/// A tablet that does not know this level would ignore a condition, and return all rows.
const LEVEL: Level = Level(3);

impl TableHandle {
    /// Makes a filter or a question for the columns that the table has, if all tablets understand such a thing.
    pub(super) async fn prepare<T>(
        &self,
        make: impl Fn(Arc<Table>) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        if self.routes.level() < LEVEL {
            self.refresh().await?;
        }
        if self.routes.level() < LEVEL {
            let text = format!(
                "aggregates and conditions need format level {LEVEL}: upgrade all servers; \
                 'stela cluster level' says what the level waits for"
            );
            return Err(Refusal::new(Code::LevelTooLow, text));
        }
        if let Ok(made) = make(self.routes.definition()) {
            return Ok(made);
        }
        // It may be about a column that was added since. Without a nameserver, the error is that of the known columns.
        let _ = self.refresh().await;
        make(self.routes.definition())
    }

    /// The filter for rows that meet all these conditions, and a `further` one. `None`: there are no conditions.
    pub(super) async fn row_filter(
        &self,
        conditions: &[String],
        further: Option<Condition>,
    ) -> Result<Option<RowFilter>, Refusal> {
        if conditions.is_empty() {
            return Ok(None);
        }
        let make = |table: Arc<Table>| {
            let asked = Condition::parse_all(conditions, &table.columns)?;
            let condition = Condition::both(further.clone(), asked);
            condition.map(|condition| RowFilter::new(condition, table)).transpose()
        };
        // Reads without a condition need no room for this.
        Box::pin(self.prepare(make)).await
    }
}
