//! The fuzz target for runs. It disables the checksums, which random input would almost never pass.

use std::cell::Cell;

use stela_types::level::Level;
use stela_types::schema::ColumnType;

use crate::{DeadRows, DecodedColumn, DiskAccess, RowBuffer, Run, RunError, RunWriter, key_hash};

/// The row count of the imaginary run whose dead rows are decoded.
const RUN_ROWS: u64 = 1 << 20;
/// The number of distinct keys that are written. It is small, so that each key gets several rows.
const KEY_COUNT: u8 = 4;
/// A time is one input byte shifted by 0 to 56 bits, so that times of every magnitude occur.
const TIME_SHIFTS: u8 = 57;
/// How many rows past the current key a skip may reach.
const MAX_SKIPPED_ROWS: u64 = 1000;
/// The highest column that is decoded on its own, which bounds the work for a run with many columns.
const MAX_COLUMN_INDEX: usize = 16;

thread_local! {
    static ACCEPTS_ANY_CHECKSUM: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn accepts_any_checksum() -> bool {
    ACCEPTS_ANY_CHECKSUM.get()
}

/// A row's key, time and value.
pub(crate) type Row = (Vec<u8>, u64, Vec<u8>);

/// Reads the input as a run and as dead rows, and writes its parts as the rows of a new run.
///
/// # Panics
/// Panics if the input triggers a bug, or if written rows are not read back unchanged.
pub fn run(input: &[u8]) {
    ACCEPTS_ANY_CHECKSUM.set(true);
    if let Ok(run) = Run::open(input.to_vec()) {
        _ = read_all(&run);
    }
    ACCEPTS_ANY_CHECKSUM.set(false);

    if let Some(dead) = DeadRows::decode(input, RUN_ROWS) {
        assert_eq!(dead.count_live(0..RUN_ROWS), RUN_ROWS - dead.len());
    }

    // Each line becomes a row. Its first two bytes determine the key and the time, and the rest is the value.
    let row = |part: &[u8]| {
        let [key, time, value @ ..] = part else { return None };
        Some((vec![key % KEY_COUNT], u64::from(*time) << (key % TIME_SHIFTS), value.to_vec()))
    };
    let mut rows: Vec<Row> = input.split(|byte| *byte == b'\n').filter_map(row).collect();
    let types = vec![ColumnType::Varchar, ColumnType::Double, ColumnType::Float, ColumnType::Bool];
    let run = Run::open(write(types, &mut rows)).expect("a written run opens");
    assert_eq!(read_all(&run).as_ref(), Ok(&rows));
}

/// Sorts rows into run order, and writes them.
pub(crate) fn write(types: Vec<ColumnType>, rows: &mut [Row]) -> Vec<u8> {
    write_at(Level::KNOWN, types, rows)
}

/// Like [`write()`], in the format of a level.
pub(crate) fn write_at(level: Level, types: Vec<ColumnType>, rows: &mut [Row]) -> Vec<u8> {
    rows.sort_by_cached_key(|(key, time, _)| {
        (key_hash(key), key.clone(), std::cmp::Reverse(*time))
    });

    let mut writer = RunWriter::new(Vec::new(), types, level).expect("a compressor can be created");
    for key_rows in rows.chunk_by(|a, b| a.0 == b.0) {
        writer.start_key(&key_rows[0].0).expect("the keys are sorted");
        for (_, time, value) in key_rows {
            writer.push(*time, value).expect("the rows are sorted");
        }
    }
    writer.finish().expect("any rows can be written")
}

/// Reads every row, and exercises the searches and the columns on the way.
pub(crate) fn read_all(run: &Run) -> Result<Vec<Row>, RunError> {
    let mut reader = run.reader(DiskAccess::Wait);
    let mut rows = Vec::new();
    let mut values = RowBuffer::default();
    let mut column = DecodedColumn::default();

    let mut next = reader.seek(0, &[])?;
    while let Some(entry) = next {
        let lookup = reader.find(entry.hash, entry.key)?;
        assert!(accepts_any_checksum() || lookup.as_ref() == Some(&entry), "a key is not found");
        reader.first_row_up_to(&entry, entry.newest / 2)?;
        reader.rows_at(entry.hash, entry.key, entry.newest / 2)?;
        reader.key_of(entry.rows.end - 1)?;
        reader.skip_keys(&entry, u64::MAX, entry.rows.end.saturating_add(MAX_SKIPPED_ROWS))?;

        let mut start = entry.rows.start;
        while start < entry.rows.end {
            if reader.block_of(start)?.has_columns() {
                // The range is inclusive in order to also read a column that the run does not have.
                for index in 0..=run.column_types().len().min(MAX_COLUMN_INDEX) {
                    reader.read_column(start, index, &mut column)?;
                    let kind = run.column_types().get(index).copied().unwrap_or(ColumnType::Bool);
                    _ = reader.summary(index, kind);
                }
            }
            let end = reader.read_rows(start..entry.rows.end, &mut values)?;
            for row in start..end {
                let value = values.get(row).expect("the row was decoded").to_vec();
                rows.push((entry.key.to_vec(), reader.time_of(row)?, value));
            }

            // A single row is decoded by other code than several.
            reader.read_rows(end - 1..end, &mut values)?;
            let expected = rows.last().map(|row: &Row| row.2.as_slice());
            assert!(accepts_any_checksum() || values.get(end - 1) == expected, "a row differs");
            start = end;
        }

        next = reader.next_key(&entry)?;
    }
    Ok(rows)
}
