//! Completes a merged result with the empty buckets and the sliding window that the query requests.

use stela_types::code::Refusal;

use super::group::{GroupKey, values_bytes};
use super::memory::MAX_QUERY_BYTES;
use super::partial::{self, PartialAggregate};
use super::partial_result::{BucketId, bucket_bytes};
use super::{QueryResult, QueryText};

impl QueryResult<'_> {
    /// Returns the most [`bytes`](Self::bytes) that the result has after [`complete`](Self::complete).
    #[must_use]
    pub fn max_bytes_when_complete(
        &self,
        text: &QueryText,
        start: Option<u64>,
        end: Option<u64>,
    ) -> usize {
        let buckets_per_group = match text.every {
            Some(_) if !text.fill => return self.bytes(),
            Some(_) => {
                let starts = || self.partials.buckets.keys().map(|(_, start)| *start);
                let millis = |time| self.query.unit.to_millis(time);
                let first = start.map(millis).or_else(|| starts().min()).unwrap_or(0);
                let last = end.map(millis).or_else(|| starts().max()).unwrap_or(first);

                // Months and clock changes make some buckets shorter than their nominal length.
                // The range may also start and end within a bucket, so two more buckets are counted.
                let shortest = (self.query.every.length.nominal_ms() / 2).max(1);
                usize::try_from(last.saturating_sub(first) / shortest)
                    .unwrap_or(usize::MAX)
                    .saturating_add(2)
            }
            None => 1,
        };

        let groups = self.groups();
        let empty_bytes = partial::total_bytes(&self.query.empty_partials());
        let group_bytes: usize = groups.iter().map(|group| values_bytes(&group.0)).sum();
        let added =
            (group_bytes + groups.len().max(1) * empty_bytes).saturating_mul(buckets_per_group);
        self.bytes().saturating_add(added).min(MAX_QUERY_BYTES)
    }

    /// Adds empty buckets and sets the sliding window, as far as the query requests them. Call this after all rows in
    /// `[start, end)` have been merged.
    ///
    /// # Errors
    /// The result exceeds the bucket or memory limit, or the window is invalid.
    pub fn complete(
        &mut self,
        text: &QueryText,
        start: Option<u64>,
        end: Option<u64>,
    ) -> Result<(), Refusal> {
        if text.every.is_none() {
            // A query without time buckets has its single bucket at time 0, even if no row matches.
            self.fill(Some(0), Some(1))?;
        } else if text.fill {
            let millis = |time| self.query.unit.to_millis(time);
            // The end is exclusive, so the last time before it is converted.
            let end =
                end.map(|end| end.checked_sub(1).map_or(0, |last| millis(last).saturating_add(1)));
            self.fill(start.map(millis), end)?;
        }

        self.window = text.window(&self.query.every)?;
        Ok(())
    }

    /// Adds the missing buckets in a time range to every group. An open bound defaults to the first or last bucket of
    /// any group. Groups that have only earlier rows get at least the first bucket.
    fn fill(&mut self, start: Option<u64>, end: Option<u64>) -> Result<(), Refusal> {
        let starts = || self.partials.buckets.keys().map(|(_, start)| *start);
        let first = start.or_else(|| starts().min());
        let last = match end {
            Some(end) => end.checked_sub(1),
            None if self.earlier_groups.is_empty() => starts().max(),
            None => starts().chain(first).max(),
        };
        let Some(first) = first else { return Ok(()) };
        let Some(last) = last else { return Ok(()) };

        // A query without grouping has one group, even if it has no rows.
        let mut groups: Vec<GroupKey> = self.groups().into_iter().cloned().collect();
        if self.query.group_by.is_empty() {
            groups = vec![GroupKey::default()];
        }

        for group in groups {
            let mut next = Some(first);
            while let Some(time) = next.filter(|time| *time <= last) {
                let times = self.query.every.bucket_containing(time);
                let id = (group.clone(), *times.start());
                if !self.partials.buckets.contains_key(&id) {
                    self.insert_bucket(id, self.query.empty_partials())?;
                }
                next = time.max(*times.end()).checked_add(1);
            }
        }
        Ok(())
    }

    fn insert_bucket(&mut self, id: BucketId, parts: Vec<PartialAggregate>) -> Result<(), Refusal> {
        self.partials.bytes += bucket_bytes(&id, &parts);
        self.partials.buckets.insert(id, parts);
        self.check_limits()
    }
}
