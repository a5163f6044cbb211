//! Adds many rows at a time, when a store is built from its log.
//!
//! Rows that are added one by one wait for memory nearly every time, as the index is larger than the cache. So rows are
//! collected and added in the order of their hashes, which is that of the buckets.
//!
//! **Invariant**: rows of one key are added in the order of the log. Before the store is read, all collected rows are
//! added.

use stela_common::log::{Log, Position, RECORD_HEADER};

use super::entry::{Content, Entry, When};
use super::index::{Gathered, Index};
use super::list::Point;
use super::values::PLAIN;
use super::{Applied, Store, Unapplied};

/// How many rows are added at a time: they fit into the cache.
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
    /// Applies an entry that the store [knows](Self::knows), whose record is at `at` in the log. Its rows are in the
    /// indexes after [`bring_in`](Self::bring_in).
    ///
    /// # Errors
    /// As [`apply`](Self::apply).
    pub fn gather(
        &mut self,
        log: &Log,
        bulk: &mut Bulk,
        at: Position,
        entry: &Entry<'_>,
    ) -> Result<(), Unapplied> {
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

    /// Adds the collected rows to the indexes.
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

/// The order in which rows are added: by groups of hashes, and within a group in the order of the log.
fn order(rows: &[Gathered], order: &mut Vec<u32>) {
    let group = |row: &Gathered| (row.hash() >> (u64::BITS - GROUP_BITS)) as usize;
    let mut begins = vec![0u32; (1 << GROUP_BITS) + 1];
    for row in rows {
        begins[group(row) + 1] += 1;
    }
    for at in 1..begins.len() {
        begins[at] += begins[at - 1];
    }
    order.clear();
    order.resize(rows.len(), 0);
    for (at, row) in (0..).zip(rows) {
        let next = &mut begins[group(row)];
        order[*next as usize] = at;
        *next += 1;
    }
}
