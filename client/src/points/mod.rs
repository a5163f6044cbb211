//! Merges rows into [points](stela_types::point) by optimistic concurrency control. It is meant only for Stela's own
//! servers and tools.
//!
//! A *slot* is a key and a timestamp. It can hold several *points*, which differ in their *identity*: the series and
//! the nanoseconds. A *patch* is a row whose non-null columns overwrite those of its point. For example, the patch
//! `b=3` turns the point `a=1 b=2` into `a=1 b=3`.
//!
//! A tablet stores a patch directly if its point is new, or if the patch overwrites all of it. For any other patch, the
//! writer reads the point, and sends the merged row on the condition that the point is unchanged.
//!
//! **Invariants**
//! * The first index decides the content of a point. The other indexes receive copies of it. Once it has expired there,
//!   each index that still has it decides for itself.
//! * Repeating a write changes nothing, apart from completing it.

mod indexes;
mod lookup;
mod send;

use std::collections::hash_map::Entry;
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use foldhash::{HashMap, HashMapExt as _, HashSet, HashSetExt as _};
use stela_proto::tablet::MergeMode;
use stela_types::code::{Code, Refusal};
use stela_types::level::Level;
use stela_types::point::{self, Identity, Layout, MERGE_LEVEL};
use stela_types::row::{Field, Locator, RowError};
use stela_types::schema::{Table, limits};
use tokio::sync::Semaphore;

use self::lookup::StoredPoint;
use self::send::Outcome;
use crate::write::{PutMode, is_irreplaceable};
use crate::{Row, TableHandle, WriteError};

/// The limits under which points are written.
#[derive(Clone, Copy, Debug)]
pub struct Throttling<'a> {
    /// The semaphore that limits the concurrent reads of an entire request, because each read reserves memory.
    pub reads: &'a Semaphore,
    /// The time until which the write waits for a write rate quota.
    pub wait_until: Instant,
    /// Whether to read all points before writing them. A retry then spends no quota on those that are stored already.
    pub reads_first: bool,
}

/// The rows of a write that cannot be read afterwards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DroppedPoints {
    /// The rows whose merged point would be too large.
    pub oversized: usize,
    /// The points that are too old for the TTL of every index, or of the first one with `replace=time`.
    pub expired: usize,
}

/// A row in one index.
#[derive(Clone)]
struct Point {
    key: Bytes,
    /// The timestamp in that index.
    ts: u64,
    /// The time for indexes without a time column, in ms since 1970.
    time: u64,
    value: Bytes,
}

impl TableHandle {
    /// Returns the highest format level that the cluster is known to have.
    #[must_use]
    pub fn format_level(&self) -> Level {
        self.routes.level()
    }

    /// Returns whether the table and the format level allow rows to merge.
    #[must_use]
    pub fn merges_points(&self) -> bool {
        self.format_level() >= MERGE_LEVEL && point::layout_of(self.schema()).is_some()
    }

    /// Merges the rows into their points, in order.
    ///
    /// Unless the table [merges points](Self::merges_points), this stores the rows that are absent.
    ///
    /// # Errors
    /// Any number of the rows may be stored after an error. After [`Code::StaleTable`], the table must be opened again.
    pub async fn merge_points(
        &self,
        mut rows: Vec<Row>,
        throttling: Throttling<'_>,
    ) -> Result<DroppedPoints, Refusal> {
        // The TTL may have been lengthened since it was fetched.
        let definition = self.routes.definition();
        if rows.iter().any(|row| is_irreplaceable(&definition, row)) {
            self.routes.refresh_now(&self.client.0).await?;
        }

        let mut write = PointWrite::new(self, throttling);
        write.dropped.expired =
            rows.extract_if(.., |row| is_irreplaceable(&write.definition, row)).count();
        if write.layout.is_some() {
            write.merge_all(rows).await?;
        } else {
            write.put_absent(rows).await?;
        }
        write.error.map_or(Ok(write.dropped), Err)
    }
}

/// The state of a call to [`TableHandle::merge_points`].
struct PointWrite<'a> {
    table: &'a TableHandle,
    definition: Arc<Table>,
    first_index: u32,
    /// The location of the identity, or `None` if rows do not merge.
    layout: Option<Bytes>,
    throttling: Throttling<'a>,
    /// The time after which conflicts are no longer retried.
    deadline: Instant,
    dropped: DroppedPoints,
    /// The first error of a partition. The write continues in the others.
    error: Option<Refusal>,
}

impl<'a> PointWrite<'a> {
    fn new(table: &'a TableHandle, throttling: Throttling<'a>) -> Self {
        let definition = table.routes.definition();
        let layout = point::layout_of(&definition).filter(|_| table.format_level() >= MERGE_LEVEL);
        Self {
            table,
            definition,
            first_index: table.first_index(),
            layout: layout.map(Bytes::from),
            throttling,
            deadline: Instant::now() + table.client.0.timeout,
            dropped: DroppedPoints::default(),
            error: None,
        }
    }

    /// Returns the identity of a row. A row that does not merge is identified by its entire value.
    fn identity<'v>(&self, value: &'v [u8]) -> Identity<'v> {
        self.layout
            .as_ref()
            .and_then(|layout| Layout(layout).identity(value))
            .unwrap_or([value, &[]])
    }

    /// Merges the rows into their points in the first index, and copies the results to the other indexes.
    async fn merge_all(&mut self, rows: Vec<Row>) -> Result<(), Refusal> {
        let patches = self.to_points(rows)?;
        let mut patches = self.combine(patches)?;

        // First send the patches without reading their points. The tablet skips those that need a merge.
        if !self.throttling.reads_first && self.indexes_with_more_history().is_empty() {
            // The other indexes need the replaced version, whose keys may differ.
            let mode = if self.other_indexes().is_empty() {
                MergeMode::Covered
            } else {
                MergeMode::Expected
            };
            let outcomes = self.send(self.first_index, &patches, mode, &[]).await;
            let stored = Outcome::Stored.select(&outcomes, &patches);
            self.copy_to_other_indexes(stored).await?;
            patches = Outcome::Skipped.select(&outcomes, &patches).cloned().collect();
        }

        // The remaining patches are merged with their stored points, and retried after a conflict.
        lookup::group_by_slot(&mut patches);
        while !patches.is_empty() {
            let mut lookup = self.look_up(self.first_index, &patches).await?;
            self.find_expired(&patches, &mut lookup).await?;
            let conflicts = self.merge_with_stored(&patches, &lookup.points).await?;
            if !conflicts.is_empty() {
                self.check_deadline()?;
            }
            patches.splice(..lookup.points.len(), conflicts);
        }
        Ok(())
    }

    /// Returns the entries of the rows in the first index.
    fn to_points(&self, rows: Vec<Row>) -> Result<Vec<Point>, Refusal> {
        let index = &self.definition.indexes[self.first_index as usize];
        let column = index.ts.as_ref().and_then(|name| self.definition.column(name));
        let locator = column.map(|position| Locator::new(&self.definition.columns, position));

        let mut points = Vec::with_capacity(rows.len());
        for Row { time, dimensions, value } in rows {
            let first = dimensions.into_iter().find(|(index, _)| *index == self.first_index);
            let (_, key) = first.ok_or(Code::StaleTable)?;
            let ts = match locator.as_ref().map(|locator| locator.field(&value)) {
                Some(Ok(Field::Whole(ts))) => ts.cast_unsigned(),
                _ => time,
            };
            points.push(Point { key, ts, time, value });
        }
        Ok(points)
    }

    /// Merges the patches of each point into the first of them, so that the order of the result does not matter.
    fn combine(&mut self, mut patches: Vec<Point>) -> Result<Vec<Point>, Refusal> {
        if !may_share_slots(&patches) {
            return Ok(patches);
        }

        // Pair each later patch of a point with the position of its first one.
        let mut firsts = HashMap::with_capacity(patches.len());
        let mut repeats = Vec::new();
        for (position, patch) in patches.iter().enumerate() {
            match firsts.entry((&patch.key[..], patch.ts, self.identity(&patch.value))) {
                Entry::Occupied(first) => repeats.push((*first.get(), position)),
                Entry::Vacant(vacant) => _ = vacant.insert(position),
            }
        }
        drop(firsts);

        repeats.sort_unstable();
        for same_point in repeats.chunk_by(|a, b| a.0 == b.0) {
            let first = same_point[0].0;
            let later: Vec<_> = same_point
                .iter()
                .map(|(_, position)| std::mem::take(&mut patches[*position].value))
                .collect();
            let merged = self.merge(&patches[first].value, &later)?;
            if merged.len() > limits::VALUE {
                self.dropped.oversized += later.len();
            } else {
                patches[first].value = merged;
            }
        }

        // The later patches have been emptied above.
        patches.retain(|patch| !patch.value.is_empty());
        Ok(patches)
    }

    /// Applies the first patches to their stored points. Returns those whose points have changed meanwhile.
    async fn merge_with_stored(
        &mut self,
        patches: &[Point],
        stored: &[Option<StoredPoint>],
    ) -> Result<Vec<Point>, Refusal> {
        // A patch that adds nothing to its point needs no write to the first index. Any other yields a row in `merged`,
        // whose patch and stored point are at the same position of `origins`.
        let mut unchanged = Vec::new();
        let mut merged = Vec::new();
        let mut origins = Vec::new();
        for (patch, stored) in patches.iter().zip(stored) {
            let mut point = patch.clone();
            if let Some(StoredPoint { newest, union, .. }) = stored {
                if self.merge(union, &[&patch.value])? == union {
                    unchanged.push((patch, Point { value: newest.clone(), ..point }));
                    continue;
                }
                point.value = self.merge(newest, &[&patch.value])?;
            }

            if point.value.len() > limits::VALUE {
                self.dropped.oversized += 1;
            } else {
                merged.push(point);
                origins.push((patch, stored.as_ref()));
            }
        }

        // A retry could not find the other entries of a version that the first index no longer has, so they go first.
        let versions = origins.iter().zip(&merged);
        let replacements: Vec<_> = versions
            .filter_map(|((_, old), new)| Some((old.as_ref()?.newest.clone(), new.clone())))
            .collect();
        self.check_backfill(&replacements)?;
        self.remove_moved_entries(&replacements).await?;

        // Each merged row is stored only if its point still has the version that was read.
        let expected: Vec<_> =
            origins.iter().map(|(_, old)| old.map_or(0, StoredPoint::version)).collect();
        let outcomes = self.send(self.first_index, &merged, MergeMode::Expected, &expected).await;

        // Another writer may have copied the old version meanwhile.
        let mut replaced = Vec::new();
        for ((_, old), new) in Outcome::Stored.select(&outcomes, origins.iter().zip(&merged)) {
            replaced.extend(old.map(|old| (old.newest.clone(), new.clone())));
        }
        self.remove_moved_entries(&replaced).await?;

        // An earlier attempt may have stored an unchanged point in only the first index.
        let patches = origins.iter().map(|(patch, _)| *patch);
        unchanged.extend(Outcome::Stored.select(&outcomes, patches.zip(merged)));
        let live = self.merge_expired_into_other_indexes(unchanged).await?;
        self.copy_to_other_indexes(live.iter()).await?;
        Ok(Outcome::Skipped.select(&outcomes, origins).map(|(patch, _)| patch.clone()).collect())
    }

    fn merge(&self, stored: &[u8], patches: &[impl AsRef<[u8]>]) -> Result<Bytes, Refusal> {
        point::merge(&self.definition.columns, stored, patches)
            .map(Bytes::from)
            .map_err(|error| invalid_row(&error))
    }

    fn check_deadline(&self) -> Result<(), Refusal> {
        if Instant::now() < self.deadline {
            return Ok(());
        }
        Err(Refusal::new(Code::Busy, "other writers keep changing the same points"))
    }

    /// Stores the rows that no stored row equals.
    async fn put_absent(&mut self, mut rows: Vec<Row>) -> Result<(), Refusal> {
        if self.throttling.reads_first {
            let points = self.to_points(rows.clone())?;
            let mut absent = HashSet::new();
            for index in self.other_indexes().into_iter().chain([self.first_index]) {
                let entries = self.entries_to_write(index, &points).await?;
                absent.extend(entries.into_iter().map(|entry| entry.value));
            }

            // With `replace=time`, a stored row must be written again if an earlier one replaces it.
            let mut changed_keys = HashSet::new();
            let replaces = !self.definition.options.replace.is_nothing();
            let is_needed = |(_, point): &(Row, Point)| {
                let slot = (point.key.clone(), point.ts);
                let is_needed = absent.contains(&point.value) || changed_keys.contains(&slot);
                if is_needed && replaces {
                    changed_keys.insert(slot);
                }
                is_needed
            };
            rows = rows.into_iter().zip(points).filter(is_needed).map(|(row, _)| row).collect();
        }

        let put = self.table.client.put_rows(self.table, rows, PutMode::IfAbsent.into());
        let report = put.await.map_err(WriteError::refusal)?;
        self.dropped.expired += report.counts.map_or(0, |counts| counts.expired);
        Ok(())
    }
}

/// Returns false only if all points differ in their key or timestamp, as those of most batches do.
fn may_share_slots(points: &[Point]) -> bool {
    let hasher = foldhash::fast::RandomState::default();
    let mut hashes = HashSet::with_capacity(points.len());
    points.iter().any(|point| !hashes.insert(hasher.hash_one((&point.key[..], point.ts))))
}

fn invalid_row(error: &RowError) -> Refusal {
    match error {
        RowError::Count { .. } => {
            Refusal::new(Code::StaleTable, "a point has columns that this server does not know yet")
        }
        _ => Refusal::new(Code::PutFailed, error.to_string()),
    }
}
