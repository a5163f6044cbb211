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

use super::batch::{Batch, Done, LineRange, Read};
use super::report::Report;

const AT_ONCE: usize = 16;
const TICK: std::time::Duration = std::time::Duration::from_millis(200);

/// Sends all batches of an input and reports their outcomes. Returns `false` if no further input should be read.
pub(super) async fn all<W: Write>(
    client: &Client,
    table: &TableHandle,
    mut batches: mpsc::Receiver<Read>,
    report: &mut Report<W>,
) -> Result<bool> {
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for signals")?;
    let mut tick = tokio::time::interval(TICK);
    let mut in_flight = FuturesUnordered::new();
    let (mut more, mut last_sent_line) = (true, 0);
    // A batch that must wait until all earlier batches have completed.
    let mut deferred: Option<Batch> = None;
    while more || !in_flight.is_empty() || deferred.is_some() {
        if let Some(batch) = deferred.take_if(|_| in_flight.is_empty()) {
            last_sent_line = batch.range().last;
            in_flight.push(Box::pin(send(client, table, batch)));
        }
        let may_read = more && deferred.is_none() && in_flight.len() < AT_ONCE;
        tokio::select! {
            Some(outcome) = in_flight.next() => if !report.done(outcome)? {
                (more, deferred) = (false, None);
            },
            read = batches.recv(), if may_read => match read {
                Some(Read::Batch(batch)) => {
                    report.expired(batch.expired);
                    report.short(batch.short);
                    // Order matters if a row duplicates or may replace one that is in flight.
                    if batch.follows || !table.schema().options.replace.is_nothing() {
                        deferred = Some(batch);
                        continue;
                    }
                    last_sent_line = batch.range().last;
                    in_flight.push(Box::pin(send(client, table, batch)));
                }
                Some(Read::Bad { line, why: reason }) => report.bad(line, &reason)?,
                Some(Read::Stopped) => more = report.stopped(),
                Some(Read::Failed(reason)) => more = report.unreadable(&reason)?,
                None => more = false,
            },
            _ = tick.tick() => report.progress()?,
            _ = interrupt.recv(), if more => more = report.interrupted()?,
        }
    }
    Ok(report.rest(last_sent_line)?)
}

async fn send(client: &Client, table: &TableHandle, batch: Batch) -> Done {
    let range = batch.range();
    match client.put(table, batch.rows.clone()).await {
        Ok(_) => Done { stored: batch.rows.len() as u64, ..Done::default() },
        Err(error) if blames_a_row(&error) => one_by_one(client, table, batch).await,
        Err(error) => Done { failed: Some((range, error)), ..Done::default() },
    }
}

async fn one_by_one(client: &Client, table: &TableHandle, batch: Batch) -> Done {
    let (mut outcome, last) = (Done::default(), batch.range().last);
    for (line, row) in batch.lines.into_iter().zip::<Vec<Row>>(batch.rows) {
        match client.put(table, vec![row]).await {
            Ok(_) => outcome.stored += 1,
            Err(error) if blames_a_row(&error) => outcome.bad.push((line, error.to_string())),
            Err(error) => {
                outcome.failed = Some((LineRange { first: line, last }, error));
                break;
            }
        }
    }
    outcome
}

/// Whether the request was rejected because of its content, so that nothing was stored.
pub fn blames_a_row(error: &WriteError) -> bool {
    let codes = [Code::PutFailed, Code::InvalidDimension, Code::TooLarge, Code::InvalidParameter];
    matches!(error, WriteError::Refused(refusal) if codes.contains(&refusal.code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_surely_not_stored_is_sent_again() {
        assert!(blames_a_row(&WriteError::Refused(Code::InvalidDimension.into())));
        assert!(!blames_a_row(&WriteError::Refused(Code::TableNotFound.into())));
        assert!(!blames_a_row(&WriteError::Unknown("put failed".into())));
    }
}
