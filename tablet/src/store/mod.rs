//! The readable state of a replica: in-memory indexes over its log and snapshot.
//!
//! Values stay on disk: recent ones in the log, older ones in the snapshot. An index entry consists of a timestamp and
//! the position of the value in one of these files.
//!
//! **Invariants**
//! * Only committed entries are applied, in offset order. Readers therefore need no visibility filter, a truncation
//!   needs no undo, and all replicas have the same rows in the same order (R28).
//! * Reads skip expired rows, so the periodic sweep only frees memory and a TTL change takes effect immediately. While
//!   expiry is disabled ([`Store::set_expires`]), rows neither expire nor are removed.
//! * A deleted index keeps its number but cannot be read. Its rows stay until a log entry removes them
//!   ([`purge_deleted_indexes_entry`](Store::purge_deleted_indexes_entry)), because deletions that used the index must find the same rows on every replica
//!   and on every replay. An added index is empty until it is backfilled.
//! * Entries that refer to a new index may arrive before its definition. The replica applies neither these nor any
//!   later entries until it has the definition ([`Applied::NotYet`]), because skipped rows would be lost permanently.
//! * A deletion removes the rows that its keys match at its point in the log.
//!
//! **Modules**
//! * Entries: [`entry`] defines their format, [`check`] validates a write and encodes it, `condition` evaluates
//!   conditional puts, `delete` applies deletions, `replace` removes replaced rows, and [`offset_index`] locates entries in
//!   the log.
//! * Indexes: [`index`], [`list`] and [`tree`]; [`values`] reads the values, and `size` estimates their total size.
//! * Reads: [`query`] and [`traverse`].
//! * Startup and snapshots: [`recover`] scans the log, [`checkpoint`] saves the indexes at a clean shutdown, [`image`]
//!   converts to and from snapshots, [`replay`] reapplies entries, and [`bulk`] inserts rows in batches.
//!
//! The node calls the store under its lock. Snapshots are built from a separate store.

pub mod aggregate;
pub mod bulk;
pub mod check;
pub mod checkpoint;
mod condition;
mod delete;
pub mod entry;
pub mod image;
pub mod index;
pub mod list;
pub mod offset_index;
pub mod query;
pub mod recover;
mod replace;
pub mod replay;
pub(crate) mod size;
mod size_estimate;
pub mod traverse;
pub mod tree;
pub mod ttl;
pub mod values;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use entry::{Content, Entry, Expected, ExpiryRange, PutCondition, RowSelector};
use index::Index;
use list::{List, RowPointer};
use size_estimate::SizeEstimate;
use stela_common::log::{Log, Position, RECORD_HEADER};
use stela_proto::tablet as pb;
use stela_shard::replica::{Applied, ApplyError};
use stela_types::code::{Code, Refusal};
use stela_types::ids::Offset;
use stela_types::level::Level;
use stela_types::schema::{Table, Ttl, TtlKind};
use stela_types::time_unit::Retention;
use values::NO_CHECKSUM;

use crate::config::Format;
use crate::snapshot::Snapshot;

/// The position at which a scan for expired rows continues. The default is the start of the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExpiryCursor {
    /// The number of the index.
    pub index: usize,
    /// The hash of the next key in that index.
    pub key_hash: u64,
}

/// The indexes of one replica.
#[derive(Debug)]
pub struct Store {
    table: Arc<Table>,
    /// The timestamp column of each index.
    ts_columns: Vec<Option<usize>>,
    indexes: Vec<Index>,
    /// The size of the rows in each index.
    sizes: Vec<SizeEstimate>,
    /// The snapshot with the entries that precede those applied from the log.
    snapshot: Option<Arc<Snapshot>>,
    /// The size of the entries applied since the snapshot.
    bytes_since_snapshot: u64,
    /// Whether rows expire.
    expires: bool,
    /// For each index, the number of rows per key that its TTL retains.
    row_limits: Vec<usize>,
    /// The keys that exceed their row limit and should be trimmed soon, as `(index, key hash)`.
    overfull_keys: Vec<(usize, u64)>,
    /// The progress of a partly applied entry.
    progress: EntryProgress,
}

/// The progress of an entry that is applied in several steps.
#[derive(Debug, Default)]
struct EntryProgress {
    /// The number of finished rows of a put, or items of a deletion.
    items: usize,
    /// Whether any of these rows was stored.
    stored: bool,
    /// The last finished key of the current deletion item.
    key: Option<Vec<u8>>,
    /// The number of finished rows of the current key.
    rows: usize,
}

impl Store {
    /// An empty store.
    #[must_use]
    pub fn new(table: Arc<Table>) -> Self {
        let mut store = Self {
            table: table.clone(),
            ts_columns: Vec::new(),
            indexes: Vec::new(),
            sizes: Vec::new(),
            snapshot: None,
            bytes_since_snapshot: 0,
            expires: true,
            row_limits: Vec::new(),
            overfull_keys: Vec::new(),
            progress: EntryProgress::default(),
        };
        store.set_table(table);
        store
    }

    /// Returns the table definition known to this replica.
    #[must_use]
    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// Updates the table definition. Columns and indexes can only be appended, and a deleted index keeps its number.
    pub fn set_table(&mut self, table: Arc<Table>) {
        self.ts_columns =
            table.indexes.iter().map(|i| i.ts.as_ref().and_then(|ts| table.column(ts))).collect();
        self.indexes.resize_with(table.indexes.len(), Index::default);
        self.sizes.resize_with(table.indexes.len(), SizeEstimate::default);
        self.table = table;
        self.update_row_limits();
    }

    /// Recomputes the row limits, above which a key is trimmed without waiting for the periodic sweep.
    fn update_row_limits(&mut self) {
        let row_limit = |ttl: &Ttl| match ttl.kind {
            TtlKind::Latest | TtlKind::AbsOrLat if ttl.lat != 0 && self.expires => {
                usize::try_from(ttl.lat).unwrap_or(usize::MAX)
            }
            _ => usize::MAX,
        };
        self.row_limits = self.table.indexes.iter().map(|i| row_limit(&i.ttl)).collect();
    }

    /// Whether rows expire.
    #[must_use]
    pub fn expires(&self) -> bool {
        self.expires
    }

    /// Switches expiry on or off.
    pub fn set_expires(&mut self, expires: bool) {
        self.expires = expires;
        self.update_row_limits();
    }

    /// Returns the table definition whose TTLs go into new entries. It has no TTLs while expiry is disabled.
    fn effective_table(&self) -> Cow<'_, Table> {
        if self.expires {
            return Cow::Borrowed(&self.table);
        }
        let mut table = Table::clone(&self.table);
        table.indexes.iter_mut().for_each(|index| index.ttl = Ttl::default());
        Cow::Owned(table)
    }

    /// Validates a put and returns its encoded entry.
    ///
    /// # Errors
    /// Fails if the request is invalid.
    pub fn put(
        &self,
        request: &pb::PutRequest,
        expected: Option<&Expected>,
        format: Format,
        now: u64,
        level: Level,
    ) -> Result<Bytes, Refusal> {
        let timed = level >= TIMED_ENTRIES_LEVEL;
        check::put(&self.effective_table(), &self.ts_columns, request, expected, format, now, timed)
    }

    /// Validates a deletion and returns its encoded entry.
    ///
    /// # Errors
    /// Fails if the request is invalid or an index is being backfilled.
    pub fn delete(
        &self,
        request: &pb::DeleteRequest,
        format: Format,
        now: u64,
        level: Level,
    ) -> Result<Bytes, Refusal> {
        // A running backfill could bring back the deleted rows.
        if self.table.filling().is_some() {
            return Err(Code::IndexFilling.into());
        }
        check::delete(&self.effective_table(), request, format, now, level >= LOGGED_EXPIRY_LEVEL)
    }

    /// Returns an entry with the wall-clock time `now` (ms) that removes the rows of deleted indexes, or `None` if they
    /// are all empty.
    #[must_use]
    pub fn purge_deleted_indexes_entry(&self, now: u64) -> Option<Bytes> {
        let indexes = self.indexes.iter().zip(&self.table.indexes);
        let left = (0..).zip(indexes).filter(|(_, (index, d))| d.deleted && index.rows() > 0);
        let mut left = left.map(|(at, _)| at).peekable();
        left.peek()?;
        let mut writer = entry::Writer::delete(0, 0, now, false);
        left.for_each(|at| writer.deletion(at, RowSelector::ALL, &Retention::default()));
        Some(writer.finish())
    }

    /// Applies the entry whose record is at `at` in the log.
    ///
    /// # Errors
    /// Fails if the body is malformed or data that it depends on cannot be read. The replica cannot proceed past such
    /// an entry.
    pub fn apply(&mut self, log: &Log, at: Position, body: &[u8]) -> Result<Applied, ApplyError> {
        loop {
            match self.apply_step(log, at, body)? {
                Applied::Partly => {}
                applied => return Ok(applied),
            }
        }
    }

    /// Applies the next step of an entry. Each step is short, however many rows the entry affects.
    ///
    /// # Errors
    /// Fails for the same reasons as [`apply`](Self::apply).
    pub fn apply_step(
        &mut self,
        log: &Log,
        at: Position,
        body: &[u8],
    ) -> Result<Applied, ApplyError> {
        let entry = Entry::parse(body).map_err(|e| ApplyError::InvalidEntry(e.to_string()))?;
        if self.knows_indexes_of(&entry) {
            self.apply_entry(log, at, &entry)
        } else {
            Ok(Applied::NotYet)
        }
    }

    /// Returns whether an entry is only partly applied.
    #[must_use]
    pub fn is_partly_applied(&self) -> bool {
        let EntryProgress { items: parts, key, rows, .. } = &self.progress;
        *parts > 0 || *rows > 0 || key.is_some()
    }

    /// Returns whether this replica knows every index that `entry` refers to.
    #[must_use]
    pub fn knows_indexes_of(&self, entry: &Entry<'_>) -> bool {
        entry.indexes() <= self.indexes.len()
    }

    /// Applies the next step of an entry whose indexes are known.
    fn apply_entry(
        &mut self,
        log: &Log,
        at: Position,
        entry: &Entry<'_>,
    ) -> Result<Applied, ApplyError> {
        let applied = match entry.content() {
            Content::Rows(rows) => {
                let EntryProgress { items: parts, stored, .. } = std::mem::take(&mut self.progress);
                // The condition is evaluated only once, before the first step.
                if let PutCondition::Newest(now, expected) = rows.when()
                    && parts == 0
                    && !self.newest_row_matches(log, rows, &expected, now)?
                {
                    return Ok(Applied::Existed);
                }
                let terms = rows.terms();
                let limit = if terms.is_some() { REPLACING_ROWS_PER_STEP } else { ROWS_PER_STEP };
                let mut stored = stored || !matches!(rows.when(), PutCondition::Absent(_));
                for (done, row) in rows.skip(parts).enumerate() {
                    if done == limit {
                        let parts = parts + done;
                        self.progress =
                            EntryProgress { items: parts, stored, ..EntryProgress::default() };
                        return Ok(Applied::Partly);
                    }
                    if let (PutCondition::Absent(now), Some(ttl)) = (rows.when(), row.ttl)
                        && let Some(first) = row.dimensions.clone().next()
                        && self.contains_live_row(log, &first, row.value, &ttl, now)?
                    {
                        continue;
                    }
                    if let Some(terms) = terms
                        && !self.remove_replaced_rows(log, &row, terms)?
                    {
                        continue;
                    }
                    stored = true;
                    let at = at.0 + (RECORD_HEADER + row.value_offset) as u64;
                    let position = if row.checksummed { at } else { at | NO_CHECKSUM };
                    for dimension in row.dimensions {
                        let limit = self.row_limits.get(dimension.index).copied();
                        if let (Some(index), Some(limit)) =
                            (self.indexes.get_mut(dimension.index), limit)
                        {
                            let bytes = size::row_bytes(dimension.key.len(), row.value.len());
                            self.sizes[dimension.index].add_row(bytes);
                            let point = RowPointer { ts: dimension.ts, position };
                            if let Some(hash) = index.insert(dimension.key, point, limit)
                                && self.overfull_keys.len() < MAX_OVERFULL_KEYS
                            {
                                self.overfull_keys.push((dimension.index, hash));
                            }
                        }
                    }
                }
                if stored { Applied::Done } else { Applied::Existed }
            }
            Content::Deletes(deletes) if !self.delete_rows(log, deletes)? => {
                return Ok(Applied::Partly);
            }
            Content::Deletes(_) => Applied::Done,
            Content::Expiry(expiry) => {
                expiry.for_each(|part| self.expire(&part, expiry.now));
                Applied::Done
            }
        };
        self.account_for_removals();
        self.bytes_since_snapshot += (RECORD_HEADER + entry.bytes()) as u64;
        Ok(applied)
    }

    /// Scans a few buckets, starting at `cursor`, for rows that have expired at the wall-clock time `now` (ms). Returns
    /// the key range that has such rows, if any, and the cursor at which to continue.
    #[must_use]
    pub fn find_expired(
        &self,
        cursor: ExpiryCursor,
        now: u64,
    ) -> (Option<ExpiryRange>, Option<ExpiryCursor>) {
        let ExpiryCursor { index: at, key_hash: hash } = cursor;
        let next_index = ExpiryCursor { index: at + 1, key_hash: 0 };
        let Some((definition, index)) = self.table.indexes.get(at).zip(self.indexes.get(at)) else {
            return (None, None);
        };
        let ttl = definition.retention();
        if !self.expires || (definition.ttl.abs == 0 && definition.ttl.lat == 0) {
            return (None, Some(next_index));
        }
        let (keys, next) = index.find_expired(hash, EXPIRY_BUCKETS_PER_STEP, &ttl, now);
        let part =
            keys.and_then(|keys| Some(ExpiryRange { index: u16::try_from(at).ok()?, keys, ttl }));
        (part, Some(next.map_or(next_index, |key_hash| ExpiryCursor { index: at, key_hash })))
    }

    /// Removes and returns the keys that have exceeded their row limit since the last call.
    pub fn take_overfull_keys(&mut self) -> Vec<ExpiryRange> {
        let crowded = std::mem::take(&mut self.overfull_keys);
        let part = |(at, hash): (usize, u64)| {
            let ttl = self.table.indexes.get(at)?.retention();
            Some(ExpiryRange { index: u16::try_from(at).ok()?, keys: hash..=hash, ttl })
        };
        crowded.into_iter().filter(|_| self.expires).filter_map(part).collect()
    }

    /// Removes the rows in a key range that have expired at the wall-clock time `now` (ms).
    pub fn expire(&mut self, part: &ExpiryRange, now: u64) {
        if let Some(index) = self.indexes.get_mut(usize::from(part.index)) {
            index.expire(&part.keys, &part.ttl, now);
        }
        self.account_for_removals();
    }

    /// Returns the number of rows in the first index that is not deleted.
    #[must_use]
    pub fn records(&self) -> u64 {
        let first = self.table.first_index();
        first.and_then(|at| self.indexes.get(at)).map_or(0, Index::rows)
    }

    /// Returns the number of keys in the first index that is not deleted.
    #[must_use]
    pub fn keys(&self) -> u64 {
        let first = self.table.first_index();
        first.and_then(|at| self.indexes.get(at)).map_or(0, Index::keys)
    }

    /// Returns the memory usage of the indexes in bytes.
    #[must_use]
    pub fn memory(&self) -> u64 {
        self.indexes.iter().map(|i| i.heap() as u64).sum()
    }

    /// Returns the snapshot on which the applied entries build.
    #[must_use]
    pub fn snapshot(&self) -> Option<&Arc<Snapshot>> {
        self.snapshot.as_ref()
    }

    /// Returns the offset of the last entry in the snapshot.
    #[must_use]
    pub fn base(&self) -> Offset {
        self.snapshot.as_ref().map_or(Offset(0), |s| s.header().offset)
    }

    /// Returns the size of the entries applied since the snapshot.
    #[must_use]
    pub fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    /// Returns the size of the snapshot plus the entries applied since.
    #[must_use]
    pub fn disk(&self) -> u64 {
        self.bytes_since_snapshot + self.snapshot.as_ref().map_or(0, |s| s.bytes())
    }

    /// Returns the number of unexpired rows in a list. These are always the newest ones.
    fn live_rows(&self, list: &List, ttl: Retention, now: u64) -> usize {
        if self.expires { ttl::count_live_rows(list, &ttl, now) } else { list.len() }
    }

    fn has_expired(&self, ttl: Retention, ts: u64, position: u64, now: u64) -> bool {
        self.expires && ttl.expired(ts, position, now)
    }

    /// Checks that an index can be read.
    ///
    /// # Errors
    /// Fails if the index does not exist or is being backfilled.
    pub fn check_index(&self, index: u32) -> Result<(), Refusal> {
        self.index(index).map(drop)
    }

    fn index(&self, index: u32) -> Result<(&Index, Retention), Refusal> {
        let at = index as usize;
        if self.table.filling().is_some_and(|(filling, _)| filling == at) {
            return Err(Code::IndexFilling.into());
        }
        self.indexes
            .get(at)
            .zip(self.table.indexes.get(at).filter(|definition| !definition.deleted))
            .map(|(index, definition)| (index, definition.retention()))
            .ok_or_else(|| Code::IndexNotFound.into())
    }
}

/// The format level from which log entries determine which rows expire.
pub const LOGGED_EXPIRY_LEVEL: Level = Level(2);
/// The format level from which every entry records its admission time.
pub const TIMED_ENTRIES_LEVEL: Level = Level(2);
/// The format level from which a put can use a single-request session.
pub const SINGLE_REQUEST_LEVEL: Level = Level(2);
/// The format level from which a put can be conditional on the newest row.
pub const CONDITIONAL_PUT_LEVEL: Level = Level(2);
/// The maximum number of rows of a put that are applied in one step.
const ROWS_PER_STEP: usize = 2048;
/// The maximum number of rows per step if they replace earlier rows.
const REPLACING_ROWS_PER_STEP: usize = 256;
/// The number of buckets that one step scans for expired rows.
const EXPIRY_BUCKETS_PER_STEP: usize = 32;
/// The maximum number of overfull keys that are tracked. The periodic sweep finds the others.
const MAX_OVERFULL_KEYS: usize = 1024;
/// The approximate size of a row in a reply, excluding its value.
const ROW_OVERHEAD_BYTES: usize = 16;

#[cfg(test)]
pub(crate) mod tests;
