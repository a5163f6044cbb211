//! Writes. Each partition gets one request with one id, which is retried unchanged until its outcome is known (R32,
//! R33).
//!
//! A put is checked against the [`limits`] and [`split`] into parts, each with its [`rows`]. [`send`] sends the parts
//! of puts and deletes, and [`partition`] retries each of them. If a partition splits meanwhile, [`divide`] replaces
//! its part.
//!
//! A future is as large as the largest one that it awaits, and each put allocates and copies one. The futures of rare
//! cases are therefore boxed.

mod added_indexes;
mod counts;
mod divide;
mod idempotency;
mod limits;
mod partition;
mod rows;
mod send;
mod split;

use std::sync::Arc;

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::row;
use stela_types::schema::Index;
use stela_types::schema::{Ack, Table};

use self::limits::check_request_limits;
use self::send::{IdempotentIds, SingleRequestId, Stored};
use self::split::split_by_partition;
use crate::read::WriteToken;
use crate::sending::Sending;
use crate::table::added_since;
use crate::table::destination::Destination;
use crate::{Client, Row, TableHandle, WriteError};

pub use self::counts::RowCounts;
pub(crate) use self::idempotency::IdempotencyKey;
pub(crate) use self::limits::check_row_limits;
pub(crate) use self::partition::needs_rerouting;
pub(crate) use self::rows::PartRows;

/// An acknowledged write: every partition involved has acknowledged its part.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PutOutcome {
    /// One token per partition.
    pub parts: Vec<WriteToken>,
    /// Whether nothing was stored because every row already existed ([`put_if_absent`](Client::put_if_absent)).
    pub existed: bool,
}

/// An acknowledged put, and what it has done with its rows.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PutReport {
    /// The acknowledgement.
    pub outcome: PutOutcome,
    /// `None` if a tablet is older than version 0.6, or has answered a retry without knowing the first attempt's counts.
    pub counts: Option<RowCounts>,
}

impl PutReport {
    /// Returns the report of a put that has sent nothing yet.
    pub(crate) fn empty() -> Self {
        Self { outcome: PutOutcome::default(), counts: Some(RowCounts::default()) }
    }
}

/// The acknowledgement of one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acknowledgement {
    token: WriteToken,
    /// Whether all rows existed.
    existed: bool,
    pub(crate) counts: Option<RowCounts>,
    /// The rows of a put-if-absent that exist in the index with the longest history, if that is not the first one.
    found_in_longest_index: usize,
}

/// The options of a put.
#[derive(Clone, Debug)]
pub(crate) struct PutOptions {
    /// The replicas that must have the rows, or `None` for the table's setting.
    pub(crate) ack: Option<Ack>,
    pub(crate) mode: PutMode,
    /// The idempotency key, which identifies the request even if another process retries it.
    pub(crate) once: Option<IdempotencyKey>,
    /// For a compare-and-put of a single row, the expected newest row of its first key. `Some(None)` expects no row.
    pub(crate) newest: Option<Option<pb::ScanRow>>,
    /// Whether earlier batches of the same request are stored.
    pub(crate) is_continuation: bool,
}

impl From<PutMode> for PutOptions {
    fn from(mode: PutMode) -> Self {
        Self { ack: None, mode, once: None, newest: None, is_continuation: false }
    }
}

impl PutOutcome {
    /// Merges the outcome of a later write, keeping the last token of each partition.
    pub(crate) fn add(&mut self, later: Self) {
        self.existed &= later.existed;
        self.parts.retain(|token| later.parts.iter().all(|new| new.pid != token.pid));
        self.parts.extend(later.parts);
    }
}

/// The part of a write that goes to one partition.
pub(crate) enum PartitionWrite {
    Rows {
        rows: PartRows,
        ack: pb::AckLevel,
        mode: PutMode,
        /// The schema version for whose indexes the rows have keys.
        version: u32,
        /// For a compare-and-put, the expected newest row of the first key. `Some(None)` expects no row.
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
        rows.iter().flat_map(|row| row.dimensions).any(|dimension| Some(dimension.index) == index)
    }

    /// Returns the number of rows that have a key in the given index.
    fn count_rows(&self, index: u32) -> usize {
        let Self::Rows { rows, .. } = self else { return 0 };
        rows.iter().filter(|row| row.dimensions.clone().any(|key| key.index == index)).count()
    }

    /// Makes the write conditional on `row` being the newest row of its first key.
    fn if_newest(mut self, row: Option<pb::ScanRow>) -> Self {
        if let Self::Rows { newest, .. } = &mut self {
            *newest = Some(row);
        }
        self
    }
}

/// The condition under which a row is stored, ordered from the weakest to the strictest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PutMode {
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
        Ok(self.put_rows(table, rows, PutOptions { ack, ..PutMode::Always.into() }).await?.outcome)
    }

    /// Like [`put`](Self::put), but also reports how many rows were added, have replaced others, or had expired.
    ///
    /// # Errors
    /// See [`put`](Self::put).
    pub async fn put_with_report(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
    ) -> Result<PutReport, WriteError> {
        self.put_rows(table, rows, PutMode::Always.into()).await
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
        let key =
            IdempotencyKey::of_put(id.into(), table.schema(), rows.iter().map(|row| (row, true)));
        let options = PutOptions { once: Some(key), ..PutMode::Always.into() };
        Ok(self.put_rows(table, rows, options).await?.outcome)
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
        Ok(self.put_rows(table, rows, PutMode::IfAbsent.into()).await?.outcome)
    }

    /// Stores each row in all indexes that the table has at the time of the acknowledgement.
    pub(crate) fn put_rows<'a>(
        &'a self,
        table: &'a TableHandle,
        rows: Vec<Row>,
        options: PutOptions,
    ) -> Sending<'a, Result<PutReport, WriteError>> {
        if options.newest.is_some() {
            return Box::pin(self.compare_and_store(table, rows, options));
        }
        Box::pin(self.store(table, rows, options))
    }

    /// Stores the row of a compare-and-put, and starts over if the partition of its first key splits before that.
    async fn compare_and_store(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
        options: PutOptions,
    ) -> Result<PutReport, WriteError> {
        loop {
            let outcome = self.store(table, rows.clone(), options.clone()).await;
            if !needs_rerouting(&outcome) {
                return outcome;
            }
        }
    }

    /// Validates the rows, splits them by partition, and writes the parts.
    async fn store(
        &self,
        table: &TableHandle,
        mut rows: Vec<Row>,
        options: PutOptions,
    ) -> Result<PutReport, WriteError> {
        let mode = options.mode;
        let once = options.once.map(|id| Box::new(IdempotentIds::new(id)));
        let once = once.as_deref();
        let ack = match options.ack {
            None => pb::AckLevel::Table,
            Some(Ack::All) => pb::AckLevel::All,
            Some(Ack::Leader) => pb::AckLevel::Leader,
        };

        let mut definition = table.routes.definition();
        if mode != PutMode::Backfill && rows.iter().any(|row| is_irreplaceable(&definition, row)) {
            // The TTL may have been lengthened since it was fetched.
            Box::pin(table.routes.refresh_now(&self.0)).await.map_err(WriteError::Refused)?;
            definition = table.routes.definition();
            if rows.iter().any(|row| is_irreplaceable(&definition, row)) {
                let text = "a row is too old for the TTL of the first index, so it could not replace an earlier one in the others: give the first index the longest TTL";
                return Err(WriteError::Refused(Refusal::new(Code::InvalidParameter, text)));
            }
        }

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
        if mode == PutMode::IfAbsent {
            lead_with_longest_history(&definition, &mut rows);
        }
        let mut parts = split_by_partition(table, &definition, rows, ack, mode_for_index);

        let mut report = PutReport::empty();
        if let Some(newest) = options.newest {
            let deciding = vec![take_deciding_part(&mut parts, first_index, newest)];
            report = Box::pin(self.write_partitions(table, deciding, size, once, Stored::Nothing))
                .await?;
            // For a compare-and-put, `existed` means that the comparison has failed.
            if report.outcome.existed {
                return Ok(report);
            }
        } else if once.is_some() && mode == PutMode::Always {
            let mut added = added_indexes::take_parts(&mut parts, &definition);
            if !added.is_empty() {
                let before =
                    if options.is_continuation { Stored::EarlierBatches } else { Stored::Nothing };
                report = Box::pin(self.write_partitions(table, parts, size, once, before)).await?;

                if report.counts.is_none_or(|counts| counts.skipped > 0) {
                    let restricted =
                        Box::pin(self.restrict_to_missing_rows(table, &definition, &mut added));
                    restricted.await.map_err(|error| WriteError::Unknown(error.text))?;
                }
                parts = added;
            }
        }

        if !parts.is_empty() {
            let before = if !report.outcome.parts.is_empty() {
                Stored::OtherParts
            } else if options.is_continuation {
                Stored::EarlierBatches
            } else {
                Stored::Nothing
            };
            let stored = self.write_partitions(table, parts, size, once, before).await;
            report = if report.outcome.parts.is_empty() {
                stored?
            } else {
                join_with_deciding_part(report, stored)?
            };
        }

        if table.routes.version() > definition.version() {
            let write =
                Box::pin(self.write_to_added_indexes(table, definition, &values, ack, size, once));
            report.outcome.parts.extend(write.await?);
        }
        Ok(report)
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
            tokens.extend(stored.map_err(partly_stored)?.outcome.parts);
            definition = newest;
        }
    }

    /// Compare-and-put: stores `row` if `newest` is still the newest row of its first key. `newest` is the time and
    /// stored bytes that [`get`](Self::get) returned, or `None` if the key must have no row. [`PutOutcome::existed`] is
    /// set if the comparison failed and nothing was stored.
    ///
    /// # Errors
    /// Fails like [`put`](Self::put). A row that is older than `newest`, or too old for the TTL, is rejected.
    pub async fn put_if_newest(
        &self,
        table: &TableHandle,
        row: Row,
        newest: Option<(u64, Bytes)>,
    ) -> Result<PutOutcome, WriteError> {
        self.put_if_newest_once(table, row, newest, None).await
    }

    /// Like [`put_if_newest`](Self::put_if_newest). A retry with the same id gets the outcome of the first attempt.
    pub(crate) async fn put_if_newest_once(
        &self,
        table: &TableHandle,
        row: Row,
        newest: Option<(u64, Bytes)>,
        once: Option<IdempotencyKey>,
    ) -> Result<PutOutcome, WriteError> {
        if newest.as_ref().is_some_and(|(ts, _)| table.time_in_first_index(&row) < *ts) {
            let text = "the row is older than the one that it should replace";
            return Err(WriteError::Refused(Refusal::new(Code::InvalidParameter, text)));
        }

        // The next comparison would not see such a row. The TTL may have been lengthened since it was fetched.
        let text = "the row is too old for the TTL of the first index: give it a later time";
        let too_old = || WriteError::Refused(Refusal::new(Code::InvalidParameter, text));
        if outlives_first_index(&table.routes.definition(), &row) {
            table.routes.refresh_now(&self.0).await.map_err(WriteError::Refused)?;
            if outlives_first_index(&table.routes.definition(), &row) {
                return Err(too_old());
            }
        }

        let newest = Some(newest.map(|(ts, value)| pb::ScanRow { ts, value }));
        let options = PutOptions { newest, once, ..PutMode::Always.into() };
        let report = self.put_rows(table, vec![row], options).await?;
        if !report.outcome.existed && report.counts.is_some_and(|counts| counts.expired > 0) {
            return Err(too_old());
        }
        Ok(report.outcome)
    }
}

/// Returns whether a row is too old for the TTL of an index, even as the newest of its key.
fn is_too_old(definition: &Table, index: &Index, row: &Row) -> bool {
    let column_time =
        || definition.time(index, &row::decode(&definition.columns, &row.value).ok()?);
    let time = if index.ts.is_some() { column_time() } else { Some(row.time) };
    time.is_some_and(|time| index.retention().expired(time, 0, crate::clock::now()))
}

/// Moves the keys of the indexes that may have expired a row to its end, because a put-if-absent searches only for the
/// first key that a partition receives.
fn lead_with_longest_history(definition: &Table, rows: &mut [Row]) {
    let first = definition.first_index().unwrap_or_default();
    if !definition.options.replace.is_nothing()
        || definition.indexes_with_more_history(first).is_empty()
    {
        return;
    }

    for row in rows {
        let mut dimensions = std::mem::take(&mut row.dimensions);
        dimensions.sort_by_cached_key(|(position, _)| {
            let index = definition.indexes.get(*position as usize)?;
            Some((is_too_old(definition, index, row), index.ttl.lat != 0))
        });
        row.dimensions = dimensions;
    }
}

/// Returns whether a row is too old for the first index, but may be live in another.
fn outlives_first_index(definition: &Table, row: &Row) -> bool {
    definition.first_index().is_some_and(|first| {
        !definition.indexes_with_more_history(first).is_empty()
            && is_too_old(definition, &definition.indexes[first], row)
    })
}

/// Returns whether a row of a `replace=time` table would be stored beside its earlier version, which is found only
/// through the first index.
pub(crate) fn is_irreplaceable(definition: &Table, row: &Row) -> bool {
    let is_live_elsewhere =
        || definition.live_indexes().any(|(_, index)| !is_too_old(definition, index, row));
    !definition.options.replace.is_nothing()
        && outlives_first_index(definition, row)
        && is_live_elsewhere()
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

/// Removes the part of a compare-and-put that has its first key, and adds the comparison to it. That part is written
/// first, because it decides whether the others are written.
fn take_deciding_part(
    parts: &mut Vec<(Destination, PartitionWrite)>,
    first_index: Option<u32>,
    newest: Option<pb::ScanRow>,
) -> (Destination, PartitionWrite) {
    let position = parts.iter().position(|(_, part)| part.has_index(first_index));
    let (destination, part) = parts.swap_remove(position.unwrap_or(0));
    (destination, part.if_newest(newest))
}

/// Returns the outcome of a compare-and-put whose deciding part is stored, given the result of its other parts.
fn join_with_deciding_part(
    mut deciding: PutReport,
    others: Result<PutReport, WriteError>,
) -> Result<PutReport, WriteError> {
    match others {
        Ok(others) => {
            deciding.outcome.parts.extend(others.outcome.parts);
            Ok(deciding)
        }
        Err(error) => {
            let text = format!("{error} (the row is stored, but may be missing in some indexes)");
            Err(WriteError::Unknown(text))
        }
    }
}

/// A part of a write that its partition has not acknowledged yet.
pub(crate) struct PendingWrite {
    pub(crate) destination: Destination,
    pub(crate) part: PartitionWrite,
    /// The request id that is derived from the idempotency key, if there is one.
    pub(crate) once: Option<SingleRequestId>,
    /// Whether other parts of the write are stored, so that quotas should prefer this one to new puts.
    pub(crate) is_continuation: bool,
    /// The bounds of the ranges of rows that the acknowledgement reports as skipped.
    pub(crate) skipped_rows: Vec<u32>,
}
