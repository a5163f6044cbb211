//! Sliding windows, in which each result covers its own bucket and some preceding ones.
//!
//! Partial aggregates can be merged but not subtracted. A window is therefore a queue made of two stacks. Buckets enter
//! the newer stack, which keeps one running total. They leave from the older stack, where each is merged with those
//! after it: for the buckets a, b and c, it holds a+b+c, b+c and c, so dropping a is a pop. The result is the top of
//! the older stack merged with the running total. When a bucket of the newer stack must leave, that stack becomes the
//! older one.
//!
//! A merged sketch is much larger than the values of one bucket, so the older stack is divided into blocks, and only
//! the oldest block has a merged partial aggregate for each bucket. This keeps about 2 √n merged aggregates for n
//! buckets. Each bucket is merged four times regardless of the window length.

use stela_types::code::Refusal;

use super::memory::check_memory;
use super::partial::{self, PartialAggregate};
use super::time_buckets::{BucketLength, DAY_MS};
use super::{Query, TimeBuckets, invalid_parameter};

/// The length of a window, in buckets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WindowLength(u64);

impl WindowLength {
    /// Parses a length such as `24h`.
    pub(crate) fn parse(text: &str, every: &TimeBuckets) -> Result<Self, Refusal> {
        let millis = |length| match length {
            BucketLength::Millis(length) => Some(length),
            BucketLength::Days(days) => Some(u64::from(days) * DAY_MS),
            BucketLength::Unbounded | BucketLength::Months(_) => None,
        };
        let lengths = match (TimeBuckets::parse(text)?.length, every.length) {
            (BucketLength::Months(window), BucketLength::Months(bucket)) => {
                Some((window.into(), bucket.into()))
            }
            (window, bucket) => millis(window).zip(millis(bucket)),
        };

        match lengths {
            Some((window, bucket)) if window.is_multiple_of(bucket) => Ok(Self(window / bucket)),
            _ => Err(invalid_parameter(format!(
                "window={text} must be a multiple of 'every', as in every=1h and window=24h"
            ))),
        }
    }
}

/// A window that slides over the buckets of one group, from oldest to newest.
pub(crate) struct SlidingWindow<'a> {
    query: &'a Query,
    window: WindowLength,
    /// The buckets of the oldest block with their start times, oldest last. Each is merged with all newer buckets that
    /// are not in `newer`.
    older: Vec<(u64, Vec<PartialAggregate>)>,
    /// The blocks between `older` and `newer`, the oldest last.
    blocks: Vec<Block>,
    /// The newer buckets, and their merged aggregates in `all_newer`.
    newer: Vec<(u64, Vec<PartialAggregate>)>,
    all_newer: Vec<PartialAggregate>,
}

/// Consecutive buckets that have not been merged yet.
struct Block {
    /// The buckets, oldest last.
    buckets: Vec<(u64, Vec<PartialAggregate>)>,
    /// The buckets of all newer blocks, merged.
    later: Vec<PartialAggregate>,
}

impl<'a> SlidingWindow<'a> {
    pub(crate) fn new(query: &'a Query, window: WindowLength) -> Self {
        Self {
            query,
            window,
            older: Vec::new(),
            blocks: Vec::new(),
            newer: Vec::new(),
            all_newer: query.empty_partials(),
        }
    }

    /// Advances the end of the window to this bucket, and returns the merged aggregates of the window.
    pub(crate) fn advance(
        &mut self,
        start: u64,
        parts: Vec<PartialAggregate>,
    ) -> Result<Vec<PartialAggregate>, Refusal> {
        // Drop the buckets that have left the window.
        let window_start = self.query.every.earlier_bucket_start(start, self.window.0 - 1);
        if self.newer.first().is_some_and(|(start, _)| *start < window_start) {
            self.move_newer_to_blocks(window_start)?;
        }
        loop {
            while self.older.pop_if(|(start, _)| *start < window_start).is_some() {}
            if !self.older.is_empty() {
                break;
            }
            let Some(block) = self.blocks.pop() else { break };
            self.expand(block)?;
        }

        self.query.merge(&mut self.all_newer, &parts)?;
        self.newer.push((start, parts));

        let mut merged = self.all_newer.clone();
        if let Some((_, older)) = self.older.last() {
            self.query.merge(&mut merged, older)?;
        }
        Ok(merged)
    }

    /// Makes the oldest block the stack of older buckets.
    fn expand(&mut self, Block { buckets, later }: Block) -> Result<(), Refusal> {
        let mut bytes = 0;
        for (start, mut parts) in buckets {
            self.query.merge(&mut parts, self.older.last().map_or(&later, |(_, later)| later))?;
            bytes += partial::total_bytes(&parts);
            check_memory(bytes)?;
            self.older.push((start, parts));
        }
        Ok(())
    }

    /// Divides the newer buckets that start at or after `window_start` into blocks. All others have left the window.
    fn move_newer_to_blocks(&mut self, window_start: u64) -> Result<(), Refusal> {
        self.older.clear();
        self.blocks.clear();

        let block_len = self.newer.len().isqrt().max(1);
        let mut bytes = 0;
        let mut later = self.query.empty_partials();
        let mut remaining = std::mem::take(&mut self.newer)
            .into_iter()
            .rev()
            .take_while(|(start, _)| *start >= window_start)
            .peekable();

        while remaining.peek().is_some() {
            let buckets: Vec<_> = remaining.by_ref().take(block_len).collect();
            bytes += partial::total_bytes(&later);
            check_memory(bytes)?;

            let block = Block { buckets, later: later.clone() };
            for (_, parts) in &block.buckets {
                self.query.merge(&mut later, parts)?;
            }
            self.blocks.push(block);
        }

        self.all_newer = self.query.empty_partials();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stela_types::row::Field;
    use stela_types::schema::{Column, ColumnType};

    use crate::{Aggregate, Function};

    #[test]
    fn a_long_window_of_percentiles_keeps_few_sketches() {
        const BUCKETS: u64 = 400;
        let columns = [Column { name: "v".into(), kind: ColumnType::Double, not_null: false }];
        let aggregates = [Function::Median, Function::Count]
            .map(|function| Aggregate { function, column: Some(0) });
        let query = Query::new(
            &columns,
            aggregates.into(),
            vec![],
            TimeBuckets::parse("1s").unwrap(),
            None,
        )
        .unwrap();
        let mut sliding = SlidingWindow::new(&query, WindowLength(BUCKETS));
        for bucket in 0..3 * BUCKETS {
            let mut parts = query.empty_partials();
            for part in &mut parts {
                part.add(0, Field::Real(bucket as f64), ColumnType::Double);
            }
            let window = sliding.advance(bucket * 1000, parts).unwrap();
            assert!(
                matches!(window[1], PartialAggregate::Count(rows) if rows == BUCKETS.min(bucket + 1)),
                "{bucket}"
            );
            assert!(
                sliding.older.len() + sliding.blocks.len() <= 2 * BUCKETS.isqrt() as usize + 1,
                "{bucket}"
            );
        }
    }
}
