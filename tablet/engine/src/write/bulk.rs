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
use crate::entry::{Content, Entry, PutCondition, Rows};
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
    /// Applies an entry whose indexes the store [knows](Self::knows_indexes_of), and whose record is at `position` in
    /// the log. Its rows may only reach the indexes with the next [`flush_batch`](Self::flush_batch). The result is
    /// never partial.
    ///
    /// # Errors
    /// Fails for the same reasons as [`apply`](Self::apply).
    pub(crate) fn apply_batched(
        &mut self,
        log: &Log,
        batch: &mut InsertBatch,
        position: Position,
        entry: &Entry<'_>,
    ) -> Result<Applied, ApplyError> {
        debug_assert!(self.knows_indexes_of(entry), "the store must know the indexes of the entry");

        // The groups of rows with equal timestamps must learn of every insertion, and a lifted rule must not hide one.
        let may_batch = self.same_time_rows.is_none() && !self.has_lifted_rules();
        if let Content::Rows(rows) = entry.content()
            && may_batch
            && rows.when() == PutCondition::Always
            && rows.terms().is_none()
        {
            self.bytes_since_snapshot += (RECORD_HEADER + entry.bytes()) as u64;
            self.add_to_batch(batch, position, rows);
            if batch.count >= BATCH_ROWS {
                self.flush_batch(batch);
            }
            return Ok(Applied::Done);
        }

        // Any other entry may read the store, so the collected rows must be inserted first.
        self.flush_batch(batch);
        let step = Step { log, access: DiskAccess::Wait };
        loop {
            match self.apply_entry(step, position, entry)? {
                Applied::Partly => {}
                applied => return Ok(applied),
            }
        }
    }

    /// Collects the rows of an unconditional put, whose record is at `record`.
    fn add_to_batch(&mut self, batch: &mut InsertBatch, record: Position, rows: Rows<'_>) {
        for row in rows {
            let unflagged = record.0 + (RECORD_HEADER + row.value_offset) as u64;
            let position = if row.checksummed { unflagged } else { unflagged | NO_CHECKSUM };

            for dimension in row.dimensions {
                if let Some(size) = self.sizes.get_mut(dimension.index) {
                    size.add_row(row_bytes(dimension.key.len(), row.value.len()));
                }

                if batch.rows.len() <= dimension.index {
                    batch.rows.resize_with(dimension.index + 1, Vec::new);
                }
                let pointer = RowPointer { ts: dimension.ts, position };
                batch.rows[dimension.index].push(PendingRow::new(dimension.key, pointer));
                batch.count += 1;
            }
        }
    }

    /// Inserts the collected rows into the indexes.
    pub(crate) fn flush_batch(&mut self, batch: &mut InsertBatch) {
        for (i, rows) in batch.rows.iter_mut().enumerate() {
            if let Some(memtable) = self.memtables.get_mut(i) {
                sort_by_hash_prefix(rows, &mut batch.order);
                insert_in_order(memtable, rows, &batch.order);
            }
            rows.clear();
        }
        batch.count = 0;
    }
}

fn insert_in_order(memtable: &mut Memtable, rows: &[PendingRow], order: &[u32]) {
    for i in order {
        memtable.insert_pending(&rows[*i as usize]);
    }
}

/// Computes the insertion order with a counting sort: by hash prefix, and within a prefix in log order.
fn sort_by_hash_prefix(rows: &[PendingRow], order: &mut Vec<u32>) {
    let group = |row: &PendingRow| (row.hash() >> (u64::BITS - GROUP_BITS)) as usize;

    // The sizes of the earlier groups add up to the start of each group.
    let mut starts = vec![0u32; (1 << GROUP_BITS) + 1];
    for row in rows {
        starts[group(row) + 1] += 1;
    }
    for i in 1..starts.len() {
        starts[i] += starts[i - 1];
    }

    order.clear();
    order.resize(rows.len(), 0);
    for (i, row) in (0..).zip(rows) {
        let next = &mut starts[group(row)];
        order[*next as usize] = i;
        *next += 1;
    }
}
