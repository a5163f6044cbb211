//! Deletes: rows that are found through one index are deleted from all indexes.
//!
//! A partition deletes its own entries of a row. The entries in other partitions are deleted first, by key and value.
//! The entry that the row was found by is deleted last, so an interrupted delete can be repeated.
//!
//! If an index without escapes has rows of other columns under the same key, the rows that are meant are deleted one by
//! one, each by its time and its bytes. So no other row is, whatever is written meanwhile.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use stela_proto::tablet as pb;

use super::attempts::backoff;
use super::key::Only;
use super::read::Way;
use super::write::Part;
use super::{Client, PutOutcome, Range, ReadFrom, TableHandle, WriteError};
use stela_types::code::Code;
use stela_types::level::Level;
use stela_types::route::partition_of;
use stela_types::row;
use stela_types::schema::{Table, limits};

/// From this format level on, a deletion can have an id of its own.
const REQUEST_IDS: Level = Level(4);

/// The rows of a key that a delete covers. Times are in ms since 1970. The default covers all rows of the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Deletion {
    /// The newest time that is deleted, inclusive. `None`: no upper bound.
    pub newest: Option<u64>,
    /// The oldest time, exclusive: rows of exactly this time stay. `None`: no lower bound.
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
}

impl Client {
    /// Deletes rows of a key from all indexes. `index` is the number of the index that has the key. A row that is
    /// written under the key at the same time may be deleted or stay.
    ///
    /// # Errors
    /// The same as [`put`](Self::put). After an error, entries in other partitions may already be deleted.
    pub async fn delete(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        which: Deletion,
    ) -> Result<PutOutcome, WriteError> {
        self.delete_only(table, index, key, None, which, None).await
    }

    /// Like [`delete_only`](Self::delete_only), unless a deletion with this id has completed. The id goes with the last step, so
    /// a retry continues a deletion that was interrupted.
    pub(super) async fn delete_once(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        only: Option<&Only>,
        which: Deletion,
        id: &str,
    ) -> Result<PutOutcome, WriteError> {
        if table.routes.level() < REQUEST_IDS {
            // Without a nameserver, the known level holds.
            let _ = table.routes.ask(&self.0).await;
        }
        if table.routes.level() < REQUEST_IDS {
            return self.delete_only(table, index, key, only, which, None).await;
        }
        let id = format!("delete {id}");
        let deletes_nothing = |probe| {
            let dimensions = vec![pb::Dimension { index, key: Bytes::copy_from_slice(key) }];
            let table_version = table.routes.definition().version();
            let (ts, end_ts, only_there) = (Some(0), Some(0), true);
            let request = pb::DeleteRequest {
                dimensions,
                ts,
                end_ts,
                only_there,
                probe,
                table_version,
                ..Default::default()
            };
            self.write_with_id(
                table,
                (table.partition_of(key), Part::Delete(request)),
                key.len(),
                Some(&id),
            )
        };
        match deletes_nothing(true).await {
            Err(WriteError::Refused(e)) if e.code == Code::KeyNotFound => {}
            Err(WriteError::Unknown(text)) if text == Code::KeyNotFound.text() => {}
            completed => return completed,
        }
        let outcome = self.delete_only(table, index, key, only, which, Some(&id)).await?;
        if only.is_some() {
            // The rows were deleted one by one, so no request has recorded the id yet.
            deletes_nothing(false).await.map_err(|e| WriteError::Unknown(e.to_string()))?;
        }
        Ok(outcome)
    }

    /// The same for the rows of the key that are meant; `None`: for all.
    pub(super) async fn delete_only(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        only: Option<&Only>,
        which: Deletion,
        id: Option<&str>,
    ) -> Result<PutOutcome, WriteError> {
        let deadline = Instant::now() + self.0.timeout;
        let mut tries = 0;
        loop {
            // Rows are also deleted from indexes that were added since the table was opened: the leader knows them.
            let definition = table.routes.definition();
            let deleted = match only {
                None => self.delete_by(table, &definition, index, key, which, id).await,
                Some(_) => self.delete_each(table, &definition, index, key, only, which).await,
            };
            match deleted {
                Err(WriteError::Refused(e))
                    if e.code == Code::StaleTable && Instant::now() < deadline =>
                {
                    table.routes.refresh(&self.0);
                    self.0.driver.sleep(backoff(tries)).await;
                    tries += 1;
                }
                // The attempts with the older definition may have deleted some of it.
                Err(WriteError::Refused(e)) if e.code == Code::StaleTable => {
                    return Err(WriteError::Unknown(e.text));
                }
                outcome => return outcome,
            }
        }
    }

    /// Deletes by one version of the table's definition.
    async fn delete_by(
        &self,
        table: &TableHandle,
        definition: &Table,
        index: u32,
        key: &[u8],
        which: Deletion,
        id: Option<&str>,
    ) -> Result<PutOutcome, WriteError> {
        if !which.only_there {
            self.delete_elsewhere(table, definition, index, key, which).await?;
        }
        let key = Bytes::copy_from_slice(key);
        let (pid, size) = (table.partition_of(&key), key.len());
        let request = pb::DeleteRequest {
            dimensions: vec![pb::Dimension { index, key }],
            ts: which.newest,
            end_ts: which.oldest,
            only_there: which.only_there,
            table_version: definition.version(),
            ..Default::default()
        };
        self.write_with_id(table, (pid, Part::Delete(request)), size, id).await
    }

    /// Deletes the entries that other partitions have of these rows.
    async fn delete_elsewhere(
        &self,
        table: &TableHandle,
        definition: &Table,
        index: u32,
        key: &[u8],
        which: Deletion,
    ) -> Result<(), WriteError> {
        let several = definition.partition_num > 1 && definition.live_indexes().count() > 1;
        if !definition.has_schema() || !several {
            return Ok(());
        }
        if which.newest == Some(0) || which.newest.zip(which.oldest).is_some_and(|(n, o)| n < o) {
            return Ok(()); // the range is empty, or the partition refuses it
        }
        self.delete_each(table, definition, index, key, None, which).await.map(drop)
    }

    /// Goes through the rows of a key, and deletes the entries that they have in other partitions. If only some of the
    /// rows are meant, also those in this one.
    async fn delete_each(
        &self,
        table: &TableHandle,
        definition: &Table,
        index: u32,
        key: &[u8],
        only: Option<&Only>,
        which: Deletion,
    ) -> Result<PutOutcome, WriteError> {
        let own = table.partition_of(key);
        let et = which.oldest.unwrap_or(0);
        let mut range = Range::default().newest(which.newest.unwrap_or(0)).oldest(et);
        if which.oldest.is_none() {
            // Tablets leave out rows of the time 0, unless there must be so many.
            range.at_least = u32::MAX;
        }
        let (mut outcome, mut way) = (PutOutcome::default(), Way::default());
        loop {
            let page = self.scan_page(table, index, key, range, way, ReadFrom::Leader).await;
            let (page, end) = page.map_err(WriteError::Refused)?;
            let (mut parts, mut last) = (Parts::new(), Parts::new());
            for (ts, value) in &page.rows {
                if only
                    .is_some_and(|only| !only.has(value) || which.newest.is_some_and(|n| *ts > n))
                {
                    continue;
                }
                for (pid, row) in entries(definition, index, *ts, value) {
                    let found_by = row.index == index;
                    if only.is_some() && found_by {
                        last.entry(pid).or_default().push(row);
                    } else if !which.only_there && (only.is_some() || pid != own) {
                        parts.entry(pid).or_default().push(row);
                    }
                }
            }
            for parts in [parts, last] {
                outcome.add(self.delete_rows(table, definition.version(), parts).await?);
            }
            let last = page.rows.last().filter(|_| !page.finished).map(|(ts, _)| *ts);
            match (last, end.left) {
                (None, _) => return Ok(outcome),
                // For a tablet, that time is no bound.
                (Some(0), _) => {
                    let text = "the key has too many rows with the time 0: delete them again";
                    return Err(WriteError::Unknown(text.to_owned()));
                }
                (Some(ts), Some(left)) => (range.st, way.left) = (ts, Some(left)),
                // A tablet of an earlier version ends a page between rows of one time only if they are very large.
                (Some(ts), None) if ts > et.max(1) => range.st = ts - 1,
                _ => return Ok(outcome),
            }
        }
    }

    async fn delete_rows(
        &self,
        table: &TableHandle,
        table_version: u32,
        parts: Parts,
    ) -> Result<PutOutcome, WriteError> {
        let mut outcome = PutOutcome::default();
        for (pid, mut rows) in parts {
            // A tablet looks for those of one key and time together.
            rows.sort_by(|a, b| (a.index, &a.key, a.ts).cmp(&(b.index, &b.key, b.ts)));
            let mut rows = rows.into_iter().peekable();
            while rows.peek().is_some() {
                let (mut some, mut size) = (Vec::new(), 0);
                while let Some(row) = rows.next_if(|_| size < limits::REQUEST / 4) {
                    size += row.key.len() + row.value.len();
                    some.push(row);
                }
                let request = pb::DeleteRequest { rows: some, table_version, ..Default::default() };
                outcome.add(self.write(table, vec![(pid, Part::Delete(request))], size).await?);
            }
        }
        Ok(outcome)
    }
}

/// Entries of rows, by partition.
type Parts = BTreeMap<u32, Vec<pb::DeletedRow>>;

/// The entries of a row in all indexes, each with its partition.
fn entries(description: &Table, index: u32, ts: u64, value: &Bytes) -> Vec<(u32, pb::DeletedRow)> {
    // Bytes that do not match the columns have no keys in other indexes.
    let Ok(values) = row::decode(&description.columns, value) else { return Vec::new() };
    let Some(found_by) = description.indexes.get(index as usize) else { return Vec::new() };
    let entries = description.live_indexes().filter_map(|(at, definition)| {
        let index = u32::try_from(at).ok()?;
        let key = description.key(definition, &values);
        let ts = description.time_beside(definition, &values, (found_by, ts));
        let partition = partition_of(&key, description.partition_num).0;
        Some((partition, pb::DeletedRow { index, key, ts, value: value.clone() }))
    });
    entries.collect()
}
