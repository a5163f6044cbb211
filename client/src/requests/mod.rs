//! Typed requests on an open table, whose rows are the application's own types.
//!
//! Each request is a builder that is sent when it is awaited.

mod aggregate;
mod columns;
pub(super) mod compare_and_put;
mod filters;
mod newest;
mod read;
mod selector;
mod time_unit;
mod traverse;
mod write;

use std::future::{self, IntoFuture};
use std::marker::PhantomData;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stela_query::RowFilter;
use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::{Column, Index};

use self::selector::RowSelector;
use crate::read::{Filter, Get, Range, ReadFrom, Selection};
use crate::watch::WatchRows;
use crate::write::PutMode;
use crate::{Deletion, GivenKey, Key, TableHandle, WriteError, fields};

pub use self::aggregate::AggregateRows;
pub use self::columns::{ColumnScan, ScanBatch, ScanColumn, ScanColumns, ScanField};
pub use self::filters::check_time_units;
pub use self::read::{CountRows, FindRow, Page, ScanRows};
#[cfg(feature = "internals")]
pub(super) use self::write::reject_empty_keys;
pub use self::write::{DeleteRows, PutRows};

const MAX_CONCURRENT_GETS: usize = 256;

/// The key, the time and the stored bytes of a row.
type ScannedRow = (Bytes, u64, Bytes);

impl TableHandle {
    /// Stores a row: a struct or a map whose fields are columns of the table. In a schemaless table, the fields are
    /// `key` and `value`. For an index without a time column, the row's time is its `time` field, or the current time
    /// if it has none.
    ///
    /// # Errors
    /// After [`WriteError::Refused`], for example for an unknown column, nothing was stored. After
    /// [`WriteError::Unknown`], the row may have been stored.
    pub fn put<T: Serialize + ?Sized>(&self, row: &T) -> PutRows<'_> {
        self.put_all([row])
    }

    /// Stores rows in as few requests as possible, which are sent sequentially.
    ///
    /// # Errors
    /// Fails like [`put`](Self::put). If some rows were stored before the failure, the error is
    /// [`WriteError::Unknown`], and its message gives the number of rows known to be stored.
    pub fn put_all<'r, T: Serialize + ?Sized + 'r>(
        &self,
        rows: impl IntoIterator<Item = &'r T>,
    ) -> PutRows<'_> {
        let rows = fields::serialize_rows(self.schema(), rows);
        PutRows {
            table: self,
            rows,
            time: None,
            options: PutMode::Always.into(),
            once: None,
            stop: None,
        }
    }

    /// Reads the newest row of a key. The result is `None` if the key has no rows.
    ///
    /// # Errors
    /// Fails if the cluster returns an error or the row cannot be converted to `T`.
    pub fn get<T: DeserializeOwned>(&self, key: impl Key) -> FindRow<'_, T> {
        FindRow { selector: self.selector(key), get: Get::default(), row_type: PhantomData }
    }

    /// Reads the rows of a key, newest first. Without a limit, all rows are returned.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    pub fn scan<T: DeserializeOwned>(&self, key: impl Key) -> ScanRows<'_, T> {
        ScanRows::new(self.selector(key), Range::default(), usize::MAX)
    }

    /// Counts the rows of a key.
    ///
    /// # Errors
    /// Returns the error reported by the cluster.
    pub fn count(&self, key: impl Key) -> CountRows<'_> {
        CountRows { selector: self.selector(key), filter: Filter::default() }
    }

    /// Computes aggregates, such as counts and averages, over the rows of a key, either in total or per time bucket.
    /// The tablets aggregate their own rows. Each result row has a `time` field with the start of its bucket.
    ///
    /// ```no_run
    /// # async fn f(readings: &stela_client::TableHandle) -> Result<(), stela_client::Refusal> {
    /// #[derive(serde::Deserialize)]
    /// struct Hour {
    ///     time: u64,
    ///     avg_celsius: Option<f64>,
    /// }
    /// let hours: Vec<Hour> = readings.aggregate("roof").every("1h").avg("celsius").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if the query is rejected, for example for an unknown column, or if a result row cannot be converted to
    /// `T`.
    pub fn aggregate<T: DeserializeOwned>(&self, key: impl Key) -> AggregateRows<'_, T> {
        self.aggregate_keys([key])
    }

    /// Like [`aggregate`](Self::aggregate), over the rows of several keys. Use [`by`](AggregateRows::by) to get a
    /// result for each key.
    ///
    /// # Errors
    /// See [`aggregate`](Self::aggregate).
    pub fn aggregate_keys<T: DeserializeOwned>(
        &self,
        keys: impl IntoIterator<Item = impl Key>,
    ) -> AggregateRows<'_, T> {
        AggregateRows::new(
            self.selector(Bytes::new()),
            Some(keys.into_iter().map(|key| key.given()).collect()),
        )
    }

    /// Like [`aggregate`](Self::aggregate), over all rows of the table.
    ///
    /// # Errors
    /// See [`aggregate`](Self::aggregate).
    pub fn aggregate_all<T: DeserializeOwned>(&self) -> AggregateRows<'_, T> {
        AggregateRows::new(self.selector(Bytes::new()), None)
    }

    /// Deletes the rows of a key, from all indexes.
    ///
    /// # Errors
    /// After [`WriteError::Refused`], nothing was deleted. After [`WriteError::Unknown`], some rows may have been
    /// deleted.
    pub fn delete(&self, key: impl Key) -> DeleteRows<'_> {
        DeleteRows {
            selector: self.selector(key),
            deletion: Deletion::default(),
            id: None,
            includes_expired: false,
        }
    }

    /// Compare-and-put: stores `row` if `expected` is still the newest row of its key in the first index, or if the key
    /// has no rows and `expected` is `None`. Returns whether the row was stored. If several clients have read the same
    /// row, only one of them succeeds.
    ///
    /// # Errors
    /// Fails like [`put`](Self::put), or with [`LevelTooLow`](Code::LevelTooLow) while the cluster has a server of the
    /// first release.
    pub async fn put_if_newest<T: Serialize + ?Sized>(
        &self,
        expected: Option<&T>,
        row: &T,
    ) -> Result<bool, WriteError> {
        compare_and_put::put_if_newest(self, expected, row, None).await
    }

    /// Reads the newest row of each key, in the order of the keys. The reads run concurrently, so this takes little
    /// longer than a single read.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    pub async fn get_all<T: DeserializeOwned>(
        &self,
        keys: impl IntoIterator<Item = impl Key>,
    ) -> Result<Vec<Option<T>>, Refusal> {
        let reads = keys.into_iter().map(|key| self.get(key).into_future());
        stream::iter(reads).buffered(MAX_CONCURRENT_GETS).try_collect().await
    }

    /// Reads the newest row of every key, in no particular order.
    #[must_use]
    pub fn newest<T: DeserializeOwned + Send>(&self) -> BoxStream<'_, Result<T, Refusal>> {
        // Tablets of the first release return the older rows as well.
        let mut last_key = Bytes::new();
        let newest = self.traverse_partitions(true, None).try_filter(move |(key, ..)| {
            let is_new_key = std::mem::replace(&mut last_key, key.clone()) != *key;
            future::ready(is_new_key)
        });
        self.deserialize_stream(newest)
    }

    /// Reads every unexpired row of the table, in no particular order. Rows written concurrently may be missed.
    #[must_use]
    pub fn rows<T: DeserializeOwned + Send>(&self) -> BoxStream<'_, Result<T, Refusal>> {
        self.deserialize_stream(self.traverse_partitions(false, None))
    }

    /// Reads the newest row of every key, if that row matches a filter such as `celsius > 20`.
    #[must_use]
    pub fn newest_where<T: DeserializeOwned + Send>(
        &self,
        condition: impl Into<String>,
    ) -> BoxStream<'_, Result<T, Refusal>> {
        self.read_where(true, condition.into())
    }

    /// Reads the [`rows`](Self::rows) that match a filter such as `celsius > 20`.
    #[must_use]
    pub fn rows_where<T: DeserializeOwned + Send>(
        &self,
        condition: impl Into<String>,
    ) -> BoxStream<'_, Result<T, Refusal>> {
        self.read_where(false, condition.into())
    }

    fn read_where<T: DeserializeOwned + Send>(
        &self,
        newest: bool,
        condition: String,
    ) -> BoxStream<'_, Result<T, Refusal>> {
        let filter = stream::once(async move { self.row_filter(&[condition], None).await });
        self.deserialize_stream(
            filter.map_ok(move |filter| self.traverse_partitions(newest, filter)).try_flatten(),
        )
    }

    /// Streams the rows of the first index, partition by partition. The rows of a key are adjacent, newest first.
    fn traverse_partitions(
        &self,
        newest: bool,
        filter: Option<RowFilter>,
    ) -> impl Stream<Item = Result<ScannedRow, Refusal>> + Send + '_ {
        let index = self.first_index();
        let pages = stream::iter(self.routes.key_spaces()).flat_map(move |key_space| {
            let first = (Some(Bytes::new()), filter.clone());
            stream::try_unfold(first, move |(cursor, filter)| async move {
                let Some(cursor) = cursor else { return Ok(None) };
                let selection = Selection { newest, filter: filter.as_ref() };
                let page =
                    self.client.traverse_page(self, key_space, index, 0, cursor, selection).await?;
                self.refresh_if_wider(page.rows.iter().map(|(_, _, value)| value)).await;
                Ok::<_, Refusal>(Some((page.rows, (page.next, filter))))
            })
        });
        pages.map_ok(|rows| stream::iter(rows).map(Ok)).try_flatten()
    }

    fn deserialize_stream<'a, T: DeserializeOwned + Send>(
        &'a self,
        rows: impl Stream<Item = Result<ScannedRow, Refusal>> + Send + 'a,
    ) -> BoxStream<'a, Result<T, Refusal>> {
        rows.map(|row| {
            let (key, time, value) = row?;
            Ok(fields::deserialize_row(self.schema(), &key, time, &value)?)
        })
        .boxed()
    }

    /// Watches the table for new rows, which are returned as they are committed.
    pub fn watch<T: DeserializeOwned>(&self) -> WatchRows<'_, T> {
        WatchRows::new(self)
    }

    /// Finds the index with exactly these columns, in any order. Returns its name and the key for the given values.
    /// Values are strings as in `ns_client`, with `null` for null.
    ///
    /// # Errors
    /// Fails if there is no such index, if a value is invalid for its column, or if the key is null and cannot be
    /// written as a string. Use [`key_of`](Self::key_of) for null keys.
    pub fn key_by(&self, columns: &[(&str, &str)]) -> Result<(String, String), Refusal> {
        let (name, key) = self.key_of(columns)?;
        let definition = self.routes.definition();
        let index = self.index(Some(&name))?;
        let (stored, _) = key.encode_for_index(&definition, index);

        // The string form is usable only if it encodes to the same key again.
        let text = match key {
            GivenKey::Columns(mut columns) if columns.len() == 1 => columns.remove(0),
            _ => None,
        };
        let text = text.unwrap_or_else(|| stored.clone());
        let (reencoded, _) = GivenKey::Text(text.clone()).encode_for_index(&definition, index);
        if reencoded != stored {
            let text = format!("null has no string form in index {name}: use the key None");
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
        Ok((name, String::from_utf8_lossy(&text).into_owned()))
    }

    /// Like [`key_by`](Self::key_by), but returns a structured key, which also distinguishes these values from others
    /// that have the same encoding in the index.
    ///
    /// # Errors
    /// Fails if there is no such index, or if a value is invalid for its column.
    pub fn key_of(&self, columns: &[(&str, &str)]) -> Result<(String, GivenKey), Refusal> {
        let reject = |code, text: String| Err(Refusal::new(code, text));
        let definition = self.routes.definition();
        let named = |name: &str| columns.iter().find(|(column, _)| *column == name);
        let has_these_columns = |index: &&Index| {
            index.columns.len() == columns.len()
                && index.columns.iter().all(|name| named(name).is_some())
        };
        let Some(index) = definition.live_indexes().map(|(_, index)| index).find(has_these_columns)
        else {
            let requested: Vec<&str> = columns.iter().map(|(name, _)| *name).collect();
            let indexes = definition.live_indexes().map(|(_, index)| index.columns.join(" and "));
            let text = format!(
                "table {} has no index of {}: its indexes have {}",
                self.name(),
                requested.join(" and "),
                indexes.collect::<Vec<_>>().join("; ")
            );
            return reject(Code::IndexNotFound, text);
        };

        // The key lists the values in the order of the index's columns.
        let mut key = Vec::with_capacity(index.columns.len());
        for name in &index.columns {
            let Some(position) = definition.column(name) else { continue };
            let Some((_, text)) = named(name) else { continue };
            let column = Column { not_null: false, ..definition.columns[position].clone() };
            match Value::parse(text, &column) {
                Ok(Value::Null) => key.push(None),
                Ok(value) => key.push(Some(value.text().into())),
                Err(e) => return reject(Code::InvalidParameter, e.to_string()),
            }
        }
        Ok((index.name.clone(), GivenKey::Columns(key)))
    }

    /// Returns the field names of the rows that reads return, in order: the columns (or `key` and `value`), followed by
    /// `time` if an index has no time column.
    #[must_use]
    pub fn fields(&self) -> Vec<&str> {
        fields::names(self.schema())
    }

    /// Converts a stored row that was read through [`Client`](crate::Client). `key` is needed for a schemaless table.
    ///
    /// # Errors
    /// Fails if the row cannot be converted to `T`.
    pub fn convert<T: DeserializeOwned>(
        &self,
        key: &[u8],
        time: u64,
        value: &Bytes,
    ) -> Result<T, Refusal> {
        Ok(fields::deserialize_row(self.schema(), key, time, value)?)
    }

    /// Returns the id of the named index, or of the first index if `name` is `None`.
    pub(super) fn index(&self, name: Option<&str>) -> Result<u32, Refusal> {
        let Some(name) = name else { return Ok(self.first_index()) };
        let definition = self.routes.definition();
        let id = definition.index(name).and_then(|id| u32::try_from(id).ok());
        id.ok_or_else(|| {
            let names: Vec<&str> =
                definition.live_indexes().map(|(_, index)| index.name.as_str()).collect();
            let text =
                format!("table {} has no index '{name}': it has {}", self.name(), names.join(", "));
            Refusal::new(Code::IndexNotFound, text)
        })
    }

    /// Like [`index`](Self::index), but refreshes the schema if the name is unknown, because the index may have been
    /// added since.
    pub(super) async fn find_index(&self, name: Option<&str>) -> Result<u32, Refusal> {
        if self.index(name).is_err() {
            // If no nameserver responds, report the error for the cached schema.
            let _ = Box::pin(self.refresh()).await;
        }
        self.index(name)
    }

    fn selector(&self, key: impl Key) -> RowSelector<'_> {
        let replicas = ReadFrom::Leader;
        RowSelector {
            table: self,
            key: key.given(),
            index: None,
            times: [None; 2],
            is_empty: false,
            above_zero: false,
            replicas,
            conditions: Vec::new(),
        }
    }
}

/// Gives a request builder the methods that refine its selector: the index, and optionally replicas and filters.
macro_rules! selector_methods {
    ($name:ident$(<$row:ident>)?) => {
        impl<'a$(, $row)?> $name<'a$(, $row)?> {
            /// Selects the index that the key belongs to. The default is the first index.
            pub fn index(mut self, name: &str) -> Self {
                self.selector.index = Some(name.to_owned());
                self
            }
        }
    };
    ($name:ident$(<$row:ident>)?, replicas) => {
        selector_methods!($name$(<$row>)?);

        impl<'a$(, $row)?> $name<'a$(, $row)?> {
            /// Selects the replicas that may serve the read. The default is the leader, which has every acknowledged
            /// write.
            pub fn read_from(mut self, replicas: ReadFrom) -> Self {
                self.selector.replicas = replicas;
                self
            }
        }
    };
    ($name:ident$(<$row:ident>)?, conditions) => {
        selector_methods!($name$(<$row>)?, replicas);

        impl<'a$(, $row)?> $name<'a$(, $row)?> {
            /// Adds a filter, such as `celsius > 20 and room in ('hall', 'attic')`. Rows must match all filters. Pass
            /// values from users through [`bind`](crate::bind).
            pub fn filter(mut self, condition: impl Into<String>) -> Self {
                self.selector.conditions.push(condition.into());
                self
            }
        }
    };
}

use selector_methods;
