//! Columnar scans.
//!
//! A request is compiled into a [`plan`], with one [`source`] for each partition. The [`stream`] reads pages from
//! several sources at a time. Below format level 5, the [`fallback`] builds the same batches from rows.

mod fallback;
mod plan;
mod source;
mod stream;

use std::collections::BTreeSet;
use std::future::IntoFuture;

use bytes::Bytes;
use stela_query::scan::{ColumnBuffers, FieldType};
use stela_types::code::Refusal;

pub use self::stream::ColumnScan;
use super::{RowSelector, selector_methods};
use crate::read::ReadFrom;
use crate::sending::Sending;
use crate::{GivenKey, Key, TableHandle};

selector_methods!(ScanColumns, conditions);

const DEFAULT_CONCURRENCY: usize = 4;

/// A column that a scan can [select](ScanColumns::select).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScanColumn {
    /// A [field](TableHandle::fields) of the table. The added field `time` is a `bigint` if the unit of the scanned
    /// index is not milliseconds.
    Named(String),
    /// The row's encoded key in the scanned index, as the binary field `key`.
    Key,
    /// The row's time in the scanned index and in its unit, as the timestamp field `time`.
    Time,
}

impl From<&str> for ScanColumn {
    fn from(name: &str) -> Self {
        Self::Named(name.to_owned())
    }
}

impl From<String> for ScanColumn {
    fn from(name: String) -> Self {
        Self::Named(name)
    }
}

/// The definition of one column of a scan's batches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanField {
    /// The name of the column.
    pub name: String,
    /// The type of its values.
    pub kind: FieldType,
}

/// Rows of one partition, by column.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanBatch {
    /// The id of the partition. Rows that a split has moved may still be listed under their earlier one.
    pub partition: u32,
    /// The number of rows, which is at least 1.
    pub rows: usize,
    /// The values of each of the scan's [fields](ColumnScan::fields).
    pub columns: Vec<ColumnBuffers>,
}

/// A columnar scan: see [`TableHandle::scan_columns`].
#[must_use = "nothing is read until it is awaited"]
pub struct ScanColumns<'a> {
    /// The selector's own key is ignored in favor of `keys`.
    selector: RowSelector<'a>,
    columns: Option<Vec<ScanColumn>>,
    keys: Option<Vec<GivenKey>>,
    partitions: Option<BTreeSet<u32>>,
    /// The inclusive start of the time range.
    start: u64,
    /// The exclusive end of the time range.
    end: Option<u64>,
    limit: Option<usize>,
    concurrency: usize,
}

impl TableHandle {
    /// Reads the table as batches of columns, which takes much less CPU time than reading its [`rows`](Self::rows).
    ///
    /// Each row that exists throughout the scan is returned once, even if leaders change or partitions split. Rows that
    /// are written concurrently may be missed. Within a partition, the rows of a key are adjacent and newest first.
    ///
    /// ```no_run
    /// # use futures::TryStreamExt as _;
    /// # async fn f(readings: &stela_client::TableHandle) -> Result<(), stela_client::Refusal> {
    /// let mut scan = readings.scan_columns().select(["room", "celsius"]).filter("celsius > 20").await?;
    /// while let Some(batch) = scan.try_next().await? {
    ///     println!("{} rows, starting with {:?}", batch.rows, batch.columns[0].value(0));
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if the scan is invalid, for example for an unknown column, or if its first page cannot be read.
    pub fn scan_columns(&self) -> ScanColumns<'_> {
        ScanColumns {
            selector: self.selector(Bytes::new()),
            columns: None,
            keys: None,
            partitions: None,
            start: 0,
            end: None,
            limit: None,
            concurrency: DEFAULT_CONCURRENCY,
        }
    }
}

impl ScanColumns<'_> {
    /// Returns only these columns, in this order. The default is all [fields](TableHandle::fields) that the table has
    /// when the scan starts. Without any column, the batches only count their rows.
    pub fn select(self, columns: impl IntoIterator<Item = impl Into<ScanColumn>>) -> Self {
        Self { columns: Some(columns.into_iter().map(Into::into).collect()), ..self }
    }

    /// Includes only the rows of this key.
    pub fn key(self, key: impl Key) -> Self {
        self.keys([key])
    }

    /// Includes only the rows of these keys. Duplicate keys count once.
    pub fn keys(self, keys: impl IntoIterator<Item = impl Key>) -> Self {
        Self { keys: Some(keys.into_iter().map(|key| key.given()).collect()), ..self }
    }

    /// Includes only the rows in these partitions, so that several workers can share a table. The ids are those of the
    /// handle's [`schema`](TableHandle::schema), so all workers must have opened the table with the same count.
    pub fn partitions(self, ids: impl IntoIterator<Item = u32>) -> Self {
        Self { partitions: Some(ids.into_iter().collect()), ..self }
    }

    /// Includes only rows at or after `time`, in ms since 1970.
    pub fn start(mut self, time: u64) -> Self {
        self.selector.times[0] = Some(time);
        Self { start: time, ..self }
    }

    /// Includes only rows before `time`, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.selector.times[1] = Some(time);
        Self { end: Some(time), ..self }
    }

    /// Includes only rows after `time`, in ms since 1970.
    pub fn after(self, time: u64) -> Self {
        Self { start: time.saturating_add(1), ..self.start(time) }
    }

    /// Includes only rows at or before `time`, in ms since 1970.
    pub fn until(self, time: u64) -> Self {
        Self { end: time.checked_add(1), ..self.end(time) }
    }

    /// Sets the maximum number of rows, over all partitions.
    pub fn limit(self, rows: usize) -> Self {
        Self { limit: Some(rows), ..self }
    }

    /// Limits how many partitions are read at a time. The default is 4. With 1, the partitions are returned in order.
    pub fn concurrency(self, partitions: usize) -> Self {
        Self { concurrency: partitions.max(1), ..self }
    }
}

impl<'a> IntoFuture for ScanColumns<'a> {
    type Output = Result<ColumnScan<'a>, Refusal>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(ColumnScan::open(self))
    }
}
