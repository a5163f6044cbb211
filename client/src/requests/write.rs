//! The builders for puts and deletes.

use std::collections::HashMap;
use std::future::IntoFuture;
use std::iter::Peekable;

use futures::TryFutureExt as _;
use stela_types::code::{Code, Refusal};
use stela_types::schema::Ack;
use tokio_util::sync::CancellationToken;

use super::selector::{ResolvedKey, RowSelector};
use super::selector_methods;
use crate::clock::now;
use crate::fields::{self, ConversionError, Fields};
use crate::metering::Reserved;
use crate::sending::Sending;
use crate::write::{IdempotencyKey, PutMode, PutOptions, check_row_limits};
use crate::{Deletion, PutOutcome, PutReport, Row, RowCounts, TableHandle, WriteError};

/// The approximate size of the batches in which rows are sent.
const BATCH_BYTES: usize = 1 << 20;
/// The number of rows per batch of a put with an idempotency key. Batching by size would let a schema change between
/// two attempts give the same id to different rows. This value must never change.
const IDEMPOTENT_BATCH_ROWS: usize = 1000;

/// The memory of a key or a value in addition to its bytes.
const ALLOCATION_OVERHEAD_BYTES: usize = 64;
/// Encoded rows are reserved whenever they have grown by this size.
const RESERVATION_STEP_BYTES: usize = 64 << 10;

selector_methods!(DeleteRows);

/// A request to store rows: see [`TableHandle::put`].
#[must_use = "nothing is stored until it is awaited"]
pub struct PutRows<'a> {
    pub(super) table: &'a TableHandle,
    pub(super) rows: Result<Vec<(Fields, Option<u64>)>, ConversionError>,
    pub(super) time: Option<u64>,
    pub(super) options: PutOptions,
    /// The idempotency key, from which each batch derives its own.
    pub(super) once: Option<String>,
    /// No further batch is sent once this is cancelled.
    pub(crate) stop: Option<CancellationToken>,
}

impl PutRows<'_> {
    /// Sets the time of rows that have none, in ms since 1970. The default is the current time.
    pub fn at(self, time: u64) -> Self {
        Self { time: Some(time), ..self }
    }

    /// Overrides the table's setting for which replicas must have the rows before they are acknowledged.
    pub fn ack(self, ack: Ack) -> Self {
        Self { options: PutOptions { ack: Some(ack), ..self.options }, ..self }
    }

    /// Skips rows that already exist with the same key, time and content. This makes it safe to retry a put whose
    /// outcome is unknown.
    pub fn if_absent(self) -> Self {
        Self { options: PutOptions { mode: PutMode::IfAbsent, ..self.options }, ..self }
    }

    /// Sets an idempotency key, such as the name of the file that the rows come from. If any process retries the put
    /// with the same id and the same rows in the same order, nothing is stored twice.
    /// A partition remembers an id for at least two minutes, and until 65,536 other ids have followed it. Until then,
    /// it rejects other rows with that id with [`Code::IdempotencyKeyReused`].
    pub fn once(self, id: impl Into<String>) -> Self {
        Self { once: Some(id.into()), ..self }
    }

    /// Stores the rows, and reports how many were added, have replaced others, were skipped or had expired.
    ///
    /// # Errors
    /// See [`Client::put`](crate::Client::put). All rows are checked before any is sent.
    pub async fn with_report(self) -> Result<PutReport, WriteError> {
        if let Some(time) = self.time {
            fields::check_time(time).map_err(rejected_write)?;
        }
        let table = self.table;
        let time = self.time.unwrap_or_else(now);
        let row_fields = match self.rows {
            Ok(row_fields) => row_fields,
            Err(e) => {
                // The row may use a newly added column. Refresh the schema so that a retry can succeed.
                let _ = table.refresh().await;
                return Err(rejected_write(e));
            }
        };

        let untimed: Vec<bool> = row_fields
            .iter()
            .map(|(_, own_time)| own_time.is_none() && self.time.is_none())
            .collect();
        let mut reserved = Reserved::default();
        let encoding = encode_rows(table, row_fields, time, &mut reserved);
        let encoded = match &self.stop {
            Some(stop) => stop.run_until_cancelled(encoding).await,
            None => Some(encoding.await),
        };
        let Some(encoded) = encoded else { return Err(disconnected_error()) };
        let rows = encoded.map_err(WriteError::Refused)?;
        check_distinct(table, &rows, &untimed).map_err(WriteError::Refused)?;

        let once = self.once.as_deref().map(|id| (id, &untimed[..]));
        send_batches(table, rows, &self.options, once, self.stop.as_ref()).await
    }
}

/// Sends rows one batch at a time, until all are stored, a batch fails, or `stop` is cancelled. `once` has the
/// idempotency key, and marks the rows that have no time of their own.
async fn send_batches(
    table: &TableHandle,
    rows: Vec<Row>,
    options: &PutOptions,
    once: Option<(&str, &[bool])>,
    stop: Option<&CancellationToken>,
) -> Result<PutReport, WriteError> {
    let total = rows.len();
    let mut stored = 0;
    let mut batch_number = 0;
    let mut report = PutReport::empty();
    report.outcome.existed = total > 0;

    let mut rows = rows.into_iter().peekable();
    while rows.peek().is_some() {
        let batch = take_batch(&mut rows, once.is_some());
        let count = batch.len();
        batch_number += 1;

        // Each batch has its own id.
        let once = once.map(|(id, untimed)| {
            let rows =
                batch.iter().zip(&untimed[stored..]).map(|(row, is_untimed)| (row, !is_untimed));
            IdempotencyKey::of_put(format!("{batch_number} {id}"), table.schema(), rows)
        });
        let options = PutOptions { once, is_continuation: stored > 0, ..options.clone() };
        let result = match stop {
            Some(stop) if stop.is_cancelled() => Err(disconnected_error()),
            _ => table.client.put_rows(table, batch, options).await,
        };

        match result {
            Ok(PutReport { outcome, counts }) => {
                report.outcome.add(outcome);
                report.counts = RowCounts::sum(report.counts, counts);
            }
            Err(error) if stored == 0 => return Err(error),
            // Earlier batches are stored, so the put as a whole was not refused.
            Err(error) => {
                let rest = match &error {
                    WriteError::Refused(_) => "and no others".to_owned(),
                    WriteError::Unknown(_) => format!("and of the next {count} some may be"),
                };
                let error = error.refusal();
                let text =
                    format!("{error} (of {total} rows, the first {stored} are stored, {rest})");
                return Err(WriteError::Unknown(text));
            }
        }
        stored += count;
    }
    Ok(report)
}

/// Takes the rows of the next request: a fixed number if the put has an idempotency key, and otherwise by size.
fn take_batch(rows: &mut Peekable<impl Iterator<Item = Row>>, is_idempotent: bool) -> Vec<Row> {
    let mut batch = Vec::new();
    let mut size = 0;
    while let Some(row) = rows.peek() {
        let fits = if is_idempotent {
            batch.len() < IDEMPOTENT_BATCH_ROWS
        } else {
            size == 0 || size + row.size() <= BATCH_BYTES
        };
        if !fits {
            break;
        }
        size += row.size();
        batch.extend(rows.next());
    }
    batch
}

impl<'a> IntoFuture for PutRows<'a> {
    type Output = Result<PutOutcome, WriteError>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.with_report().map_ok(|report| report.outcome))
    }
}

/// A request to delete rows: see [`TableHandle::delete`].
#[must_use = "nothing is deleted until it is awaited"]
pub struct DeleteRows<'a> {
    pub(super) selector: RowSelector<'a>,
    pub(super) deletion: Deletion,
    pub(super) id: Option<String>,
    pub(super) includes_expired: bool,
}

impl DeleteRows<'_> {
    /// Sets an idempotency key, as [`PutRows::once`] does. A retry by any process then does not delete rows that were
    /// written after the first attempt succeeded. Below format level 4, the id is ignored.
    pub fn once(self, id: impl Into<String>) -> Self {
        Self { id: Some(id.into()), ..self }
    }

    /// Also deletes the rows that have expired in the key's index but are live in another. This reads all rows of the
    /// other indexes: see [`TableHandle::indexes_with_more_history`] for when it is needed.
    pub fn including_expired(self) -> Self {
        Self { includes_expired: true, ..self }
    }

    /// Deletes only rows at or after `time`, in ms since 1970.
    pub fn start(mut self, time: u64) -> Self {
        self.selector.times[0] = Some(time);
        self.deletion.oldest = time.checked_sub(1);
        self
    }

    /// Deletes only rows before `time`, in ms since 1970.
    pub fn end(mut self, time: u64) -> Self {
        self.selector.is_empty = time == 0;
        self.selector.times[1] = Some(time);
        self.deletion.newest = Some(time.saturating_sub(1));
        self
    }

    /// Deletes only rows after `time`, in ms since 1970.
    pub fn after(mut self, time: u64) -> Self {
        self.selector.times[0] = Some(time);
        self.deletion.oldest = Some(time);
        self
    }

    /// Deletes only rows at or before `time`, in ms since 1970.
    pub fn until(mut self, time: u64) -> Self {
        self.selector.times[1] = Some(time);
        self.deletion.newest = Some(time);
        self
    }
}

impl<'a> IntoFuture for DeleteRows<'a> {
    type Output = Result<PutOutcome, WriteError>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let ResolvedKey { index, key, matcher } =
                self.selector.resolve().await.map_err(WriteError::Refused)?;
            if self.selector.is_empty {
                return Ok(PutOutcome { parts: Vec::new(), existed: false });
            }

            let table = self.selector.table;
            let client = &table.client;
            let matcher = matcher.as_ref();
            let rows = (self.deletion, self.includes_expired);
            match &self.id {
                None => client.delete_matching(table, index, &key, matcher, rows, None).await,
                Some(id) => client.delete_once(table, index, &key, matcher, rows, id).await,
            }
        })
    }
}

fn disconnected_error() -> WriteError {
    WriteError::Refused(Refusal::new(Code::RpcFailed, "the caller has disconnected"))
}

/// Encodes and checks all rows of a put. `reserved` grows to cover them.
async fn encode_rows(
    table: &TableHandle,
    row_fields: Vec<(Fields, Option<u64>)>,
    time: u64,
    reserved: &mut Reserved,
) -> Result<Vec<Row>, Refusal> {
    let is_batch = row_fields.len() > 1;
    let mut rows = Vec::with_capacity(row_fields.len());
    let mut unreserved_bytes = 0;
    for (i, fields) in row_fields.into_iter().enumerate() {
        let encoded =
            encode_row(table, fields, time).and_then(|row| check_row_limits(&row).map(|_| row));
        let row = match encoded {
            Ok(row) => row,
            Err(error) if is_batch => {
                return Err(Refusal::new(error.code, format!("row {}: {}", i + 1, error.text)));
            }
            Err(error) => return Err(error),
        };

        // A row has a key for every index, so it can be far larger than its fields.
        unreserved_bytes += row.size() + (row.dimensions.len() + 1) * ALLOCATION_OVERHEAD_BYTES;
        if unreserved_bytes > RESERVATION_STEP_BYTES {
            reserved.add(std::mem::take(&mut unreserved_bytes)).await?;
        }
        rows.push(row);
    }
    Ok(rows)
}

/// Rejects a batch whose rows would replace each other only because they all default to the current time. `untimed`
/// marks the rows that have no time of their own.
fn check_distinct(table: &TableHandle, rows: &[Row], untimed: &[bool]) -> Result<(), Refusal> {
    let schema = table.schema();
    if schema.options.replace.is_nothing() || !schema.time_from_request() {
        return Ok(());
    }

    let mut seen = HashMap::new();
    for (i, row) in rows.iter().enumerate().filter(|(i, _)| untimed[*i]) {
        if let Some(earlier) = seen.insert(row.dimensions.first(), i) {
            let text = format!(
                "rows {} and {} have the same key and no time, so one would replace the other (replace=time): give each row a time",
                earlier + 1,
                i + 1
            );
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
    }
    Ok(())
}

pub(super) fn rejected_write(e: ConversionError) -> WriteError {
    WriteError::Refused(e.into())
}

/// Encodes a row, using `time` if it has no time of its own. Rejects empty keys.
pub(super) fn encode_row(
    table: &TableHandle,
    (fields, own_time): (Fields, Option<u64>),
    time: u64,
) -> Result<Row, Refusal> {
    let time = own_time.unwrap_or(time);
    reject_empty_keys(table, build(table, fields, time)?)
}

pub(crate) fn reject_empty_keys(table: &TableHandle, row: Row) -> Result<Row, Refusal> {
    let Some((index, _)) = row.dimensions.iter().find(|(_, key)| key.is_empty()) else {
        return Ok(row);
    };

    let index = table.schema().indexes.get(*index as usize);
    let text = match index.and_then(|index| index.columns.first()) {
        Some(column) => format!("column {column} has an index, and must not be an empty string"),
        None => "the key must not be empty".to_owned(),
    };
    Err(Refusal::new(Code::InvalidDimension, text))
}

fn build(table: &TableHandle, fields: Fields, time: u64) -> Result<Row, Refusal> {
    match fields {
        Fields::Plain { key, value } => Ok(table.plain(key, value, time)),
        Fields::Columns(values) => {
            table.row(&values, time).map_err(|e| Refusal::new(Code::PutFailed, e.to_string()))
        }
    }
}
