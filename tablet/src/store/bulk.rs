//! Batched index inserts, used when a store is rebuilt from its log.
//!
//! The index is larger than the CPU cache, so almost every individual insert is a cache miss. Rows are therefore
//! collected and inserted in hash order, which is also the order of the buckets.
//!
//! **Invariant**: the rows of one key are inserted in log order. All collected rows are inserted before the store is
//! read.

use stela_common::log::{Log, Position, RECORD_HEADER};

use super::entry::{Content, Entry, When};
use super::index::{Gathered, Index};
use super::list::Point;
use super::values::PLAIN;
use super::{Applied, ApplyError, Store};

/// The number of rows per batch, chosen so that a batch fits into the CPU cache.
const AT_ONCE: usize = 1 << 15;
/// Rows are grouped by the first bits of their hash.
const GROUP_BITS: u32 = 12;

/// Collected rows, by index.
#[derive(Default)]
pub struct Bulk {
    rows: Vec<Vec<Gathered>>,
    count: usize,
    order: Vec<u32>,
}

impl Store {
    /// Applies an entry whose indexes the store [knows](Self::knows), and whose record is at `at` in the log. Its rows
    /// may only reach the indexes with the next [`bring_in`](Self::bring_in).
    ///
    /// # Errors
    /// Fails for the same reasons as [`apply`](Self::apply).
    pub fn gather(
        &mut self,
        log: &Log,
        bulk: &mut Bulk,
        at: Position,
        entry: &Entry<'_>,
    ) -> Result<(), ApplyError> {
        match entry.content() {
            Content::Rows(rows) if rows.when() == When::Always && rows.terms().is_none() => {
                self.grown += (RECORD_HEADER + entry.bytes()) as u64;
                for row in rows {
                    let at = at.0 + (RECORD_HEADER + row.place) as u64;
                    let place = if row.summed { at } else { at | PLAIN };
                    for dimension in row.dimensions {
                        if bulk.rows.len() <= dimension.index {
                            bulk.rows.resize_with(dimension.index + 1, Vec::new);
                        }
                        let point = Point { ts: dimension.ts, place };
                        bulk.rows[dimension.index].push(Gathered::new(dimension.key, point));
                        bulk.count += 1;
                    }
                }
                if bulk.count >= AT_ONCE {
                    self.bring_in(bulk);
                }
                Ok(())
            }
            _ => {
                self.bring_in(bulk);
                while self.apply_entry(log, at, entry)? == Applied::Partly {}
                Ok(())
            }
        }
    }

    /// Inserts the collected rows into the indexes.
    pub fn bring_in(&mut self, bulk: &mut Bulk) {
        for (at, rows) in bulk.rows.iter_mut().enumerate() {
            if let Some(index) = self.indexes.get_mut(at) {
                order(rows, &mut bulk.order);
                bring(index, rows, &bulk.order);
            }
            rows.clear();
        }
        bulk.count = 0;
    }
}

fn bring(index: &mut Index, rows: &[Gathered], order: &[u32]) {
    for at in order {
        index.insert_gathered(&rows[*at as usize]);
    }
}

/// Computes the insertion order with a counting sort: by hash prefix, and within a prefix in log order.
fn order(rows: &[Gathered], order: &mut Vec<u32>) {
    let group = |row: &Gathered| (row.hash() >> (u64::BITS - GROUP_BITS)) as usize;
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
