//! Visits the keys of an index in order, by merging the keys of the memtable and of each run.

use std::ops::Range;

use stela_runs::{DiskAccess, key_hash};

use super::{KeyRows, Presence};
use crate::memtable::list::List;
use crate::rows::error::ReadError;
use crate::snapshot::Layer;

/// An iteration over the keys of an index. It also yields keys whose rows are all dead.
pub(crate) struct KeyWalk<'a, I> {
    rows: KeyRows<'a>,
    memtable: I,
    /// The next key of the memtable, with its hash.
    next_in_memtable: Option<(u64, &'a [u8], &'a List)>,
    hash: u64,
}

impl<'a, I: Iterator<Item = (&'a [u8], &'a List)>> KeyWalk<'a, I> {
    /// Starts at the first key that is not before `start`, a hash and a key. `memtable` must start there too.
    ///
    /// # Errors
    /// Fails if a run cannot be read.
    pub(crate) fn new(
        mut memtable: I,
        layers: &'a [Layer],
        start: (u64, &[u8]),
        access: DiskAccess,
    ) -> Result<Self, ReadError> {
        let mut rows = KeyRows::new(&[], None, layers, access);
        for run in &mut rows.runs {
            run.entry = run.read(|reader| reader.seek(start.0, start.1))?;
            run.presence = Presence::Absent;
        }

        let next_in_memtable = memtable.next().map(|(key, list)| (key_hash(key), key, list));
        Ok(Self { rows, memtable, next_in_memtable, hash: 0 })
    }

    /// Selects the next key in [`rows`](Self::rows). Returns `false` at the end.
    ///
    /// # Errors
    /// Fails if a run cannot be read.
    #[inline]
    pub(crate) fn advance(&mut self) -> Result<bool, ReadError> {
        // The runs that had the previous key move on. The next key is then the smallest that any source offers.
        let mut next = self.next_in_memtable.map(|(hash, key, _)| (hash, key));
        for run in &mut self.rows.runs {
            if let Some(entry) = run.present().cloned() {
                run.entry = run.read(|reader| reader.next_key(&entry))?;
                run.presence = Presence::Absent;
            }
            let Some(entry) = &run.entry else { continue };
            let run_key = (entry.hash, entry.key);
            if next.is_none_or(|smallest| run_key < smallest) {
                next = Some(run_key);
            }
        }
        let Some((hash, key)) = next else { return Ok(false) };

        // Every source that has this key contributes its rows.
        let is_next = |other_hash: u64, other: &[u8]| {
            other_hash == hash && (std::ptr::eq(other, key) || other == key)
        };
        for run in &mut self.rows.runs {
            if run.entry.as_ref().is_some_and(|entry| is_next(entry.hash, entry.key)) {
                run.presence = Presence::Present;
            }
        }
        let list = self.next_in_memtable.take_if(|(hash, key, _)| is_next(*hash, key));
        if list.is_some() {
            self.next_in_memtable =
                self.memtable.next().map(|(key, list)| (key_hash(key), key, list));
        }

        self.hash = hash;
        self.rows.reset(key, list.map(|(_, _, list)| list));
        Ok(true)
    }

    /// Skips keys that only the run of the selected key has, without reading their blocks. Returns their rows, which
    /// are all live and at most `max_rows`. The keys have hashes below `hash_limit`.
    ///
    /// The selected key must be a [single span](KeyRows::as_single_span) of this run. Its rows cannot be read
    /// afterwards.
    ///
    /// # Errors
    /// Fails if the run cannot be read.
    pub(crate) fn skip_keys_of(
        &mut self,
        run: usize,
        hash_limit: u64,
        max_rows: usize,
    ) -> Result<Range<u64>, ReadError> {
        // One attempt per block is enough, because a skip ends at the start of a block.
        let Some(entry) = self.rows.runs[run].present().filter(|entry| entry.starts_block()) else {
            return Ok(0..0);
        };

        // The skip must end before the next key of any other source, and before the first dead row.
        let others = self.rows.runs.iter().filter(|other| other.presence == Presence::Absent);
        let next_hashes = others.filter_map(|other| Some(other.entry.as_ref()?.hash));
        let hash_limit = next_hashes
            .chain(self.next_in_memtable.map(|(hash, ..)| hash))
            .fold(hash_limit, u64::min);
        let entry = entry.clone();
        let run = &mut self.rows.runs[run];
        let start = entry.rows.end;
        let end = (start + max_rows as u64).min(run.layer.run().rows());
        let row_limit = run.layer.dead.first_dead(start..end);

        let Some(next) = run.read(|reader| reader.skip_keys(&entry, hash_limit, row_limit))? else {
            return Ok(0..0);
        };
        let skipped = start..next.rows.start;
        run.entry = Some(next);
        run.presence = Presence::Absent;
        Ok(skipped)
    }

    /// Returns the hash of the selected key.
    #[must_use]
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the rows of the selected key.
    pub(crate) fn rows(&mut self) -> &mut KeyRows<'a> {
        &mut self.rows
    }
}
