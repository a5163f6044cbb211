//! What can be read of a replica: its indexes over the log.
//!
//! The log stores the values, and the snapshot the older ones: an index entry is a time and the place of a value in one
//! of them, from which the value is read.
//!
//! **Invariants**
//! * Only committed entries are applied, in the order of their offsets. So readers need no filter, a truncation needs
//!   no undo, and every replica has the same rows in the same order (R28).
//! * Expired rows are skipped when rows are read; the periodic removal only frees memory. A changed time to live
//!   applies at once. While expiry is off ([`Store::set_expires`]) rows neither expire nor are removed.
//! * A deleted index keeps its place, but cannot be read. Its rows stay until an entry of the log removes them
//!   ([`emptying`](Store::emptying)): deletions that used the index must find the same rows on every replica, and
//!   whenever the log is read again. An added index is empty until it is filled.
//! * A replica may learn of an added index after entries that name it have arrived. It does not apply these, nor any
//!   behind them, until then ([`Applied::NotYet`]): rows that it left out would be missing for good.
//! * A deletion removes what is stored under the keys of the indexes that it names, at its place in the log.
//!
//! **Modules**
//! * Entries: [`entry`] is their format, [`check`] validates a write and creates its entry, `condition` decides when one applies, `delete` applies
//!   deletions, `replace` removes rows that others take the place of, [`places`] finds entries in the log.
//! * Indexes: [`index`], [`list`] and [`tree`]; [`values`] reads the values.
//! * Reads: [`query`] and [`traverse`].
//! * Starts and snapshots: [`recover`] reads the log, [`checkpoint`] what a clean stop saved, [`image`] converts
//!   snapshots, [`replay`] applies entries again, [`bulk`] many rows at a time.
//!
//! The node calls it under its lock. Snapshots are made with a store of their own.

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
pub mod places;
pub mod query;
pub mod recover;
mod replace;
pub mod replay;
pub mod traverse;
pub mod tree;
pub mod ttl;
pub mod values;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use entry::{Content, Entry, Expected, Part, When, Which};
use index::Index;
use list::{List, Point};
use stela_common::log::{Log, Position, RECORD_HEADER};
use stela_proto::tablet as pb;
use stela_shard::replica::{Applied, Unapplied};
use stela_types::code::{Code, Refusal};
use stela_types::ids::Offset;
use stela_types::level::Level;
use stela_types::schema::{Table, Ttl, TtlKind};
use stela_types::time_unit::Retention;
use values::PLAIN;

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

/// What can be read of one replica.
#[derive(Debug)]
pub struct Store {
    table: Arc<Table>,
    /// The column with the time, for each index.
    times: Vec<Option<usize>>,
    indexes: Vec<Index>,
    /// The committed entries before those that were applied.
    snapshot: Option<Arc<Snapshot>>,
    /// Bytes of the entries that were applied.
    grown: u64,
    /// Whether rows expire.
    expires: bool,
    /// For each index, how many rows of a key do not expire.
    most: Vec<usize>,
    /// Keys with a surplus that should be removed soon: index and hash.
    crowded: Vec<(usize, u64)>,
    /// Of the entry that is being applied in steps.
    progress: EntryProgress,
}

/// What is done of an entry that is applied in steps.
#[derive(Debug, Default)]
struct EntryProgress {
    /// Rows of a put, or parts of a deletion.
    parts: usize,
    /// Whether one of these rows was stored.
    stored: bool,
    /// Of the next part, the last key that is done.
    key: Option<Vec<u8>>,
    /// Of the next key, how many rows are done.
    rows: usize,
}

impl Store {
    /// An empty store.
    #[must_use]
    pub fn new(table: Arc<Table>) -> Self {
        let mut store = Self {
            table: table.clone(),
            times: Vec::new(),
            indexes: Vec::new(),
            snapshot: None,
            grown: 0,
            expires: true,
            most: Vec::new(),
            crowded: Vec::new(),
            progress: EntryProgress::default(),
        };
        store.set_table(table);
        store
    }

    /// The table as this replica knows it.
    #[must_use]
    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// The table has changed: columns or indexes were added at the end, or an index was deleted.
    pub fn set_table(&mut self, table: Arc<Table>) {
        self.times =
            table.indexes.iter().map(|i| i.ts.as_ref().and_then(|ts| table.column(ts))).collect();
        self.indexes.resize_with(table.indexes.len(), Index::default);
        self.table = table;
        self.limit();
    }

    /// Learns from how many rows of a key on the surplus is removed soon, without waiting for the periodic removal.
    fn limit(&mut self) {
        let most = |ttl: &Ttl| match ttl.kind {
            TtlKind::Latest | TtlKind::AbsOrLat if ttl.lat != 0 && self.expires => {
                usize::try_from(ttl.lat).unwrap_or(usize::MAX)
            }
            _ => usize::MAX,
        };
        self.most = self.table.indexes.iter().map(|i| most(&i.ttl)).collect();
    }

    /// Whether rows expire.
    #[must_use]
    pub fn expires(&self) -> bool {
        self.expires
    }

    /// Switches expiry on or off.
    pub fn set_expires(&mut self, expires: bool) {
        self.expires = expires;
        self.limit();
    }

    /// The table with the times to live by which an entry decides: none while expiry is off.
    fn decides(&self) -> Cow<'_, Table> {
        if self.expires {
            return Cow::Borrowed(&self.table);
        }
        let mut table = Table::clone(&self.table);
        table.indexes.iter_mut().for_each(|index| index.ttl = Ttl::default());
        Cow::Owned(table)
    }

    /// Checks a put, and returns its entry.
    ///
    /// # Errors
    /// What is wrong with the request.
    pub fn put(
        &self,
        request: &pb::PutRequest,
        expected: Option<&Expected>,
        format: Format,
        now: u64,
        level: Level,
    ) -> Result<Bytes, Refusal> {
        let timed = level >= TIMED;
        check::put(&self.decides(), &self.times, request, expected, format, now, timed)
    }

    /// Checks a deletion, and returns its entry.
    ///
    /// # Errors
    /// What is wrong with the request.
    pub fn delete(
        &self,
        request: &pb::DeleteRequest,
        format: Format,
        now: u64,
        level: Level,
    ) -> Result<Bytes, Refusal> {
        // The index that is being filled could bring back what is deleted.
        if self.table.filling().is_some() {
            return Err(Code::IndexFilling.into());
        }
        check::delete(&self.decides(), request, format, now, level >= EXPIRY)
    }

    /// The entry, admitted at wall time `now` (ms), that removes the rows of deleted indexes; `None`: they have none.
    #[must_use]
    pub fn emptying(&self, now: u64) -> Option<Bytes> {
        let indexes = self.indexes.iter().zip(&self.table.indexes);
        let left = (0..).zip(indexes).filter(|(_, (index, d))| d.deleted && index.rows() > 0);
        let mut left = left.map(|(at, _)| at).peekable();
        left.peek()?;
        let mut writer = entry::Writer::delete(0, 0, now, false);
        left.for_each(|at| writer.deletion(at, Which::ALL, &Retention::default()));
        Some(writer.finish())
    }

    /// Applies the entry whose record is at `at` in the log.
    ///
    /// # Errors
    /// The body is not an entry, or data that it depends on cannot be read: the replica cannot go on behind it.
    pub fn apply(&mut self, log: &Log, at: Position, body: &[u8]) -> Result<Applied, Unapplied> {
        loop {
            match self.apply_step(log, at, body)? {
                Applied::Partly => {}
                applied => return Ok(applied),
            }
        }
    }

    /// Applies the next step of an entry. None takes long, no matter how many rows the entry concerns.
    ///
    /// # Errors
    /// As [`apply`](Self::apply).
    pub fn apply_step(
        &mut self,
        log: &Log,
        at: Position,
        body: &[u8],
    ) -> Result<Applied, Unapplied> {
        let entry = Entry::parse(body).map_err(|e| Unapplied::Everywhere(e.to_string()))?;
        if self.knows(&entry) { self.apply_entry(log, at, &entry) } else { Ok(Applied::NotYet) }
    }

    /// Whether only a part of an entry is applied so far.
    #[must_use]
    pub fn is_partly_applied(&self) -> bool {
        let EntryProgress { parts, key, rows, .. } = &self.progress;
        *parts > 0 || *rows > 0 || key.is_some()
    }

    /// Whether this replica knows every index that an entry names.
    #[must_use]
    pub fn knows(&self, entry: &Entry<'_>) -> bool {
        entry.indexes() <= self.indexes.len()
    }

    /// Applies the next step of an entry whose indexes are known.
    fn apply_entry(
        &mut self,
        log: &Log,
        at: Position,
        entry: &Entry<'_>,
    ) -> Result<Applied, Unapplied> {
        let applied = match entry.content() {
            Content::Rows(rows) => {
                let EntryProgress { parts, stored, .. } = std::mem::take(&mut self.progress);
                // Whether it is applied at all is decided once, before its first step.
                if let When::Newest(now, expected) = rows.when()
                    && parts == 0
                    && !self.has_newest(log, rows, &expected, now)?
                {
                    return Ok(Applied::Existed);
                }
                let terms = rows.terms();
                let most = if terms.is_some() { REPLACED } else { ROWS };
                let mut stored = stored || !matches!(rows.when(), When::Absent(_));
                for (done, row) in rows.skip(parts).enumerate() {
                    if done == most {
                        let parts = parts + done;
                        self.progress = EntryProgress { parts, stored, ..EntryProgress::default() };
                        return Ok(Applied::Partly);
                    }
                    if let (When::Absent(now), Some(ttl)) = (rows.when(), row.ttl)
                        && let Some(first) = row.dimensions.clone().next()
                        && self.is_there(log, &first, row.value, &ttl, now)?
                    {
                        continue;
                    }
                    if let Some(terms) = terms
                        && !self.make_place(log, &row, terms)?
                    {
                        continue;
                    }
                    stored = true;
                    let at = at.0 + (RECORD_HEADER + row.place) as u64;
                    let place = if row.summed { at } else { at | PLAIN };
                    for dimension in row.dimensions {
                        let most = self.most.get(dimension.index).copied();
                        if let (Some(index), Some(most)) =
                            (self.indexes.get_mut(dimension.index), most)
                        {
                            let point = Point { ts: dimension.ts, place };
                            if let Some(hash) = index.insert(dimension.key, point, most)
                                && self.crowded.len() < CROWDED
                            {
                                self.crowded.push((dimension.index, hash));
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
        self.grown += (RECORD_HEADER + entry.bytes()) as u64;
        Ok(applied)
    }

    /// Looks for expired rows in a part of the replica: of which index, from which hash on. Returns a part from which rows
    /// can be removed at wall time `now` (ms), and where to go on.
    #[must_use]
    pub fn expired(&self, cursor: ExpiryCursor, now: u64) -> (Option<Part>, Option<ExpiryCursor>) {
        let ExpiryCursor { index: at, key_hash: hash } = cursor;
        let next_index = ExpiryCursor { index: at + 1, key_hash: 0 };
        let Some((definition, index)) = self.table.indexes.get(at).zip(self.indexes.get(at)) else {
            return (None, None);
        };
        let ttl = definition.retention();
        if !self.expires || (definition.ttl.abs == 0 && definition.ttl.lat == 0) {
            return (None, Some(next_index));
        }
        let (keys, next) = index.expired(hash, AT_ONCE, &ttl, now);
        let part = keys.and_then(|keys| Some(Part { index: u16::try_from(at).ok()?, keys, ttl }));
        (part, Some(next.map_or(next_index, |key_hash| ExpiryCursor { index: at, key_hash })))
    }

    /// The keys that have a surplus of rows since the last call.
    pub fn crowded(&mut self) -> Vec<Part> {
        let crowded = std::mem::take(&mut self.crowded);
        let part = |(at, hash): (usize, u64)| {
            let ttl = self.table.indexes.get(at)?.retention();
            Some(Part { index: u16::try_from(at).ok()?, keys: hash..=hash, ttl })
        };
        crowded.into_iter().filter(|_| self.expires).filter_map(part).collect()
    }

    /// Removes the rows of a part that have expired at wall time `now` (ms).
    pub fn expire(&mut self, part: &Part, now: u64) {
        if let Some(index) = self.indexes.get_mut(usize::from(part.index)) {
            index.expire(&part.keys, &part.ttl, now);
        }
    }

    /// The rows in the first index that is not deleted.
    #[must_use]
    pub fn records(&self) -> u64 {
        let first = self.table.first_index();
        first.and_then(|at| self.indexes.get(at)).map_or(0, Index::rows)
    }

    /// The keys in that index.
    #[must_use]
    pub fn keys(&self) -> u64 {
        let first = self.table.first_index();
        first.and_then(|at| self.indexes.get(at)).map_or(0, Index::keys)
    }

    /// The memory that the indexes take, bytes.
    #[must_use]
    pub fn memory(&self) -> u64 {
        self.indexes.iter().map(|i| i.heap() as u64).sum()
    }

    /// The snapshot below the entries that were applied.
    #[must_use]
    pub fn snapshot(&self) -> Option<&Arc<Snapshot>> {
        self.snapshot.as_ref()
    }

    /// The last entry in the snapshot.
    #[must_use]
    pub fn base(&self) -> Offset {
        self.snapshot.as_ref().map_or(Offset(0), |s| s.header().offset)
    }

    /// Bytes of the entries that were applied since the snapshot.
    #[must_use]
    pub fn grown(&self) -> u64 {
        self.grown
    }

    /// Bytes of the snapshot, and of the applied entries since.
    #[must_use]
    pub fn disk(&self) -> u64 {
        self.grown + self.snapshot.as_ref().map_or(0, |s| s.bytes())
    }

    /// How many rows of a list, from the newest on, have not expired.
    fn live(&self, list: &List, ttl: Retention, now: u64) -> usize {
        if self.expires { ttl::live(list, &ttl, now) } else { list.len() }
    }

    fn has_expired(&self, ttl: Retention, ts: u64, position: u64, now: u64) -> bool {
        self.expires && ttl.expired(ts, position, now)
    }

    /// Whether an index can be read.
    ///
    /// # Errors
    /// There is none with that number, or it is being filled.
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

/// The level from which on entries say what expires.
pub const EXPIRY: Level = Level(2);
/// The level from which on every entry says when it was admitted.
pub const TIMED: Level = Level(2);
/// The level from which on a put can have an id of its own.
pub const ONCE: Level = Level(2);
/// The level from which on a put can have a condition on the newest row.
pub const CONDITION: Level = Level(2);
/// The most rows of a put that are applied in one step.
const ROWS: usize = 2048;
/// The same, if they take the place of others.
const REPLACED: usize = 256;
/// The buckets that one step goes through for expired rows.
const AT_ONCE: usize = 32;
/// The most keys with a surplus that are remembered; the periodic removal finds the others.
const CROWDED: usize = 1024;
/// About how many bytes a row takes in a reply beside its value.
const ROW: usize = 16;

#[cfg(test)]
pub(crate) mod tests;
