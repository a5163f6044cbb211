//! Merges the saved runs of one index, and skips their corrupt blocks.
//!
//! The runs are read backwards, so that the rows of a key appear oldest first, and rows with equal times appear in the
//! order in which they were written.

use stela_engine::snapshot::Layer;
use stela_runs::{DiskAccess, RowBuffer, RunError, RunReader, key_hash};

use super::snapshot::Page;

/// Adds rows to the page until it is full. `unread` is the number of leading rows of each run that have not been read.
pub(super) fn read(layers: &[Layer], index: u32, unread: &mut [u64], page: &mut Page) {
    let mut cursors: Vec<_> = layers.iter().zip(unread).map(RunCursor::new).collect();
    for cursor in &mut cursors {
        cursor.find_next(page);
    }

    // Reading backwards takes the greatest row first. On a tie, `max_by_key` returns the last cursor, which is that of
    // the oldest run because the runs are listed newest first.
    while !page.is_full()
        && let Some(cursor) = cursors.iter_mut().max_by_key(|cursor| cursor.next)
        && let Some(RowOrder { key, ts, .. }) = cursor.next
    {
        *cursor.unread -= 1;
        match cursor.value(*cursor.unread) {
            Ok(value) => page.push(index, key, ts.0, value),
            Err(error) => cursor.report(&error, page),
        }
        cursor.find_next(page);
    }
}

/// The order of rows in a run: by the hash of the key, then by the key, and then newest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RowOrder<'a> {
    hash: u64,
    key: &'a [u8],
    ts: std::cmp::Reverse<u64>,
}

struct RunCursor<'a> {
    layer: &'a Layer,
    reader: RunReader<'a>,
    values: RowBuffer<'a>,
    unread: &'a mut u64,
    /// The last unread row, if there is one.
    next: Option<RowOrder<'a>>,
}

impl<'a> RunCursor<'a> {
    fn new((layer, unread): (&'a Layer, &'a mut u64)) -> Self {
        *unread = layer.run().rows().min(*unread);
        let reader = layer.run().reader(DiskAccess::Wait);
        Self { layer, reader, values: RowBuffer::default(), unread, next: None }
    }

    /// Skips dead and unreadable rows.
    fn find_next(&mut self, page: &mut Page) {
        self.next = None;
        while let Some(row) = self.unread.checked_sub(1) {
            if !self.layer.is_dead(row) {
                match self.order_of(row) {
                    Ok(order) => {
                        self.next = Some(order);
                        return;
                    }
                    Err(error) => self.report(&error, page),
                }
            }
            *self.unread = row;
        }
    }

    fn order_of(&mut self, row: u64) -> Result<RowOrder<'a>, RunError> {
        let block = self.reader.block_of(row)?;
        let position = (row - block.rows().start) as usize;
        let key = block.key_of_row(position);
        Ok(RowOrder { hash: key_hash(key), key, ts: std::cmp::Reverse(block.times()[position]) })
    }

    fn value(&mut self, row: u64) -> Result<&[u8], RunError> {
        if self.values.get(row).is_none() {
            let first = self.reader.block_of(row)?.rows().start;
            self.reader.read_rows(first..row + 1, &mut self.values)?;
        }
        Ok(self.values.get(row).unwrap_or_default())
    }

    fn report(&self, error: &RunError, page: &mut Page) {
        page.damage.get_or_insert_with(|| format!("run {:016x}: {error}", self.layer.file.id()));
    }
}
