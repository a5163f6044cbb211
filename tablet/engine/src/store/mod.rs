//! The readable state of a replica: for each index, a memtable over sorted runs.
//!
//! The memtable holds the rows since the last snapshot. Each takes a timestamp and the position of its value in the
//! log. A flush writes them to a new run. Below format level 4 there are no runs: the memtable then holds all rows, and
//! older values are in a full snapshot.
//!
//! **Invariants**
//! * Only committed entries are applied, in offset order. Readers therefore need no visibility filter, a truncation
//!   needs no undo, and all replicas have the same rows in the same order (R28).
//! * Reads skip expired rows, so a shorter TTL takes effect immediately. While expiry is disabled
//!   ([`Store::set_expires`]), no further rows expire.
//! * Rows that the logged [rules](crate::expiry::index_expiry) select count as removed, whether or not this replica has
//!   freed them.
//! * A deleted index keeps its number but cannot be read. Its rows stay until a log entry removes them
//!   ([`purge_deleted_indexes_entry`](Store::purge_deleted_indexes_entry)), because deletions that used the index must
//!   find the same rows on every replica and on every replay. An added index is empty until it is backfilled.
//! * Entries that refer to a new index may arrive before its definition. The replica applies neither these nor any
//!   later entries until it has the definition ([`NotYet`](stela_shard::replica::Applied::NotYet)), because skipped
//!   rows would be lost permanently.
//! * A deletion removes the rows that its keys match at its point in the log.
//! * Every live row belongs to the store's key space. A split turns the child's rows into dead rows.
//! * No result depends on whether a row is in the memtable or in a run, so each replica flushes and merges on its own.
//!
//! **Modules**
//! * [`progress`] and [`same_time_rows`] hold the state that applying entries needs.
//! * [`size`], [`size_estimate`] and [`key_count`] estimate what cannot be counted without reading.
//! * [`obsolete_runs`] finds the runs that can be deleted without a flush.
//! * [`splits`] derives the key space from the applied split entries.
//! * [`unlogged_rules`] holds expiry rules that a leader has yet to log.
//!
//! The [front page](crate) lists the operations. The tablet calls them under its shard lock. Snapshots are built from a
//! separate store.

pub mod key_count;
mod obsolete_runs;
pub(crate) mod progress;
pub(crate) mod same_time_rows;
pub mod size;
pub(crate) mod size_estimate;
mod splits;
pub mod unlogged_rules;

use std::sync::Arc;

use smallvec::SmallVec;
use stela_proto::tablet::RowCounts;
use stela_types::code::{Code, Refusal};
use stela_types::ids::Offset;
use stela_types::schema::Signature;
use stela_types::schema::{Table, Ttl, TtlKind};
use stela_types::time_unit::Retention;

use self::key_count::KeyOverlap;
use self::obsolete_runs::OldRowUse;
use self::progress::EntryProgress;
use self::same_time_rows::SameTimeRows;
use self::size_estimate::SizeEstimate;
use crate::entry::SplitEntry;
use crate::entry::markers::Markers;
use crate::expiry::index_expiry::IndexExpiry;
use crate::expiry::ttl::ExpiryRules;
use crate::memtable::table::Memtable;
use crate::rows::error::PendingRead;
use crate::snapshot::{IndexRuns, Layer, Snapshot};

/// A value for each index. Most tables have one index, whose state is stored inline. On a tablet with hundreds of
/// replicas, each separate allocation would cost every write and every periodic check a cache miss.
type PerIndex<T> = SmallVec<[T; 1]>;

/// The indexes of one replica.
#[derive(Debug)]
pub struct Store {
    pub(crate) table: Arc<Table>,
    /// The signature of the entire table, which most requests have.
    pub(crate) signature: Signature,
    /// The timestamp column of each index.
    pub(crate) ts_columns: Vec<Option<usize>>,
    /// The memtable of each index.
    pub(crate) memtables: PerIndex<Memtable>,
    /// The runs of each index, which start as those of the snapshot.
    pub(crate) runs: PerIndex<IndexRuns>,
    /// The state of expiry in each index.
    pub(crate) expiry: Vec<IndexExpiry>,
    /// The expiry rules that reads apply although the log lacks them.
    pub(crate) unlogged_rules: Option<Box<unlogged_rules::UnloggedRules>>,
    /// For each index, how the entries since the snapshot have used its old rows.
    pub(crate) old_row_use: Vec<OldRowUse>,
    /// The sampled overlap between the keys of the first index's memtable and runs.
    pub(crate) key_overlap: KeyOverlap,
    /// Whether rows were removed that `sizes` does not reflect yet.
    pub(crate) has_removed_rows: bool,
    /// Whether the entries after the snapshot include a long one that has been applied completely.
    pub(crate) has_applied_long_entry: bool,
    /// The size of the rows in each index.
    pub(crate) sizes: PerIndex<SizeEstimate>,
    /// The snapshot with the entries that precede those applied from the log.
    pub(crate) snapshot: Option<Arc<Snapshot>>,
    /// The size of the entries applied since the snapshot.
    pub(crate) bytes_since_snapshot: u64,
    /// The markers among the applied entries, including those in the snapshot.
    pub(crate) markers: Markers,
    /// The applied split entries, including those in the snapshot.
    pub(crate) splits: Vec<SplitEntry>,
    /// Whether rows expire.
    pub(crate) expires: bool,
    /// For each index, the number of rows per key that its TTL retains.
    pub(crate) row_limits: PerIndex<usize>,
    /// The keys that exceed their row limit and should be trimmed soon, as `(index, key hash)`.
    pub(crate) overfull_keys: Vec<(usize, u64)>,
    /// The progress of a partly applied entry.
    pub(crate) progress: Option<Box<EntryProgress>>,
    /// The rows with equal timestamps that entries have searched by value.
    pub(crate) same_time_rows: Option<Box<SameTimeRows>>,
    /// The data that the last step found missing from memory.
    pub(crate) pending_read: Option<Box<PendingRead>>,
    /// The rows that the last entry skipped.
    pub(crate) skipped_rows: Vec<std::ops::Range<u32>>,
    /// What the last entry has done with its rows.
    pub(crate) row_counts: RowCounts,
    /// Whether the row that a put is about to store has replaced another.
    pub(crate) has_replaced_row: bool,
}

impl Store {
    /// An empty store.
    #[must_use]
    pub fn new(table: Arc<Table>) -> Self {
        let mut store = Self {
            table: table.clone(),
            signature: Signature::default(),
            ts_columns: Vec::new(),
            memtables: PerIndex::new(),
            sizes: PerIndex::new(),
            snapshot: None,
            bytes_since_snapshot: 0,
            markers: Markers::default(),
            splits: Vec::new(),
            expires: true,
            row_limits: PerIndex::new(),
            overfull_keys: Vec::new(),
            runs: PerIndex::new(),
            expiry: Vec::new(),
            unlogged_rules: None,
            old_row_use: Vec::new(),
            key_overlap: KeyOverlap::default(),
            has_removed_rows: false,
            has_applied_long_entry: false,
            progress: None,
            same_time_rows: None,
            pending_read: None,
            skipped_rows: Vec::new(),
            row_counts: RowCounts::default(),
            has_replaced_row: false,
        };
        store.set_table(table);
        store
    }

    /// Returns the table definition known to this replica.
    #[must_use]
    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// Checks that the columns and indexes that a client knows are the table's (R37).
    ///
    /// # Errors
    /// Fails if others have taken their positions.
    #[inline]
    pub fn check_signature(&self, known: Signature) -> Result<(), Refusal> {
        if known == self.signature || !known.is_contradicted_by(&self.table) {
            return Ok(());
        }
        Err(self.table.replaced_definition_error())
    }

    /// Updates the table definition. Columns and indexes can only be appended, and a deleted index keeps its number.
    pub fn set_table(&mut self, table: Arc<Table>) {
        self.ts_columns = table
            .indexes
            .iter()
            .map(|index| index.ts.as_ref().and_then(|ts| table.column(ts)))
            .collect();

        self.memtables.resize_with(table.indexes.len(), Memtable::default);
        self.runs.resize_with(table.indexes.len(), IndexRuns::default);
        self.expiry.resize_with(table.indexes.len(), IndexExpiry::default);
        self.old_row_use.resize_with(table.indexes.len(), OldRowUse::default);
        self.sizes.resize_with(table.indexes.len(), SizeEstimate::default);

        self.signature = Signature::of(&table);
        self.table = table;
        self.update_row_limits();
    }

    /// Recomputes the row limits, above which a key is trimmed without waiting for the periodic sweep.
    pub(crate) fn update_row_limits(&mut self) {
        let row_limit = |ttl: &Ttl| match ttl.kind {
            TtlKind::Latest | TtlKind::AbsOrLat if ttl.lat != 0 && self.expires => {
                usize::try_from(ttl.lat).unwrap_or(usize::MAX)
            }
            _ => usize::MAX,
        };
        self.row_limits = self.table.indexes.iter().map(|index| row_limit(&index.ttl)).collect();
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

    /// Returns the state of expiry in each index.
    #[must_use]
    pub fn expiry(&self) -> &[IndexExpiry] {
        &self.expiry
    }

    /// Returns the state of expiry for the header of a snapshot. It is empty until the log has set a rule, and
    /// therefore below format level 5.
    #[must_use]
    pub fn expiry_to_save(&self) -> Vec<IndexExpiry> {
        let last = self.expiry.iter().rposition(|expiry| *expiry != IndexExpiry::default());
        last.map_or_else(Vec::new, |last| self.expiry[..=last].to_vec())
    }

    /// Returns the number of rows in an index.
    pub(crate) fn rows_in(&self, index: usize) -> u64 {
        self.memtables[index].rows() + self.runs[index].rows()
    }

    /// Returns the number of rows in the first index that is not deleted.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.table.first_index().map_or(0, |index| self.rows_in(index))
    }

    /// Returns the heap usage in bytes.
    #[must_use]
    pub fn memory(&self) -> u64 {
        self.flushable_bytes() + self.runs.iter().map(|runs| runs.heap_bytes() as u64).sum::<u64>()
    }

    /// Returns the part of the heap usage that a flush frees.
    #[must_use]
    pub fn flushable_bytes(&self) -> u64 {
        let value_indexes = self.same_time_rows.as_ref().map_or(0, |groups| groups.heap_bytes());
        self.memtable_bytes() + value_indexes as u64
    }

    /// Returns the heap usage of the memtables in bytes.
    #[must_use]
    pub fn memtable_bytes(&self) -> u64 {
        self.memtables.iter().map(|memtable| memtable.heap() as u64).sum()
    }

    /// Returns the runs of each index.
    #[must_use]
    pub fn runs(&self) -> &[IndexRuns] {
        &self.runs
    }

    /// Returns whether any index has a run.
    #[must_use]
    pub fn has_runs(&self) -> bool {
        self.runs.iter().any(|runs| !runs.is_empty())
    }

    /// Returns whether the memtable of an index has rows.
    #[must_use]
    pub fn has_unflushed_rows(&self, index: usize) -> bool {
        self.memtables[index].rows() > 0
    }

    /// Returns whether the snapshot is a full one, as opposed to a manifest.
    #[must_use]
    pub fn has_full_snapshot(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| !snapshot.is_manifest())
    }

    /// Returns whether all rows of an index expire at a certain age.
    #[must_use]
    pub fn expires_by_age(&self, index: usize) -> bool {
        let ttl = self.table.indexes[index].ttl;
        let keeps_latest = ttl.kind == TtlKind::AbsAndLat;
        self.expires && Retention::from(ttl).limits_age() && !keeps_latest
    }

    /// Returns whether rows have been removed from the runs since the snapshot.
    #[must_use]
    pub fn has_changed_runs(&self) -> bool {
        let saved = self.snapshot.as_ref().map_or(&[][..], |snapshot| snapshot.runs());
        self.runs.iter().zip(saved).any(|(current, saved)| !current.is_clone_of(saved))
    }

    /// Adopts a manifest with the same rows at the same offset, such as one after a merge. The runs must not have
    /// [changed](Self::has_changed_runs).
    pub fn replace_manifest(&mut self, manifest: Arc<Snapshot>) -> Option<Arc<Snapshot>> {
        debug_assert!(!self.has_changed_runs(), "the manifest would bring back removed rows");

        for (runs, new_runs) in self.runs.iter_mut().zip(manifest.runs()) {
            *runs = new_runs.clone();
        }
        self.same_time_rows = None;
        self.snapshot.replace(manifest)
    }

    /// Returns the snapshot on which the applied entries build.
    #[must_use]
    pub fn snapshot(&self) -> Option<&Arc<Snapshot>> {
        self.snapshot.as_ref()
    }

    /// Returns the markers among the applied entries.
    #[must_use]
    pub fn markers(&self) -> &Markers {
        &self.markers
    }

    /// Returns the offset of the last entry in the snapshot.
    #[must_use]
    pub fn base(&self) -> Offset {
        self.snapshot.as_ref().map_or(Offset(0), |snapshot| snapshot.header().offset)
    }

    /// Returns the size of the entries applied since the snapshot.
    #[must_use]
    pub fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    /// Returns the size of the snapshot plus the entries applied since. Of a shared run, only this store's part counts.
    #[must_use]
    pub fn disk(&self) -> u64 {
        let snapshot_bytes = self.snapshot.as_ref().map_or(0, |snapshot| snapshot.total_bytes());
        let layers = self.runs.iter().flat_map(IndexRuns::layers);
        let foreign_bytes: u64 = layers.map(Layer::foreign_bytes).sum();
        self.bytes_since_snapshot + snapshot_bytes.saturating_sub(foreign_bytes)
    }

    /// Checks that an index can be read.
    ///
    /// # Errors
    /// Fails if the index does not exist or is being backfilled.
    pub fn check_index(&self, index: u32) -> Result<(), Refusal> {
        let definition = self.table.indexes.get(index as usize);
        match definition.filter(|definition| !definition.deleted) {
            Some(definition) if definition.added.filling => Err(Code::IndexFilling.into()),
            Some(_) => Ok(()),
            None => Err(Code::IndexNotFound.into()),
        }
    }

    /// Returns the rules of an index's TTL at the wall-clock time `now` (ms). There are none while expiry is disabled.
    #[inline]
    #[must_use]
    pub fn ttl_rules(&self, index: usize, now: u64) -> ExpiryRules {
        if !self.expires {
            return ExpiryRules::default();
        }
        ExpiryRules::new(&self.table.indexes[index].retention(), now)
    }
}

/// The approximate size of a row in a reply, excluding its value.
pub(crate) const ROW_OVERHEAD_BYTES: usize = 16;
