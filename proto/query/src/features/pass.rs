//! Computes all windows of one key from a single pass over its rows, newest first.
//!
//! **Invariant**: each row is fetched once and offered to every window, so a concurrent write is seen by all or by none.

use std::time::Duration;

use stela_types::code::Refusal;
use stela_types::row::Value;

use super::Source;
use super::plan::Window;
use crate::memory::check_memory;
use crate::{Aggregator, QueryResult, QueryText, TimedRow, invalid_parameter};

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

/// The windows of one key and one point in time.
pub struct WindowPass<'a> {
    source: &'a Source,
    frames: Vec<Frame<'a>>,
    /// The entity's time in the unit of the index.
    time: u64,
    /// The newest time that no scan has covered yet.
    unread: Option<u64>,
}

impl<'a> WindowPass<'a> {
    /// Starts a pass for an entity's time since 1970. `event` is the encoded current event, if there is one.
    ///
    /// # Errors
    /// The event is not a row of the table.
    pub fn new(
        source: &'a Source,
        windows: &'a [Window],
        time: Duration,
        event: Option<&[u8]>,
    ) -> Result<Self, Refusal> {
        let now = source.unit.floor(time);
        let start_frame = |window: &'a Window| {
            let mut frame = Frame {
                window,
                start: source.start(time, window.range),
                missing_rows: window.rows.map(|rows| rows as usize),
                aggregator: Aggregator::new(&window.query, &source.table.columns),
            };
            event
                .filter(|_| window.includes_event)
                .map_or(Ok(()), |row| frame.add(&[(now, row)]))
                .map(|()| frame)
        };
        Ok(Self {
            source,
            frames: windows.iter().map(start_frame).collect::<Result<_, _>>()?,
            time: now,
            unread: Some(now),
        })
    }

    /// Returns the next scan, after the previous one has ended or was no longer needed. The first covers the windows
    /// without a row limit. Another follows only if a window has not found its rows in that range.
    pub fn next_fetch(&mut self) -> Option<Fetch> {
        let newest = self.unread?;
        let open = || {
            self.frames
                .iter()
                .filter(|frame| frame.start <= newest && frame.missing_rows != Some(0))
        };
        let unlimited =
            open().filter(|frame| frame.missing_rows.is_none()).map(|frame| frame.start).min();
        let oldest = unlimited.or_else(|| open().map(|frame| frame.start).min())?;
        self.unread = oldest.checked_sub(1);
        Some(Fetch { newest, oldest })
    }

    /// Returns how many more rows of this scan the windows may take.
    #[must_use]
    pub fn wanted_rows(&self, fetch: Fetch) -> usize {
        let open = self.frames.iter().filter(|frame| frame.start <= fetch.newest);
        open.map(|frame| frame.missing_rows.unwrap_or(usize::MAX)).max().unwrap_or(0)
    }

    /// Adds the next rows of the scan.
    ///
    /// # Errors
    /// A row is malformed, or the aggregates exceed the memory limit.
    pub fn add(&mut self, rows: &[TimedRow<'_>]) -> Result<(), Refusal> {
        let current = rows.partition_point(|(time, _)| *time >= self.time);
        for frame in &mut self.frames {
            let rows = if frame.window.includes_current_time { rows } else { &rows[current..] };
            let inside = rows.partition_point(|(time, _)| *time >= frame.start);
            frame.add(&rows[..inside.min(frame.missing_rows.unwrap_or(usize::MAX))])?;
            if inside < rows.len() {
                frame.missing_rows = Some(0);
            }
        }
        check_memory(self.bytes())
    }

    /// Returns the approximate memory usage in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.frames.iter().map(|frame| frame.aggregator.exact_bytes()).sum()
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
    fn add(&mut self, rows: &[TimedRow<'_>]) -> Result<(), Refusal> {
        self.missing_rows = self.missing_rows.map(|missing| missing - rows.len());
        self.aggregator
            .add(rows)
            .map_err(|error| invalid_parameter(format!("a row of the window is invalid: {error}")))
    }
}
