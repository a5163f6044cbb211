//! Deletes. Rows are located through one index and deleted from all indexes.
//!
//! A row has one *entry* per index, in the partition of its key in that index. A partition can delete only its own
//! entries, so the client first scans the rows and deletes their entries in other partitions, by key and value. The
//! entries through which the rows were found are deleted last, so that a retry finds the rows again. If their
//! partition splits before that, the delete starts over, because the child has taken some of its entries.
//!
//! In an index without key escaping, different column values can encode to the same key. For such an *ambiguous* key,
//! a *matcher* selects the intended rows. They are deleted individually, by time and value, so that no other row is
//! affected even by a concurrent write.
//!
//! A row that has expired in the scanned index may be live in another. Only a [traversal](expired) finds it.

mod equal_rows;
mod expired;

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::code::Code;
use stela_types::level::Level;
use stela_types::route::murmur64;
use stela_types::row;
use stela_types::schema::{Table, limits};
use stela_types::split::Partitioning;

use crate::backoff::backoff;
use crate::key::ExactKeyMatcher;
use crate::metering::{Pacer, Reserved};
use crate::read::ScanOptions;
use crate::table::destination::Destination;
use crate::write::{IdempotencyKey, PartitionWrite, needs_rerouting};
use crate::{Client, PutOutcome, Range, ReadFrom, TableHandle, WriteError};

/// The format level from which a delete can have an idempotency key.
const IDEMPOTENT_DELETE_LEVEL: Level = Level(4);
/// The index entries of a page of rows are deleted in batches of this size, because a row has one for every index.
const MAX_ENTRY_BATCH_BYTES: usize = 8 << 20;
/// The memory of an index entry in addition to its key.
const ENTRY_OVERHEAD_BYTES: usize = 160;

/// The rows of a key that a delete covers. Times are in ms since 1970. The default covers all rows of the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Deletion {
    /// The inclusive upper time bound, or `None` for no bound.
    pub newest: Option<u64>,
    /// The exclusive lower time bound, or `None` for no bound. Rows with exactly this time are kept.
    pub oldest: Option<u64>,
    /// Delete from this index only: the rows stay in the other indexes.
    pub only_there: bool,
}

impl Deletion {
    /// Sets `only_there`: the rows stay in the other indexes.
    #[must_use]
    pub fn this_index_only(self) -> Self {
        Self { only_there: true, ..self }
    }

    /// Returns the hash for the fingerprint of this deletion of a key. It must never change.
    fn hash(self, index: u32, key: &[u8]) -> u64 {
        let mut hash = murmur64(key, (u64::from(index) << 1) | u64::from(self.only_there));
        for bound in [self.oldest, self.newest] {
            hash = murmur64(&bound.unwrap_or(u64::MAX).to_le_bytes(), hash);
        }
        hash
    }
}

impl Client {
    /// Deletes rows of a key from all indexes. `index` is the id of the index that the key belongs to. A row written
    /// concurrently under the key may or may not be deleted.
    ///
    /// # Errors
    /// Fails like [`put`](Self::put). After an error, entries in other partitions may already be deleted.
    pub async fn delete(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        deletion: Deletion,
    ) -> Result<PutOutcome, WriteError> {
        let includes_expired = false;
        self.delete_matching(table, index, key, None, (deletion, includes_expired), None).await
    }

    /// Like [`delete_matching`](Self::delete_matching), unless a delete with this id has already completed. The id is
    /// recorded by the last step, so a retry resumes an interrupted delete.
    pub(super) async fn delete_once(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        matcher: Option<&ExactKeyMatcher>,
        (deletion, includes_expired): (Deletion, bool),
        id: &str,
    ) -> Result<PutOutcome, WriteError> {
        if table.routes.level() < IDEMPOTENT_DELETE_LEVEL {
            // If no nameserver responds, use the cached level.
            let _ = table.routes.refresh_now(&self.0).await;
        }
        if table.routes.level() < IDEMPOTENT_DELETE_LEVEL {
            return self
                .delete_matching(table, index, key, matcher, (deletion, includes_expired), None)
                .await;
        }

        let id = IdempotencyKey::with_hash(format!("delete {id}"), deletion.hash(index, key));

        // This delete has an empty time range. It only looks up the id if `probe` is set, and records it otherwise.
        let empty_delete = |probe| {
            let dimensions = vec![pb::Dimension { index, key: Bytes::copy_from_slice(key) }];
            let table_version = table.routes.definition().version();
            let request = pb::DeleteRequest {
                dimensions,
                ts: Some(0),
                end_ts: Some(0),
                only_there: true,
                probe,
                table_version,
                ..Default::default()
            };
            let destination = Destination::of_key(table.routes.partitioning(), key);
            self.write_with_id(
                table,
                (destination, PartitionWrite::Delete(request)),
                key.len(),
                Some(&id),
            )
        };

        // `KeyNotFound` means that the partition has not recorded the id, so the delete still has to run.
        match empty_delete(true).await {
            Err(WriteError::Refused(e)) if e.code == Code::KeyNotFound => {}
            Err(WriteError::Unknown(text)) if text == Code::KeyNotFound.text() => {}
            completed => return completed,
        }

        let outcome = self
            .delete_matching(table, index, key, matcher, (deletion, includes_expired), Some(&id))
            .await?;
        if matcher.is_some() {
            // The rows were deleted one by one, so no request has recorded the id yet.
            empty_delete(false).await.map_err(|e| WriteError::Unknown(e.to_string()))?;
        }
        Ok(outcome)
    }

    /// Like [`delete`](Self::delete), restricted to the rows that match `matcher` if it is given.
    pub(super) async fn delete_matching(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        matcher: Option<&ExactKeyMatcher>,
        (deletion, includes_expired): (Deletion, bool),
        id: Option<&IdempotencyKey>,
    ) -> Result<PutOutcome, WriteError> {
        let deadline = Instant::now() + self.0.timeout;
        let mut tries = 0;
        loop {
            // Use the latest definition, so that rows are also deleted from indexes added since the table was opened.
            // The leader rejects a stale one.
            let definition = table.routes.definition();
            let own = Destination::of_key(table.routes.partitioning(), key);
            let plan = DeletePlan { definition: &definition, index, key, own, matcher, deletion };
            let delete = async {
                if includes_expired {
                    Box::pin(self.delete_from_other_indexes(table, &plan)).await?;
                }
                match matcher {
                    None => self.delete_range(table, &plan, id).await,
                    Some(_) => self.scan_and_delete(table, &plan).await,
                }
            };
            let deleted = delete.await;
            if needs_rerouting(&deleted) {
                continue;
            }

            match deleted {
                Err(WriteError::Refused(e))
                    if e.code == Code::StaleTable && Instant::now() < deadline =>
                {
                    table.routes.refresh(&self.0);
                    self.0.driver.sleep(backoff(tries)).await;
                    tries += 1;
                }
                // Attempts with the older definition may already have deleted some entries.
                Err(WriteError::Refused(e)) if e.code == Code::StaleTable => {
                    return Err(WriteError::Unknown(e.text));
                }
                outcome => return outcome,
            }
        }
    }

    /// Deletes the rows of an unambiguous key.
    async fn delete_range(
        &self,
        table: &TableHandle,
        plan: &DeletePlan<'_>,
        id: Option<&IdempotencyKey>,
    ) -> Result<PutOutcome, WriteError> {
        let DeletePlan { definition, index, key, own, deletion, .. } = *plan;
        if !deletion.only_there {
            self.delete_from_other_partitions(table, plan).await?;
        }

        let key = Bytes::copy_from_slice(key);
        let size = key.len();
        let request = pb::DeleteRequest {
            dimensions: vec![pb::Dimension { index, key }],
            ts: deletion.newest,
            end_ts: deletion.oldest,
            only_there: deletion.only_there,
            table_version: definition.version(),
            ..Default::default()
        };
        self.write_with_id(table, (own, PartitionWrite::Delete(request)), size, id).await
    }

    /// Deletes the index entries of these rows from other partitions.
    async fn delete_from_other_partitions(
        &self,
        table: &TableHandle,
        plan: &DeletePlan<'_>,
    ) -> Result<(), WriteError> {
        let DeletePlan { definition, own, deletion, .. } = *plan;
        let spans_partitions =
            own.partitioning.count() > 1 && definition.live_indexes().count() > 1;
        if !definition.has_schema() || !spans_partitions {
            return Ok(());
        }

        // The partition rejects such a range.
        let is_inverted =
            deletion.newest.zip(deletion.oldest).is_some_and(|(newest, oldest)| newest < oldest);
        if is_inverted {
            return Ok(());
        }

        Box::pin(equal_rows::check(table, plan)).await.map_err(WriteError::Refused)?;
        self.scan_and_delete(table, plan).await.map(drop)
    }

    /// Scans the rows of a key and deletes their entries in other partitions. With a matcher, also deletes the
    /// matching rows in the key's own partition.
    async fn scan_and_delete(
        &self,
        table: &TableHandle,
        plan: &DeletePlan<'_>,
    ) -> Result<PutOutcome, WriteError> {
        let DeletePlan { index, key, deletion, .. } = *plan;
        let et = deletion.oldest.unwrap_or(0);
        // A tablet treats time 0 as unbounded, so such a scan starts at 1, whose rows the plan does not cover.
        let newest = deletion.newest.map_or(0, |newest| newest.max(1));
        let mut range = Range::default().newest(newest).oldest(et);
        if deletion.oldest.is_none() {
            // Tablets omit rows with time 0 unless `at_least` requires them.
            range.at_least = u32::MAX;
        }

        let mut outcome = PutOutcome::default();
        let mut cursor = ScanOptions::default();
        let mut pacer = Pacer::default();
        loop {
            let page = self.scan_page(table, index, key, range, cursor, ReadFrom::Leader).await;
            let (page, end) = page.map_err(WriteError::Refused)?;

            let mut rows = page.rows.iter().peekable();
            while rows.peek().is_some() {
                let mut batch = EntryBatch::default();
                let mut reserved = Reserved::default();
                while let Some((ts, value)) = rows.next_if(|_| batch.bytes < MAX_ENTRY_BATCH_BYTES)
                {
                    if plan.covers(*ts, value) {
                        plan.add_entries(&mut batch, *ts, value);
                        reserved.resize(batch.bytes).await.map_err(WriteError::Refused)?;
                        pacer.tick().await;
                    }
                }
                for entries in [batch.other_indexes, batch.scanned_index] {
                    outcome.add(self.delete_rows(table, plan, entries).await?);
                }
            }

            if page.finished {
                return Ok(outcome);
            }

            // The next page resumes at the time of the last row, since more rows may share it.
            let Some((last_time, _)) = page.rows.last() else { return Ok(outcome) };
            match (*last_time, end.left) {
                // The scan cannot resume here, because a tablet treats time 0 as unbounded.
                (0, _) => {
                    let text = "the key has too many rows with the time 0: delete them again";
                    return Err(WriteError::Unknown(text.to_owned()));
                }
                (ts, Some(remaining_rows)) => {
                    range.st = ts;
                    cursor.left = Some(remaining_rows);
                }
                // An older tablet does not report the remaining rows, so the scan skips to the next older time. Such a
                // tablet splits rows with the same time across pages only if they are very large.
                (ts, None) if ts > et.max(1) => range.st = ts - 1,
                _ => return Ok(outcome),
            }
        }
    }

    /// Deletes index entries, in requests of bounded size.
    async fn delete_rows(
        &self,
        table: &TableHandle,
        plan: &DeletePlan<'_>,
        parts: EntriesByPartition,
    ) -> Result<PutOutcome, WriteError> {
        let table_version = plan.definition.version();
        let mut outcome = PutOutcome::default();
        for (pid, mut rows) in parts {
            let destination = Destination { pid, ..plan.own };
            // Sort the rows, because a tablet looks up those with the same key and time together.
            rows.sort_by(|a, b| (a.index, &a.key, a.ts).cmp(&(b.index, &b.key, b.ts)));

            let mut rows = rows.into_iter().peekable();
            while rows.peek().is_some() {
                let mut batch = Vec::new();
                let mut size = 0;
                while let Some(row) = rows.next_if(|_| size < limits::REQUEST / 4) {
                    size += row.key.len() + row.value.len();
                    batch.push(row);
                }

                let request =
                    pb::DeleteRequest { rows: batch, table_version, ..Default::default() };
                outcome.add(
                    self.write(table, vec![(destination, PartitionWrite::Delete(request))], size)
                        .await?,
                );
            }
        }
        Ok(outcome)
    }
}

/// Index entries to delete, by partition.
type EntriesByPartition = BTreeMap<u32, Vec<pb::DeletedRow>>;

/// The index entries of some scanned rows.
#[derive(Default)]
struct EntryBatch {
    other_indexes: EntriesByPartition,
    /// These entries are deleted last, so that a retry finds the rows again.
    scanned_index: EntriesByPartition,
    /// The approximate memory of the entries.
    bytes: usize,
}

/// Decides which index entries of the scanned rows the client deletes individually.
struct DeletePlan<'a> {
    definition: &'a Table,
    /// The index that is scanned.
    index: u32,
    key: &'a [u8],
    /// The partition of the scanned key.
    own: Destination,
    /// Selects the rows if the encoded key is ambiguous.
    matcher: Option<&'a ExactKeyMatcher>,
    deletion: Deletion,
}

impl DeletePlan<'_> {
    /// Returns whether a scanned row is to be deleted.
    fn covers(&self, ts: u64, value: &[u8]) -> bool {
        self.deletion.newest.is_none_or(|newest| ts <= newest)
            && self.matcher.is_none_or(|matcher| matcher.matches_row(value))
    }

    /// Adds the entries of a row to a batch. Unless the key is ambiguous, its partition deletes its own entries.
    fn add_entries(&self, batch: &mut EntryBatch, ts: u64, value: &Bytes) {
        let is_ambiguous = self.matcher.is_some();
        let entries = index_entries(self.definition, self.own.partitioning, self.index, ts, value);
        for (pid, entry) in entries {
            batch.bytes += ENTRY_OVERHEAD_BYTES + entry.key.len();
            let is_deleted_by_client = is_ambiguous || pid != self.own.pid;
            if is_ambiguous && entry.index == self.index {
                batch.scanned_index.entry(pid).or_default().push(entry);
            } else if is_deleted_by_client && !self.deletion.only_there {
                batch.other_indexes.entry(pid).or_default().push(entry);
            }
        }
    }
}

/// Returns the entries of a row in all indexes, each with its partition.
fn index_entries(
    table: &Table,
    partitioning: Partitioning,
    index: u32,
    ts: u64,
    value: &Bytes,
) -> Vec<(u32, pb::DeletedRow)> {
    // A value that does not match the schema has no keys in other indexes.
    let Ok(values) = row::decode(&table.columns, value) else { return Vec::new() };
    let Some(scanned_index) = table.indexes.get(index as usize) else { return Vec::new() };

    let entries = table.live_indexes().filter_map(|(position, definition)| {
        let index = u32::try_from(position).ok()?;
        let key = table.key(definition, &values);
        let ts = table.time_beside(definition, &values, (scanned_index, ts));
        let partition = partitioning.partition_of(&key).0;
        Some((partition, pb::DeletedRow { index, key, ts, value: value.clone() }))
    });
    entries.collect()
}
