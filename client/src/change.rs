//! Table changes: columns, indexes, TTLs and options.

use std::time::{Duration, Instant};

use stela_proto::nameserver::alter_table_request::Change;
use stela_proto::nameserver::{AddColumns, SetTtl, ShowTableReply, TableName};
use stela_query::{ColumnPredicate, Comparison, Condition};
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::row::Value;
use stela_types::schema::{
    Column, ColumnSources, ColumnType, Index, OptionChanges, Table, TimeUnit, Ttl, TtlKind,
    WIDE_TABLES_LEVEL,
};
use stela_types::wire;

use crate::TableHandle;

/// How often to check whether an index backfill has finished.
const BACKFILL_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl TableHandle {
    async fn alter(&self, change: Change) -> Result<(), Refusal> {
        let table = TableName { db: self.db().to_owned(), name: self.name().to_owned(), tid: 0 };
        self.client.admin().alter_table(table, change).await?;
        self.refresh().await.map(drop)
    }

    /// Adds a column, which is null in existing rows.
    ///
    /// # Errors
    /// Fails without changing anything if the column exists or the name is invalid. After
    /// [`SetFailed`](Code::SetFailed), the column may have been added.
    pub async fn add_column(&self, name: &str, kind: ColumnType) -> Result<(), Refusal> {
        let column = Column { name: name.to_owned(), kind, not_null: false };
        self.alter(Change::AddColumn((&column).into())).await
    }

    /// Adds columns atomically. It skips those whose names exist, whatever their types, so concurrent callers do not
    /// conflict. Afterwards, [`schema`](Self::schema) has all of the names.
    ///
    /// # Errors
    /// Fails without changing anything if a name is invalid, or with [`TooManyColumns`](Code::TooManyColumns). After
    /// [`SetFailed`](Code::SetFailed), the columns may have been added. Below format level 5 they are added one at a
    /// time, so a failure of the cluster or a concurrent addition can leave only some of them.
    pub async fn add_columns(&self, columns: &[(String, ColumnType)]) -> Result<(), Refusal> {
        self.add_columns_with_sources(columns, &ColumnSources::new()).await
    }

    /// Like [`add_columns`](Self::add_columns), for line protocol.
    #[doc(hidden)]
    pub async fn add_columns_with_sources(
        &self,
        columns: &[(String, ColumnType)],
        sources: &ColumnSources,
    ) -> Result<(), Refusal> {
        let columns: Vec<Column> = columns
            .iter()
            .map(|(name, kind)| Column { name: name.clone(), kind: *kind, not_null: false })
            .collect();
        let admin = self.client.admin();
        let listing = admin.show_table(self.db(), self.name(), false).await?;

        for change in self.plan_additions(&listing, &columns, sources)? {
            let table =
                TableName { db: self.db().to_owned(), name: self.name().to_owned(), tid: 0 };
            if let Err(error) = admin.alter_table(table, change).await
                && error.code != Code::ColumnExists
            {
                return Err(error);
            }
        }
        self.refresh().await.map(drop)
    }

    /// Returns the changes that add the missing columns, after checking that all of them are valid for the current
    /// definition and format level.
    fn plan_additions(
        &self,
        listing: &ShowTableReply,
        columns: &[Column],
        sources: &ColumnSources,
    ) -> Result<Vec<Change>, Refusal> {
        let mut tables = listing.tables.iter().filter_map(|row| row.table.as_ref());
        let current = tables.find(|table| table.db == self.db() && table.name == self.name());
        let mut table = Table::try_from(current.ok_or(Code::TableNotFound)?)?;

        let level = Level::of_message(listing.level);
        let missing = table.add_missing_columns(columns, level)?;
        table.validate()?;

        // Lower format levels can add only one column per change. If no column is missing, the list is empty.
        let encoded = missing.iter().map(stela_proto::common::Column::from);
        if level < WIDE_TABLES_LEVEL || missing.is_empty() {
            return Ok(encoded.map(Change::AddColumn).collect());
        }
        Ok(vec![Change::AddColumns(AddColumns {
            columns: encoded.collect(),
            sources: wire::encode_sources(sources),
        })])
    }

    /// Adds an index and waits until it is backfilled. `time` has the same meaning as for a [new
    /// table](crate::NewTable::index). The index inherits the TTL of the first index.
    ///
    /// # Errors
    /// Fails like [`add_column`](Self::add_column). [`IndexFilling`](Code::IndexFilling) means that the index exists
    /// but is still being backfilled.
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
    /// See [`add_index`](Self::add_index).
    pub async fn add_index_in_unit(
        &self,
        name: &str,
        columns: &[&str],
        time: Option<&str>,
        time_unit: Option<TimeUnit>,
    ) -> Result<u64, Refusal> {
        let deadline = Instant::now() + self.client.0.timeout;
        let first_ttl =
            self.schema().first_index().map(|position| self.schema().indexes[position].ttl);
        let ttl = first_ttl.unwrap_or_default();
        let index =
            Index { ts: time.map(str::to_owned), ttl, time_unit, ..Index::new(name, columns) };
        let index = self.routes.definition().with_declared_unit(index);

        self.check_ttl(&index).await?;
        let omitted = self.count_rows_without_time(&index).await?;
        self.alter(Change::AddIndex((&index).into())).await?;

        // The index exists now, but cannot be read until its backfill is complete.
        while self.routes.definition().filling().is_some() {
            if Instant::now() > deadline {
                return Err(Code::IndexFilling.into());
            }
            self.client.0.driver.sleep(BACKFILL_POLL_INTERVAL).await;
            self.refresh().await?;
        }
        Ok(omitted)
    }

    /// Counts the rows that a new index would omit, because their value in its time column is null or negative.
    ///
    /// # Errors
    /// Returns the error reported by the cluster.
    pub async fn count_rows_without_time(&self, index: &Index) -> Result<u64, Refusal> {
        let table = self.routes.definition();
        let Some(position) = index.ts.as_ref().and_then(|ts| table.column(ts)) else {
            return Ok(0);
        };
        let zero = match table.columns[position].kind {
            ColumnType::BigInt => Value::BigInt(0),
            ColumnType::Timestamp => Value::Timestamp(0),
            _ => return Ok(0),
        };

        // The time column of the first index has a valid time in every row.
        if table.live_indexes().next().is_some_and(|(_, first)| first.ts == index.ts) {
            return Ok(0);
        }

        let predicates = [ColumnPredicate::Null(true), ColumnPredicate::Is(Comparison::Less, zero)];
        let filter = Condition::Any(
            predicates.map(|predicate| Condition::Column(position, predicate)).into(),
        );
        match self.aggregate_all::<(u64, u64)>().matching(filter).count().await {
            Ok(counts) => Ok(counts.iter().map(|(count, _time)| count).sum()),
            // Tablets below format level 3 cannot count by a filter. They log what they omit.
            Err(e) if e.code == Code::LevelTooLow => Ok(0),
            Err(e) => Err(e),
        }
    }

    /// Drops an index. Its rows remain in the other indexes.
    ///
    /// # Errors
    /// Fails if the index does not exist or is the only one. After [`SetFailed`](Code::SetFailed), the index may have
    /// been dropped.
    pub async fn drop_index(&self, name: &str) -> Result<(), Refusal> {
        self.alter(Change::DeleteIndex(name.to_owned())).await
    }

    /// Changes table options atomically. Each is a name and a value as for a [new table](crate::NewTable::option):
    /// `set_options(&[("min_insync_zones", "2"), ("leader_zone", "west")])`. The name `replicas` sets the number of
    /// replicas, which the cluster then adds or removes in the background.
    ///
    /// # Errors
    /// Fails without changing anything if an option is unknown, invalid or fixed at creation, or needs a higher format
    /// level. After [`SetFailed`](Code::SetFailed), the options may have changed.
    pub async fn set_options(&self, options: &[(&str, &str)]) -> Result<(), Refusal> {
        let assignments: Vec<_> =
            options.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let changes = OptionChanges::parse(&assignments)
            .map_err(|error| Refusal::new(Code::InvalidParameter, error.to_string()))?;
        self.client.admin().change_options(self.db(), self.name(), &changes).await.map(drop)
    }

    /// Returns the index called `index`, or all indexes, with these limits in their TTLs. A limit that is `None` keeps its
    /// value. This changes nothing, so that the caller can make other changes before the one that deletes rows.
    ///
    /// # Errors
    /// Fails if the index does not exist, or if [`set_ttl`](Self::set_ttl) would reject one of the TTLs.
    #[doc(hidden)]
    pub async fn indexes_with_ttl_limits(
        &self,
        minutes: Option<u64>,
        rows: Option<u64>,
        index: Option<&str>,
    ) -> Result<Vec<Index>, Refusal> {
        let indexes = self.schema().live_indexes().map(|(_, index)| index);
        let changed: Vec<Index> = indexes
            .filter(|other| index.is_none_or(|name| name == other.name))
            .map(|index| Index { ttl: with_limits(index.ttl, minutes, rows), ..index.clone() })
            .collect();
        if changed.is_empty() {
            let text = "it has no such index: stela table show lists its indexes";
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let mut definition = self.schema().clone();
        definition.indexes.clone_from(&changed);
        definition.check().map_err(|reason| Refusal::new(Code::InvalidParameter, reason))?;
        for index in &changed {
            self.check_ttl(index).await?;
        }
        Ok(changed)
    }

    /// Sets the TTL of one index, or of all indexes if `index` is `None`.
    ///
    /// # Errors
    /// Fails if the index does not exist or a limit is too large. After [`SetFailed`](Code::SetFailed), the TTL may
    /// have changed.
    pub async fn set_ttl(&self, ttl: Ttl, index: Option<&str>) -> Result<(), Refusal> {
        for (_, changed) in self.routes.definition().live_indexes() {
            if index.is_none_or(|name| name == changed.name) {
                self.check_ttl(&Index { ttl, ..changed.clone() }).await?;
            }
        }

        let index = index.unwrap_or_default().to_owned();
        self.alter(Change::Ttl(SetTtl { ttl: Some(wire::ttl(&ttl)), index })).await
    }
}

/// Returns a TTL with the given limits. A limit that is `None` keeps its value.
fn with_limits(current: Ttl, minutes: Option<u64>, rows: Option<u64>) -> Ttl {
    let abs = minutes.unwrap_or(if current.kind == TtlKind::Latest { 0 } else { current.abs });
    let lat = rows.unwrap_or(if current.kind == TtlKind::Absolute { 0 } else { current.lat });
    if current.kind == TtlKind::AbsAndLat {
        Ttl { abs, lat, ..current }
    } else {
        Ttl::either(abs, lat)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_that_is_not_given_keeps_its_value() {
        let both = Ttl { kind: TtlKind::AbsAndLat, abs: 5, lat: 7 };
        for (minutes, rows, before, after) in [
            (Some(9), None, Ttl::default(), Ttl::either(9, 0)),
            (Some(9), None, Ttl::either(0, 7), Ttl::either(9, 7)),
            (None, Some(0), Ttl::either(5, 7), Ttl::either(5, 0)),
            (None, Some(2), both, Ttl { lat: 2, ..both }),
        ] {
            assert_eq!(with_limits(before, minutes, rows), after, "{minutes:?} {rows:?}");
        }
    }
}
