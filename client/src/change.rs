//! Changes of a table's definition by programs: columns, indexes, and when rows expire.

use std::time::{Duration, Instant};

use stela_proto::nameserver::SetTtl;
use stela_proto::nameserver::TableName;
use stela_proto::nameserver::alter_table_request::Change;
use stela_query::{Comparison, Condition, Test};
use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::{Column, ColumnType, Index, TimeUnit, Ttl};
use stela_types::wire;

use super::TableHandle;

/// The time between two looks at an index that is being filled.
const LOOK: Duration = Duration::from_millis(100);

impl TableHandle {
    async fn change(&self, change: Change) -> Result<(), Refusal> {
        let (db, name) = (self.db().to_owned(), self.name().to_owned());
        let table = TableName { db, name, tid: 0 };
        self.client.admin().alter_table(table, change).await?;
        self.refresh().await.map(drop)
    }

    /// Adds a column. It is null in the rows that are there.
    ///
    /// # Errors
    /// The table has such a column, or the name is not valid: then nothing has changed. [`SetFailed`](Code::SetFailed): it
    /// may have been added.
    pub async fn add_column(&self, name: &str, kind: ColumnType) -> Result<(), Refusal> {
        let column = Column { name: name.to_owned(), kind, not_null: false };
        self.change(Change::AddColumn((&column).into())).await
    }

    /// Adds an index, and waits until it has all rows. `time` is as for a [new table](super::NewTable::index). Its rows
    /// expire like those of the first index.
    ///
    /// # Errors
    /// The same as [`add_column`](Self::add_column). [`IndexFilling`](Code::IndexFilling): the index is there, and is still
    /// getting the rows.
    pub async fn add_index(
        &self,
        name: &str,
        columns: &[&str],
        time: Option<&str>,
    ) -> Result<(), Refusal> {
        let omitted = self.add_index_in_unit(name, columns, time, None).await?;
        if omitted > 0 {
            tracing::warn!(index = name, omitted, "rows without a time are not in the new index");
        }
        Ok(())
    }

    /// Like [`add_index`](Self::add_index), and declares the unit of a `BigInt` time column. Returns the number of
    /// [omitted rows](Self::count_rows_without_time).
    ///
    /// # Errors
    /// The same as [`add_index`](Self::add_index).
    pub async fn add_index_in_unit(
        &self,
        name: &str,
        columns: &[&str],
        time: Option<&str>,
        time_unit: Option<TimeUnit>,
    ) -> Result<u64, Refusal> {
        let deadline = Instant::now() + self.client.0.timeout;
        let first = self.schema().first_index().map(|at| self.schema().indexes[at].ttl);
        let ttl = first.unwrap_or_default();
        let index =
            Index { ts: time.map(str::to_owned), ttl, time_unit, ..Index::new(name, columns) };
        let index = self.routes.definition().with_declared_unit(index);
        self.check_ttl(&index).await?;
        let omitted = self.count_rows_without_time(&index).await?;
        self.change(Change::AddIndex((&index).into())).await?;
        while self.routes.definition().filling().is_some() {
            if Instant::now() > deadline {
                return Err(Code::IndexFilling.into());
            }
            self.client.0.driver.sleep(LOOK).await;
            self.refresh().await?;
        }
        Ok(omitted)
    }

    /// Counts the rows that a new index would omit, because their value in its time column is null or negative.
    ///
    /// # Errors
    /// The refusal of the cluster.
    pub async fn count_rows_without_time(&self, index: &Index) -> Result<u64, Refusal> {
        let table = self.routes.definition();
        let Some(at) = index.ts.as_ref().and_then(|ts| table.column(ts)) else { return Ok(0) };
        let zero = match table.columns[at].kind {
            ColumnType::BigInt => Value::BigInt(0),
            ColumnType::Timestamp => Value::Timestamp(0),
            _ => return Ok(0),
        };
        // The time column of the first index has a valid time in every row.
        if table.live_indexes().next().is_some_and(|(_, first)| first.ts == index.ts) {
            return Ok(0);
        }
        let tests = [Test::Null(true), Test::Is(Comparison::Less, zero)];
        let filter = Condition::Any(tests.map(|test| Condition::Column(at, test)).into());
        match self.aggregate_all::<(u64, u64)>().matching(filter).count().await {
            Ok(counts) => Ok(counts.iter().map(|(count, _time)| count).sum()),
            // Tablets below format level 3 cannot count by a filter. They log what they omit.
            Err(e) if e.code == Code::LevelTooLow => Ok(0),
            Err(e) => Err(e),
        }
    }

    /// Deletes an index. The rows stay in the others.
    ///
    /// # Errors
    /// There is no such index, or it is the only one. [`SetFailed`](Code::SetFailed): it may have been deleted.
    pub async fn drop_index(&self, name: &str) -> Result<(), Refusal> {
        self.change(Change::DeleteIndex(name.to_owned())).await
    }

    /// Changes when rows expire, in one index or in all.
    ///
    /// # Errors
    /// There is no such index, or a limit is too large. [`SetFailed`](Code::SetFailed): it may have changed.
    pub async fn set_ttl(&self, ttl: Ttl, index: Option<&str>) -> Result<(), Refusal> {
        for (_, changed) in self.routes.definition().live_indexes() {
            if index.is_none_or(|name| name == changed.name) {
                self.check_ttl(&Index { ttl, ..changed.clone() }).await?;
            }
        }
        let index = index.unwrap_or_default().to_owned();
        self.change(Change::Ttl(SetTtl { ttl: Some(wire::ttl(&ttl)), index })).await
    }
}
