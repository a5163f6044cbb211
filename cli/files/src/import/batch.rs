//! The reading thread: converts records to rows, gathers rows into batches, and reports invalid records.
//!
//! The channel is bounded, so reading waits for the cluster.

use std::io;
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::Bytes;
use stela_client::{Row, TableHandle, WriteError};
use stela_common::clock::wall_ms;
use tokio::sync::mpsc;

use super::mapping::{InvalidRow, Mapping, Placed};
use super::record::{InvalidRecord, NextRecord, Record};
use super::source::Source;

/// The size in bytes at which a batch is sent, whatever its number of rows.
const BYTES: usize = 1 << 20;
/// The number of batches that may wait to be sent.
const WAITING: usize = 4;

/// Rows that are sent together, each with its line number.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) lines: Vec<u64>,
    pub(super) rows: Vec<Row>,
    /// The number of rows that are expired already.
    pub(super) expired: u64,
    /// The number of rows whose last fields are missing.
    pub(super) short: u64,
    /// Its first row has the same key and time as the last one before. The order of such rows counts.
    pub(super) follows: bool,
}

impl Batch {
    /// The first and the last line.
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
pub(super) struct Done {
    /// The number of stored rows.
    pub(super) stored: u64,
    /// Rows that the table does not accept, with their lines.
    pub(super) bad: Vec<(u64, String)>,
    /// Lines that are not known to be stored.
    pub(super) failed: Option<(LineRange, WriteError)>,
}

/// The results of reading.
#[derive(Debug)]
pub(super) enum Read {
    Batch(Batch),
    /// A record that is not a valid row.
    Bad {
        line: u64,
        why: String,
    },
    /// Reading stopped at an invalid row because of `--strict`.
    Stopped,
    /// The input cannot be read any further.
    Failed(String),
}

/// What is read.
pub(super) struct Rows {
    pub(super) source: Source,
    pub(super) mapping: Mapping,
    /// The line from which there are no more rows.
    pub(super) end: Option<u64>,
    /// The encoding that the flags name.
    pub(super) encoding: Option<&'static encoding_rs::Encoding>,
}

impl Rows {
    /// Reads the next record. `None`: there are no more.
    pub(super) fn next(&mut self, record: &mut Record) -> io::Result<Option<NextRecord>> {
        let Some((line, found)) = self.source.next(record)? else { return Ok(None) };
        if self.end.is_some_and(|end| line >= end) {
            return Ok(None);
        }
        // What a decoder puts in place of bytes that it cannot read.
        let replaced = || memchr::memmem::find(record.bytes(), "\u{fffd}".as_bytes()).is_some();
        let found = found.and_then(|()| match self.encoding {
            Some(encoding) if replaced() => Err(InvalidRecord::Undecodable { encoding }),
            _ => Ok(()),
        });
        Ok(Some((line, found)))
    }
}

/// How rows are gathered.
#[derive(Clone, Copy)]
pub(super) struct Gather {
    /// The most rows of a batch.
    pub(super) most: usize,
    /// Whether a bad row ends the import.
    pub(super) strict: bool,
}

/// Starts the thread.
pub(super) fn read(
    rows: Rows,
    table: Arc<TableHandle>,
    gather: Gather,
) -> Result<mpsc::Receiver<Read>> {
    let (sender, receiver) = mpsc::channel(WAITING);
    let run = move || {
        let mut rows = rows;
        let mapping = rows.mapping.clone();
        let row = |record: &Record| mapping.row(&table, record, wall_ms());
        let next = |record: &mut Record| rows.next(record);
        // If the receiver is gone, nobody needs the result.
        let _ = gathered(next, row, gather, |read| sender.blocking_send(read));
    };
    std::thread::Builder::new()
        .name("stela-import".into())
        .spawn(run)
        .context("cannot start a thread")?;
    Ok(receiver)
}

/// Gathers the rows of all records that `next` reads.
fn gathered<E>(
    mut next: impl FnMut(&mut Record) -> io::Result<Option<NextRecord>>,
    row: impl Fn(&Record) -> Result<Placed, InvalidRow>,
    Gather { most, strict }: Gather,
    mut send: impl FnMut(Read) -> Result<(), E>,
) -> Result<(), E> {
    let (mut batch, mut bytes, mut record) = (Batch::default(), 0, Record::default());
    // The key and the time of the last row.
    let mut last: Option<(Bytes, u64)> = None;
    let end = loop {
        let (line, found) = match next(&mut record) {
            Ok(Some(found)) => found,
            Ok(None) => break None,
            Err(error) => break Some(Read::Failed(error.to_string())),
        };
        match found.map_err(InvalidRow::from).and_then(|()| row(&record)) {
            Ok(Placed { row, time, expired, short }) => {
                let place = row.dimensions.first().map(|(_, key)| (key.clone(), time));
                batch.follows |= batch.rows.is_empty() && place == last;
                last = place;
                bytes += row.value.len()
                    + row.dimensions.iter().map(|(_, key)| key.len()).sum::<usize>();
                batch.expired += u64::from(expired);
                batch.short += u64::from(short);
                batch.lines.push(line);
                batch.rows.push(row);
            }
            Err(error) => {
                send(Read::Bad { line, why: error.to_string() })?;
                if strict {
                    break Some(Read::Stopped);
                }
            }
        }
        if batch.rows.len() >= most || bytes >= BYTES {
            send(Read::Batch(std::mem::take(&mut batch)))?;
            bytes = 0;
        }
    };
    if !batch.rows.is_empty() {
        send(Read::Batch(batch))?;
    }
    end.map_or(Ok(()), send)
}

#[cfg(test)]
mod tests {
    use super::super::csv::tests::text;
    use super::*;

    /// Reads a file of values, of which those that begin with `x` are bad.
    fn gather(csv: &str, most: usize, strict: bool) -> Vec<String> {
        let row = |record: &Record| {
            let value = record.get(0).to_vec();
            if value.starts_with(b"x") {
                return Err(InvalidRow::NotUtf8 { number: 1 });
            }
            let dimensions = vec![(0, b"k".to_vec().into())];
            let time = u64::from(value[0]);
            let row = Row { time, dimensions, value: value.into() };
            Ok(Placed { row, time, expired: false, short: false })
        };
        let mut source = text(csv);
        let mut told = Vec::new();
        let send = |read| {
            told.push(match read {
                Read::Batch(batch) if batch.follows => format!("follows: {:?}", batch.lines),
                Read::Batch(batch) => format!("{:?}", batch.lines),
                Read::Bad { line, .. } => format!("bad {line}"),
                Read::Stopped => "stopped".into(),
                Read::Failed(why) => why,
            });
            Ok::<(), ()>(())
        };
        gathered(|record| source.next(record), row, Gather { most, strict }, send).unwrap();
        told
    }

    #[test]
    fn rows_are_gathered_and_bad_ones_told() {
        assert_eq!(gather("a\nb\nx\nc\n\nd\n", 2, false), ["[1, 2]", "bad 3", "[4, 6]"]);
        assert_eq!(gather("", 2, false), [""; 0]);
    }

    #[test]
    fn rows_of_one_key_and_time_stay_in_order() {
        let told = gather("a1\na2\na3\nb\nc\nc\n", 2, false);
        assert_eq!(told, ["[1, 2]", "follows: [3, 4]", "[5, 6]"]);
    }

    #[test]
    fn strict_stops_at_the_first_bad_row_and_sends_those_before() {
        assert_eq!(gather("a\nb\nc\nx\nd\n", 2, true), ["[1, 2]", "bad 4", "[3]", "stopped"]);
    }

    #[test]
    fn a_batch_is_bounded_in_bytes() {
        let big = "v".repeat(BYTES / 2);
        let told = gather(&format!("{big}\n{big}\n{big}\n"), 100, false);
        assert_eq!(told, ["[1, 2]", "follows: [3]"]);
    }
}
