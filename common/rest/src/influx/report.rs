//! The outcome of a write, and the status that makes a collector do the right thing with its batch.
//!
//! | Status | Telegraf's output `influxdb` | Its output `influxdb_v2` |
//! |---|---|---|
//! | 401, 403, 429 | Discards the batch | Retries |
//! | 413 | Discards the batch | Splits the batch |
//! | Any other 4xx | Discards the batch, unless the message has "database not found" | Discards the batch |
//! | 5xx | Retries, unless the message has "partial write" or "unable to parse" | Retries |
//!
//! Both send their oldest batch first, so a batch that is retried forever blocks all later ones.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use axum::http::StatusCode;
use axum::response::Response;
use stela_client::{Code, Refusal};
use stela_common::budget::is_incomplete_body;
use stela_common::guard::influx::InfluxApi;

use super::error::{DropReason, Excerpt};
use crate::reply;

/// The number of dropped lines whose reasons are reported.
const MAX_REPORTED_LINES: usize = 10;
/// The words after which Telegraf creates the database and repeats its batch.
const DATABASE_NOT_FOUND: &str = "database not found";

/// The outcome of a request.
#[derive(Default)]
pub(super) struct Report {
    pub(super) stored: usize,
    dropped: usize,
    /// The points whose timestamps have digits that their table cannot hold.
    pub(super) rounded: usize,
    /// The reasons for the first dropped lines, by their numbers.
    reasons: BTreeMap<usize, DropReason>,
    /// Whether a line was dropped because the caller may not create its table or column.
    is_forbidden: bool,
    /// The first reason why the request must be sent again.
    failure: Option<Refusal>,
    /// Whether a table has been dropped or changed since it was cached.
    pub(super) has_stale_table: bool,
    /// Whether a write rate quota may have kept the request from finishing in time.
    pub(super) is_throttled: bool,
}

impl Report {
    /// Records that `count` lines, from the one with this number on, can never be stored.
    pub(super) fn drop_lines(&mut self, number: usize, count: usize, reason: DropReason) {
        self.dropped += count;
        self.is_forbidden |= reason.is_forbidden();
        self.reasons.insert(number, reason);
        if self.reasons.len() > MAX_REPORTED_LINES {
            self.reasons.pop_last();
        }
    }

    /// Records that some lines cannot be stored at present.
    pub(super) fn fail(&mut self, error: Refusal) {
        self.failure.get_or_insert(error);
    }

    /// Returns the error response, or `None` if all lines are stored.
    pub(super) fn error_response(&self, api: InfluxApi, db: &str) -> Option<Response> {
        let Some(error) = &self.failure else {
            return (self.dropped > 0).then(|| self.partial_write(api));
        };

        let text = match error.code {
            Code::DatabaseNotFound => format!(
                "{DATABASE_NOT_FOUND}: {}; create it with CREATE DATABASE at /query",
                Excerpt::of(db)
            ),
            _ => format!(
                "{error}; at least {} points are stored, and repeating the request stores no duplicates of points with a timestamp",
                self.stored
            ),
        };
        Some(reply::with_retry_after(api.error(status(api, error), &text), error))
    }

    /// Returns the header that reports rounded timestamps, because a successful response has no body.
    pub(super) fn warning(&self) -> Option<[(&'static str, String); 1]> {
        let text = format!(
            "rounded={}: the table cannot hold all digits of the timestamps; use a bigint time column with the unit ns",
            self.rounded
        );
        (self.rounded > 0).then_some([("stela-warning", text)])
    }

    fn partial_write(&self, api: InfluxApi) -> Response {
        let mut text = "partial write:".to_owned();
        for (number, reason) in &self.reasons {
            let _ = write!(text, " line {number}: {reason};");
        }
        let _ = write!(text, " stored={} dropped={}", self.stored, self.dropped);

        // The reasons quote the request, whose text must not look like another error.
        let text = text.replace(DATABASE_NOT_FOUND, r"database\ not\ found");
        // Telegraf's `influxdb_v2` would retry a 403 forever, so only the first API gets that status.
        let is_forbidden = self.is_forbidden && api == InfluxApi::V1;
        api.error(if is_forbidden { StatusCode::FORBIDDEN } else { StatusCode::BAD_REQUEST }, &text)
    }
}

/// Returns whether the request itself causes an error. Any other error, including an unforeseen one, is temporary.
pub(super) fn is_permanent(error: &Refusal) -> bool {
    use Code::{
        InvalidDimension, InvalidParameter, Malformed, NotAllowed, PutFailed, TooLarge,
        TooManyColumns,
    };
    matches!(
        error.code,
        InvalidDimension
            | InvalidParameter
            | Malformed
            | NotAllowed
            | PutFailed
            | TooLarge
            | TooManyColumns
    ) && !is_incomplete_body(error)
}

fn status(api: InfluxApi, error: &Refusal) -> StatusCode {
    match error.code {
        Code::NotAllowed => StatusCode::FORBIDDEN,
        Code::DatabaseNotFound => StatusCode::NOT_FOUND,
        Code::RateLimited if api == InfluxApi::V2 => StatusCode::TOO_MANY_REQUESTS,
        code if is_permanent(error) => reply::status(code),
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Returns the response to a request that has failed as a whole.
pub(super) fn error_response(api: InfluxApi, error: &Refusal) -> Response {
    reply::with_retry_after(api.error(status(api, error), &error.text), error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statuses(report: &Report) -> [u16; 2] {
        [InfluxApi::V1, InfluxApi::V2]
            .map(|api| report.error_response(api, "db").unwrap().status().as_u16())
    }

    #[test]
    fn temporary_error_makes_both_outputs_retry_even_if_lines_are_dropped() {
        use Code::*;
        for code in [
            RateLimited,
            QuotaExceeded,
            DiskFull,
            Standby,
            TooFewTablets,
            TableNotFound,
            TabletNotHealthy,
        ] {
            let mut report = Report::default();
            report.drop_lines(1, 1, DropReason::PointTooLarge);
            report.fail(code.into());
            assert_eq!(
                statuses(&report),
                [503, if code == RateLimited { 429 } else { 503 }],
                "{code:?}"
            );
        }
    }

    #[test]
    fn forbidden_line_blocks_neither_output() {
        let mut report = Report::default();
        report.drop_lines(
            1,
            1,
            DropReason::TableNotCreated { table: Excerpt::of("m"), cause: Code::NotAllowed.into() },
        );
        assert_eq!(statuses(&report), [403, 400]);
    }
}
