//! Requests for Stela's own servers and tools. They are not meant for applications and have no stability guarantee.

mod index_entries;
pub(crate) mod row_builder;

use std::time::{Duration, Instant};

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::row::{self, Value};
use stela_types::schema::Table;
use stela_types::split::{KeySpace, Partitioning};
use tokio_util::sync::CancellationToken;

use crate::metering::Reserved;
use crate::read::{
    Answer, Get, Range, ReadFrom, ScanOptions, Scanned, Selection, Traversed, get_request,
    into_get_result, into_scan_result, read_target, reply_header, scan_request, unexpected_reply,
};
use crate::retry::attempts::target_of;
use crate::table::destination::Destination;
use crate::transport::call::OutgoingCall;
use crate::write::PutMode;
use crate::{
    AggregateRows, Client, GivenKey, Key as _, Page, PutOutcome, PutRows, Row, ScanRows,
    TableHandle, WriteError,
};

impl TableHandle {
    /// Returns the last known assignment of keys to partitions. Unlike that of the schema, it follows splits.
    #[must_use]
    pub fn partitioning(&self) -> Partitioning {
        self.routes.partitioning()
    }

    /// Normalizes a key given as a string, formatting each value as its column stores it.
    ///
    /// # Errors
    /// Fails if a value does not have the type of its column.
    pub fn normalize_key(&self, index: u32, text: &str) -> Result<Bytes, Refusal> {
        let key = GivenKey::Text(text.to_owned().into());
        Ok(key.normalized(&self.routes.definition(), index)?.to_key())
    }

    /// Like [`put_if_newest`](Self::put_if_newest). A retry with the same `id` gets the result of the first attempt.
    ///
    /// # Errors
    /// See [`put_if_newest`](Self::put_if_newest).
    pub async fn put_if_newest_with_id<T: serde::Serialize + ?Sized>(
        &self,
        expected: Option<&T>,
        row: &T,
        id: Option<&str>,
    ) -> Result<bool, WriteError> {
        crate::requests::compare_and_put::put_if_newest(self, expected, row, id).await
    }
}

/// The rows of a query or a feature request, whose memory stays reserved until this is dropped.
pub struct ResultRows {
    /// The columns of the rows, as a table definition.
    pub table: Table,
    rows: Vec<(u64, Vec<Value>)>,
    _reserved: Reserved,
}

impl ResultRows {
    /// Removes the rows, each with its time.
    pub fn take(&mut self) -> Vec<(u64, Vec<Value>)> {
        std::mem::take(&mut self.rows)
    }
}

impl crate::Features {
    /// Like [`get_all`](Self::get_all), without converting the results.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    pub async fn get_all_values<E: serde::Serialize>(
        &self,
        entities: &[E],
    ) -> Result<ResultRows, Refusal> {
        let mut reserved = Reserved::default();
        let rows = self.compute(entities, &mut reserved).await?;
        let rows = rows.into_iter().map(|values| (0, values)).collect();
        Ok(ResultRows { table: self.output().clone(), rows, _reserved: reserved })
    }
}

impl PutRows<'_> {
    /// Sends no further batch once `stop` is cancelled. Dropping the request instead could leave a row in only some
    /// indexes.
    pub fn until_cancelled(mut self, stop: CancellationToken) -> Self {
        self.stop = Some(stop);
        self
    }
}

impl<T> ScanRows<'_, T> {
    /// Like [`page`](Self::page), but returns the time and the stored bytes of each row. `reserved` grows to cover
    /// the rows of all replies but the last.
    ///
    /// # Errors
    /// Returns the error reported by the cluster.
    pub async fn stored_page(self, reserved: &mut Reserved) -> Result<Page<(u64, Bytes)>, Refusal> {
        self.fetch_page(reserved).await
    }

    /// Reads the time and the stored bytes of all rows.
    ///
    /// # Errors
    /// Returns the error reported by the cluster.
    pub async fn stored(self) -> Result<Vec<(u64, Bytes)>, Refusal> {
        let mut rows = Vec::new();
        let mut rest = Some(self);
        while let Some(scan) = rest {
            let (page, more) = scan.fetch().await?;
            rows.extend(page);
            rest = more;
        }
        Ok(rows)
    }
}

impl<T> AggregateRows<'_, T> {
    /// Runs the query without converting its result.
    ///
    /// # Errors
    /// Returns the error reported by the cluster.
    pub async fn values(self) -> Result<ResultRows, Refusal> {
        let mut reserved = Reserved::default();
        let (table, rows) = self.execute_within(&mut reserved).await?;
        Ok(ResultRows { table, rows, _reserved: reserved })
    }

    /// Returns the result's schema as a table definition, and the time and encoded bytes of each result row.
    ///
    /// # Errors
    /// Returns the error reported by the cluster.
    pub async fn stored(self) -> Result<(Table, Vec<(u64, Bytes)>), Refusal> {
        let (table, rows) = self.execute().await?;
        let encode = |(time, values): (u64, Vec<_>)| match row::encode(&table.columns, &values) {
            Ok(bytes) => Ok((time, bytes.into())),
            Err(e) => Err(Refusal::new(Code::InvalidParameter, e.to_string())),
        };
        let rows = rows.into_iter().map(encode).collect::<Result<_, _>>()?;
        Ok((table, rows))
    }
}

impl Client {
    /// Like [`traverse`](Self::traverse) on the first index, but returns only the rows that match all filters. With
    /// `newest`, only the newest row of each key is considered; tablets of the first release ignore this flag.
    ///
    /// # Errors
    /// See [`traverse`](Self::traverse).
    pub async fn traverse_where(
        &self,
        table: &TableHandle,
        key_space: KeySpace,
        limit: u32,
        cursor: Bytes,
        newest: bool,
        conditions: &[String],
    ) -> Result<Traversed, Refusal> {
        let filter = table.row_filter(conditions, None).await?;
        let selection = Selection { newest, filter: filter.as_ref() };
        let page = self
            .traverse_page(table, key_space, table.first_index(), limit, cursor, selection)
            .await?;
        table.refresh_if_wider(page.rows.iter().map(|(_, _, value)| value)).await;
        Ok(page)
    }

    /// Backfills an index with existing rows, like [`put_if_absent`](Self::put_if_absent). Each row carries only its
    /// key for that index. Such rows are rejected once the backfill is complete, so that deleted rows cannot reappear.
    ///
    /// # Errors
    /// See [`put`](Self::put).
    pub async fn fill(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
    ) -> Result<PutOutcome, WriteError> {
        Ok(self.put_rows(table, rows, PutMode::Backfill.into()).await?.outcome)
    }

    /// Like [`get`](Self::get), but reads without retries from the replica at `endpoint` (`host:port`), which may lag.
    ///
    /// # Errors
    /// Returns the tablet's error, or [`RpcFailed`](Code::RpcFailed) if it does not respond within the client's
    /// timeout.
    pub async fn get_at(
        &self,
        endpoint: &str,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        ts: u64,
    ) -> Result<Option<(u64, Bytes)>, Refusal> {
        let partition = read_target(table, index, key);
        let get = Get { ts, ..Get::default() };
        let request = get_request(&partition, index, key, get, ReadFrom::Any);
        into_get_result(
            self.read_from_endpoint(table, key, endpoint, pb::call::Kind::Get(request)).await,
        )
    }

    /// Like [`scan`](Self::scan), but reads without retries from the replica at `endpoint` (`host:port`), which may
    /// lag.
    ///
    /// # Errors
    /// Returns the tablet's error, or [`RpcFailed`](Code::RpcFailed) if it does not respond within the client's
    /// timeout.
    pub async fn scan_at(
        &self,
        endpoint: &str,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        range: Range,
    ) -> Result<Scanned, Refusal> {
        let partition = read_target(table, index, key);
        let request =
            scan_request(&partition, index, key, range, ScanOptions::default(), ReadFrom::Any);
        into_scan_result(
            self.read_from_endpoint(table, key, endpoint, pb::call::Kind::Scan(request)).await,
        )
    }

    async fn read_from_endpoint<R: Answer>(
        &self,
        table: &TableHandle,
        key: &[u8],
        endpoint: &str,
        mut kind: pb::call::Kind,
    ) -> Result<R, Refusal> {
        let destination = Destination::of_key(table.routes.partitioning(), key);
        if let Some(target) = target_of(&mut kind) {
            target.pid = destination.pid;
            target.partition_num = destination.stated_count();
        }

        let driver = &self.0.driver;
        let connection = driver.site().connection(endpoint);
        let deadline = Instant::now() + self.0.timeout;
        let call = OutgoingCall { kind, size: key.len(), max_reply_bytes: 0 };
        let answer = connection
            .call(driver.handle(), call, deadline, || Box::pin(std::future::pending()))
            .await;

        let kind = answer.map_err(|failure| Refusal::new(Code::RpcFailed, failure.text))?;
        let header = reply_header(&kind).ok_or_else(|| unexpected_reply(endpoint))?;
        if header.outcome.as_ref().is_err_and(|error| error.code == Code::PartitionSplit) {
            table.routes.refresh(&self.0);
        }
        header.outcome?;
        R::take(kind).ok_or_else(|| unexpected_reply(endpoint))
    }

    /// Makes puts fail with [`RateLimited`](Code::RateLimited) instead of waiting, for a server that leaves the waiting
    /// to its callers. Only a request that is already partly stored waits, for up to `completion_timeout` per batch.
    pub fn reject_when_rate_limited(&self, completion_timeout: Duration) {
        self.0.completion_timeout.get_or_init(|| completion_timeout);
    }

    /// Returns the runtime of the client's I/O thread. A task spawned on it avoids a thread switch per request, but
    /// must never block, because the connections run on the same thread.
    #[must_use]
    pub fn runtime(&self) -> tokio::runtime::Handle {
        self.0.driver.handle().clone()
    }
}
