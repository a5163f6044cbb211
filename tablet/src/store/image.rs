//! Loads a store from a snapshot or an index checkpoint, and writes it to either.
//!
//! **Invariants**
//! * Loading reads only the indexes. It validates what a checksum cannot, such as the order of keys and rows.
//! * A snapshot includes expired rows, because only log entries may remove them, identically on every replica. Each
//!   value is written once, next to the other values of its key in the first index that refers to it. Value positions
//!   therefore ascend within an index, and a scan reads the file sequentially.

use std::io;
use std::sync::Arc;

use stela_common::log::Log;
use stela_types::schema::Table;

use super::Store;
use super::checkpoint::SavedIndexes;
use super::index::Index;
use super::list::{List, RowPointer};
use super::size_estimate::SizeEstimate;
use super::values::{IN_SNAPSHOT, NO_CHECKSUM, ValueFiles};
use crate::checksummed_file::{self, PREAMBLE_BYTES};
use crate::config::Format;
use crate::snapshot::Snapshot;
use crate::snapshot::keys::{Keys, Section};
use crate::snapshot::write::Writer;

/// The number of keys written between two checks for cancellation.
const KEYS_PER_CANCEL_CHECK: usize = 256;

/// An index in the checkpoint that cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error("{what} (index {index} of {checkpoint})")]
pub struct InvalidIndex {
    what: &'static str,
    index: usize,
    checkpoint: String,
}

impl Store {
    /// Loads the store from a snapshot.
    ///
    /// # Errors
    /// Fails if the snapshot's indexes are inconsistent.
    pub fn load(table: Arc<Table>, snapshot: Arc<Snapshot>) -> io::Result<Self> {
        let mut store = Self::new(table);
        let header = snapshot.header();
        let plain = snapshot.format() == crate::snapshot::PLAIN;
        let flags = if plain { IN_SNAPSHOT | NO_CHECKSUM } else { IN_SNAPSHOT };
        let ordered = |a: &[u8], b: &[u8]| if plain { a < b } else { Index::key_precedes(a, b) };
        let position = |position| (position < header.values_end).then_some(position | flags);
        // The header of a value stands in for the row's timestamp. With several indexes, it is unknown which values
        // belong to which.
        let value_bytes = header.values_end.saturating_sub(PREAMBLE_BYTES as u64);
        let is_shared = header.indexes.len() > 1;
        for (at, section) in header.indexes.iter().enumerate() {
            let key_bytes = store
                .load_index(at, snapshot.keys(at), section.rows, ordered, position)
                .map_err(|what| snapshot.invalid(&format!("{what} (index {at})")))?;
            store.sizes[at] = SizeEstimate::new(key_bytes + value_bytes, section.rows, is_shared);
        }
        store.snapshot = Some(snapshot);
        Ok(store)
    }

    /// Loads the store from checkpointed indexes (see [`write_checkpoint`](Self::write_checkpoint)) and the snapshot that they refer to.
    ///
    /// # Errors
    /// Fails if the saved indexes are inconsistent.
    pub fn from_checkpoint(
        table: Arc<Table>,
        snapshot: Option<Arc<Snapshot>>,
        saved: &SavedIndexes,
    ) -> Result<Self, InvalidIndex> {
        let mut store = Self {
            snapshot,
            bytes_since_snapshot: saved.bytes_since_snapshot(),
            ..Self::new(table)
        };
        for (at, (keys, rows)) in saved.indexes().enumerate() {
            store.load_index(at, keys, rows, Index::key_precedes, Some).map_err(|what| {
                InvalidIndex { what, index: at, checkpoint: format!("{saved:?}") }
            })?;
            // A checkpoint has no row sizes, so the size of the files serves as a first guess.
            store.sizes[at] = SizeEstimate::new(store.disk(), rows, true);
        }
        Ok(store)
    }

    /// Loads one index from the keys of a file. Returns the total length of the rows' keys.
    fn load_index(
        &mut self,
        at: usize,
        keys: Keys<'_>,
        rows: u64,
        ordered: impl Fn(&[u8], &[u8]) -> bool,
        position: impl Fn(u64) -> Option<u64>,
    ) -> Result<u64, &'static str> {
        let index = self.indexes.get_mut(at).ok_or("the table does not have the index")?;
        let (mut before, mut key_bytes) = (None, 0);
        for key in keys {
            let (key, rows) = key?;
            if before.replace(key).is_some_and(|before| !ordered(before, key)) {
                return Err("keys are not in order");
            }
            if rows.iter().any(|row| position(row.position).is_none()) {
                return Err("a row is beyond the values");
            }
            let rows = rows
                .iter()
                .map(|p| RowPointer { position: position(p.position).unwrap_or(p.position), ..p });
            let list = List::ordered(rows).ok_or("rows are not in order")?;
            key_bytes += key.len() as u64 * list.len() as u64;
            index.load(key, list);
        }
        if index.rows() != rows {
            return Err("rows are missing");
        }
        Ok(key_bytes)
    }

    /// Writes the indexes to a checkpoint, with the current positions of their values.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write_checkpoint(&self, to: &mut checksummed_file::Writer) -> io::Result<Vec<Section>> {
        let section = |index: &Index| {
            let mut section = Section::begin(to);
            for (key, list) in index.iter_from(b"") {
                section.key(to, key, list.len(), list.iter_from(0))?;
            }
            Ok(section)
        };
        self.indexes.iter().map(section).collect()
    }

    /// Writes all rows to a snapshot, unless `keep_going` returns `false` in the meantime.
    ///
    /// # Errors
    /// Fails on an I/O error, if a value cannot be read, or if the write is cancelled.
    pub fn save(
        &self,
        log: &Log,
        to: &mut Writer,
        keep_going: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let indexes: Vec<Vec<(&[u8], &List)>> = self
            .indexes
            .iter()
            .map(|index| {
                let mut keys: Vec<_> = index.iter_from(b"").collect();
                if to.format() == Format::Plain {
                    keys.sort_unstable_by_key(|k| k.0);
                }
                keys
            })
            .collect();
        let positions = || {
            let keys = indexes.iter().flatten();
            keys.flat_map(|(_, list)| list.iter_from(0).map(|point| point.position))
        };
        let values = ValueFiles::new(log, self.snapshot.as_ref(), positions());
        let mut moved = Relocations::new(positions());
        for (at, keys) in indexes.iter().flat_map(|keys| keys.iter().enumerate()) {
            if at.is_multiple_of(KEYS_PER_CANCEL_CHECK) && !keep_going() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let (_, list) = keys;
            for point in list.iter_from(0) {
                moved.write_once(point.position, || {
                    values
                        .with_value(point.position, |value| to.value(value))
                        .map_err(io::Error::other)
                        .and_then(|written| written)
                })?;
            }
        }
        let mut found = moved.walk();
        for keys in &indexes {
            to.index();
            for (key, list) in keys {
                let rows =
                    list.iter_from(0).map(|p| RowPointer { ts: p.ts, position: found(p.position) });
                to.key(key, list.len(), rows)?;
            }
        }
        Ok(())
    }
}

/// Maps the old positions of values to their positions in the new snapshot.
struct Relocations {
    /// The old positions, ascending. This is empty if no two rows share a value, in which case `to` is in write order.
    from: Vec<u64>,
    /// The new positions, with 0 for a value that has not been written yet.
    to: Vec<u64>,
}

impl Relocations {
    fn new(positions: impl Iterator<Item = u64>) -> Self {
        let mut from: Vec<u64> = positions.collect();
        from.sort_unstable();
        let rows = from.len();
        from.dedup();
        if from.len() == rows {
            return Self { from: Vec::new(), to: Vec::with_capacity(rows) };
        }
        Self { to: vec![0; from.len()], from }
    }

    /// Writes the value at the old position `from`, unless it has been written already.
    fn write_once(&mut self, from: u64, write: impl FnOnce() -> io::Result<u64>) -> io::Result<()> {
        match self.from.binary_search(&from) {
            Ok(at) if self.to[at] != 0 => {}
            Ok(at) => self.to[at] = write()?,
            Err(_) => self.to.push(write()?),
        }
        Ok(())
    }

    /// Returns a function that maps old positions to new ones. It must be called for the rows in write order.
    fn walk(&self) -> impl FnMut(u64) -> u64 + '_ {
        let mut in_write_order = self.to.iter();
        move |from| {
            let at = self.from.binary_search(&from).ok();
            at.map(|at| self.to[at]).or_else(|| in_write_order.next().copied()).unwrap_or_default()
        }
    }
}
