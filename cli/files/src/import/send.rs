//! Sends batches to the cluster concurrently.
//!
//! If a batch is rejected because of its content, its rows are retried one by one, so that the invalid row is reported
//! with its line number. After any other error, reading stops, and the batches in flight are awaited and reported.

use std::io::Write;

use anyhow::{Context, Result};
use futures::stream::{FuturesUnordered, StreamExt as _};
use stela_client::{Client, Row, TableHandle, WriteError};
use stela_types::code::Code;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::batch::{Batch, BatchOutcome, LineRange, ReadEvent};
use super::report::Report;

const MAX_BATCHES_IN_FLIGHT: usize = 16;
const PROGRESS_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);

/// Sends all batches of an input and reports their outcomes. Returns `false` if no further input should be read.
pub(super) async fn send_batches<W: Write>(
    client: &Client,
    table: &TableHandle,
    mut batches: mpsc::Receiver<ReadEvent>,
    report: &mut Report<W>,
) -> Result<bool> {
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for signals")?;
    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    let mut in_flight = FuturesUnordered::new();
    let (mut more, mut last_sent_line) = (true, 0);
    // A batch that must wait until all earlier batches have completed.
    let mut deferred: Option<Batch> = None;
    while more || !in_flight.is_empty() || deferred.is_some() {
        if let Some(batch) = deferred.take_if(|_| in_flight.is_empty()) {
            last_sent_line = batch.range().last;
            in_flight.push(Box::pin(send_batch(client, table, batch)));
        }
        let may_read = more && deferred.is_none() && in_flight.len() < MAX_BATCHES_IN_FLIGHT;
        tokio::select! {
            Some(outcome) = in_flight.next() => if !report.batch_finished(outcome)? {
                (more, deferred) = (false, None);
            },
            read = batches.recv(), if may_read => match read {
                Some(ReadEvent::Batch(batch)) => {
                    report.count_expired(batch.expired);
                    report.count_short(batch.short);
                    // Order matters if a row duplicates or may replace one that is in flight.
                    if batch.continues_previous || !table.schema().options.replace.is_nothing() {
                        deferred = Some(batch);
                        continue;
                    }
                    last_sent_line = batch.range().last;
                    in_flight.push(Box::pin(send_batch(client, table, batch)));
                }
                Some(ReadEvent::Bad { line, reason }) => report.bad_row(line, &reason)?,
                Some(ReadEvent::Stopped) => more = report.stopped(),
                Some(ReadEvent::Failed(reason)) => more = report.unreadable(&reason)?,
                None => more = false,
            },
            _ = tick.tick() => report.progress()?,
            _ = interrupt.recv(), if more => more = report.interrupted()?,
        }
    }
    Ok(report.finish_file(last_sent_line)?)
}

async fn send_batch(client: &Client, table: &TableHandle, batch: Batch) -> BatchOutcome {
    let range = batch.range();
    match client.put(table, batch.rows.clone()).await {
        Ok(_) => BatchOutcome { stored: batch.rows.len() as u64, ..BatchOutcome::default() },
        Err(error) if is_invalid_row_error(&error) => {
            send_rows_individually(client, table, batch).await
        }
        Err(error) => BatchOutcome { failed: Some((range, error)), ..BatchOutcome::default() },
    }
}

async fn send_rows_individually(
    client: &Client,
    table: &TableHandle,
    batch: Batch,
) -> BatchOutcome {
    let (mut outcome, last) = (BatchOutcome::default(), batch.range().last);
    for (line, row) in batch.lines.into_iter().zip::<Vec<Row>>(batch.rows) {
        match client.put(table, vec![row]).await {
            Ok(_) => outcome.stored += 1,
            Err(error) if is_invalid_row_error(&error) => {
                outcome.bad.push((line, error.to_string()))
            }
            Err(error) => {
                outcome.failed = Some((LineRange { first: line, last }, error));
                break;
            }
        }
    }
    outcome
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
}
