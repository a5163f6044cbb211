//! Requests of Stela's own servers and tools. Programs have no use for them, and no promise covers them.

use std::time::Instant;

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::schema::Table;
use tokio_util::sync::CancellationToken;

use super::Key as _;
use super::read::{
    Answer, Get, Question, Range, ReadFrom, Scanned, Selection, Traversed, Way, common, found,
    get_request, question, scan_request, scanned, something_else,
};
use super::write::When;
use super::{
    AggregateRows, Client, GivenKey, PutOutcome, PutRows, Row, ScanRows, TableHandle, WriteError,
};

impl TableHandle {
    /// A key that is given as text, with each value spelled as its column stores it.
    ///
    /// # Errors
    /// A value does not have the type of its column.
    pub fn spell_key(&self, index: u32, text: &str) -> Result<Bytes, Refusal> {
        let given = GivenKey::Text(text.to_owned().into());
        Ok(given.checked(&self.routes.definition(), index)?.to_key())
    }

    /// Like [`put_if_newest`](Self::put_if_newest), for rows in JSON. `rounded`: the columns whose integers JavaScript may
    /// have rounded to 53 bits. They match what they stand for, and change nothing if they are the same in both rows.
    /// A retry with the same `id` gets the result of the first attempt.
    ///
    /// # Errors
    /// The same.
    pub async fn put_if_newest_rounded<T: serde::Serialize + ?Sized>(
        &self,
        expected: Option<&T>,
        row: &T,
        rounded: &[&str],
        id: Option<&str>,
    ) -> Result<bool, WriteError> {
        super::requests::exchange::put_if_newest(self, expected, row, rounded, id).await
    }
}

impl PutRows<'_> {
    /// Sends no further batch once `stop` is cancelled. Dropping the request instead could leave a row in only some indexes.
    pub fn until_cancelled(mut self, stop: CancellationToken) -> Self {
        self.stop = Some(stop);
        self
    }
}

impl<T> ScanRows<'_, T> {
    /// Reads the time and the stored bytes of all rows.
    ///
    /// # Errors
    /// The refusal of the cluster.
    pub async fn stored(self) -> Result<Vec<(u64, Bytes)>, Refusal> {
        let (mut rows, mut rest) = (Vec::new(), Some(self));
        while let Some(scan) = rest {
            let (page, more) = scan.fetch().await?;
            rows.extend(page);
            rest = more;
        }
        Ok(rows)
    }
}

impl<'a, T> AggregateRows<'a, T> {
    /// Calls `meter` with the additional bytes whenever the query takes more memory. An error ends the query.
    pub fn metered(mut self, meter: &'a (dyn Fn(usize) -> Result<(), Refusal> + Sync)) -> Self {
        self.meter = Some(meter);
        self
    }

    /// The columns of the answer as those of a table, and the time and the bytes of each of its rows.
    ///
    /// # Errors
    /// The refusal of the cluster.
    pub async fn stored(self) -> Result<(Table, Vec<(u64, Bytes)>), Refusal> {
        self.ask().await
    }
}

impl Client {
    /// Like [`traverse`](Self::traverse) of the first index, but only the rows that meet all conditions. With `newest`, only the newest row of
    /// each key is looked at; tablets of the first release ignore that.
    ///
    /// # Errors
    /// The same.
    pub async fn traverse_where(
        &self,
        table: &TableHandle,
        pid: u32,
        limit: u32,
        cursor: Bytes,
        newest: bool,
        conditions: &[String],
    ) -> Result<Traversed, Refusal> {
        let filter = table.row_filter(conditions, None).await?;
        let selection = Selection { newest, filter: filter.as_ref() };
        self.page(table, pid, table.first_index(), limit, cursor, selection).await
    }

    /// Adds existing rows to an index that is being filled, like [`put_if_absent`](Self::put_if_absent). Each row has
    /// its key in that index only. Once the index is filled such rows are refused, so that deleted rows do not come
    /// back.
    ///
    /// # Errors
    /// The same as [`put`](Self::put).
    pub async fn fill(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
    ) -> Result<PutOutcome, WriteError> {
        self.put_rows(table, rows, When::Filling.into()).await
    }

    /// Like [`get`](Self::get), but from the replica at `endpoint` (`host:port`), which may be behind, and without
    /// retries.
    ///
    /// # Errors
    /// The refusal of the tablet, or [`RpcFailed`](Code::RpcFailed) if it does not answer within the client's timeout.
    pub async fn get_at(
        &self,
        endpoint: &str,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        ts: u64,
    ) -> Result<Option<(u64, Bytes)>, Refusal> {
        let q = question(table, index, key);
        let get = Get { ts, ..Get::default() };
        let request = get_request(&q, index, key, get, ReadFrom::Any);
        found(self.ask_at(&q, endpoint, pb::call::Kind::Get(request)).await)
    }

    /// Like [`scan`](Self::scan), but from the replica at `endpoint` (`host:port`), which may be behind, and without
    /// retries.
    ///
    /// # Errors
    /// The refusal of the tablet, or [`RpcFailed`](Code::RpcFailed) if it does not answer within the client's timeout.
    pub async fn scan_at(
        &self,
        endpoint: &str,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        range: Range,
    ) -> Result<Scanned, Refusal> {
        let q = question(table, index, key);
        let request = scan_request(&q, index, key, range, Way::default(), ReadFrom::Any);
        scanned(self.ask_at(&q, endpoint, pb::call::Kind::Scan(request)).await)
    }

    async fn ask_at<R: Answer>(
        &self,
        q: &Question<'_>,
        endpoint: &str,
        kind: pb::call::Kind,
    ) -> Result<R, Refusal> {
        let driver = &self.0.driver;
        let link = driver.link(endpoint);
        let deadline = Instant::now() + self.0.timeout;
        let answer = link.call(driver.handle(), driver.cluster(), kind, q.size, deadline).await;
        let kind = answer.map_err(|lost| Refusal::new(Code::RpcFailed, lost.text))?;
        let (outcome, ..) = common(&kind).ok_or_else(|| something_else(endpoint))?;
        outcome?;
        R::take(kind).ok_or_else(|| something_else(endpoint))
    }

    /// The runtime of the client's thread. A task that runs there avoids the switch between threads for each request.
    /// It must never block, since the connections live on the same thread.
    #[must_use]
    pub fn runtime(&self) -> tokio::runtime::Handle {
        self.0.driver.handle().clone()
    }
}
