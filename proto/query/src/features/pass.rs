//! Computes all windows of one key from a single pass over its rows, newest first.
//!
//! **Invariant**: each row is fetched once and offered to every window, so a concurrent write is seen by all or by
//! none.

use std::ops::Range;
use std::time::Duration;

use stela_types::code::Refusal;
use stela_types::row::Value;

use super::Source;
use super::plan::Window;
use crate::memory::check_memory;
use crate::{Aggregator, QueryResult, QueryText, TimedRow, invalid_parameter};

/// One step evaluates about this many aggregates and comparisons, or reads about this many bytes for them.
const STEP_EVALUATIONS: usize = 4096;
const STEP_BYTES: usize = 1 << 20;

/// A scan that a pass needs: the rows from `newest` back to `oldest`, both inclusive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fetch {
    /// The newest time.
    pub newest: u64,
    /// The oldest time.
    pub oldest: u64,
}

/// The running state of one window.
struct Frame<'a> {
    window: &'a Window,
    /// The oldest time of its rows.
    start: u64,
    /// The number of rows that it still takes, or `None` if only its range limits it.
    missing_rows: Option<usize>,
    aggregator: Aggregator<'a>,
}

/// Some rows of a page, for one window. Its time and memory are bounded whatever the definition is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PassStep {
    frame: usize,
    rows: Range<usize>,
}

/// The windows of one key and one point in time.
pub struct WindowPass<'a> {
    source: &'a Source,
    frames: Vec<Frame<'a>>,
    /// The total size of the frames' aggregators.
    bytes: usize,
    /// The entity's time in the unit of the index.
    time: u64,
    /// The newest time that no scan has covered yet.
    unread: Option<u64>,
}

impl<'a> WindowPass<'a> {
    /// Starts a pass for an entity's time since 1970.
    #[must_use]
    pub fn new(source: &'a Source, windows: &'a [Window], time: Duration) -> Self {
        let now = source.unit.floor(time);
        let start_frame = |window: &'a Window| Frame {
            window,
            start: source.start(time, window.range),
            missing_rows: window.stored_rows(),
            aggregator: Aggregator::new(&window.query, &source.table.columns),
        };
        let frames = windows.iter().map(start_frame).collect();
        Self { source, frames, bytes: 0, time: now, unread: Some(now) }
    }

    /// Returns the current event as a page of one row, with the steps that add it. They must precede all scans.
    pub fn steps_for_event<'r>(&self, event: &'r [u8]) -> ([TimedRow<'r>; 1], Vec<PassStep>) {
        let mut steps = Vec::new();
        for (number, frame) in self.frames.iter().enumerate() {
            if frame.window.includes_event {
                steps.push(PassStep { frame: number, rows: 0..1 });
            }
        }
        ([(self.time, event)], steps)
    }

    /// Returns the next scan, after the previous one has ended or was no longer needed. The first covers the windows
    /// without a row limit. Another follows only if a window has not found its rows in that range.
    pub fn next_fetch(&mut self) -> Option<Fetch> {
        let newest = self.unread?;
        let open_frames = || {
            self.frames
                .iter()
                .filter(|frame| frame.start <= newest && frame.missing_rows != Some(0))
        };

        let unlimited_start = open_frames()
            .filter(|frame| frame.missing_rows.is_none())
            .map(|frame| frame.start)
            .min();
        let oldest = unlimited_start.or_else(|| open_frames().map(|frame| frame.start).min())?;

        self.unread = oldest.checked_sub(1);
        Some(Fetch { newest, oldest })
    }

    /// Returns how many more rows of this scan the windows may take.
    #[must_use]
    pub fn wanted_rows(&self, fetch: Fetch) -> usize {
        let open_frames = self.frames.iter().filter(|frame| frame.start <= fetch.newest);
        open_frames.map(|frame| frame.missing_rows.unwrap_or(usize::MAX)).max().unwrap_or(0)
    }

    /// Assigns the next rows of the scan to the windows, and returns the steps that add them. They must run in order.
    pub fn steps_for_page(&mut self, rows: &[TimedRow<'_>]) -> Vec<PassStep> {
        let longest_row = rows.iter().map(|(_, row)| row.len()).max().unwrap_or(0);

        let mut steps = Vec::new();
        for (number, frame) in self.frames.iter_mut().enumerate() {
            let first = rows.partition_point(|(time, _)| frame.window.is_too_new(*time, self.time));
            let row_count = frame.take(&rows[first..]);

            // Expensive queries and long rows get shorter steps, but every step has at least one row.
            let evaluations = frame.window.query.steps_per_row();
            let step_rows = (STEP_EVALUATIONS / evaluations)
                .min(STEP_BYTES / (evaluations * longest_row).max(1))
                .max(1);
            for start in (first..first + row_count).step_by(step_rows) {
                let end = (start + step_rows).min(first + row_count);
                steps.push(PassStep { frame: number, rows: start..end });
            }
        }
        steps
    }

    /// Returns the most [`bytes`](Self::bytes) that the pass has after a step over this page.
    #[must_use]
    pub fn max_bytes_after(&self, step: &PassStep, page: &[TimedRow<'_>]) -> usize {
        let aggregator = &self.frames[step.frame].aggregator;
        self.bytes - aggregator.bytes() + aggregator.max_bytes_after(&page[step.rows.clone()])
    }

    /// Runs a step over this page.
    ///
    /// # Errors
    /// A row is malformed, or the aggregates exceed the memory limit.
    pub fn run(&mut self, step: PassStep, page: &[TimedRow<'_>]) -> Result<(), Refusal> {
        let aggregator = &mut self.frames[step.frame].aggregator;
        let other_frames_bytes = self.bytes - aggregator.bytes();

        aggregator.add(&page[step.rows]).map_err(|error| {
            invalid_parameter(format!("a row of the window is invalid: {error}"))
        })?;

        self.bytes = other_frames_bytes + aggregator.bytes();
        check_memory(self.bytes)
    }

    /// Returns the approximate memory usage in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns each result with its position in the plan's output.
    ///
    /// # Errors
    /// An integer sum overflows.
    pub fn finish(self) -> Result<Vec<(usize, Value)>, Refusal> {
        let mut fields = Vec::new();
        for Frame { window, aggregator, .. } in self.frames {
            let mut result = QueryResult::new(&window.query, &self.source.table.columns);
            result.merge(aggregator.finish()?)?;
            result.complete(&QueryText::default(), None, None)?;

            for row in result.rows() {
                fields.extend((window.first_field..).zip(row?.1));
            }
        }
        Ok(fields)
    }
}

impl Frame<'_> {
    /// Returns how many of the next rows belong to the window, and counts them as found.
    fn take(&mut self, rows: &[TimedRow<'_>]) -> usize {
        let rows_in_range = rows.partition_point(|(time, _)| *time >= self.start);
        let row_count = rows_in_range.min(self.missing_rows.unwrap_or(usize::MAX));

        // A row before the range ends the window, because all further rows are older still.
        if rows_in_range < rows.len() {
            self.missing_rows = Some(0);
        } else if let Some(missing) = &mut self.missing_rows {
            *missing -= row_count;
        }
        row_count
    }
}
