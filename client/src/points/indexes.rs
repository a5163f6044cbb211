//! Copies points from the first index to the others, which may be in other partitions.
//!
//! The copies of two writers can arrive in either order. Each writer therefore reads the first index after it has
//! written its copy, and starts over if the point has changed. The last copy to arrive is thus the current version.

use bytes::Bytes;
use futures::future::try_join_all;
use stela_proto::tablet::{DeletedRow, MergeMode};
use stela_types::code::{Code, Refusal};
use stela_types::row;
use stela_types::schema::limits;

use super::lookup::{self, Lookup, StoredPoint};
use super::send::Outcome;
use super::{Point, PointWrite, invalid_row};
use crate::WriteError;
use crate::metering::Reserved;

const CONCURRENT_DELETES: usize = 256;

impl PointWrite<'_> {
    /// Returns the indexes that need copies. With `replace=time`, the tablet maintains all indexes itself.
    pub(super) fn other_indexes(&self) -> Vec<u32> {
        // A write to the first index reveals any index that was added before it.
        let definition = self.table.routes.definition();
        let others = (0..).zip(&definition.indexes).filter(|(number, index)| {
            *number != self.first_index && !index.deleted && definition.options.replace.is_nothing()
        });
        others.map(|(number, _)| number).collect()
    }

    /// Returns the readable indexes that may keep a point which has expired in the first one, even by an earlier TTL.
    pub(super) fn indexes_with_more_history(&self) -> Vec<u32> {
        let definition = self.table.routes.definition();
        let longer = definition.indexes_with_other_rows(self.first_index as usize, false);
        let mut others = self.other_indexes();
        others.retain(|number| longer.contains(&(*number as usize)));
        others
    }

    /// Searches those indexes for the points that a lookup in the first one has not found. This may shorten the lookup.
    pub(super) async fn find_expired(
        &self,
        patches: &[Point],
        lookup: &mut Lookup,
    ) -> Result<(), Refusal> {
        for index in self.indexes_with_more_history() {
            let mut positions = Vec::new();
            let mut entries = Vec::new();
            for (position, (patch, stored)) in patches.iter().zip(&lookup.points).enumerate() {
                if stored.is_none()
                    && let Some(entry) = self.entry_in(index, &patch.value, patch.time)?
                {
                    positions.push(position);
                    entries.push(entry);
                }
            }

            // This lookup may stop early at its size limit. A point that it has not reached must not pass for absent,
            // so the result ends before that point.
            let other = self.look_up(index, &entries).await?;
            if let Some(first_unread) = positions.get(other.points.len()) {
                lookup.points.truncate(*first_unread);
            }
            lookup.memory.extend(other.memory);
            for (position, stored) in positions.into_iter().zip(other.points) {
                lookup.points[position] =
                    stored.map(|stored| StoredPoint { is_expired: true, ..stored });
            }
        }
        Ok(())
    }

    /// Given pairs of a patch and the version that was sent to the first index, merges those that have expired there
    /// into the other indexes. Returns the other versions.
    pub(super) async fn merge_expired_into_other_indexes(
        &mut self,
        versions: Vec<(&Point, Point)>,
    ) -> Result<Vec<Point>, Refusal> {
        let (patches, mut points): (Vec<&Point>, Vec<Point>) = versions.into_iter().unzip();
        if self.indexes_with_more_history().is_empty() {
            return Ok(points);
        }

        let mut patches = patches.into_iter();
        let mut live = Vec::new();
        let mut expired = Vec::new();
        while !points.is_empty() {
            let stored = self.look_up(self.first_index, &points).await?.points;
            for ((point, stored), patch) in
                points.drain(..stored.len()).zip(stored).zip(&mut patches)
            {
                match stored {
                    Some(_) => live.push(point),
                    None => expired.push((patch, point)),
                }
            }
        }

        for index in self.other_indexes() {
            self.merge_into_index(index, &expired).await?;
        }
        Ok(live)
    }

    /// Applies each patch to its point in one index, or stores the paired version if the index lacks the point.
    async fn merge_into_index(
        &mut self,
        index: u32,
        versions: &[(&Point, Point)],
    ) -> Result<(), Refusal> {
        let mut patches = Vec::new();
        let mut entries = Vec::new();
        for (patch, version) in versions {
            if let Some(entry) = self.entry_in(index, &version.value, version.time)? {
                patches.push(&patch.value);
                entries.push(entry);
            }
        }

        // An index cannot be read during its backfill.
        if self.table.routes.definition().indexes[index as usize].added.filling {
            self.send(index, &entries, MergeMode::Any, &[]).await;
            return Ok(());
        }

        while !entries.is_empty() {
            let lookup = self.look_up(index, &entries).await?;
            let count = lookup.points.len();
            let mut changed = Vec::new();
            let mut merged = Vec::new();
            let mut expected = Vec::new();
            for ((entry, patch), stored) in
                entries.drain(..count).zip(patches.drain(..count)).zip(&lookup.points)
            {
                let value = match stored {
                    Some(stored) => self.merge(&stored.newest, &[patch])?,
                    None => entry.value.clone(),
                };
                if stored.as_ref().is_none_or(|stored| stored.newest != value) {
                    merged.push(Point { value, ..entry.clone() });
                    expected.push(stored.as_ref().map_or(0, StoredPoint::version));
                    changed.push((entry, patch));
                }
            }

            let outcomes = self.send(index, &merged, MergeMode::Expected, &expected).await;
            for (entry, patch) in Outcome::Skipped.select(&outcomes, changed) {
                self.check_deadline()?;
                entries.push(entry);
                patches.push(patch);
            }
        }
        Ok(())
    }

    /// Makes the other indexes agree with the first one, in which these points have been stored.
    pub(super) async fn copy_to_other_indexes<'p>(
        &mut self,
        stored: impl Iterator<Item = &'p Point>,
    ) -> Result<(), Refusal> {
        let others = self.other_indexes();
        if others.is_empty() {
            return Ok(());
        }
        let mut points: Vec<_> = stored.cloned().collect();
        lookup::group_by_slot(&mut points);

        // The first `uncopied` points have to be written, and all have to be verified.
        let mut uncopied = points.len();
        let mut memory = Reserved::default();
        while !points.is_empty() {
            for index in &others {
                let entries = self.entries_to_write(*index, &points[..uncopied]).await?;
                self.send(*index, &entries, MergeMode::Any, &[]).await;
            }

            // A point that has changed in the first index meanwhile must be copied again.
            let current = self.look_up(self.first_index, &points).await?.points;
            let mut changed = Vec::new();
            for (copied, current) in points.drain(..current.len()).zip(current) {
                if let Some(current) = current.filter(|current| current.newest != copied.value) {
                    self.check_deadline()?;
                    changed.push((copied.value, Point { value: current.newest, ..copied }));
                }
            }
            memory.resize(changed.iter().map(|(_, point)| point.value.len()).sum()).await?;
            self.remove_moved_entries(&changed).await?;

            uncopied = changed.len();
            points.splice(..0, changed.into_iter().map(|(_, current)| current));
        }
        Ok(())
    }

    /// Returns the entries of points in an index. A write that reads first omits those that the index has.
    pub(super) async fn entries_to_write(
        &self,
        index: u32,
        points: &[Point],
    ) -> Result<Vec<Point>, Refusal> {
        let mut entries = Vec::new();
        for point in points {
            entries.extend(self.entry_in(index, &point.value, point.time)?);
        }

        let is_readable = !self.table.routes.definition().indexes[index as usize].added.filling;
        if !self.throttling.reads_first || !is_readable {
            return Ok(entries);
        }

        lookup::group_by_slot(&mut entries);
        let mut absent = Vec::new();
        while !entries.is_empty() {
            let stored = self.look_up(index, &entries).await?.points;
            for (entry, stored) in entries.drain(..stored.len()).zip(stored) {
                if stored.is_none_or(|stored| stored.newest != entry.value) {
                    absent.push(entry);
                }
            }
        }
        Ok(absent)
    }

    /// Given pairs of an old and a new version, deletes the old one from each index in which the new one has another
    /// slot.
    pub(super) async fn remove_moved_entries(
        &self,
        replaced: &[(Bytes, Point)],
    ) -> Result<(), Refusal> {
        for index in self.other_indexes() {
            for pairs in replaced.chunks(CONCURRENT_DELETES) {
                let mut deletes = Vec::new();
                for (old, new) in pairs {
                    if let Some(Point { key, ts, value, .. }) = self.moved_entry(index, old, new)? {
                        let entry = DeletedRow { index, key, ts: Some(ts), value };
                        deletes.push(self.table.client.delete_entry(self.table, entry));
                    }
                }
                try_join_all(deletes).await.map_err(WriteError::refusal)?;
            }
        }
        Ok(())
    }

    /// Fails if a new version has another slot in any index during a backfill. The tablet would reject that version
    /// after its old entry had been deleted.
    pub(super) fn check_backfill(&self, replacements: &[(Bytes, Point)]) -> Result<(), Refusal> {
        if self.table.routes.definition().filling().is_none() || replacements.is_empty() {
            return Ok(());
        }

        self.table.routes.poll_backfill(&self.table.client.0);
        for index in self.other_indexes() {
            for (old, new) in replacements {
                if self.moved_entry(index, old, new)?.is_some() {
                    let text = "an indexed field cannot change during a backfill: retry afterwards";
                    return Err(Refusal::new(Code::IndexFilling, text));
                }
            }
        }
        Ok(())
    }

    /// Returns the entry of an old version in an index, if the new version does not replace it there.
    fn moved_entry(&self, index: u32, old: &Bytes, new: &Point) -> Result<Option<Point>, Refusal> {
        let Some(old) = self.entry_in(index, old, new.time)? else { return Ok(None) };
        let new = self.entry_in(index, &new.value, new.time)?;
        let has_moved = new.is_none_or(|new| new.key != old.key || new.ts != old.ts);
        Ok(has_moved.then_some(old))
    }

    /// Returns the entry of a row in an index, or `None` if the row has no valid key or timestamp for it.
    fn entry_in(&self, index: u32, value: &Bytes, time: u64) -> Result<Option<Point>, Refusal> {
        let definition = self.table.routes.definition();
        let index = &definition.indexes[index as usize];
        let values =
            row::decode(&definition.columns, value).map_err(|error| invalid_row(&error))?;

        let key = definition.key(index, &values);
        let ts = if index.ts.is_some() { definition.time(index, &values) } else { Some(time) };
        if key.is_empty() || key.len() > limits::KEY {
            return Ok(None);
        }
        Ok(ts.map(|ts| Point { key, ts, time, value: value.clone() }))
    }
}
