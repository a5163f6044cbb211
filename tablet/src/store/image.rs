//! Loads a store from a snapshot or an index checkpoint, and writes it to a full snapshot or a checkpoint.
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
        if header.index_count() > store.indexes.len() && snapshot.is_manifest() {
            return Err(snapshot.invalid("the table does not have all of its indexes"));
        }
        for (at, runs) in snapshot.runs().iter().enumerate() {
            let has_dead_rows = runs.layers().iter().any(|layer| !layer.dead.is_empty());
            store.sizes[at] = SizeEstimate::new(runs.row_bytes(), runs.rows(), has_dead_rows);
            store.runs[at] = runs.clone();
        }
        snapshot.map().sequential(true);
        for (at, section) in header.indexes.iter().enumerate() {
            let key_bytes = store
                .load_index(at, snapshot.keys(at), section.rows, ordered, position)
                .map_err(|what| snapshot.invalid(&format!("{what} (index {at})")))?;
            store.sizes[at] = SizeEstimate::new(key_bytes + value_bytes, section.rows, is_shared);
        }
        snapshot.map().sequential(false);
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
        let bytes_since_snapshot = saved.bytes_since_snapshot();
        let mut store = Self { bytes_since_snapshot, ..Self::new(table) };
        if let Some(snapshot) = snapshot {
            store.replace_manifest(snapshot);
        }
        for (at, (keys, rows)) in saved.indexes().enumerate() {
            store.load_index(at, keys, rows, Index::key_precedes, Some).map_err(|what| {
                InvalidIndex { what, index: at, checkpoint: format!("{saved:?}") }
            })?;
            // A checkpoint has no row sizes, so the size of the files serves as a first guess.
            let runs = &store.runs[at];
            let guess = if runs.is_empty() {
                store.disk()
            } else {
                bytes_since_snapshot + runs.row_bytes()
            };
            store.sizes[at] = SizeEstimate::new(guess, store.rows_in(at), true);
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

    /// Writes all rows of a store without runs to a full snapshot, unless `keep_going` returns `false` in the meantime.
    ///
    /// # Errors
    /// Fails on an I/O error, if a value cannot be read, or if the write is cancelled.
    pub fn save(
        &self,
        log: &Log,
        to: &mut Writer,
        keep_going: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let format = to.format();
        let positions = || {
            let keys = self.indexes.iter().flat_map(|index| index.iter_from(b""));
            keys.flat_map(|(_, list)| list.iter_from(0).map(|point| point.position))
        };
        let values = ValueFiles::new(log, self.snapshot.as_ref(), positions());
        let mut reader = values.reader().with_read_ahead();
        // Only rows of different indexes can share a value.
        let may_share = self.indexes.iter().filter(|index| index.rows() > 0).count() > 1;
        let mut moved = may_share.then(|| Relocations::new(positions()));
        let keys = || self.indexes.iter().flat_map(|index| keys_in_file_order(index, format));
        for (at, (_, list)) in keys().enumerate() {
            if at.is_multiple_of(KEYS_PER_CANCEL_CHECK) && !keep_going() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            for point in list.iter_from(0) {
                let mut write = || {
                    let written = reader.with_value(point.position, |value| to.value(value));
                    written.map_err(io::Error::other)?
                };
                match &mut moved {
                    Some(moved) => moved.write_once(point.position, write)?,
                    None => _ = write()?,
                }
            }
        }
        // Unshared values were written back to back, so their lengths determine their positions.
        let mut next = PREAMBLE_BYTES as u64;
        let mut relocate = |from: u64| match &moved {
            Some(moved) => moved.get(from),
            None => {
                let stored = Writer::stored_len(format, values.value_len(from).unwrap_or_default());
                next += stored;
                next - stored
            }
        };
        let values_end = to.position();
        for index in &self.indexes {
            to.index();
            for (key, list) in keys_in_file_order(index, format) {
                let rows = list.iter_from(0);
                let rows = rows.map(|p| RowPointer { ts: p.ts, position: relocate(p.position) });
                to.key(key, list.len(), rows)?;
            }
        }
        if !may_share && next != values_end {
            return Err(io::Error::other("a value changed while the snapshot was written"));
        }
        Ok(())
    }
}

/// Iterates over the keys of an index in the order that a snapshot of this format has.
fn keys_in_file_order(
    index: &Index,
    format: Format,
) -> Box<dyn Iterator<Item = (&[u8], &List)> + '_> {
    if format == Format::Summed {
        return Box::new(index.iter_from(b""));
    }
    let mut keys: Vec<_> = index.iter_from(b"").collect();
    keys.sort_unstable_by_key(|(key, _)| *key);
    Box::new(keys.into_iter())
}

/// Maps the old positions of values, which rows may share, to their positions in the new snapshot.
struct Relocations {
    /// The old positions, ascending.
    from: Vec<u64>,
    /// The new positions, with 0 for a value that has not been written yet.
    to: Vec<u64>,
}

impl Relocations {
    fn new(positions: impl Iterator<Item = u64>) -> Self {
        let mut from: Vec<u64> = positions.collect();
        from.sort_unstable();
        from.dedup();
        from.shrink_to_fit();
        Self { to: vec![0; from.len()], from }
    }

    /// Writes the value at the old position `from`, unless it has been written already.
    fn write_once(&mut self, from: u64, write: impl FnOnce() -> io::Result<u64>) -> io::Result<()> {
        if let Ok(at) = self.from.binary_search(&from)
            && self.to[at] == 0
        {
            self.to[at] = write()?;
        }
        Ok(())
    }

    fn get(&self, from: u64) -> u64 {
        self.from.binary_search(&from).map_or(0, |at| self.to[at])
    }
}
