//! Reads a saved manifest, full snapshot or single run in pages, as far as it is intact.
//!
//! Rows appear index by index, each with its key in that index only. Rows with the same key and time are adjacent, in
//! the order in which they were written. A cursor is the number of an index, followed by the position in that index.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use stela_engine::rows::values::{NO_CHECKSUM, verified_value};
use stela_engine::snapshot::checksummed_file::span;
use stela_engine::snapshot::keys::Keys;
use stela_engine::snapshot::manifest::ManifestRun;
use stela_engine::snapshot::{Header, Layer, PLAIN, RunFile, SnapshotFile};
use stela_proto::tablet as pb;
use stela_runs::DeadRows;
use stela_types::schema::Table;

use super::{SavedName, runs};
use crate::directory::files::Files;

const PAGE_BYTES: usize = 1 << 20;
/// The memory of a row in a page, besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 128;

/// Consecutive rows of a snapshot.
#[derive(Default)]
pub(crate) struct Page {
    pub rows: Vec<pb::LostRow>,
    /// The cursor of the next page, which is empty after the last one.
    pub cursor: Vec<u64>,
    /// The reason why rows are missing.
    pub damage: Option<String>,
    bytes: usize,
}

impl Page {
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES
    }

    pub(super) fn push(&mut self, index: u32, key: &[u8], ts: u64, value: &[u8]) {
        self.bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
        let dimensions = vec![pb::LostDimension { index, ts, key: Bytes::copy_from_slice(key) }];
        self.rows.push(pb::LostRow { dimensions, value: Bytes::copy_from_slice(value) });
    }
}

/// An open snapshot of `lost+found`. A single run is treated as a snapshot with one index.
pub(crate) struct SavedSnapshot {
    pub name: SavedName,
    /// The reason why a run could not be opened, or is corrupt.
    pub damage: Option<String>,
    file: Option<SnapshotFile>,
    /// The runs of each index that could be opened, newest first.
    runs: Vec<Vec<Layer>>,
}

impl SavedSnapshot {
    /// Opens a snapshot or a run. It fails only if the named file itself is unreadable.
    pub(crate) fn open(files: &Files, name: &SavedName) -> io::Result<Self> {
        let mut saved = Self { name: name.clone(), damage: None, file: None, runs: Vec::new() };
        if let SavedName::Run(_, id) = name {
            saved.runs = vec![vec![Layer::new(saved.open_run(files, *id)?)]];
            return Ok(saved);
        }

        let file = SnapshotFile::open(files.disk(), &files.saved_path(name))?;
        for index in file.header().manifest.iter().flat_map(|manifest| &manifest.indexes) {
            let mut layers = Vec::new();
            for listed in &index.runs {
                match saved.open_layer(files, &file, listed) {
                    Ok(layer) => layers.push(layer),
                    Err(error) => saved.damage = Some(error.to_string()),
                }
            }
            saved.runs.push(layers);
        }
        Ok(Self { file: Some(file), ..saved })
    }

    fn open_run(&mut self, files: &Files, id: u64) -> io::Result<RunFile> {
        let path = files.saved_path(&SavedName::Run(self.name.key(), id));
        RunFile::open(files.disk(), &path, id).or_else(|error| {
            self.damage = Some(error.to_string());
            RunFile::open_corrupt(files.disk(), &path, id)
        })
    }

    fn open_layer(
        &mut self,
        files: &Files,
        manifest: &SnapshotFile,
        listed: &ManifestRun,
    ) -> io::Result<Layer> {
        let file = self.open_run(files, listed.id)?;
        let encoded = manifest.map().get(span(listed.dead.0, listed.dead.1));
        let dead = encoded.and_then(|encoded| DeadRows::decode(encoded, file.run().rows()));
        let dead = dead.ok_or_else(|| manifest.invalid("the dead rows of a run are malformed"))?;
        Ok(Layer { file: Arc::new(file), dead: Arc::new(dead) })
    }

    /// Returns the header, which a single run does not have.
    pub(crate) fn header(&self) -> Option<&Header> {
        self.file.as_ref().map(SnapshotFile::header)
    }

    /// Returns the total size of the files.
    pub(crate) fn bytes(&self) -> u64 {
        let runs: u64 = self.runs.iter().flatten().map(|layer| layer.file.file().bytes()).sum();
        runs + self.file.as_ref().map_or(0, |file| file.bytes())
    }

    /// Returns the number of rows.
    ///
    /// A row can be in several partitions, one for each index. If the table has more than one, only the first index
    /// is therefore counted, so that their counts add up. Otherwise, or if that index is empty, the largest is counted.
    pub(crate) fn rows(&self, table: Option<&Table>) -> u64 {
        let counts: Vec<u64> = match self.full_snapshot() {
            Some(file) => file.header().indexes.iter().map(|section| section.rows).collect(),
            None => self.runs.iter().map(|runs| runs.iter().map(Layer::live_rows).sum()).collect(),
        };

        let first = table.filter(|table| table.partition_num > 1).and_then(Table::first_index);
        let in_first = first.and_then(|index| counts.get(index)).filter(|rows| **rows > 0);
        in_first.or(counts.iter().max()).copied().unwrap_or(0)
    }

    fn full_snapshot(&self) -> Option<&SnapshotFile> {
        self.file.as_ref().filter(|file| !file.is_manifest())
    }

    /// Reads the page at a cursor, which is empty for the first page. Returns `None` if the cursor is invalid.
    pub(crate) fn read(&self, cursor: &[u64]) -> Option<Page> {
        let (index, position) = cursor.split_first().unwrap_or((&0, &[]));
        let index = u32::try_from(*index).ok()?;
        let mut page = Page { damage: self.damage.clone(), ..Page::default() };
        let position = match self.full_snapshot() {
            Some(file) => read_keys(file, index, position, &mut page)?,
            None => self.read_runs(index, position, &mut page)?,
        };

        // A page with space left has reached the end of its index.
        if page.is_full() {
            page.cursor = [vec![index.into()], position].concat();
        } else if index as usize + 1 < self.header().map_or(1, Header::index_count) {
            page.cursor = vec![u64::from(index) + 1];
        }
        Some(page)
    }

    /// Fills the page from runs, and returns the next position: the number of unread rows in each run.
    fn read_runs(&self, index: u32, position: &[u64], page: &mut Page) -> Option<Vec<u64>> {
        let layers = self.runs.get(index as usize)?;
        let mut unread = match position.len() {
            0 => vec![u64::MAX; layers.len()],
            len if len == layers.len() => position.to_vec(),
            _ => return None,
        };
        runs::read(layers, index, &mut unread, page);
        Some(unread)
    }
}

/// Fills the page from a full snapshot, and returns the next position: the file offset of a key, and the number of its
/// rows that have been read.
fn read_keys(
    file: &SnapshotFile,
    index: u32,
    position: &[u64],
    page: &mut Page,
) -> Option<Vec<u64>> {
    let section = file.header().indexes.get(index as usize)?;
    let mut key_offset = position.first().copied().unwrap_or(section.from);
    let mut rows_read = position.get(1).copied().unwrap_or(0);
    let mut keys = Keys::new(file.map().get(span(key_offset, section.to))?);
    let flags = if file.format() == PLAIN { NO_CHECKSUM } else { 0 };

    while let Some(next) = keys.next() {
        let (key, rows) = next.ok()?;
        for row in rows.iter().rev().skip(usize::try_from(rows_read).ok()?) {
            match verified_value(file.values_from(row.position), row.position | flags) {
                Ok(value) => page.push(index, key, row.ts, value),
                Err(_) => {
                    page.damage = Some(format!("the value at byte {} is corrupt", row.position))
                }
            }
            rows_read += 1;
            if page.is_full() {
                return Some(vec![key_offset, rows_read]);
            }
        }

        key_offset = section.to - keys.unread_bytes() as u64;
        rows_read = 0;
    }
    Some(Vec::new())
}
