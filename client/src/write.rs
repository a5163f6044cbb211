//! Writes. Each partition gets one request with one id, which is retried unchanged until its outcome is known (R32,
//! R33).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::quota::retry_after;
use stela_types::route::murmur64;
use stela_types::schema::{Ack, Table, limits};
use stela_types::wire;

use crate::retry::attempts::{Attempts, RetryAction};
use crate::retry::rate_limit::{RateLimitRetries, longest_delay};
use crate::sending::Sending;
use crate::table::added_since;
use crate::table::session::{Session, Slot};
use crate::transport::connection_pin::{ConnectionPin, PinnedConnection};
use crate::{Client, Row, Shared, TableHandle, WriteError};

/// The maximum number of sessions tried for one request, if the partition forgets each of them.
const MAX_SESSION_ATTEMPTS: u32 = 3;

/// Identifies an acknowledged write in one partition. A read [`After`](crate::ReadFrom::After) it sees the write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteToken {
    /// The id of the partition.
    pub pid: u32,
    /// The offset of the write in the log of the partition.
    pub offset: u64,
    /// The epoch of the leader that acknowledged it.
    pub epoch: u64,
    /// The number of unclean elections in the partition before the write (R16). Together with the offset, it tells a
    /// replica what to wait for (R35).
    pub uncleans: u64,
}

/// An acknowledged write: every partition involved has acknowledged its part.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PutOutcome {
    /// One token per partition.
    pub parts: Vec<WriteToken>,
    /// Whether nothing was stored because every row already existed ([`put_if_absent`](Client::put_if_absent)).
    pub existed: bool,
}

/// The options of a put.
#[derive(Clone, Debug)]
pub(super) struct PutOptions {
    /// The replicas that must have the rows, or `None` for the table's setting.
    pub(super) ack: Option<Ack>,
    pub(super) mode: PutMode,
    /// The idempotency key, which identifies the request even if another process retries it.
    pub(super) once: Option<String>,
    /// For a compare-and-put of a single row, the expected newest row of its first key.
    pub(super) newest: Option<Option<pb::ScanRow>>,
    /// Whether earlier batches of the same request are stored.
    pub(super) is_continuation: bool,
}

impl From<PutMode> for PutOptions {
    fn from(mode: PutMode) -> Self {
        Self { ack: None, mode, once: None, newest: None, is_continuation: false }
    }
}

/// Derives request ids from an idempotency key, so that a retry by another process uses the same ids. Each id depends
/// on the key and on the number of earlier requests to the same partition.
#[derive(Debug, Default)]
pub(super) struct IdempotentIds {
    id: String,
    sent: Mutex<HashMap<u32, u64>>,
}

impl IdempotentIds {
    fn next(&self, pid: u32) -> u64 {
        let mut sent = self.sent.lock();
        let sent = sent.entry(pid).or_default();
        *sent += 1;
        // 0 is "no request id" on the wire.
        murmur64(self.id.as_bytes(), *sent).max(1)
    }
}

impl PutOutcome {
    /// Merges the outcome of a later write, keeping the last token of each partition.
    pub(super) fn add(&mut self, later: Self) {
        self.existed &= later.existed;
        self.parts.retain(|token| later.parts.iter().all(|new| new.pid != token.pid));
        self.parts.extend(later.parts);
    }
}

/// The part of a write that goes to one partition.
pub(super) enum PartitionWrite {
    Rows {
        rows: Vec<pb::Row>,
        ack: pb::AckLevel,
        mode: PutMode,
        /// The schema version for whose indexes the rows have keys.
        version: u32,
        /// For a compare-and-put, the expected newest row of the first key.
        newest: Option<Option<pb::ScanRow>>,
        /// For a put of points, the versions that the rows may replace.
        merge: Option<Box<pb::Merge>>,
    },
    /// A delete whose target and request id are filled in for each attempt.
    Delete(pb::DeleteRequest),
}

impl PartitionWrite {
    /// Returns whether any row has a key in the given index.
    fn has_index(&self, index: Option<u32>) -> bool {
        let Self::Rows { rows, .. } = self else { return false };
        rows.iter().flat_map(|row| &row.dimensions).any(|dimension| Some(dimension.index) == index)
    }

    /// Makes the write conditional on `row` being the newest row of its first key.
    fn if_newest(mut self, row: Option<pb::ScanRow>) -> Self {
        if let Self::Rows { newest, .. } = &mut self {
            *newest = Some(row);
        }
        self
    }
}

/// The condition under which a row is stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum PutMode {
    /// Store the row unconditionally.
    Always,
    /// Store the row unless it already exists.
    IfAbsent,
    /// Store the row only if it does not exist and the index is being backfilled.
    #[cfg_attr(not(feature = "internals"), allow(dead_code, reason = "only tablets fill one"))]
    Backfill,
}

impl Client {
    /// Stores rows. Each partition applies its part atomically. If the keys hash to several partitions, a failure may
    /// leave only some parts applied (R33), in which case the error is [`WriteError::Unknown`].
    ///
    /// # Errors
    /// After [`WriteError::Refused`], nothing was applied. [`WriteError::Unknown`] means that the write may have been
    /// applied: the client's timeout expired, or the cluster has forgotten the request.
    pub async fn put(&self, table: &TableHandle, rows: Vec<Row>) -> Result<PutOutcome, WriteError> {
        self.put_as(table, rows, None).await
    }

    /// Stores rows with the acknowledgement level `ack`, which overrides the table's option (R34). With
    /// [`Ack::Leader`], a failover may lose acknowledged rows, and a row becomes readable only once the in-sync set has
    /// it.
    ///
    /// # Errors
    /// See [`put`](Self::put).
    pub async fn put_as(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
        ack: Option<Ack>,
    ) -> Result<PutOutcome, WriteError> {
        self.put_rows(table, rows, PutOptions { ack, ..PutMode::Always.into() }).await
    }

    /// Like [`put`](Self::put), with an idempotency key. If any process retries with the same `id` and the same rows in
    /// the same order, nothing is stored twice. See [`PutRows::once`](crate::PutRows::once).
    ///
    /// # Errors
    /// See [`put`](Self::put).
    pub async fn put_once(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
        id: impl Into<String>,
    ) -> Result<PutOutcome, WriteError> {
        let options = PutOptions { once: Some(id.into()), ..PutMode::Always.into() };
        self.put_rows(table, rows, options).await
    }

    /// Stores the rows that do not exist yet. A row exists if the same bytes are stored with the same time under the
    /// first of its keys in a partition. Each partition decides for its part.
    ///
    /// # Errors
    /// See [`put`](Self::put).
    pub async fn put_if_absent(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
    ) -> Result<PutOutcome, WriteError> {
        self.put_rows(table, rows, PutMode::IfAbsent.into()).await
    }

    /// Stores each row in all indexes that the table has at the time of the acknowledgement.
    pub(super) fn put_rows<'a>(
        &'a self,
        table: &'a TableHandle,
        rows: Vec<Row>,
        options: PutOptions,
    ) -> Sending<'a, Result<PutOutcome, WriteError>> {
        Box::pin(self.store(table, rows, options))
    }

    /// Validates the rows, splits them by partition, and writes the parts.
    async fn store(
        &self,
        table: &TableHandle,
        mut rows: Vec<Row>,
        options: PutOptions,
    ) -> Result<PutOutcome, WriteError> {
        let mode = options.mode;
        let once = options.once.clone().map(|id| IdempotentIds { id, ..IdempotentIds::default() });
        let once = once.as_ref();
        let ack = match options.ack {
            None => pb::AckLevel::Table,
            Some(Ack::All) => pb::AckLevel::All,
            Some(Ack::Leader) => pb::AckLevel::Leader,
        };

        let definition = table.routes.definition();
        add_missing_keys(table, &definition, &mut rows)?;
        let size = check_request_limits(&rows).map_err(WriteError::Refused)?;

        let filling = definition.filling().and_then(|(index, _)| u32::try_from(index).ok());
        if filling.is_some() {
            table.routes.poll_backfill(&self.0);
        }
        // The backfill job may write the same rows, which must not be stored twice.
        let mode_for_index =
            |index| if Some(index) == filling { mode.max(PutMode::IfAbsent) } else { mode };

        // The values are needed again if an index is added during the write.
        let typed_rows = rows.iter().filter(|_| definition.has_schema());
        let values: Vec<(u64, Bytes)> =
            typed_rows.map(|row| (row.time, row.value.clone())).collect();
        let first_index = rows.first().and_then(|row| Some(row.dimensions.first()?.0));
        let mut parts = split_by_partition(table, &definition, rows, ack, mode_for_index);

        let mut outcome = PutOutcome::default();
        if let Some(newest) = options.newest {
            // Write the part with the first key first, because its comparison decides whether the others are written.
            let decides = |(_, part): &(u32, PartitionWrite)| part.has_index(first_index);
            let (pid, part) = parts.swap_remove(parts.iter().position(decides).unwrap_or(0));
            let deciding = vec![(pid, part.if_newest(newest))];
            outcome = Box::pin(self.write_partitions(table, deciding, size, once, Stored::Nothing))
                .await?;
            if outcome.existed {
                return Ok(outcome);
            }
        }

        if !parts.is_empty() {
            let before = match (outcome.parts.is_empty(), options.is_continuation) {
                (false, _) => Stored::OtherParts,
                (true, true) => Stored::EarlierBatches,
                (true, false) => Stored::Nothing,
            };
            let stored = self.write_partitions(table, parts, size, once, before).await;
            outcome = if outcome.parts.is_empty() {
                stored?
            } else {
                join_with_deciding_part(outcome, stored)?
            };
        }

        let tokens =
            self.write_to_added_indexes(table, definition, &values, ack, size, once).await?;
        outcome.parts.extend(tokens);
        Ok(outcome)
    }

    /// Writes stored rows, given as times and values, to the indexes that were added after `definition`.
    async fn write_to_added_indexes(
        &self,
        table: &TableHandle,
        mut definition: Arc<Table>,
        values: &[(u64, Bytes)],
        ack: pb::AckLevel,
        size: usize,
        once: Option<&IdempotentIds>,
    ) -> Result<Vec<WriteToken>, WriteError> {
        let partly_stored = |error: WriteError| {
            WriteError::Unknown(format!("{error} (while writing to a newly added index)"))
        };
        let mut tokens = Vec::new();
        loop {
            let newest = table.routes.definition();
            let written_version = definition.version();
            if newest.version() <= written_version {
                return Ok(tokens);
            }

            // Rebuild the rows with only their keys in the added indexes.
            let row = |(time, value): &(u64, Bytes)| Row {
                time: *time,
                dimensions: vec![],
                value: value.clone(),
            };
            let mut rows: Vec<Row> = values.iter().map(row).collect();
            add_missing_keys(table, &newest, &mut rows).map_err(partly_stored)?;
            let added: Vec<u32> =
                added_since(&newest, written_version).map(|(index, _)| index).collect();
            for row in &mut rows {
                row.dimensions.retain(|(index, _)| added.contains(index));
            }

            // Write them only if they are absent, because the backfill job may write them too.
            let parts = split_by_partition(table, &newest, rows, ack, |_| PutMode::IfAbsent);
            let stored = self.write_partitions(table, parts, size, once, Stored::OtherParts).await;
            tokens.extend(stored.map_err(partly_stored)?.parts);
            definition = newest;
        }
    }

    /// Compare-and-put: stores `row` if `newest` is still the newest row of its first key. `newest` is the time and
    /// stored bytes that [`get`](Self::get) returned, or `None` if the key must have no row. [`PutOutcome::existed`] is
    /// set if the comparison failed and nothing was stored.
    ///
    /// # Errors
    /// Fails like [`put`](Self::put). A row older than `newest` is rejected.
    pub async fn put_if_newest(
        &self,
        table: &TableHandle,
        row: Row,
        newest: Option<(u64, Bytes)>,
    ) -> Result<PutOutcome, WriteError> {
        self.put_if_newest_once(table, row, newest, None).await
    }

    /// Like [`put_if_newest`](Self::put_if_newest). A retry with the same id gets the outcome of the first attempt.
    pub(super) async fn put_if_newest_once(
        &self,
        table: &TableHandle,
        row: Row,
        newest: Option<(u64, Bytes)>,
        once: Option<String>,
    ) -> Result<PutOutcome, WriteError> {
        if newest.as_ref().is_some_and(|(ts, _)| table.time_in_first_index(&row) < *ts) {
            let text = "the row is older than the one that it should replace";
            return Err(WriteError::Refused(Refusal::new(Code::InvalidParameter, text)));
        }

        let newest = Some(newest.map(|(ts, value)| pb::ScanRow { ts, value }));
        self.put_rows(table, vec![row], PutOptions { newest, once, ..PutMode::Always.into() }).await
    }

    /// Writes parts that are already split by partition, without an idempotency key.
    pub(super) fn write<'a>(
        &'a self,
        table: &'a TableHandle,
        parts: Vec<(u32, PartitionWrite)>,
        size: usize,
    ) -> Sending<'a, Result<PutOutcome, WriteError>> {
        Box::pin(self.write_partitions(table, parts, size, None, Stored::Nothing))
    }

    /// Writes to one partition, with a request id derived from the idempotency key `id` if there is one.
    pub(super) async fn write_with_id(
        &self,
        table: &TableHandle,
        part: (u32, PartitionWrite),
        size: usize,
        id: Option<&str>,
    ) -> Result<PutOutcome, WriteError> {
        let once = id.map(|id| IdempotentIds { id: id.to_owned(), ..IdempotentIds::default() });
        Box::pin(self.write_partitions(table, vec![part], size, once.as_ref(), Stored::Nothing))
            .await
    }

    /// Writes all parts, and sends those again that a quota has rejected. While it waits, the write holds neither
    /// in-flight budget nor sequence numbers, so it delays no reads, deletes or other tables.
    async fn write_partitions(
        &self,
        table: &TableHandle,
        parts: Vec<(u32, PartitionWrite)>,
        size: usize,
        once: Option<&IdempotentIds>,
        before: Stored,
    ) -> Result<PutOutcome, WriteError> {
        let deadline = Instant::now() + self.0.timeout;
        let pending = |(pid, part)| PendingWrite {
            pid,
            part,
            once: once.map(|ids| ids.next(pid)),
            is_continuation: before == Stored::OtherParts,
            skipped_rows: Vec::new(),
        };
        let mut pending: Vec<_> = parts.into_iter().map(pending).collect();

        let mut retries = RateLimitRetries::new(&self.0, deadline);
        let mut results = Vec::new();
        let mut stored = Vec::new();
        while let Some(sent) = self.send_parts(table, &mut pending, size, deadline).await {
            results = sent;
            let delay = longest_delay(&results);
            let is_first_split = pending.iter().any(|part| !part.is_continuation)
                && is_split_by_storage_quota(&results);
            if delay.is_none() && !is_first_split {
                break;
            }

            // Only the rejected parts are sent again. Quotas prefer them once another part is stored.
            let mut has_failed = results.iter().map(Result::is_err);
            pending.retain(|_| has_failed.next() == Some(true));
            stored.extend(results.extract_if(.., |result| result.is_ok()));
            for part in &mut pending {
                part.is_continuation |= !stored.is_empty();
            }

            let is_partly_stored = before != Stored::Nothing || !stored.is_empty();
            if let Some(delay) = delay
                && !Box::pin(retries.wait(delay, is_partly_stored)).await
            {
                break;
            }
        }

        if results.is_empty() && !pending.is_empty() {
            return Err(WriteError::Refused(Code::Busy.into()));
        }
        results.splice(..0, stored);
        merge_outcomes(results)
    }

    /// Sends the parts concurrently. Returns their results in order, or `None` if the in-flight budget stays exhausted.
    pub(super) async fn send_parts(
        &self,
        table: &TableHandle,
        parts: &mut [PendingWrite],
        size: usize,
        deadline: Instant,
    ) -> Option<Vec<Result<(WriteToken, bool), WriteError>>> {
        let reservation = self.0.driver.reserve_for_write(&table.in_flight, size, deadline).await?;
        let write = |part| write_part(&self.0, table, part, size, reservation.is_bulk, deadline);
        Some(match parts {
            [part] => vec![write(part).await],
            parts => join_all(parts.iter_mut().map(write)).await,
        })
    }
}

/// Gives the rows their keys in the indexes that were added after the table was opened.
fn add_missing_keys(
    table: &TableHandle,
    definition: &Table,
    rows: &mut [Row],
) -> Result<(), WriteError> {
    table
        .add_new_index_keys(definition, rows)
        .map_err(|error| WriteError::Refused(Refusal::new(Code::PutFailed, error.to_string())))
}

/// Returns the outcome of a compare-and-put whose deciding part is stored, given the result of its other parts.
fn join_with_deciding_part(
    deciding: PutOutcome,
    others: Result<PutOutcome, WriteError>,
) -> Result<PutOutcome, WriteError> {
    match others {
        Ok(others) => {
            Ok(PutOutcome { parts: [deciding.parts, others.parts].concat(), existed: false })
        }
        Err(error) => {
            let text = format!("{error} (the row is stored, but may be missing in some indexes)");
            Err(WriteError::Unknown(text))
        }
    }
}

/// A part of a write that its partition has not acknowledged yet.
pub(super) struct PendingWrite {
    pub(super) pid: u32,
    pub(super) part: PartitionWrite,
    /// The request id that is derived from the idempotency key, if there is one.
    pub(super) once: Option<u64>,
    /// Whether other parts of the write are stored, so that quotas should prefer this one to new puts.
    pub(super) is_continuation: bool,
    /// The bounds of the ranges of rows that the acknowledgement reports as skipped.
    pub(super) skipped_rows: Vec<u32>,
}

/// The parts of a request that were stored before the current write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stored {
    Nothing,
    EarlierBatches,
    /// The same rows in other indexes.
    OtherParts,
}

/// Returns whether some parts are stored and the storage quota has rejected all others. Tablets learn at different times
/// that a database is full.
fn is_split_by_storage_quota<T>(results: &[Result<T, WriteError>]) -> bool {
    let is_full = |result: &&Result<T, WriteError>| match result {
        Err(WriteError::Refused(refusal)) => refusal.code == Code::QuotaExceeded,
        _ => false,
    };
    let rejected = results.iter().filter(is_full).count();
    let stored = results.iter().filter(|result| result.is_ok()).count();
    rejected > 0 && stored > 0 && rejected + stored == results.len()
}

fn too_large(subject: &str, len: usize, limit: usize) -> Refusal {
    Refusal::new(Code::TooLarge, format!("{subject} of {len} bytes is too large: at most {limit}"))
}

/// Checks the limits of keys and values. Returns the size of the row in bytes.
pub(super) fn check_row_limits(row: &Row) -> Result<usize, Refusal> {
    if row.value.len() > limits::VALUE {
        return Err(too_large("a value", row.value.len(), limits::VALUE));
    }
    if let Some((_, key)) = row.dimensions.iter().find(|(_, key)| key.len() > limits::KEY) {
        return Err(too_large("a key", key.len(), limits::KEY));
    }
    if row.dimensions.is_empty() || row.dimensions.iter().any(|(_, key)| key.is_empty()) {
        return Err(Code::InvalidDimension.into());
    }
    Ok(row.size())
}

/// Checks the limits of rows and of the whole request. Returns its size in bytes.
fn check_request_limits(rows: &[Row]) -> Result<usize, Refusal> {
    let mut size = 0;
    for row in rows {
        size += check_row_limits(row)?;
        if size > limits::REQUEST {
            return Err(too_large("a request", size, limits::REQUEST));
        }
    }
    Ok(size)
}

/// Groups the dimensions of a row that are sent together: by partition, by put mode, and by index if that is checked
/// separately.
type DimensionGroup = (u32, PutMode, Option<u32>);

/// Splits rows by partition and put mode. Each part has only the dimensions that belong to its partition.
fn split_by_partition(
    table: &TableHandle,
    definition: &Table,
    rows: Vec<Row>,
    ack: pb::AckLevel,
    mode: impl Fn(u32) -> PutMode,
) -> Vec<(u32, PartitionWrite)> {
    // A tablet checks only a row's first key for existence. That says nothing about an index added later, so such a key
    // is sent as a separate row.
    let separate_index = |index: u32, mode| {
        let added = definition.indexes.get(index as usize).is_some_and(|i| i.added.version > 0);
        (mode != PutMode::Always && added).then_some(index)
    };
    let mut parts: BTreeMap<(u32, PutMode), Vec<pb::Row>> = BTreeMap::new();
    let group_of = |(index, key): &(u32, Bytes)| {
        let mode = mode(*index);
        (table.partition_of(key), mode, separate_index(*index, mode))
    };
    let to_wire = |(index, key)| pb::Dimension { index, key };

    for Row { time, dimensions, value } in rows {
        if let [only] = &dimensions[..] {
            // This row needs no copy, and its list of dimensions is converted in place.
            let (pid, mode, _) = group_of(only);
            let dimensions = dimensions.into_iter().map(to_wire).collect();
            parts.entry((pid, mode)).or_default().push(pb::Row { time, dimensions, value });
            continue;
        }

        let mut groups: Vec<(DimensionGroup, Vec<pb::Dimension>)> = Vec::new();
        for dimension in dimensions {
            let group = group_of(&dimension);
            match groups.iter_mut().find(|(other, _)| *other == group) {
                Some((_, members)) => members.push(to_wire(dimension)),
                None => groups.push((group, vec![to_wire(dimension)])),
            }
        }

        for ((pid, mode, _), dimensions) in groups {
            let row = pb::Row { time, dimensions, value: value.clone() };
            parts.entry((pid, mode)).or_default().push(row);
        }
    }

    let version = definition.version();
    let part = |((pid, mode), rows)| {
        (pid, PartitionWrite::Rows { rows, ack, mode, version, newest: None, merge: None })
    };
    parts.into_iter().map(part).collect()
}

/// Combines the results of all partitions. The write counts as refused only if no part can have been applied.
fn merge_outcomes(
    results: Vec<Result<(WriteToken, bool), WriteError>>,
) -> Result<PutOutcome, WriteError> {
    let is_split = results.len() > 1;
    let mut parts = Vec::with_capacity(results.len());
    let mut errors = Vec::new();
    let mut all_existed = !results.is_empty();
    for result in results {
        match result {
            Ok((stored, existed)) => {
                parts.push(stored);
                all_existed &= existed;
            }
            Err(error) => errors.push(error),
        }
    }

    // An unknown outcome takes precedence over a rejection.
    let is_unknown = |error: &WriteError| matches!(error, WriteError::Unknown(_));
    let gravest_error = errors.into_iter().reduce(|a, b| if is_unknown(&a) { a } else { b });
    match gravest_error {
        None => Ok(PutOutcome { parts, existed: all_existed }),
        Some(error) if !is_split || (parts.is_empty() && !is_unknown(&error)) => Err(error),
        Some(error) => {
            let stored: Vec<String> = parts.iter().map(|token| token.pid.to_string()).collect();
            let stored = if stored.is_empty() { "none".into() } else { stored.join(",") };
            Err(WriteError::Unknown(format!(
                "{error} (partitions that have acknowledged their part: {stored})"
            )))
        }
    }
}

/// Builds the call for one attempt. `again` is set if an earlier attempt may have been applied.
fn build_request(
    table: &TableHandle,
    pid: u32,
    epoch: u64,
    id: &WriteId<'_>,
    part: &PartitionWrite,
    again: bool,
    continuation: bool,
) -> pb::call::Kind {
    let target = Some(pb::Target { tid: table.tid(), pid, epoch });
    let (session, seq) = id.session_and_seq();

    match part {
        PartitionWrite::Rows { rows, ack, mode, version, newest, merge } => {
            let put = pb::PutRequest {
                target,
                session,
                seq,
                rows: rows.clone(),
                again,
                ack: (*ack).into(),
                if_absent: *mode != PutMode::Always,
                table_version: *version,
                filling: *mode == PutMode::Backfill,
                once: matches!(id, WriteId::Once(_)),
                escapes: true,
                continuation,
                merge: merge.clone(),
            };

            match newest.clone() {
                None => pb::call::Kind::Put(put),
                Some(newest) => {
                    let put = Some(put);
                    pb::call::Kind::PutIfNewest(pb::PutIfNewestRequest { put, newest })
                }
            }
        }
        PartitionWrite::Delete(request) => {
            let request = request.clone();
            let once = matches!(id, WriteId::Once(_));
            pb::call::Kind::Delete(pb::DeleteRequest {
                target,
                session,
                seq,
                again,
                once,
                ..request
            })
        }
    }
}

/// The request id of a write to one partition.
enum WriteId<'a> {
    /// An id from the client's session with the partition.
    Slot(Slot<'a>),
    /// An id derived from an idempotency key.
    Once(u64),
}

impl WriteId<'_> {
    fn session_and_seq(&self) -> (u64, u64) {
        match self {
            Self::Slot(slot) => (slot.session, slot.seq),
            Self::Once(session) => (*session, 0),
        }
    }
}

/// Returns whether a write may be in the log even though it was rejected. A leader that steps down or loses its lease
/// fails pending writes with these codes, but its successor may still commit them (H13).
fn may_be_in_log(code: Code) -> bool {
    matches!(code, Code::TableIsFollower | Code::LeaseExpired | Code::WriteDataFailed)
}

/// Retries the write to one partition until its outcome is known. Returns its token, and whether all rows existed.
async fn write_part(
    shared: &Arc<Shared>,
    table: &TableHandle,
    pending: &mut PendingWrite,
    size: usize,
    is_bulk: bool,
    deadline: Instant,
) -> Result<(WriteToken, bool), WriteError> {
    let PendingWrite { pid, ref mut part, once, is_continuation, ref mut skipped_rows } = *pending;
    let Some(session) = table.sessions.get(pid as usize) else {
        return Err(WriteError::Refused(Code::PidNotFound.into()));
    };

    let pinned = pin_connection(shared, &session.connection_pin, is_bulk, deadline).await?;
    let mut attempts = Attempts::new(shared, table, pid, deadline);
    let id = match once {
        Some(once) => WriteId::Once(once),
        None => WriteId::Slot(acquire_request_id(shared, session, deadline).await?),
    };
    let mut write = WriteState::new(shared, session, deadline, id);

    let finder = &shared.nameservers.finder;
    let mut should_retry = true;
    while should_retry {
        // A standby would accept the write if it has been removed since the client last asked for its role.
        if let Some(refusal) = table.schema().stream.and_then(|_| finder.standby_refusal()) {
            finder.suspect_primary();
            should_retry = attempts.on_rejection(refusal, "", 0).await;
            continue;
        }
        finder.check_unambiguous().map_err(|refusal| write.error(refusal))?;

        let Some((connection, epoch)) = attempts.target() else {
            should_retry = attempts.on_no_target().await;
            continue;
        };
        let connection = if pinned.is_bulk { connection.bulk() } else { connection };

        let request =
            build_request(table, pid, epoch, &write.id, part, write.maybe_applied, is_continuation);
        let reply = match attempts.attempt(&connection, request, size).await {
            Ok(pb::answer::Kind::Put(reply)) => reply,
            Ok(_) => {
                let text = format!("{} sent an unexpected reply to a write", connection.endpoint());
                return Err(WriteError::Unknown(text));
            }
            Err(failure) => {
                write.maybe_applied |= failure.sent;
                should_retry = attempts.on_no_response(&failure).await;
                continue;
            }
        };

        let Err(refusal) = wire::outcome(reply.status.as_ref()) else {
            let acknowledgement = write.on_acknowledgement(pid, &reply);
            *skipped_rows = reply.skipped_rows;
            return Ok(acknowledgement);
        };
        should_retry = write.on_rejection(&mut attempts, part, refusal, &reply).await?;
    }
    Err(write.error(attempts.into_error()))
}

/// The request id of a write to one partition, and what its attempts have revealed about the outcome.
struct WriteState<'a> {
    shared: &'a Shared,
    session: &'a Session,
    deadline: Instant,
    id: WriteId<'a>,
    /// Whether an earlier attempt may have been applied, or still may be.
    maybe_applied: bool,
    abandoned_sessions: u32,
    rate_limit: RateLimitRetries<'a>,
}

impl<'a> WriteState<'a> {
    fn new(shared: &'a Shared, session: &'a Session, deadline: Instant, id: WriteId<'a>) -> Self {
        let rate_limit = RateLimitRetries::new(shared, deadline);
        Self {
            shared,
            session,
            deadline,
            id,
            maybe_applied: false,
            abandoned_sessions: 0,
            rate_limit,
        }
    }

    /// Records the acknowledgement. Returns the token of the write, and whether all rows existed.
    fn on_acknowledgement(&mut self, pid: u32, reply: &pb::PutReply) -> (WriteToken, bool) {
        if let WriteId::Slot(slot) = &mut self.id {
            slot.mark_acknowledged();
        }

        // Older servers report this only in the status message.
        let existed = reply.existed
            || reply.status.as_ref().is_some_and(|status| status.msg == wire::EXISTED);
        let pb::PutReply { offset, epoch, uncleans, .. } = *reply;
        (WriteToken { pid, offset, epoch, uncleans }, existed)
    }

    /// Prepares the next attempt, or fails if the rejection is final. Returns `false` once `attempts` gives up.
    async fn on_rejection(
        &mut self,
        attempts: &mut Attempts<'_>,
        part: &mut PartitionWrite,
        refusal: Refusal,
        reply: &pb::PutReply,
    ) -> Result<bool, WriteError> {
        match (refusal.code, attempts.retry_action_for(refusal.code, None).await) {
            (Code::UnknownOutcome, _) => {
                self.renew_session(refusal).await?;
                Ok(true)
            }

            // Retry with the newer schema version. The caller writes the rows to the new index afterwards.
            (Code::StaleTable, _) => {
                let PartitionWrite::Rows { version, .. } = part else {
                    // The caller retries with a broader delete, so it does not matter whether this one was applied.
                    return Err(WriteError::Refused(refusal));
                };
                let Some(newer) = attempts.wait_for_newer_version(*version, refusal).await else {
                    return Ok(false);
                };
                *version = newer;
                Ok(true)
            }

            // Only a retry with the same id can reveal the outcome of the earlier attempt, so this write keeps its id.
            (Code::RateLimited, _) if self.maybe_applied => {
                let delay = retry_after(&refusal).unwrap_or_default();
                if !Box::pin(self.rate_limit.wait(delay, true)).await {
                    return Err(WriteError::Unknown(refusal.text));
                }
                Ok(true)
            }

            (_, RetryAction::Fail) if self.maybe_applied => Err(WriteError::Unknown(refusal.text)),
            (Code::WriteDataFailed, _) => Err(WriteError::Unknown(refusal.text)),
            (_, RetryAction::Fail) => Err(WriteError::Refused(refusal)),
            (code, _) => {
                self.maybe_applied |= may_be_in_log(code);
                Ok(attempts.on_rejection(refusal, &reply.leader, reply.epoch).await)
            }
        }
    }

    /// Takes a request id from a new session, because the partition has forgotten the current one.
    async fn renew_session(&mut self, refusal: Refusal) -> Result<(), WriteError> {
        let WriteId::Slot(slot) = &self.id else {
            return Err(WriteError::Unknown(refusal.text));
        };
        slot.abandon_session();
        self.abandoned_sessions += 1;

        // A new session is safe only if no earlier attempt can have been applied.
        if self.maybe_applied || self.abandoned_sessions == MAX_SESSION_ATTEMPTS {
            return Err(WriteError::Unknown(refusal.text));
        }
        self.id =
            WriteId::Slot(acquire_request_id(self.shared, self.session, self.deadline).await?);
        Ok(())
    }

    /// Returns the error of the write, which is a definite rejection only if no attempt can have been applied.
    fn error(&self, refusal: Refusal) -> WriteError {
        if self.maybe_applied {
            WriteError::Unknown(format!("{}: {refusal}", Code::UnknownOutcome.text()))
        } else {
            WriteError::Refused(refusal)
        }
    }
}

/// Chooses the connection that keeps the write in order with the earlier ones to its partition.
async fn pin_connection<'a>(
    shared: &Shared,
    pin: &'a ConnectionPin,
    is_bulk: bool,
    deadline: Instant,
) -> Result<PinnedConnection<'a>, WriteError> {
    if let Some(pinned) = pin.try_acquire(is_bulk) {
        return Ok(pinned);
    }

    // A cooperative yield before the write has joined the queue would let a later one pass.
    let queued = tokio::task::unconstrained(pin.acquire(is_bulk));
    let pinned = Box::pin(shared.driver.timeout_at(deadline, queued)).await;
    pinned.ok_or_else(|| WriteError::Refused(Code::Busy.into()))
}

/// Waits until the session has a free sequence number.
async fn acquire_request_id<'a>(
    shared: &Shared,
    session: &'a Session,
    deadline: Instant,
) -> Result<Slot<'a>, WriteError> {
    match session.try_acquire_slot() {
        Some(slot) => Ok(slot),
        None => shared
            .driver
            .timeout_at(deadline, session.acquire_slot())
            .await
            .ok_or_else(|| WriteError::Refused(Code::Busy.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients in other languages are implemented from the protocol's README.
    #[test]
    fn protocol_readme_lists_the_unknown_outcome_codes() {
        let text = include_str!("../../proto/README.md").replace('\n', " ");
        let (_, named) = text.split_once("the next leader may keep it: ").expect("the list");
        let (named, _) = named.split_once('.').expect("its end");
        let named: Vec<i32> = named.split(", ").map(|code| code.parse().unwrap()).collect();
        let open = |code: &Code| may_be_in_log(*code) || *code == Code::UnknownOutcome;
        let open = (0..2000).filter_map(Code::from_number).filter(open);
        assert_eq!(named, open.map(|code| code as i32).collect::<Vec<_>>());
    }
}
