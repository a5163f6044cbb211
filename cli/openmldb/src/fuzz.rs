//! Fuzz targets for everything that reads tablet files.
//!
//! Checksums would reject nearly every random input immediately, so some inputs instead describe fragments, which are
//! given valid checksums.

use bytes::Bytes;
use prost::Message as _;

use crate::blocks::{BlockFormat, PLAIN_BLOCK_BYTES, RecordOrCorruption, RecordReader, masked};
use crate::deletes::DeleteSet;
use crate::entry::{DELETE, Entry};
use crate::files::Manifest;
use crate::meta::TableMeta;
use crate::pack;
use crate::record::Record;
use crate::row_decoder::RowDecoder;
use crate::schema::{Column, DataType};

/// Parses arbitrary bytes in the format that the first byte selects.
///
/// # Panics
/// Panics if two parsers disagree about the same input.
pub fn fuzz(data: &[u8]) {
    let Some((selector, data)) = data.split_first() else { return };
    match selector % 8 {
        0 => {
            let _ = TableMeta::parse(data);
            let _ = Manifest::parse(data);
        }
        1 => records(data, BlockFormat::Plain),
        2 => records(data, BlockFormat::Compressed),
        3 => records(&with_checksums(data), BlockFormat::Plain),
        4 => packed(data),
        5 => entry(data),
        6 => rows(data, false),
        _ => rows(data, true),
    }
}

fn records(data: &[u8], form: BlockFormat) {
    let mut records = RecordReader::new(data, form, data.len() as u64);
    let record_bytes: usize = records
        .by_ref()
        .map(|item| match item {
            RecordOrCorruption::Record(record) => record.len(),
            RecordOrCorruption::Corruption(_) => 0,
        })
        .sum();

    // A compressed file may expand to a thousand times its size.
    assert!(
        form == BlockFormat::Compressed || record_bytes <= data.len(),
        "records have more bytes than the file"
    );
    records.has_records_after_end();
}

/// Builds a file of fragments with valid checksums. In `data`, each fragment starts with its type and length.
fn with_checksums(mut data: &[u8]) -> Vec<u8> {
    let header_bytes = BlockFormat::Plain.header_size();
    let mut file = Vec::new();
    while let Some((&[kind, low, high], rest)) = data.split_first_chunk() {
        let remaining = PLAIN_BLOCK_BYTES - file.len() % PLAIN_BLOCK_BYTES;
        if remaining < header_bytes {
            file.resize(file.len() + remaining, 0);
            continue;
        }

        let len = usize::from(u16::from_le_bytes([low, high]))
            .min(remaining - header_bytes)
            .min(rest.len());
        let (body, rest) = rest.split_at(len);
        let crc = masked(crc32c::crc32c_append(crc32c::crc32c(&[kind]), body));
        file.extend(crc.to_le_bytes());
        file.extend((len as u16).to_le_bytes());
        file.push(kind);
        file.extend(body);
        data = rest;
    }
    file
}

/// Reads a snapshot of one compressed block that starts with the input.
fn packed(data: &[u8]) {
    let mut block = data.to_vec();
    block.resize(pack::BLOCK_BYTES, 0);
    let Ok(packed) = snap::raw::Encoder::new().compress_vec(&block) else { return };

    let mut file = vec![0; pack::HEADER_BYTES];
    file[..4].copy_from_slice(&(packed.len() as u32).to_le_bytes());
    file[4] = pack::SNAPPY;
    file.extend(packed);
    records(&file, BlockFormat::Compressed);
}

/// Checks that `Record::parse` agrees with the decoder that prost generates.
fn entry(data: &[u8]) {
    let Some(record) = Record::parse(data) else { return };
    let Ok(entry) = Entry::decode(data) else { return };

    let first = entry.dimensions.iter().rfind(|dimension| dimension.index == 0);
    assert_eq!((record.term, record.log_index), (entry.term, entry.log_index));
    assert_eq!((record.key, record.value), (&entry.key[..], &entry.value[..]));
    assert_eq!((record.time, record.after), (entry.time, entry.after));
    assert_eq!(record.delete, entry.method == Some(DELETE));
    assert_eq!(record.time_column, entry.time_column.as_ref().map(String::as_bytes));
    assert_eq!(record.first_index_key, first.map(|dimension| &dimension.key[..]));
}

/// Decodes rows. The input is a column count, the column types, and then length-prefixed entries.
fn rows(data: &[u8], compressed: bool) {
    let Some((count, data)) = data.split_first() else { return };
    let (kinds, mut data) = data.split_at(data.len().min((count % 20).into()));
    let kind = |kind: &u8| match kind % 9 {
        0 => DataType::Bool,
        1 => DataType::SmallInt,
        2 => DataType::Int,
        3 => DataType::BigInt,
        4 => DataType::Float,
        5 => DataType::Double,
        6 => DataType::Date,
        7 => DataType::Timestamp,
        _ => DataType::Text,
    };
    let column = |(i, byte)| Column { name: format!("c{i}"), kind: kind(byte), not_null: false };
    let columns: Vec<Column> = kinds.iter().enumerate().map(column).collect();
    let decoder = RowDecoder::from_columns(columns, compressed);

    let mut deletes = DeleteSet::new(1000);
    let mut puts = Vec::new();
    while let Some((&[low, high], rest)) = data.split_first_chunk() {
        let (record, rest) = rest.split_at(rest.len().min(u16::from_le_bytes([low, high]).into()));
        data = rest;

        let bytes = Bytes::copy_from_slice(record);
        let Some(record) = Record::parse(&bytes) else { continue };
        if record.delete {
            decoder.collect_delete(&record, &mut deletes);
        } else if let (Some(key), Ok(row)) = (decoder.key(&record), decoder.row(&bytes, &record)) {
            assert_eq!(row.values.len(), kinds.len());
            puts.push((key.to_vec(), row));
        }
    }

    // The lookups only have to complete without a panic.
    deletes.finish();
    for (key, row) in puts {
        deletes.is_deleted(&key, || decoder.time(&row), row.log_index);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_are_read(which: u8, data in proptest::collection::vec(0u8..12, 0..400)) {
            fuzz(&[&[which], &data[..]].concat());
        }
    }

    #[test]
    fn files_are_read() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/push/tablet1/db/27_0");
        for (file, which) in
            [("table_meta.txt", 0), ("binlog/00000000.log", 1), ("binlog/00000000.log", 4)]
        {
            let data = std::fs::read(format!("{folder}/{file}")).unwrap();
            for cut in (0..data.len()).step_by(100) {
                fuzz(&[&[which], &data[..cut]].concat());
            }
        }

        let file = with_checksums(&[1, 2, 0, 7, 8, 2, 1, 0, 9, 4, 1, 0, 10]);
        let records: Vec<RecordOrCorruption> =
            RecordReader::new(&file[..], BlockFormat::Plain, 99).collect();
        assert_eq!(
            records,
            [
                RecordOrCorruption::Record(Bytes::from_static(&[7, 8])),
                RecordOrCorruption::Record(Bytes::from_static(&[9, 10]))
            ]
        );
    }
}
