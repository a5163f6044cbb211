//! The reader thread: converts records to rows, collects rows into batches, and reports invalid records.
//!
//! The channel is bounded, so a slow cluster applies backpressure to the reader.

use std::io;
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::Bytes;
use stela_client::{Row, TableHandle, WriteError};
use stela_common::clock::wall_ms;
use tokio::sync::mpsc;

use super::current_time::RowClock;
use super::mapping::{InvalidRow, MappedRow, Mapping};
use super::record::{InvalidRecord, NextRecord, Record};
use super::source::Source;

/// The size in bytes at which a batch is sent, whatever its number of rows.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The number of batches that may wait to be sent.
const MAX_QUEUED_BATCHES: usize = 4;

/// Rows that are sent together, each with its line number.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) lines: Vec<u64>,
    pub(super) rows: Vec<Row>,
    /// The number of rows that have already expired.
    pub(super) expired: u64,
    /// The number of rows whose last fields are missing.
    pub(super) short: u64,
    /// The number of rows with a time that has lost digits.
    pub(super) rounded: u64,
    /// Whether a row may have the same key and timestamp as one of the last rows of the previous batch. Such rows must
    /// be written in order.
    pub(super) continues_previous: bool,
}

impl Batch {
    /// Returns the range of input lines that the batch covers.
    pub(super) fn range(&self) -> LineRange {
        LineRange {
            first: self.lines.first().copied().unwrap_or_default(),
            last: self.lines.last().copied().unwrap_or_default(),
        }
    }
}

/// An inclusive range of line numbers in the input.
#[derive(Clone, Copy, Debug)]
pub(super) struct LineRange {
    pub(super) first: u64,
    pub(super) last: u64,
}

/// The outcome of a batch.
#[derive(Default)]
pub(super) struct BatchOutcome {
    /// The number of stored rows.
    pub(super) stored: u64,
    /// How many of them have replaced a row with the same key and time.
    pub(super) replaced: u64,
    /// The rows that the table rejected, as line number and reason.
    pub(super) bad: Vec<(u64, String)>,
    /// The lines that are not known to be stored, and the error.
    pub(super) failed: Option<(LineRange, WriteError)>,
}

/// A message from the reader thread.
#[derive(Debug)]
pub(super) enum ReadEvent {
    Batch(Batch),
    /// A record that is not a valid row.
    Bad {
        line: u64,
        reason: String,
    },
    /// Reading stopped at an invalid row because of `--strict`.
    Stopped,
    /// The input cannot be read any further.
    Failed(String),
}

/// A source of records, with the mapping that converts them to rows.
pub(super) struct RowReader {
    pub(super) source: Source,
    pub(super) mapping: Mapping,
    /// The line at which reading stops, if the file has a trailer.
    pub(super) end: Option<u64>,
    /// The encoding given by `--encoding`.
    pub(super) encoding: Option<&'static encoding_rs::Encoding>,
}

impl RowReader {
    /// Reads the next record. Returns `None` at the end of the rows.
    pub(super) fn next(&mut self, record: &mut Record) -> io::Result<Option<NextRecord>> {
        let Some((line, validity)) = self.source.next(record)? else { return Ok(None) };
        if self.end.is_some_and(|end| line >= end) {
            return Ok(None);
        }

        // The decoder substitutes U+FFFD for bytes that it cannot decode.
        if validity.is_ok()
            && let Some(encoding) = self.encoding
            && memchr::memmem::find(record.bytes(), "\u{fffd}".as_bytes()).is_some()
        {
            return Ok(Some((line, Err(InvalidRecord::Undecodable { encoding }))));
        }
        Ok(Some((line, validity)))
    }
}

/// Controls how rows are batched.
#[derive(Clone, Copy)]
pub(super) struct BatchOptions {
    /// The maximum number of rows in a batch.
    pub(super) max_rows: usize,
    /// Whether a bad row stops the import.
    pub(super) strict: bool,
}

/// Starts the reader thread and returns the channel of its events.
pub(super) fn spawn_reader(
    rows: RowReader,
    table: Arc<TableHandle>,
    options: BatchOptions,
) -> Result<mpsc::Receiver<ReadEvent>> {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_BATCHES);
    let read_input = move || {
        let mut rows = rows;
        let mapping = rows.mapping.clone();
        let uses_current_time = mapping.uses_current_time();
        let mut clock = uses_current_time.then(|| RowClock::start(table.schema()));
        let row = |record: &Record| match &mut clock {
            Some(clock) => clock.stamp(|now| mapping.row(&table, record, now)),
            None => mapping.row(&table, record, wall_ms()),
        };

        let send = |mut event: ReadEvent| {
            if let ReadEvent::Batch(batch) = &mut event {
                // Rows with the current time often share a millisecond, so their batches are always written in order.
                batch.continues_previous |= uses_current_time;
            }
            sender.blocking_send(event)
        };
        let next = |record: &mut Record| rows.next(record);
        // A send fails only if the receiver is gone, in which case the result is not needed.
        let _ = read_batches(next, row, options, send);
    };

    std::thread::Builder::new()
        .name("stela-import".into())
        .spawn(read_input)
        .context("cannot start a thread")?;
    Ok(receiver)
}

/// Converts the records from `next` to rows and passes them to `send` in batches.
fn read_batches<E>(
    mut next: impl FnMut(&mut Record) -> io::Result<Option<NextRecord>>,
    mut row: impl FnMut(&Record) -> Result<MappedRow, InvalidRow>,
    BatchOptions { max_rows, strict }: BatchOptions,
    mut send: impl FnMut(ReadEvent) -> Result<(), E>,
) -> Result<(), E> {
    let mut batch = Batch::default();
    let mut bytes = 0;
    let mut record = Record::default();
    // The key and timestamp of the previous row.
    let mut previous: Option<(Bytes, u64)> = None;

    let final_event = loop {
        let (line, validity) = match next(&mut record) {
            Ok(Some(next_record)) => next_record,
            Ok(None) => break None,
            Err(error) => break Some(ReadEvent::Failed(error.to_string())),
        };

        match validity.map_err(InvalidRow::from).and_then(|()| row(&record)) {
            Ok(MappedRow { row, time, expired, short, rounded }) => {
                let key_and_time = row.dimensions.first().map(|(_, key)| (key.clone(), time));
                batch.continues_previous |= batch.rows.is_empty() && key_and_time == previous;
                previous = key_and_time;

                bytes += row.value.len()
                    + row.dimensions.iter().map(|(_, key)| key.len()).sum::<usize>();
                batch.expired += u64::from(expired);
                batch.short += u64::from(short);
                batch.rounded += u64::from(rounded);
                batch.lines.push(line);
                batch.rows.push(row);
            }
            Err(error) => {
                send(ReadEvent::Bad { line, reason: error.to_string() })?;
                if strict {
                    break Some(ReadEvent::Stopped);
                }
            }
        }

        if batch.rows.len() >= max_rows || bytes >= MAX_BATCH_BYTES {
            send(ReadEvent::Batch(std::mem::take(&mut batch)))?;
            bytes = 0;
        }
    };

    // The rows before a failure are still stored.
    if !batch.rows.is_empty() {
        send(ReadEvent::Batch(batch))?;
    }
    final_event.map_or(Ok(()), send)
}

#[cfg(test)]
mod tests {
    use super::super::csv::tests::text;
    use super::*;

    /// Batches a file with one value per line. Values that start with `x` are invalid.
    fn gather(csv: &str, max_rows: usize, strict: bool) -> Vec<String> {
        let row = |record: &Record| {
            let value = record.get(0).to_vec();
            if value.starts_with(b"x") {
                return Err(InvalidRow::NotUtf8 { number: 1 });
            }
            let dimensions = vec![(0, b"k".to_vec().into())];
            let time = u64::from(value[0]);
            let row = Row { time, dimensions, value: value.into() };
            Ok(MappedRow { row, time, expired: false, short: false, rounded: false })
        };
        let mut source = text(csv);
        let mut events = Vec::new();
        let send = |read| {
            events.push(match read {
                ReadEvent::Batch(batch) if batch.continues_previous => {
                    format!("follows: {:?}", batch.lines)
                }
                ReadEvent::Batch(batch) => format!("{:?}", batch.lines),
                ReadEvent::Bad { line, .. } => format!("bad {line}"),
                ReadEvent::Stopped => "stopped".into(),
                ReadEvent::Failed(reason) => reason,
            });
            Ok::<(), ()>(())
        };
        read_batches(|record| source.next(record), row, BatchOptions { max_rows, strict }, send)
            .unwrap();
        events
    }

    #[test]
    fn rows_are_batched_and_bad_rows_reported() {
        assert_eq!(gather("a\nb\nx\nc\n\nd\n", 2, false), ["[1, 2]", "bad 3", "[4, 6]"]);
        assert_eq!(gather("", 2, false), [""; 0]);
    }

    #[test]
    fn rows_of_one_key_and_time_stay_in_order() {
        let events = gather("a1\na2\na3\nb\nc\nc\n", 2, false);
        assert_eq!(events, ["[1, 2]", "follows: [3, 4]", "[5, 6]"]);
    }

    #[test]
    fn strict_stops_at_the_first_bad_row_and_sends_those_before() {
        assert_eq!(gather("a\nb\nc\nx\nd\n", 2, true), ["[1, 2]", "bad 4", "[3]", "stopped"]);
    }

    #[test]
    fn a_batch_is_bounded_in_bytes() {
        let big = "v".repeat(MAX_BATCH_BYTES / 2);
        let events = gather(&format!("{big}\n{big}\n{big}\n"), 100, false);
        assert_eq!(events, ["[1, 2]", "follows: [3]"]);
    }
}
