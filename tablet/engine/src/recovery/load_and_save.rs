//! Loads a store from a snapshot, and writes it to a full snapshot.
//!
//! **Invariants**
//! * Loading reads only the indexes. It validates what a checksum cannot, such as the order of keys and rows.
//! * A snapshot includes expired rows, because only log entries may remove them, identically on every replica. Each
//!   value is written once, next to the other values of its key in the first index that refers to it. Value positions
//!   therefore ascend within an index, and a scan reads the file sequentially.

use std::io;
use std::sync::Arc;

use stela_storage::log::Log;
use stela_types::schema::Table;

use crate::format::Format;
use crate::memtable::list::{List, RowPointer};
use crate::memtable::table::Memtable;
use crate::rows::values::{IN_SNAPSHOT, NO_CHECKSUM, ValueFiles};
use crate::snapshot::Snapshot;
use crate::snapshot::checksummed_file::PREAMBLE_BYTES;
use crate::snapshot::keys::Keys;
use crate::snapshot::write::Writer;
use crate::store::Store;
use crate::store::size_estimate::SizeEstimate;

/// The number of keys written between two checks for cancellation.
const KEYS_PER_CANCEL_CHECK: usize = 256;

/// Decodes the keys of a file with their rows, and validates their order. `translate` translates a stored value
/// position, or returns `None` if it is out of range.
fn validated_keys(
    keys: Keys<'_>,
    is_ordered: impl Fn(&[u8], &[u8]) -> bool,
    translate: impl Fn(u64) -> Option<u64>,
) -> impl Iterator<Item = Result<(&[u8], List), &'static str>> {
    let mut previous = None;
    keys.map(move |key| {
        let (key, rows) = key?;
        if previous.replace(key).is_some_and(|previous| !is_ordered(previous, key)) {
            return Err("keys are not in order");
        }
        if rows.iter().any(|row| translate(row.position).is_none()) {
            return Err("a row is beyond the values");
        }

        let rows = rows.iter().map(|pointer| RowPointer {
            position: translate(pointer.position).unwrap_or(pointer.position),
            ..pointer
        });
        Ok((key, List::ordered(rows).ok_or("rows are not in order")?))
    })
}

impl Store {
    /// Loads the store from a snapshot.
    ///
    /// # Errors
    /// Fails if the snapshot's indexes are inconsistent.
    pub fn load(table: Arc<Table>, snapshot: Arc<Snapshot>) -> io::Result<Self> {
        Self::load_with(table, &snapshot, &mut |_| Ok(()))
    }

    /// Like [`load`](Self::load), but calls `after_key` after each key of a full snapshot. The callback may flush the
    /// store to limit its memory.
    ///
    /// # Errors
    /// Fails if the snapshot's indexes are inconsistent, or if the callback fails.
    pub fn load_with(
        table: Arc<Table>,
        snapshot: &Arc<Snapshot>,
        after_key: &mut dyn FnMut(&mut Self) -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut store = Self { snapshot: Some(snapshot.clone()), ..Self::new(table) };
        let header = snapshot.header();
        if header.index_count() > store.memtables.len() && snapshot.is_manifest() {
            return Err(snapshot.invalid("the table does not have all of its indexes"));
        }

        store.markers = header.markers.clone();
        store.splits.clone_from(&header.splits);
        for (expiry, saved) in store.expiry.iter_mut().zip(&header.expiry) {
            expiry.clone_from(saved);
        }

        // A manifest has only runs, and a full snapshot has only memtables.
        for (index, runs) in snapshot.runs().iter().enumerate() {
            let has_dead_rows = runs.layers().iter().any(|layer| !layer.dead.is_empty());
            store.sizes[index] = SizeEstimate::new(runs.row_bytes(), runs.rows(), has_dead_rows);
            store.runs[index] = runs.clone();
        }

        snapshot.map().sequential(true);
        let outcome = store.load_memtables(snapshot, after_key);
        snapshot.map().sequential(false);
        outcome.map(|()| store)
    }

    /// Loads the indexes of a full snapshot into the memtables.
    fn load_memtables(
        &mut self,
        snapshot: &Snapshot,
        after_key: &mut dyn FnMut(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        let header = snapshot.header();
        let is_plain = snapshot.format() == crate::snapshot::PLAIN;
        let flags = if is_plain { IN_SNAPSHOT | NO_CHECKSUM } else { IN_SNAPSHOT };
        let is_ordered =
            |a: &[u8], b: &[u8]| if is_plain { a < b } else { Memtable::key_precedes(a, b) };
        let translate = |position| (position < header.values_end).then_some(position | flags);

        // The header of a value stands in for the row's timestamp. With several indexes, it is unknown which values
        // belong to which.
        let value_bytes = header.values_end.saturating_sub(PREAMBLE_BYTES as u64);
        let is_shared = header.indexes.len() > 1;

        for (index, section) in header.indexes.iter().enumerate() {
            let invalid = |reason| snapshot.invalid(&format!("{reason} (index {index})"));
            let keys = validated_keys(snapshot.keys(index), is_ordered, translate);
            let key_bytes = self.load_index(index, keys, section.rows, invalid, &mut *after_key)?;
            self.sizes[index] = SizeEstimate::new(key_bytes + value_bytes, section.rows, is_shared);
        }
        Ok(())
    }

    /// Loads one index from the keys of a file. Returns the total length of the rows' keys.
    fn load_index<'a>(
        &mut self,
        index: usize,
        keys: impl Iterator<Item = Result<(&'a [u8], List), &'static str>>,
        expected_rows: u64,
        invalid: impl Fn(&'static str) -> io::Error,
        mut after_key: impl FnMut(&mut Self) -> io::Result<()>,
    ) -> io::Result<u64> {
        if index >= self.memtables.len() {
            return Err(invalid("the table does not have the index"));
        }

        let mut rows = 0;
        let mut key_bytes = 0;
        for key in keys {
            let (key, list) = key.map_err(&invalid)?;
            rows += list.len() as u64;
            key_bytes += key.len() as u64 * list.len() as u64;
            self.memtables[index].load(key, list);
            after_key(self)?;
        }

        if rows != expected_rows {
            return Err(invalid("rows are missing"));
        }
        Ok(key_bytes)
    }

    /// Writes all rows of a store without runs to a full snapshot, unless `should_continue` returns `false` in the
    /// meantime.
    ///
    /// # Errors
    /// Fails on an I/O error, if a value cannot be read, or if the write is cancelled.
    pub fn save(
        &self,
        log: &Log,
        writer: &mut Writer,
        should_continue: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let format = writer.format();
        let positions = || {
            let keys = self.memtables.iter().flat_map(|index| index.iter_from(b""));
            keys.flat_map(|(_, list)| list.iter_from(0).map(|pointer| pointer.position))
        };
        let values = ValueFiles::new(log, self.snapshot.as_ref(), positions());
        let mut reader = values.reader().with_read_ahead();

        // Only rows of different indexes can share a value.
        let may_share = self.memtables.iter().filter(|index| index.rows() > 0).count() > 1;
        let mut relocations = may_share.then(|| Relocations::new(positions()));

        let keys = || self.memtables.iter().flat_map(|index| keys_in_file_order(index, format));
        for (i, (_, list)) in keys().enumerate() {
            if i.is_multiple_of(KEYS_PER_CANCEL_CHECK) && !should_continue() {
                return Err(io::ErrorKind::Interrupted.into());
            }

            for pointer in list.iter_from(0) {
                let mut write = || {
                    let written = reader.with_value(pointer.position, |value| writer.value(value));
                    written.map_err(io::Error::other)?
                };
                match &mut relocations {
                    Some(relocations) => relocations.write_once(pointer.position, write)?,
                    None => _ = write()?,
                }
            }
        }

        self.save_indexes(writer, &values, relocations.as_ref())
    }

    /// Writes the indexes of a full snapshot, whose values have been written. Only shared values have `relocations`.
    fn save_indexes(
        &self,
        writer: &mut Writer,
        values: &ValueFiles,
        relocations: Option<&Relocations>,
    ) -> io::Result<()> {
        let format = writer.format();

        // Unshared values were written back to back, so their lengths determine their positions.
        let mut next_position = PREAMBLE_BYTES as u64;
        let mut relocate = |from: u64| match relocations {
            Some(relocations) => relocations.get(from),
            None => {
                let stored_len =
                    Writer::stored_len(format, values.value_len(from).unwrap_or_default());
                let position = next_position;
                next_position += stored_len;
                position
            }
        };

        let values_end = writer.position();
        for index in &self.memtables {
            writer.index();
            for (key, list) in keys_in_file_order(index, format) {
                let rows = list.iter_from(0);
                let rows = rows.map(|pointer| RowPointer {
                    ts: pointer.ts,
                    position: relocate(pointer.position),
                });
                writer.key(key, list.len(), rows)?;
            }
        }

        if relocations.is_none() && next_position != values_end {
            return Err(io::Error::other("a value changed while the snapshot was written"));
        }
        Ok(())
    }
}

/// Iterates over the keys of an index in the order that a snapshot of this format has.
fn keys_in_file_order(
    index: &Memtable,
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
        if let Ok(i) = self.from.binary_search(&from)
            && self.to[i] == 0
        {
            self.to[i] = write()?;
        }
        Ok(())
    }

    fn get(&self, from: u64) -> u64 {
        self.from.binary_search(&from).map_or(0, |i| self.to[i])
    }
}
