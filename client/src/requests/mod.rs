//! Requests on an open table, whose rows are values of the program's own types.
//!
//! Each is a builder that sends the request when it is awaited.

mod aggregate;
pub(super) mod exchange;
mod newest;
mod place;
mod read;
mod write;

use std::future::{self, Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stela_query::RowFilter;
use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::{Column, Index};

pub use self::aggregate::AggregateRows;
pub(super) use self::newest::{apart, may_share};
use self::place::Place;
pub use self::read::{CountRows, FindRow, Page, ScanRows};
pub use self::write::{DeleteRows, PutRows};
use super::fields;
use super::read::{Filter, Get, Range, ReadFrom, Selection};
use super::watch::WatchRows;
use super::write::When;
use super::{Deletion, GivenKey, Key, TableHandle, WriteError};

/// How many keys are read at a time.
const AT_ONCE: usize = 256;

/// The key, the time and the stored bytes of a row.
type ScannedRow = (Bytes, u64, Bytes);
pub(super) type Sending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

impl TableHandle {
    /// Stores a row: a struct or a map whose fields are columns of the table. In a table without a schema, the fields
    /// are `key` and `value`. If an index takes the time of the row from no column, it is the field `time`, or else the
    /// present.
    ///
    /// # Errors
    /// [`WriteError::Refused`]: nothing was stored, for example as there is no such column.
    /// [`WriteError::Unknown`]: it may have been stored.
    pub fn put<T: Serialize + ?Sized>(&self, row: &T) -> PutRows<'_> {
        self.put_all([row])
    }

    /// Stores rows, in as few requests as possible, one after the other.
    ///
    /// # Errors
    /// The same as [`put`](Self::put). If some rows were stored before the error, it is [`WriteError::Unknown`], and
    /// its text says how many are certainly there.
    pub fn put_all<'r, T: Serialize + ?Sized + 'r>(
        &self,
        rows: impl IntoIterator<Item = &'r T>,
    ) -> PutRows<'_> {
        let rows = fields::read_all(self.schema(), rows);
        PutRows { table: self, rows, time: None, how: When::Always.into(), stop: None }
    }

    /// Reads the newest row of a key, or `None`.
    ///
    /// # Errors
    /// The refusal of the cluster, or that the row does not fit the type.
    pub fn get<T: DeserializeOwned>(&self, key: impl Key) -> FindRow<'_, T> {
        FindRow { at: self.place(key), get: Get::default(), of: PhantomData }
    }

    /// Reads the rows of a key, newest first: all of them, if there is no limit.
    ///
    /// # Errors
    /// The same as [`get`](Self::get).
    pub fn scan<T: DeserializeOwned>(&self, key: impl Key) -> ScanRows<'_, T> {
        ScanRows::new(self.place(key), Range::default(), usize::MAX)
    }

    /// Counts the rows of a key.
    ///
    /// # Errors
    /// The refusal of the cluster.
    pub fn count(&self, key: impl Key) -> CountRows<'_> {
        CountRows { at: self.place(key), filter: Filter::default() }
    }

    /// Asks about the rows of a key: their number, averages and other aggregates, all of them or for each hour or month.
    /// The tablets compute them where the rows are. Each answer has the field `time`, at which its bucket begins.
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
    /// The refusal of the cluster, for example as there is no such column, or that an answer does not fit the type.
    pub fn aggregate<T: DeserializeOwned>(&self, key: impl Key) -> AggregateRows<'_, T> {
        self.aggregate_keys([key])
    }

    /// Asks about the rows of several keys together, or with [`by`](AggregateRows::by) about each. Otherwise it is like
    /// [`aggregate`](Self::aggregate).
    ///
    /// # Errors
    /// The same.
    pub fn aggregate_keys<T: DeserializeOwned>(
        &self,
        keys: impl IntoIterator<Item = impl Key>,
    ) -> AggregateRows<'_, T> {
        AggregateRows::new(
            self.place(Bytes::new()),
            Some(keys.into_iter().map(|key| key.given()).collect()),
        )
    }

    /// Asks about all rows of the table. Otherwise it is like [`aggregate`](Self::aggregate).
    ///
    /// # Errors
    /// The same.
    pub fn aggregate_all<T: DeserializeOwned>(&self) -> AggregateRows<'_, T> {
        AggregateRows::new(self.place(Bytes::new()), None)
    }

    /// Deletes the rows of a key, from all indexes.
    ///
    /// # Errors
    /// [`WriteError::Refused`]: nothing was deleted. [`WriteError::Unknown`]: some rows may have been deleted.
    pub fn delete(&self, key: impl Key) -> DeleteRows<'_> {
        DeleteRows { at: self.place(key), which: Deletion::default(), id: None }
    }

    /// Stores a row if `expected` is still the newest row of its key in the first index, or if the key has no row and
    /// `expected` is `None`. Returns whether it was stored. So of several programs that have read the same row, only one
    /// replaces it.
    ///
    /// # Errors
    /// The same as [`put`](Self::put). [`LevelTooLow`](Code::LevelTooLow) while a server of the first release belongs to
    /// the cluster.
    pub async fn put_if_newest<T: Serialize + ?Sized>(
        &self,
        expected: Option<&T>,
        row: &T,
    ) -> Result<bool, WriteError> {
        exchange::put_if_newest(self, expected, row, &[], None).await
    }

    /// Reads the newest row of each of these keys, in their order. It takes hardly longer than that of one key.
    ///
    /// # Errors
    /// The same as [`get`](Self::get).
    pub async fn get_all<T: DeserializeOwned>(
        &self,
        keys: impl IntoIterator<Item = impl Key>,
    ) -> Result<Vec<Option<T>>, Refusal> {
        let found = keys.into_iter().map(|key| self.get(key).into_future());
        stream::iter(found).buffered(AT_ONCE).try_collect().await
    }

    /// Reads the newest row of every key, in no particular order.
    #[must_use]
    pub fn newest<T: DeserializeOwned + Send>(&self) -> BoxStream<'_, Result<T, Refusal>> {
        // Tablets of the first release return the older rows as well.
        let mut last = Bytes::new();
        let newest = self.pages(true, None).try_filter(move |(key, ..)| {
            let other = std::mem::replace(&mut last, key.clone()) != *key;
            future::ready(other)
        });
        self.read(newest)
    }

    /// Reads every row of the table, except expired ones, in no particular order. Rows that are written meanwhile may
    /// be missing.
    #[must_use]
    pub fn rows<T: DeserializeOwned + Send>(&self) -> BoxStream<'_, Result<T, Refusal>> {
        self.read(self.pages(false, None))
    }

    /// Reads the newest row of every key, if that row meets a condition such as `celsius > 20`.
    #[must_use]
    pub fn newest_where<T: DeserializeOwned + Send>(
        &self,
        condition: impl Into<String>,
    ) -> BoxStream<'_, Result<T, Refusal>> {
        self.read_where(true, condition.into())
    }

    /// Reads the [`rows`](Self::rows) that meet a condition such as `celsius > 20`.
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
        self.read(filter.map_ok(move |filter| self.pages(newest, filter)).try_flatten())
    }

    /// The rows of the first index, partition by partition. Those of a key follow each other, newest first.
    fn pages(
        &self,
        newest: bool,
        filter: Option<RowFilter>,
    ) -> impl Stream<Item = Result<ScannedRow, Refusal>> + Send + '_ {
        let index = self.first_index();
        let pages = stream::iter(0..self.schema().partition_num).flat_map(move |pid| {
            let first = (Some(Bytes::new()), filter.clone());
            stream::try_unfold(first, move |(cursor, filter)| async move {
                let Some(cursor) = cursor else { return Ok(None) };
                let selection = Selection { newest, filter: filter.as_ref() };
                let page = self.client.page(self, pid, index, 0, cursor, selection).await?;
                self.keep_up(page.rows.iter().map(|(_, _, value)| value)).await;
                Ok::<_, Refusal>(Some((page.rows, (page.next, filter))))
            })
        });
        pages.map_ok(|rows| stream::iter(rows).map(Ok)).try_flatten()
    }

    fn read<'a, T: DeserializeOwned + Send>(
        &'a self,
        rows: impl Stream<Item = Result<ScannedRow, Refusal>> + Send + 'a,
    ) -> BoxStream<'a, Result<T, Refusal>> {
        rows.map(|row| {
            let (key, time, value) = row?;
            Ok(fields::write(self.schema(), &key, time, &value)?)
        })
        .boxed()
    }

    /// Watches the table: returns its new rows as they are committed.
    pub fn watch<T: DeserializeOwned>(&self) -> WatchRows<'_, T> {
        WatchRows::new(self)
    }

    /// Finds the index with exactly these columns, in any order. Returns its name, and the key that a row with these
    /// values has there. Values are text, as in `ns_client`; `null` is null.
    ///
    /// # Errors
    /// There is no such index, a text is no value of its column, or the key is null and no text stands for
    /// that: [`key_of`](Self::key_of) returns it.
    pub fn key_by(&self, columns: &[(&str, &str)]) -> Result<(String, String), Refusal> {
        let (name, key) = self.key_of(columns)?;
        let (definition, index) = (self.routes.definition(), self.index(Some(&name))?);
        let stored = key.stored(&definition, index).0;
        let text = match key {
            GivenKey::Columns(mut columns) if columns.len() == 1 => columns.remove(0),
            _ => None,
        };
        let text = text.unwrap_or_else(|| stored.clone());
        if GivenKey::Text(text.clone()).stored(&definition, index).0 != stored {
            let text = format!("no text is null in index {name}: take the key None");
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
        Ok((name, String::from_utf8_lossy(&text).into_owned()))
    }

    /// Finds the index with exactly these columns, in any order, like [`key_by`](Self::key_by). The key that it returns
    /// also tells rows with these values from others that the index stores under the same key.
    ///
    /// # Errors
    /// There is no such index, or a text is no value of its column.
    pub fn key_of(&self, columns: &[(&str, &str)]) -> Result<(String, GivenKey), Refusal> {
        let refuse = |code, text: String| Err(Refusal::new(code, text));
        let definition = self.routes.definition();
        let named = |name: &str| columns.iter().find(|(column, _)| *column == name);
        let all = |index: &&Index| {
            index.columns.len() == columns.len() && index.columns.iter().all(|c| named(c).is_some())
        };
        let Some(index) = definition.live_indexes().map(|(_, index)| index).find(all) else {
            let asked: Vec<&str> = columns.iter().map(|(name, _)| *name).collect();
            let indexes = definition.live_indexes().map(|(_, index)| index.columns.join(" and "));
            let text = format!(
                "table {} has no index of {}: its indexes have {}",
                self.name(),
                asked.join(" and "),
                indexes.collect::<Vec<_>>().join("; ")
            );
            return refuse(Code::IndexNotFound, text);
        };
        let mut key = Vec::with_capacity(index.columns.len());
        for name in &index.columns {
            let column = definition
                .column(name)
                .map(|at| Column { not_null: false, ..definition.columns[at].clone() });
            let Some((column, (_, text))) = column.zip(named(name)) else { continue };
            match Value::parse(text, &column) {
                Ok(Value::Null) => key.push(None),
                Ok(value) => key.push(Some(value.text().into())),
                Err(e) => return refuse(Code::InvalidParameter, e.to_string()),
            }
        }
        Ok((index.name.clone(), GivenKey::Columns(key)))
    }

    /// The names of the fields that rows have when they are read, in order: the columns, or `key` and `value`; then `time`,
    /// if an index takes the time of a row from no column.
    #[must_use]
    pub fn fields(&self) -> Vec<&str> {
        fields::names(self.schema())
    }

    /// Converts a stored row that was read with [`Client`](super::Client). A plain table needs its key as well.
    ///
    /// # Errors
    /// The row does not fit the type.
    pub fn convert<T: DeserializeOwned>(
        &self,
        key: &[u8],
        time: u64,
        value: &Bytes,
    ) -> Result<T, Refusal> {
        Ok(fields::write(self.schema(), key, time, value)?)
    }

    /// The number of an index; `None`: of the first one.
    pub(super) fn index(&self, name: Option<&str>) -> Result<u32, Refusal> {
        let Some(name) = name else { return Ok(self.first_index()) };
        let definition = self.routes.definition();
        let at = definition.index(name).and_then(|at| u32::try_from(at).ok());
        at.ok_or_else(|| {
            let names: Vec<&str> =
                definition.live_indexes().map(|(_, index)| index.name.as_str()).collect();
            let text =
                format!("table {} has no index '{name}': it has {}", self.name(), names.join(", "));
            Refusal::new(Code::IndexNotFound, text)
        })
    }

    /// Like [`index`](Self::index), but asks the nameservers for an unknown name, because the index may have been added.
    pub(super) async fn find_index(&self, name: Option<&str>) -> Result<u32, Refusal> {
        if self.index(name).is_err() {
            // Without a nameserver, the error is that of the known indexes.
            let _ = Box::pin(self.refresh()).await;
        }
        self.index(name)
    }

    fn place(&self, key: impl Key) -> Place<'_> {
        let replicas = ReadFrom::Leader;
        Place {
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

macro_rules! placed {
    ($name:ident$(<$row:ident>)?) => {
        impl<'a$(, $row)?> $name<'a$(, $row)?> {
            /// The name of the index that has the key. The default is the first one.
            pub fn index(mut self, name: &str) -> Self {
                self.at.index = Some(name.to_owned());
                self
            }
        }
    };
    ($name:ident$(<$row:ident>)?, replicas) => {
        placed!($name$(<$row>)?);

        impl<'a$(, $row)?> $name<'a$(, $row)?> {
            /// The replicas that may answer. By default only the leader does, which has every acknowledged write.
            pub fn read_from(mut self, replicas: ReadFrom) -> Self {
                self.at.replicas = replicas;
                self
            }
        }
    };
    ($name:ident$(<$row:ident>)?, conditions) => {
        placed!($name$(<$row>)?, replicas);

        impl<'a$(, $row)?> $name<'a$(, $row)?> {
            /// Only rows that meet a condition, such as `celsius > 20 and room in ('hall', 'attic')`. If there are several,
            /// rows must meet all.
            pub fn filter(mut self, condition: impl Into<String>) -> Self {
                self.at.conditions.push(condition.into());
                self
            }
        }
    };
}

use placed;
