//! Batched index inserts, used when a store is rebuilt from its log.
//!
//! The index is larger than the CPU cache, so almost every individual insert is a cache miss. Rows are therefore
//! collected and inserted in hash order, which is also the order of the buckets.
//!
//! **Invariant**: the rows of one key are inserted in log order. All collected rows are inserted before the store is
//! read.

use stela_runs::DiskAccess;
use stela_shard::replica::{Applied, ApplyError};
use stela_storage::log::{Log, Position, RECORD_HEADER};

use super::apply::Step;
use crate::entry::{Content, Entry, PutCondition};
use crate::memtable::list::RowPointer;
use crate::memtable::table::{Memtable, PendingRow};
use crate::rows::values::NO_CHECKSUM;
use crate::store::Store;
use crate::store::size::row_bytes;

/// The number of rows per batch, chosen so that a batch fits into the CPU cache.
const BATCH_ROWS: usize = 1 << 15;
/// Rows are grouped by the first bits of their hash.
const GROUP_BITS: u32 = 12;

/// Collected rows, by index.
#[derive(Default)]
pub(crate) struct InsertBatch {
    rows: Vec<Vec<PendingRow>>,
    count: usize,
    order: Vec<u32>,
}

impl Store {
    /// Applies an entry whose indexes the store [knows](Self::knows_indexes_of), and whose record is at `at` in the log. Its rows
    /// may only reach the indexes with the next [`flush_batch`](Self::flush_batch). The result is never partial.
    ///
    /// # Errors
    /// Fails for the same reasons as [`apply`](Self::apply).
    pub(crate) fn apply_batched(
        &mut self,
        log: &Log,
        bulk: &mut InsertBatch,
        at: Position,
        entry: &Entry<'_>,
    ) -> Result<Applied, ApplyError> {
        // The groups of rows with equal timestamps must learn of every insertion, and a lifted rule must not hide one.
        let may_batch = self.same_time_rows.is_none() && !self.has_lifted_rules();
        match entry.content() {
            Content::Rows(rows)
                if may_batch && rows.when() == PutCondition::Always && rows.terms().is_none() =>
            {
                self.bytes_since_snapshot += (RECORD_HEADER + entry.bytes()) as u64;
                for row in rows {
                    let at = at.0 + (RECORD_HEADER + row.value_offset) as u64;
                    let position = if row.checksummed { at } else { at | NO_CHECKSUM };
                    for dimension in row.dimensions {
                        if bulk.rows.len() <= dimension.index {
                            bulk.rows.resize_with(dimension.index + 1, Vec::new);
                        }
                        if let Some(size) = self.sizes.get_mut(dimension.index) {
                            size.add_row(row_bytes(dimension.key.len(), row.value.len()));
                        }
                        let point = RowPointer { ts: dimension.ts, position };
                        bulk.rows[dimension.index].push(PendingRow::new(dimension.key, point));
                        bulk.count += 1;
                    }
                }
                if bulk.count >= BATCH_ROWS {
                    self.flush_batch(bulk);
                }
                Ok(Applied::Done)
            }
            _ => {
                self.flush_batch(bulk);
                let step = Step { log, access: DiskAccess::Wait };
                loop {
                    match self.apply_entry(step, at, entry)? {
                        Applied::Partly => {}
                        applied => return Ok(applied),
                    }
                }
            }
        }
    }

    /// Inserts the collected rows into the indexes.
    pub(crate) fn flush_batch(&mut self, bulk: &mut InsertBatch) {
        for (at, rows) in bulk.rows.iter_mut().enumerate() {
            if let Some(index) = self.memtables.get_mut(at) {
                sort_by_hash_prefix(rows, &mut bulk.order);
                insert_in_order(index, rows, &bulk.order);
            }
            rows.clear();
        }
        bulk.count = 0;
    }
}

fn insert_in_order(index: &mut Memtable, rows: &[PendingRow], order: &[u32]) {
    for at in order {
        index.insert_pending(&rows[*at as usize]);
    }
}

/// Computes the insertion order with a counting sort: by hash prefix, and within a prefix in log order.
fn sort_by_hash_prefix(rows: &[PendingRow], order: &mut Vec<u32>) {
    let group = |row: &PendingRow| (row.hash() >> (u64::BITS - GROUP_BITS)) as usize;
    let mut starts = vec![0u32; (1 << GROUP_BITS) + 1];
    for row in rows {
        starts[group(row) + 1] += 1;
    }
    for at in 1..starts.len() {
        starts[at] += starts[at - 1];
    }
    order.clear();
    order.resize(rows.len(), 0);
    for (at, row) in (0..).zip(rows) {
        let next = &mut starts[group(row)];
        order[*next as usize] = at;
        *next += 1;
    }
}
