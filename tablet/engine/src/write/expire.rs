//! Finds and removes expired rows key by key: for entries that depend on a key's rows, and for the scans below format
//! level 5.
//!
//! Expiry removes the same rows wherever they are stored: in a run, it marks them as dead. A run whose rows are all
//! dead is deleted at the next flush, without being rewritten.

use std::ops::{Range, RangeInclusive};

use stela_types::time_unit::Retention;

use super::apply::Step;
use crate::entry::{Dimension, Expiry, ExpiryRange};
use crate::expiry::ttl::{self, ExpiryRule, ExpiryRules};
use crate::memtable::table::start_hash;
use crate::read::view::{IndexView, MemtableExcerpt};
use crate::rows::error::ReadError;
use crate::rows::key_rows::{KeyRows, KeyWalk, Removal};
use crate::store::Store;
use crate::store::progress::EntryProgress;

/// The number of buckets that one step scans in an index without runs.
pub(crate) const BUCKETS_PER_STEP: usize = 32;
/// The number of keys that one step scans in an index with runs. It bounds the time for which the resulting entry
/// delays writes.
const SCANNED_KEYS_PER_STEP: usize = 512;
/// The number of keys that one step of an entry visits.
const REMOVED_KEYS_PER_STEP: usize = 128;

/// The position at which a scan for expired rows continues. The default is the start of the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExpiryCursor {
    /// The number of the index.
    pub index: usize,
    /// The hash of the next key in that index.
    pub key_hash: u64,
}

impl ExpiryCursor {
    /// Returns the cursor at a hash of the same index, or at the next index if there is no hash.
    pub(crate) fn continue_at(self, key_hash: Option<u64>) -> Self {
        let next_index = Self { index: self.index + 1, key_hash: 0 };
        key_hash.map_or(next_index, |key_hash| Self { key_hash, ..self })
    }
}

/// One step of a scan for expired rows.
pub enum ExpiryStep {
    /// The key range that has expired rows, if any, and the cursor at which to continue.
    Scanned(Option<ExpiryRange>, Option<ExpiryCursor>),
    /// The step must read runs, which it does without the shard lock.
    Deferred(RunExpiryScan),
}

/// A step of a scan in an index that has runs.
pub struct RunExpiryScan {
    cursor: ExpiryCursor,
    excerpt: MemtableExcerpt,
    index: IndexView,
    ttl: Retention,
}

/// Returns the positions that a sweep removes from a key.
fn swept_rows(rows: &mut KeyRows<'_>, rules: &ExpiryRules) -> Result<Range<usize>, ReadError> {
    let live = rows.count_live(rules)?;
    let len = rows.count()?;
    Ok(if ttl::should_trim(live, len) { live..len } else { 0..0 })
}

impl RunExpiryScan {
    /// Performs the step, which may wait for the disk. Returns the key range that has expired rows, if any, and the
    /// cursor at which to continue.
    ///
    /// # Errors
    /// Fails if a run is corrupt.
    pub fn run(&self) -> Result<(Option<ExpiryRange>, ExpiryCursor), ReadError> {
        let mut walk = self.excerpt.walk(&self.index.runs)?;
        let mut hashes: Option<RangeInclusive<u64>> = None;
        let mut visited_keys = 0;

        let next = loop {
            let reached = walk.advance()?.then(|| (walk.hash(), walk.rows().key()));
            let limit = reached.filter(|_| visited_keys == SCANNED_KEYS_PER_STEP);
            if let Some((hash, _)) = self.excerpt.end_before(reached).or(limit) {
                // The scan must advance even if all keys of the step have the same hash.
                break self.cursor.key_hash.checked_add(1).map(|lowest| hash.max(lowest));
            }
            let Some((hash, _)) = reached else { break None };

            if !swept_rows(walk.rows(), &self.index.expiry)?.is_empty() {
                let start = hashes.map_or(hash, |hashes| *hashes.start());
                hashes = Some(start..=hash);
            }
            visited_keys += 1;
        };

        Ok((expiry_range(self.cursor.index, hashes, self.ttl), self.cursor.continue_at(next)))
    }
}

fn expiry_range(
    index: usize,
    keys: Option<RangeInclusive<u64>>,
    ttl: Retention,
) -> Option<ExpiryRange> {
    Some(ExpiryRange { index: u16::try_from(index).ok()?, keys: keys?, ttl })
}

impl Store {
    /// Starts a step of a scan, at `cursor`, for rows that have expired at the wall-clock time `now` (ms).
    #[must_use]
    pub fn find_expired(&self, cursor: ExpiryCursor, now: u64) -> ExpiryStep {
        let ExpiryCursor { index, key_hash } = cursor;
        let Some((definition, memtable)) =
            self.table.indexes.get(index).zip(self.memtables.get(index))
        else {
            return ExpiryStep::Scanned(None, None);
        };

        let ttl = definition.retention();
        let rules = self.ttl_rules(index, now);
        if !self.may_have_expired_rows(index, &rules) {
            return ExpiryStep::Scanned(None, Some(cursor.continue_at(None)));
        }

        // A memtable alone can be scanned under the lock. Runs may need the disk, so their scan is deferred.
        if self.runs[index].is_empty() {
            let (keys, next) = memtable.find_expired(key_hash, BUCKETS_PER_STEP, &rules);
            return ExpiryStep::Scanned(
                expiry_range(index, keys, ttl),
                Some(cursor.continue_at(next)),
            );
        }

        let start = (key_hash, &[][..]);
        let excerpt = MemtableExcerpt::copy(memtable, start, SCANNED_KEYS_PER_STEP, |_, list| {
            // All rows of a key are needed, and the budget counts keys.
            (list.len(), 1)
        });
        ExpiryStep::Deferred(RunExpiryScan {
            cursor,
            excerpt,
            index: self.view_with(index, rules),
            ttl,
        })
    }

    /// Returns `false` if the time ranges and the sizes of the memtable and the runs prove that no row has expired.
    #[must_use]
    pub fn may_have_expired_rows(&self, index: usize, rules: &ExpiryRules) -> bool {
        if rules.is_empty() {
            return false;
        }
        let Some(oldest) = self.oldest_time(index) else { return false };

        // No row has expired unless one with the oldest timestamp, at the end of the longest possible list, would have.
        // That list has all rows except one for each other key of the memtable.
        let other_keys = self.memtables[index].keys().saturating_sub(1);
        let longest_list = self.rows_in(index) - other_keys;
        rules.cover(ExpiryRule { cutoff: oldest, position: longest_list.saturating_sub(1) })
    }

    /// Returns a lower bound of the timestamps in an index, or `None` if it has no rows.
    pub(crate) fn oldest_time(&self, index: usize) -> Option<u64> {
        let layers = self.runs[index].layers().iter().filter(|layer| layer.live_rows() > 0);
        let in_runs = layers.map(|layer| *layer.run().times().start());
        in_runs.chain(self.memtables[index].oldest()).min()
    }

    /// Returns whether [`take_overfull_keys`](Self::take_overfull_keys) has any keys to remove.
    #[inline]
    #[must_use]
    pub fn has_overfull_keys(&self) -> bool {
        !self.overfull_keys.is_empty()
    }

    /// Removes and returns the keys that have exceeded their row limit since the last call.
    pub fn take_overfull_keys(&mut self) -> Vec<ExpiryRange> {
        let overfull = std::mem::take(&mut self.overfull_keys);
        if !self.expires {
            return Vec::new();
        }

        let range = |(index, hash): (usize, u64)| {
            expiry_range(index, Some(hash..=hash), self.table.indexes.get(index)?.retention())
        };
        overfull.into_iter().filter_map(range).collect()
    }

    /// Removes the rows in a key range that have expired at the wall-clock time `now` (ms). The index must have no
    /// runs.
    pub fn expire(&mut self, range: &ExpiryRange, now: u64) {
        if let Some(memtable) = self.memtables.get_mut(usize::from(range.index)) {
            memtable.expire(&range.keys, &ExpiryRules::new(&range.ttl, now));
        }
        self.account_for_removals();
    }

    /// Applies the next step of an expiry entry. Returns whether the entry is complete.
    pub(crate) fn expire_rows(
        &mut self,
        step: Step<'_>,
        expiry: Expiry<'_>,
        progress: &mut EntryProgress,
    ) -> Result<bool, ReadError> {
        let now = expiry.now;
        for (step_ranges, range) in expiry.skip(progress.items).enumerate() {
            let index = usize::from(range.index);
            let rules = ExpiryRules::new(&range.ttl, now);
            if self.runs[index].is_empty() {
                self.expire(&range, now);
            } else if step_ranges >= REMOVED_KEYS_PER_STEP {
                return Ok(false);
            } else {
                let select = |rows: &mut KeyRows<'_>| Ok([swept_rows(rows, &rules)?]);
                if !self.remove_from_keys(step, index, range.keys, progress, select)? {
                    return Ok(false);
                }
            }
            progress.finish_item();
        }
        Ok(true)
    }

    /// Returns the rules by which an entry finds rows expired: those of its TTL at its wall-clock time `now`, and the
    /// effective ones.
    pub(crate) fn rules_for_entry(&self, index: usize, ttl: &Retention, now: u64) -> ExpiryRules {
        let mut rules = self.expiry[index].effective();
        rules.extend(ExpiryRules::new(ttl, now).iter());
        rules
    }

    /// Removes the rows of a key that count as removed, unless all of them are older than this timestamp.
    pub(crate) fn trim_key_at(
        &mut self,
        step: Step<'_>,
        dimension: &Dimension<'_>,
    ) -> Result<(), ReadError> {
        if !self.expiry[dimension.index].effective().is_expired(dimension.ts, u64::MAX) {
            return Ok(());
        }

        // The default retention has no TTL, so only the logged rules apply and the time is irrelevant.
        self.expire_key(step, dimension.index, dimension.key, &Retention::default(), 0)
    }

    /// Removes the rows of a key that have expired at the wall-clock time `now`, or count as removed.
    pub(crate) fn expire_key(
        &mut self,
        step: Step<'_>,
        index: usize,
        key: &[u8],
        ttl: &Retention,
        now: u64,
    ) -> Result<(), ReadError> {
        let rules = self.rules_for_entry(index, ttl, now);
        if !self.may_have_expired_rows(index, &rules) {
            return Ok(());
        }

        let mut rows = self.key_rows(step, index, key);
        let expired = rows.count_live(&rules)?..rows.count()?;
        let removal = rows.removal_of_ranges(&[expired])?;
        drop(rows);
        self.remove(index, key, removal);
        Ok(())
    }

    /// Removes the positions that `select` returns from the next keys in a range of hashes, after `progress.key`.
    /// Returns whether all keys are done.
    pub(crate) fn remove_from_keys<const RANGES: usize>(
        &mut self,
        step: Step<'_>,
        index: usize,
        hashes: RangeInclusive<u64>,
        progress: &mut EntryProgress,
        select: impl Fn(&mut KeyRows<'_>) -> Result<[Range<usize>; RANGES], ReadError>,
    ) -> Result<bool, ReadError> {
        let finished_key = progress.key.as_deref();
        let start = finished_key.map_or((*hashes.start(), &[][..]), |key| (start_hash(key), key));

        // The walk borrows the index, so the removals are planned first and made afterwards.
        let mut removals = Vec::<(Vec<u8>, Removal)>::new();
        let mut last_key = None;
        let mut plan = || {
            let memtable = self.memtables[index].iter_from_hash(start.0, start.1);
            let mut walk = KeyWalk::new(memtable, self.runs[index].layers(), start, step.access)?;
            for _ in 0..REMOVED_KEYS_PER_STEP {
                if !walk.advance()? || walk.hash() > *hashes.end() {
                    return Ok(true);
                }

                let rows = walk.rows();
                if Some(rows.key()) != finished_key {
                    let selected = select(rows)?;
                    let removal = rows.removal_of_ranges(&selected)?;
                    if !removal.is_empty() {
                        removals.push((rows.key().to_vec(), removal));
                    }
                    last_key = Some(rows.key());
                }
            }
            Ok(false)
        };

        // The keys that were planned before an error are done too.
        let outcome = plan();
        if let Some(last_key) = last_key {
            progress.key = Some(last_key.to_vec());
        }
        for (key, removal) in removals {
            self.remove(index, &key, removal);
        }
        outcome
    }
}
