//! Iterates over the rows of a key by merging the memtable and the runs.
//!
//! The memtable and each run are the *sources* of the merge, and the next row of a source is its *head*. The cursor
//! takes a *span* of rows from the source with the newest head, until another head comes first. For example, if the
//! memtable has the timestamps 9, 8 and 3, and a run has 8 and 5, the spans are `[9, 8]`, `[8, 5]` and `[3]`.

use std::ops::Range;

use super::{KeyRows, RunRows, run_position};
use crate::memtable::list::{List, RowPointer};
use crate::rows::error::ReadError;

/// The number of spans that [`KeyRows::skip`] passes one by one, before it takes larger steps.
const MAX_SKIPPED_SPANS: usize = 32;
/// The number of rows that [`KeyRows::visit`] takes at a time.
const VISITED_ROWS_PER_SPAN: usize = 256;

/// Consecutive rows of a key that are stored together.
#[derive(Clone, Debug)]
pub(crate) enum Span<'a> {
    /// Positions in the key's list in the memtable.
    Memtable(&'a List, Range<usize>),
    /// The number of a run, and live rows of it.
    Run(usize, Range<u64>),
}

impl Span<'_> {
    /// Returns the number of rows, which is at least 1.
    #[must_use]
    pub(crate) fn rows(&self) -> usize {
        match self {
            Self::Memtable(_, positions) => positions.len(),
            Self::Run(_, rows) => (rows.end - rows.start) as usize,
        }
    }
}

/// The maximum number of rows in a [`Span`] of each kind. Both must be positive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpanLimit {
    /// The limit for rows in the memtable.
    pub memtable: usize,
    /// The limit for rows in a run.
    pub run: usize,
}

impl From<usize> for SpanLimit {
    fn from(rows: usize) -> Self {
        Self { memtable: rows, run: rows }
    }
}

/// The timestamp of the next row of a source. The source is `None` for the memtable, so that a lower source wins a tie.
#[derive(Clone, Copy)]
struct Head {
    ts: u64,
    source: Option<usize>,
}

impl RunRows<'_> {
    /// Returns the rows after the cursor, which was placed at `ts`.
    #[inline]
    pub(super) fn remaining(&mut self, key: &[u8], ts: u64) -> Result<Range<u64>, ReadError> {
        if let Some(remaining) = &self.remaining {
            return Ok(remaining.clone());
        }

        let mut rows = 0..0;
        if ts >= *self.layer.run().times().start() {
            rows = self.locate(key)?;
            rows.start = self.layer.dead.first_live(self.first_row_up_to(ts)?..rows.end);
        }
        Ok(self.remaining.insert(rows).clone())
    }

    #[inline]
    fn time_of(&mut self, row: u64) -> Result<u64, ReadError> {
        match self.present() {
            Some(entry) if entry.rows.start == row => Ok(entry.newest),
            _ => self.read(|reader| reader.time_of(row)),
        }
    }
}

impl<'a> KeyRows<'a> {
    /// Places the cursor at the first row with a timestamp of at most `ts`.
    #[inline]
    pub(crate) fn seek(&mut self, ts: u64) {
        self.cursor_ts = ts;
        self.memtable_position = self.memtable.map_or(0, |list| list.newer_than(ts));
        for run in &mut self.runs {
            run.remaining = None;
        }
    }

    /// Places the cursor at a position, or at the end if there are fewer rows.
    #[inline]
    pub(crate) fn seek_position(&mut self, position: usize) -> Result<(), ReadError> {
        // Only the rows after the nearest anchor need to be skipped.
        let before = self.anchors.iter().filter(|(_, newer)| *newer <= position);
        let (ts, newer) = before.max_by_key(|(_, newer)| *newer).copied().unwrap_or((u64::MAX, 0));
        self.seek(ts);
        self.skip(position - newer)
    }

    /// Advances the cursor by `count` rows, or to the end.
    pub(crate) fn skip(&mut self, mut count: usize) -> Result<(), ReadError> {
        for _ in 0..MAX_SKIPPED_SPANS {
            if count == 0 {
                return Ok(());
            }
            let Some(span) = self.next_span(count.into())? else { return Ok(()) };
            count -= span.rows();
        }

        // The sources interleave finely, so passing further spans one by one would be slow.
        while count > 0 {
            let Some(skipped) = self.skip_share(count)? else { break };
            count -= skipped;
        }
        Ok(())
    }

    /// Skips some of the next `count` rows, and returns how many, or `None` at the end.
    ///
    /// Each source offers its next rows, up to an equal share of `count`, and the share whose last row is the newest is
    /// skipped. That row precedes the last row of every other share, so only offered rows can precede it. At most
    /// `count` rows thus lead up to and include it.
    fn skip_share(&mut self, count: usize) -> Result<Option<usize>, ReadError> {
        let share = (count / (self.runs.len() + 1)).max(1);

        // This holds the last row of the best share so far, and the number of rows in that share.
        let mut best: Option<(Head, usize)> = None;
        if let Some(list) = self.memtable.filter(|list| self.memtable_position < list.len()) {
            let rows = share.min(list.len() - self.memtable_position);
            let last = list.iter_from(self.memtable_position + rows - 1).next();
            best = last.map(|last| (Head { ts: last.ts, source: None }, rows));
        }
        for (number, run) in self.runs.iter_mut().enumerate() {
            let remaining = run.remaining(self.key, self.cursor_ts)?;
            let dead = &run.layer.dead;
            let rows = dead.count_live(remaining.clone()).min(share as u64);
            let Some(before_last) = rows.checked_sub(1) else { continue };
            let ts = run.time_of(dead.skip_live(remaining, before_last))?;
            if best.is_none_or(|(best, _)| ts > best.ts) {
                best = Some((Head { ts, source: Some(number) }, rows as usize));
            }
        }

        let Some((head, rows)) = best else { return Ok(None) };
        match head.source.map(|number| &mut self.runs[number]) {
            Some(RunRows { remaining: Some(remaining), layer, .. }) => {
                remaining.start = layer.dead.skip_live(remaining.clone(), rows as u64);
            }
            _ => self.memtable_position += rows,
        }
        Ok(Some(rows))
    }

    /// Returns the two sources whose next rows come first. The second may be a run that has not been read, with an
    /// upper bound as its timestamp.
    #[inline]
    fn first_heads(&mut self) -> Result<(Option<Head>, Option<Head>), ReadError> {
        let in_memtable =
            self.memtable.and_then(|list| list.iter_from(self.memtable_position).next());
        let mut first = in_memtable.map(|pointer| Head { ts: pointer.ts, source: None });
        let mut second = None;

        for (number, run) in self.runs.iter_mut().enumerate() {
            // A run is not searched for the key while its time range shows that it cannot come first.
            let bound = self.cursor_ts.min(*run.layer.run().times().end());
            let is_deferred = run.presence == super::Presence::Unknown
                && run.remaining.is_none()
                && first.is_some_and(|first| first.ts >= bound);
            let ts = if is_deferred {
                bound
            } else {
                let remaining = run.remaining(self.key, self.cursor_ts)?;
                if remaining.is_empty() {
                    continue;
                }
                run.time_of(remaining.start)?
            };

            let head = Some(Head { ts, source: Some(number) });
            if first.is_none_or(|first| ts > first.ts) {
                second = std::mem::replace(&mut first, head);
            } else if second.is_none_or(|second: Head| ts > second.ts) {
                second = head;
            }
        }
        Ok((first, second))
    }

    /// Returns the rows at the cursor and advances it, or returns `None` at the end.
    #[inline]
    pub(crate) fn next_span(&mut self, limit: SpanLimit) -> Result<Option<Span<'a>>, ReadError> {
        debug_assert!(limit.memtable > 0 && limit.run > 0, "the limits must allow a row");

        let (Some(first), second) = self.first_heads()? else { return Ok(None) };

        // The span ends at its first row with a timestamp of at most this. The lower source wins a tie, so it also
        // takes the rows at the other's timestamp.
        let end_ts = match second {
            Some(second) if first.source < second.source => second.ts.checked_sub(1),
            Some(second) => Some(second.ts),
            None => None,
        };

        let Some(number) = first.source else {
            let Some(list) = self.memtable else { return Ok(None) };
            let start = self.memtable_position;
            let end = end_ts.map_or(list.len(), |ts| list.newer_than(ts));
            self.memtable_position = end.clamp(start + 1, start.saturating_add(limit.memtable));
            return Ok(Some(Span::Memtable(list, start..self.memtable_position)));
        };

        let run = &mut self.runs[number];
        let Range { start, end: last } = run.remaining(self.key, self.cursor_ts)?;
        let end = match end_ts {
            Some(ts) if limit.run > 1 => run.first_row_up_to(ts)?.min(last),
            _ => last,
        };
        let end = end.clamp(start + 1, start.saturating_add(limit.run as u64));

        // The span also ends at a dead row, and the cursor moves on to the next live one.
        let end = run.layer.dead.first_dead(start..end);
        run.remaining = Some(run.layer.dead.first_live(end..last)..last);
        Ok(Some(Span::Run(number, start..end)))
    }

    /// Returns the row at the cursor and advances it, or returns `None` at the end.
    pub(crate) fn next_row(&mut self) -> Result<Option<RowPointer>, ReadError> {
        let mut row = None;
        self.visit(1, |pointer| {
            row = Some(pointer);
            true
        })?;
        Ok(row)
    }

    /// Passes up to `limit` rows from the cursor on to `visit`, for as long as it returns `true`. If it returns
    /// `false`, the cursor must be placed again before its next use.
    #[inline]
    pub(crate) fn visit(
        &mut self,
        mut limit: usize,
        mut visit: impl FnMut(RowPointer) -> bool,
    ) -> Result<(), ReadError> {
        while limit > 0 {
            let span_limit = SpanLimit { memtable: limit, run: limit.min(VISITED_ROWS_PER_SPAN) };
            let Some(span) = self.next_span(span_limit)? else { break };
            limit -= span.rows();

            let continues = match span {
                Span::Memtable(list, positions) => {
                    list.iter_from(positions.start).take(positions.len()).all(&mut visit)
                }
                Span::Run(number, rows) => self.visit_run_rows(number, rows, &mut visit)?,
            };
            if !continues {
                break;
            }
        }
        Ok(())
    }

    /// Passes rows of a run to `visit`, one block at a time. Returns `false` as soon as the callback does.
    fn visit_run_rows(
        &mut self,
        number: usize,
        mut rows: Range<u64>,
        visit: &mut impl FnMut(RowPointer) -> bool,
    ) -> Result<bool, ReadError> {
        self.runs[number].read(|reader| {
            while !rows.is_empty() {
                let block = reader.block_of(rows.start)?;
                let times = &block.times()[(rows.start - block.rows().start) as usize..];
                for (&ts, row) in times.iter().zip(rows.by_ref()) {
                    if !visit(RowPointer { ts, position: run_position(number, row) }) {
                        return Ok(false);
                    }
                }
            }
            Ok(true)
        })
    }

    /// Returns the rows at a range of positions.
    pub(crate) fn rows_at(
        &mut self,
        positions: Range<usize>,
    ) -> Result<Vec<RowPointer>, ReadError> {
        let mut pointers = Vec::new();
        if !positions.is_empty() {
            self.seek_position(positions.start)?;
            self.visit(positions.len(), |pointer| {
                pointers.push(pointer);
                true
            })?;
        }
        Ok(pointers)
    }

    /// Appends up to `limit` rows with the timestamp `ts` to `pointers`, after skipping the first `skipped` of them.
    pub(crate) fn collect_at_time(
        &mut self,
        ts: u64,
        skipped: usize,
        limit: usize,
        pointers: &mut Vec<RowPointer>,
    ) -> Result<(), ReadError> {
        // Counting reads only the runs whose time range includes the timestamp.
        let count = self.count_between(ts..=ts)?.saturating_sub(skipped).min(limit);
        if count == 0 {
            return Ok(());
        }

        self.seek(ts);
        self.skip(skipped)?;
        self.visit(count, |pointer| {
            pointers.push(pointer);
            true
        })
    }
}
