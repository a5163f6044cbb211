//! Gives each line of a request its time.

use std::time::Duration;

use super::error::SyntaxError;
use super::line::{LineStart, Lines, Point};

/// Line protocol has no later time, in seconds since 1970. A greater value is in another precision.
const MAX_SECONDS: u64 = i64::MAX.cast_unsigned() / 1_000_000_000;

/// The lines of a request.
#[derive(Clone)]
pub(super) struct TimedLines<'a> {
    pub(super) lines: Lines<'a>,
    /// The length of one unit of the timestamps, in ns.
    pub(super) precision_ns: u64,
    /// The time of the lines that have no timestamp.
    pub(super) now: Duration,
}

impl<'a> TimedLines<'a> {
    /// Parses the next line into `point`, and returns its time since 1970.
    pub(super) fn next_into(
        &mut self,
        point: &mut Point<'a>,
    ) -> Option<(LineStart, Result<Duration, SyntaxError>)> {
        let (start, parsed) = self.lines.next_into(point)?;
        Some((start, parsed.and_then(|()| self.time_of(point))))
    }

    /// Parses a line that was found to be valid before, and returns its time.
    pub(super) fn parse_again(&self, start: LineStart, point: &mut Point<'a>) -> Option<Duration> {
        let mut lines = Self { lines: self.lines.starting_at(start), ..*self };
        let (_, time) = lines.next_into(point)?;
        time.ok()
    }

    fn time_of(&self, point: &Point<'_>) -> Result<Duration, SyntaxError> {
        let Some(time) = point.time else { return Ok(self.now) };
        let units = u64::try_from(time).map_err(|_| SyntaxError::TimeTooEarly(time))?;
        let since_1970 = units.checked_mul(self.precision_ns).map(Duration::from_nanos);
        since_1970
            .filter(|time| time.as_secs() <= MAX_SECONDS)
            .ok_or(SyntaxError::TimeTooLate(time))
    }
}
