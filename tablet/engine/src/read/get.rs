//! Reads one row of a key. The newest row comes from the [cache](super::row_cache) if possible.

use bytes::Bytes;
use stela_runs::{DiskAccess, RowBuffer, key_hash};
use stela_storage::log::Log;
use stela_types::code::Code;

use super::query::{FoundRows, Get};
use super::row_cache::{DecodedRow, EntryId, RowCache};
use super::view::KeyView;
use crate::rows::error::{ReadError, ReadFailure};
use crate::rows::key_rows::{KeyRows, is_in_run, run_and_row};
use crate::snapshot::Layer;

/// The result of looking at the first row of a key in runs.
enum FirstRow {
    /// The row is live, and newer than those of the memtable and of newer runs.
    Newest(DecodedRow),
    /// The key is absent, or the memtable or a newer run has a row that is at least as new.
    NotNewer,
    /// The row is dead, so the following rows must be searched.
    Dead,
}

impl KeyView {
    /// Returns the timestamp and the value of one row. `reserve` gets the length of each value before that is copied or
    /// returned.
    ///
    /// # Errors
    /// Fails if the row does not exist, the request is invalid, data is corrupt, or `reserve` fails.
    pub fn get(
        &self,
        log: &Log,
        get: &Get,
        cache: &RowCache,
        reserve: impl Fn(usize) -> Result<(), ReadFailure>,
    ) -> Result<(u64, Bytes), ReadFailure> {
        get.validate()?;
        let layers = self.index.runs.layers();
        if layers.is_empty() || get.newest_candidate() != u64::MAX {
            return self.search(log, get, layers, &reserve);
        }

        match self.first_in_runs(cache, &reserve)? {
            FirstRow::Newest(row) => {
                self.check_candidate(get, row.ts, 0)?;
                reserve(row.value.len())?;
                Ok((row.ts, row.value))
            }
            FirstRow::NotNewer => self.search(log, get, &[], &reserve),
            FirstRow::Dead => self.search(log, get, layers, &reserve),
        }
    }

    /// Reads the value of `rows`, which this view has found, through the cache if they are just the key's first row in
    /// a run. `reserve` gets the length of the value before that is copied.
    ///
    /// # Errors
    /// Fails if the run is corrupt, or `reserve` fails.
    pub fn read_through_cache(
        &self,
        rows: &mut FoundRows,
        cache: &RowCache,
        reserve: impl Fn(usize) -> Result<(), ReadFailure>,
    ) -> Result<(), ReadFailure> {
        let (run, number) = match rows.pointers[..] {
            [pointer] if is_in_run(pointer.position) => run_and_row(pointer.position),
            _ => return Ok(()),
        };

        let layer = &self.index.runs.layers()[run];
        if let FirstRow::Newest(row) = self.first_in_run(layer, None, cache, &reserve)?
            && row.number == number
        {
            rows.only_value = Some(row.value);
        }
        Ok(())
    }

    /// Checks that the only row which a get can select matches it and has not expired.
    fn check_candidate(&self, get: &Get, ts: u64, position: u64) -> Result<(), Code> {
        let is_selected = get.matches(ts) && !self.index.expiry.is_expired(ts, position);
        if is_selected { Ok(()) } else { Err(Code::KeyNotFound) }
    }

    /// Reads the row from the memtable or these runs, without the cache.
    fn search(
        &self,
        log: &Log,
        get: &Get,
        layers: &[Layer],
        reserve: &impl Fn(usize) -> Result<(), ReadFailure>,
    ) -> Result<(u64, Bytes), ReadFailure> {
        let mut rows = KeyRows::new(&self.key, self.memtable.as_ref(), layers, DiskAccess::Wait);
        let position = self.position_for_ttl(&mut rows, get.newest_candidate())?;
        rows.seek(get.newest_candidate());
        let pointer = rows.next_row()?.ok_or(Code::KeyNotFound)?;
        self.check_candidate(get, pointer.ts, position)?;

        let copy = |value: &[u8]| {
            reserve(value.len()).map(|()| (pointer.ts, Bytes::copy_from_slice(value)))
        };
        if is_in_run(pointer.position) {
            // The search has left the row's block open.
            return copy(rows.run_value(&[pointer])?);
        }
        let files = self.index.pin(log, &[pointer]);
        files.values.with_value(pointer.position, copy)?
    }

    /// Compares the first rows of the key in all runs that can have its newest row.
    fn first_in_runs(
        &self,
        cache: &RowCache,
        reserve: &impl Fn(usize) -> Result<(), ReadFailure>,
    ) -> Result<FirstRow, ReadFailure> {
        let in_memtable = self.memtable.as_ref().and_then(|list| list.iter_from(0).next());
        let mut newest_ts = in_memtable.map(|pointer| pointer.ts);
        let mut newest = FirstRow::NotNewer;

        for layer in self.index.runs.layers() {
            match self.first_in_run(layer, newest_ts, cache, reserve)? {
                FirstRow::Newest(row) => {
                    newest_ts = Some(row.ts);
                    newest = FirstRow::Newest(row);
                }
                FirstRow::NotNewer => {}
                FirstRow::Dead => return Ok(FirstRow::Dead),
            }
        }
        Ok(newest)
    }

    /// Looks at the first row of the key in one run, and decodes it only if it is live and newer than `newest_ts`.
    fn first_in_run(
        &self,
        layer: &Layer,
        newest_ts: Option<u64>,
        cache: &RowCache,
        reserve: &impl Fn(usize) -> Result<(), ReadFailure>,
    ) -> Result<FirstRow, ReadFailure> {
        let is_newer = |ts: u64| newest_ts.is_none_or(|newest| ts > newest);
        if !is_newer(*layer.run().times().end()) {
            return Ok(FirstRow::NotNewer);
        }

        let id = EntryId { hash: key_hash(&self.key), run: layer.file.id() };
        match cache.get(id, &self.key) {
            Some(row) if !is_newer(row.ts) => return Ok(FirstRow::NotNewer),
            Some(row) if layer.is_dead(row.number) => return Ok(FirstRow::Dead),
            Some(row) => return Ok(FirstRow::Newest(row)),
            None => {}
        }

        let to_read_error = |error| ReadError::in_run(&layer.file, error);
        let mut reader = layer.run().reader(DiskAccess::Wait);
        let entry = reader.find(id.hash, &self.key).map_err(to_read_error)?;
        let Some(entry) = entry.filter(|entry| is_newer(entry.newest)) else {
            return Ok(FirstRow::NotNewer);
        };
        let number = entry.rows.start;
        if layer.is_dead(number) {
            return Ok(FirstRow::Dead);
        }

        let mut values = RowBuffer::default();
        reader.read_rows(number..number + 1, &mut values).map_err(to_read_error)?;
        let missing = || ReadError::Corrupt("a block lacks the value of one of its rows".into());
        let value = values.get(number).ok_or_else(missing)?;
        reserve(value.len())?;

        let row = DecodedRow { number, ts: entry.newest, value: Bytes::copy_from_slice(value) };
        cache.insert(id, &self.key, &row);
        Ok(FirstRow::Newest(row))
    }
}
