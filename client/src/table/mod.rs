//! An open table: the [`versions`] of its schema, the [`routing`] to its partitions, and a [`session`] with each.
//! A request remembers its [`destination`], because the partitions may split.

pub(crate) mod destination;
pub(crate) mod routing;
pub(crate) mod session;
mod versions;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use stela_types::code::{Code, Refusal};
use stela_types::row::{self, RowError, Value};
use stela_types::schema::Signature;
use stela_types::schema::{Index, Table, limits};
use stela_types::table;
use tokio::sync::Mutex;

use self::routing::Routes;
use self::session::Sessions;
use self::versions::SchemaHistory;
use crate::transport::in_flight::TableBudget;
use crate::{Client, Shared};

/// Returns the indexes added after the given schema version. A schemaless table has none.
pub(super) fn added_since(table: &Table, version: u32) -> impl Iterator<Item = (u32, &Index)> {
    let added = table
        .live_indexes()
        .filter(move |(_, index)| table.has_schema() && index.added.version > version);
    added.filter_map(|(id, index)| Some((u32::try_from(id).ok()?, index)))
}

/// A row to store. [`TableHandle::row`] and [`TableHandle::plain`] build one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// The time of the row in indexes without a ts column, in ms since 1970.
    pub time: u64,
    /// The id and the key of each index that the row belongs to.
    pub dimensions: Vec<(u32, Bytes)>,
    /// The stored bytes.
    pub value: Bytes,
}

impl Row {
    /// Returns the approximate size of the row in a request, with a fixed overhead for each key and for the row.
    pub(super) fn size(&self) -> usize {
        const KEY_OVERHEAD_BYTES: usize = 8;
        const ROW_OVERHEAD_BYTES: usize = 16;

        let key_bytes: usize =
            self.dimensions.iter().map(|(_, key)| key.len() + KEY_OVERHEAD_BYTES).sum();
        self.value.len() + key_bytes + ROW_OVERHEAD_BYTES
    }
}

/// An open table, returned by [`Client::table`](crate::Client::table). It stays usable while partitions move or split.
/// Once the table is dropped, requests fail with `TableNotFound`.
pub struct TableHandle {
    /// The client that opened the table, without its table cache, which would create a reference cycle.
    pub(super) client: Client,
    schema: SchemaHistory,
    table: table::Table,
    pub(super) routes: Arc<Routes>,
    pub(super) sessions: Sessions,
    pub(super) in_flight: TableBudget,
    /// When a refresh last failed to find the extra columns of a row.
    last_failed_refresh: Mutex<Option<Instant>>,
}

/// How long rows are read without their unknown columns before the schema refresh is retried.
const SCHEMA_REFRESH_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The number of definitions after which opening a table returns a new handle.
const MAX_REUSED_DEFINITIONS: usize = 16;

impl TableHandle {
    pub(super) fn new(shared: Arc<Shared>, schema: Table, routes: Routes) -> Self {
        let client = Client(shared, Arc::default());
        let sessions = Sessions::new(schema.partition_num);
        Self {
            client,
            table: (&schema).into(),
            schema: SchemaHistory::new(schema),
            routes: Arc::new(routes),
            sessions,
            in_flight: TableBudget::default(),
            last_failed_refresh: Mutex::default(),
        }
    }

    /// Returns the definition that the table had when it was opened, with only the fields of the first release.
    #[must_use]
    pub fn table(&self) -> &table::Table {
        &self.table
    }

    /// Returns the latest known definition of the table. It is updated when columns or indexes are added.
    ///
    /// Its partition count stays as it was when the table was opened. Reading each of those partitions returns all
    /// rows, even if they have split since.
    #[must_use]
    pub fn schema(&self) -> &Table {
        self.schema.newest()
    }

    /// Returns the signature of the columns by which rows are encoded, and of the indexes for which they get keys.
    pub(crate) fn signature(&self) -> Signature {
        self.schema.column_signature().with(self.routes.index_signature())
    }

    /// Returns whether this handle may be returned again for a table with this definition. A handle keeps all of its
    /// earlier definitions, which would take quadratic memory for a table that gains thousands of columns one by one.
    pub(super) fn is_reusable_for(&self, table: &Table) -> bool {
        self.schema() == table && self.schema.count() <= MAX_REUSED_DEFINITIONS
    }

    /// Fetches added columns and indexes from the nameservers, and returns whether the schema changed. This happens
    /// automatically when a read returns a row with more columns, and when a row to be stored does not match the
    /// schema.
    ///
    /// # Errors
    /// Fails if the table was dropped or no nameserver responds.
    pub async fn refresh(&self) -> Result<bool, Refusal> {
        self.routes.refresh_now(&self.client.0).await?;
        Ok(self.schema.add(&self.routes.definition()))
    }

    /// On a standby cluster, returns how stale reads of this table may be: it has every write that the primary had
    /// acknowledged that long ago. The result is zero on any other cluster, and `None` until the first copy is
    /// complete.
    ///
    /// # Errors
    /// Fails if the table was dropped or no nameserver responds.
    pub async fn staleness(&self) -> Result<Option<Duration>, Refusal> {
        let reply = self.client.admin().show_table(self.db(), self.name(), false).await?;
        let row = reply.tables.first().ok_or(Code::TableNotFound)?;
        Ok(match row.complete_until {
            None => Some(Duration::ZERO),
            Some(0) => None,
            Some(time) => Some(Duration::from_millis(crate::clock::now().saturating_sub(time))),
        })
    }

    /// Refreshes the schema if any of these rows has more columns than are known.
    pub(super) async fn refresh_if_wider(&self, rows: impl IntoIterator<Item = &Bytes>) {
        let known_columns = || self.schema().columns.len();
        if known_columns() == 0 {
            return;
        }
        let max_columns =
            rows.into_iter().filter_map(|row| row::columns_of(row)).max().unwrap_or(0);
        if max_columns <= known_columns() {
            return;
        }

        // Many concurrent reads may see such rows, so the lock lets only one of them refresh.
        let mut last_failure = self.last_failed_refresh.lock().await;
        if max_columns <= known_columns()
            || last_failure.is_some_and(|time: Instant| time.elapsed() < SCHEMA_REFRESH_RETRY_DELAY)
        {
            return;
        }

        // If the refresh fails, only the known columns are read.
        let _ = self.refresh().await;
        *last_failure = (max_columns > known_columns()).then(Instant::now);
    }

    /// Looks for added columns, unless a refresh has failed recently. After a failure, only the known columns are read.
    pub(super) async fn try_refresh(&self) {
        let last_failure = *self.last_failed_refresh.lock().await;
        let may_retry =
            last_failure.is_none_or(|time| time.elapsed() >= SCHEMA_REFRESH_RETRY_DELAY);
        if may_retry && self.refresh().await.is_err() {
            *self.last_failed_refresh.lock().await = Some(Instant::now());
        }
    }

    /// Returns the name of the table.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.schema().name
    }

    /// Returns the database of the table, or an empty string if it has none.
    #[must_use]
    pub fn db(&self) -> &str {
        &self.schema().db
    }

    /// Returns the id of the table in its cluster.
    #[must_use]
    pub fn tid(&self) -> u32 {
        self.schema().tid.0
    }

    /// Returns the id of the partition that a key is last known to belong to. After a split, that may be a partition
    /// which [`schema`](Self::schema) does not count.
    #[must_use]
    pub fn partition_of(&self, key: &[u8]) -> u32 {
        self.routes.partitioning().partition_of(key).0
    }

    /// Rejects a partition that the schema does not count. If it exists by now, its rows are read with its ancestor's.
    pub(super) fn check_partition(&self, pid: u32) -> Result<(), Refusal> {
        let count = self.schema().partition_num;
        if pid < count {
            return Ok(());
        }

        let text = format!(
            "table {} was opened without partition {pid}: the id must be below {count}",
            self.name()
        );
        Err(Refusal::new(Code::InvalidParameter, text))
    }

    /// Returns the endpoint (`host:port`) of the last known leader of a partition.
    #[must_use]
    pub fn leader(&self, pid: u32) -> Option<String> {
        self.routes.route(pid).leader.as_ref().map(|leader| leader.endpoint().to_owned())
    }

    /// Returns the endpoints (`host:port`) of the last known replicas of a partition.
    #[must_use]
    pub fn replicas(&self, pid: u32) -> Vec<String> {
        self.routes
            .route(pid)
            .replicas
            .iter()
            .map(|replica| replica.connection.endpoint().to_owned())
            .collect()
    }

    /// Builds a row of a table with a schema from one value per column. `time`, in ms since 1970, applies to the
    /// indexes without a ts column.
    ///
    /// # Errors
    /// Fails if the number or the types of the values do not match the columns.
    pub fn row(&self, values: &[Value], time: u64) -> Result<Row, RowError> {
        let schema = self.schema();
        // The application may not know about newly added columns, which default to null.
        let lacks_added_columns =
            (schema.first_columns()..schema.columns.len()).contains(&values.len());
        let values = if lacks_added_columns {
            let mut padded = values.to_vec();
            padded.resize(schema.columns.len(), Value::Null);
            Cow::Owned(padded)
        } else {
            Cow::Borrowed(values)
        };
        let value = Bytes::from(row::encode(&schema.columns, &values)?);

        let mut dimensions = Vec::with_capacity(schema.indexes.len());
        for (id, index) in schema.live_indexes() {
            let key = schema.key(index, &values);
            let is_too_long = key.len() > limits::KEY;
            dimensions.extend(u32::try_from(id).ok().map(|id| (id, key)));
            // A put rejects the row, and further copies of a large column would only take memory.
            if is_too_long {
                break;
            }
        }
        Ok(Row { time, dimensions, value })
    }

    /// Adds the keys of the indexes that were added after the table was opened.
    ///
    /// # Errors
    /// Fails if the bytes of a row do not match the columns of the table.
    pub(super) fn add_new_index_keys(
        &self,
        newest: &Table,
        rows: &mut [Row],
    ) -> Result<(), RowError> {
        let added: Vec<_> = added_since(newest, self.schema.first().version()).collect();
        if added.is_empty() {
            return Ok(());
        }

        for row in rows {
            let values = row::decode(&newest.columns, &row.value)?;
            row.dimensions.retain(|(id, _)| !added.iter().any(|(new, _)| new == id));
            row.dimensions
                .extend(added.iter().map(|(id, index)| (*id, newest.key(index, &values))));
        }
        Ok(())
    }

    /// Returns the time of a row in the index of its first key.
    pub(super) fn time_in_first_index(&self, row: &Row) -> u64 {
        let definition = self.routes.definition();
        if let Some((id, _)) = row.dimensions.first()
            && let Some(index) = definition.indexes.get(*id as usize)
            && index.ts.is_some()
            && let Ok(values) = row::decode(&definition.columns, &row.value)
            && let Some(column_time) = definition.time(index, &values)
        {
            return column_time;
        }
        row.time
    }

    /// Builds a row of a table without a schema. `time` is in ms since 1970.
    #[must_use]
    pub fn plain(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, time: u64) -> Row {
        Row { time, dimensions: vec![(self.first_index(), key.into())], value: value.into() }
    }

    /// Returns the id of the default index, which is the first one that has not been dropped.
    #[must_use]
    pub fn first_index(&self) -> u32 {
        self.schema().first_index().and_then(|id| u32::try_from(id).ok()).unwrap_or(0)
    }

    /// Decodes the bytes of a stored row into one value per column.
    ///
    /// # Errors
    /// Fails if the bytes do not match the columns of the table.
    pub fn decode(&self, value: &[u8]) -> Result<Vec<Value>, RowError> {
        row::decode(&self.schema().columns, value)
    }
}
