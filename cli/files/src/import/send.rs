//! Sends batches to the cluster, several at a time.
//!
//! If a batch is refused because of its content, its rows are sent one by one, to report the invalid row with its line.
//! After any other error reading stops, and the outcome of the batches in flight is awaited and reported.

use std::io::Write;

use anyhow::{Context, Result};
use futures::stream::{FuturesUnordered, StreamExt as _};
use stela_client::{Client, Row, TableHandle, WriteError};
use stela_types::code::Code;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::batch::{Batch, Done, LineRange, Read};
use super::report::Report;

/// The number of batches in flight.
const AT_ONCE: usize = 16;
/// The time between two checks of the progress.
const TICK: std::time::Duration = std::time::Duration::from_millis(200);

/// Sends all batches of an input and reports their outcomes. `false`: no other input may be read.
pub(super) async fn all<W: Write>(
    client: &Client,
    table: &TableHandle,
    mut batches: mpsc::Receiver<Read>,
    report: &mut Report<W>,
) -> Result<bool> {
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for signals")?;
    let mut tick = tokio::time::interval(TICK);
    let mut under_way = FuturesUnordered::new();
    let (mut more, mut taken) = (true, 0);
    // It waits until everything before it is stored.
    let mut follows: Option<Batch> = None;
    while more || !under_way.is_empty() || follows.is_some() {
        if let Some(batch) = follows.take_if(|_| under_way.is_empty()) {
            taken = batch.range().last;
            under_way.push(Box::pin(send(client, table, batch)));
        }
        let may_read = more && follows.is_none() && under_way.len() < AT_ONCE;
        tokio::select! {
            Some(done) = under_way.next() => if !report.done(done)? {
                (more, follows) = (false, None);
            },
            read = batches.recv(), if may_read => match read {
                Some(Read::Batch(batch)) => {
                    report.expired(batch.expired);
                    report.short(batch.short);
                    // A row may take the place of one that is under way.
                    if batch.follows || !table.schema().options.replace.is_nothing() {
                        follows = Some(batch);
                        continue;
                    }
                    taken = batch.range().last;
                    under_way.push(Box::pin(send(client, table, batch)));
                }
                Some(Read::Bad { line, why }) => report.bad(line, &why)?,
                Some(Read::Stopped) => more = report.stopped(),
                Some(Read::Failed(why)) => more = report.unreadable(&why)?,
                None => more = false,
            },
            _ = tick.tick() => report.progress()?,
            _ = interrupt.recv(), if more => more = report.interrupted()?,
        }
    }
    Ok(report.rest(taken)?)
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
    let (mut done, last) = (Done::default(), batch.range().last);
    for (line, row) in batch.lines.into_iter().zip::<Vec<Row>>(batch.rows) {
        match client.put(table, vec![row]).await {
            Ok(_) => done.stored += 1,
            Err(error) if blames_a_row(&error) => done.bad.push((line, error.to_string())),
            Err(error) => {
                done.failed = Some((LineRange { first: line, last }, error));
                break;
            }
        }
    }
    done
}

/// Whether nothing was stored because of the content of the request.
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
