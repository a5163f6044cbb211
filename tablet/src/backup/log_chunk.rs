//! Decodes the entries in a log chunk of a backup.

use std::io::{self, Read};

use bytes::Bytes;
use stela_common::log::{self, Kind};
use stela_engine::entry::{accepted_at, without_request_id};
use stela_types::ids::Offset;

/// Approximate size of each batch of entries.
const BATCH_BYTES: usize = 4 << 20;
const MAX_RECORD_BYTES: usize = 64 << 20;

/// Passes the entries up to the timestamp `until` (0 means all) to `on_batch`.
pub(super) fn read_batches(
    from: &mut dyn Read,
    until: u64,
    mut on_batch: impl FnMut(&[(Offset, Bytes)]) -> io::Result<()>,
) -> io::Result<()> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some(raw) = read_raw_record(from)? {
        let record = match log::parse(&raw).next() {
            Some(Ok(record)) if record.kind == Kind::Entry => record,
            _ => {
                let text = "the backup contains a corrupt log record";
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
        };
        if until != 0 && accepted_at(record.body) > until {
            break;
        }

        // The request IDs belong to sessions with the original table, so they are not restored.
        bytes += raw.len();
        batch.push((record.offset, without_request_id(record.body)));
        if bytes >= BATCH_BYTES {
            on_batch(&batch)?;
            batch.clear();
            bytes = 0;
        }
    }
    on_batch(&batch)
}

/// Reads the next raw record. Returns `None` at the end of the input.
fn read_raw_record(from: &mut dyn Read) -> io::Result<Option<Vec<u8>>> {
    // A record begins with its length, which includes this prefix. The input may end only before a record.
    let mut prefix = [0; 4];
    let mut filled = 0;
    while filled < prefix.len() {
        match from.read(&mut prefix[filled..])? {
            0 if filled == 0 => return Ok(None),
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => filled += count,
        }
    }

    let len = u32::from_le_bytes(prefix) as usize;
    if !(prefix.len()..=MAX_RECORD_BYTES).contains(&len) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a log record in the backup has an invalid length",
        ));
    }

    let mut raw = vec![0; len];
    raw[..4].copy_from_slice(&prefix);
    from.read_exact(&mut raw[4..])?;
    Ok(Some(raw))
}
