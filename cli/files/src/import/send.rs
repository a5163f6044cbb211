//! Sends batches to the cluster concurrently.
//!
//! If a batch is rejected because of its content, its rows are retried one by one, so that the invalid row is reported
//! with its line number. After any other error, reading stops, and the batches in flight are awaited and reported.
//!
//! Under a write rate quota, one batch is sent at a time, in puts that each take about a second of the quota.

use std::cell::Cell;
use std::io::Write;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::stream::{FuturesUnordered, StreamExt as _};
use stela_client::{Client, Row, TableHandle, WriteError};
use stela_types::code::Code;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::batch::{Batch, BatchOutcome, LineRange, ReadEvent};
use super::report::Report;
use crate::rate_quota::{retry_rate_limited, write_rate};

const MAX_BATCHES_IN_FLIGHT: usize = 16;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which the write rate quota is looked up again, because an operator may change it during an import.
const QUOTA_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Sends all batches of an input and reports their outcomes. Returns `false` if no further input should be read.
pub(super) async fn send_batches<W: Write>(
    client: &Client,
    table: &TableHandle,
    mut batches: mpsc::Receiver<ReadEvent>,
    report: &mut Report<W>,
) -> Result<bool> {
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for signals")?;

    let db = &table.schema().db;
    let rate = Cell::new(write_rate(client, db).await.unwrap_or(0));
    let mut poll_quota = pin!(async {
        loop {
            tokio::time::sleep(QUOTA_POLL_INTERVAL).await;
            rate.set(write_rate(client, db).await.unwrap_or(rate.get()));
        }
    });

    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    let mut in_flight = FuturesUnordered::new();
    let mut is_reading = true;
    let mut last_sent_line = 0;
    // A batch that must wait until all earlier batches have completed.
    let mut deferred: Option<Batch> = None;

    // After reading stops, the loop continues until the outcome of every batch in flight is reported.
    while is_reading || !in_flight.is_empty() || deferred.is_some() {
        if let Some(batch) = deferred.take_if(|_| in_flight.is_empty()) {
            last_sent_line = batch.range().last;
            in_flight.push(Box::pin(send_batch(client, table, batch, rate.get())));
        }

        let max_in_flight = if rate.get() == 0 { MAX_BATCHES_IN_FLIGHT } else { 1 };
        let may_read = is_reading && deferred.is_none() && in_flight.len() < max_in_flight;
        tokio::select! {
            Some(outcome) = in_flight.next() => if !report.batch_finished(outcome)? {
                is_reading = false;
                deferred = None;
            },
            event = batches.recv(), if may_read => match event {
                Some(ReadEvent::Batch(batch)) => {
                    report.count_expired(batch.expired);
                    report.count_short(batch.short);
                    report.count_rounded(batch.rounded);
                    // Order matters if a row duplicates or may replace one that is in flight.
                    if batch.continues_previous || !table.schema().options.replace.is_nothing() {
                        deferred = Some(batch);
                        continue;
                    }
                    last_sent_line = batch.range().last;
                    in_flight.push(Box::pin(send_batch(client, table, batch, rate.get())));
                }
                Some(ReadEvent::Bad { line, reason }) => report.bad_row(line, &reason)?,
                Some(ReadEvent::Stopped) => is_reading = report.stopped(),
                Some(ReadEvent::Failed(reason)) => is_reading = report.unreadable(&reason)?,
                None => is_reading = false,
            },
            _ = tick.tick() => report.progress()?,
            () = &mut poll_quota => {}
            _ = interrupt.recv(), if is_reading => is_reading = report.interrupted()?,
        }
    }

    Ok(report.finish_file(last_sent_line)?)
}

/// Sends a batch. `rate` is the write rate quota in bytes per second, or 0.
async fn send_batch(client: &Client, table: &TableHandle, batch: Batch, rate: u64) -> BatchOutcome {
    let mut outcome = BatchOutcome::default();
    let last = batch.range().last;
    let mut next = 0;
    // The rows before `isolate_until` belong to a rejected put, and are sent one by one.
    let mut isolate_until = 0;

    while next < batch.rows.len() {
        let is_isolated = next < isolate_until;
        let count = if is_isolated { 1 } else { rows_per_put(&batch.rows[next..], rate) };
        let rows = &batch.rows[next..next + count];
        let first = batch.lines[next];

        match retry_rate_limited(|| client.put_with_report(table, rows.to_vec())).await {
            Ok(report) => {
                outcome.stored += count as u64;
                outcome.replaced += report.counts.map_or(0, |counts| counts.replaced as u64);
            }
            Err(error) if !is_invalid_row_error(&error) => {
                outcome.failed = Some((LineRange { first, last }, error));
                break;
            }
            Err(error) if is_isolated => outcome.bad.push((first, error.to_string())),
            Err(_) => {
                isolate_until = next + count;
                continue;
            }
        }
        next += count;
    }
    outcome
}

/// Returns how many of the leading rows fit into one second of the quota, but at least one.
fn rows_per_put(rows: &[Row], rate: u64) -> usize {
    if rate == 0 {
        return rows.len();
    }

    let mut bytes = 0;
    let fits = |row: &&Row| {
        bytes += row.value.len() + row.dimensions.iter().map(|(_, key)| key.len()).sum::<usize>();
        bytes as u64 <= rate
    };
    rows.iter().take_while(fits).count().max(1)
}

/// Whether the request was rejected because of its content, so that nothing was stored.
pub fn is_invalid_row_error(error: &WriteError) -> bool {
    let codes = [Code::PutFailed, Code::InvalidDimension, Code::TooLarge, Code::InvalidParameter];
    matches!(error, WriteError::Refused(refusal) if codes.contains(&refusal.code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_content_rejections_are_retried_row_by_row() {
        assert!(is_invalid_row_error(&WriteError::Refused(Code::InvalidDimension.into())));
        assert!(!is_invalid_row_error(&WriteError::Refused(Code::TableNotFound.into())));
        assert!(!is_invalid_row_error(&WriteError::Unknown("put failed".into())));
    }

    #[test]
    fn a_put_takes_at_most_a_second_of_the_quota() {
        let rows =
            vec![Row { time: 1, dimensions: vec![(0, "key".into())], value: "1234567".into() }; 5];
        assert_eq!([0, 1, 29, 30, 1_000].map(|rate| rows_per_put(&rows, rate)), [5, 1, 2, 3, 5]);
    }
}
