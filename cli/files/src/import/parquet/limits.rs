//! Rejects Parquet files that would expand to more memory than an import may use.
//!
//! A few compressed bytes can expand to a page of gigabytes, or to a list of a billion values. The `parquet` crate
//! allocates either in full, so their sizes are checked first.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use parquet::basic::{Encoding, Type as Physical};
use parquet::column::page::{Page, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::reader::{ChunkReader, FileReader, Length};
use parquet::schema::types::ColumnDescriptor;
use stela_types::varint;

pub(super) const MAX_COLUMNS: usize = 10_000;
/// The limit for a decompressed page, and for the strings of one row.
const MAX_EXPANDED_BYTES: u64 = 256 << 20;
/// The limit for the values in the lists of one row. More do not fit into a stored row of 8 MiB.
const MAX_ROW_VALUES: u64 = 4 << 20;
const MAX_BATCH_ROWS: u64 = 1024;

/// A file that checks the size in each page header, which the `parquet` crate reads with `get_read`.
pub(super) struct PageGuard(pub(super) File);

impl Length for PageGuard {
    fn len(&self) -> u64 {
        self.0.len()
    }
}

impl ChunkReader for PageGuard {
    type T = <File as ChunkReader>::T;

    fn get_read(&self, start: u64) -> Result<Self::T> {
        // In Thrift's compact encoding, a header begins with two i32 fields: the type and the uncompressed size.
        const NEXT_I32: u8 = 0x15;
        let mut header = [0; 8];
        self.0.read_at(&mut header, start)?;
        if let [NEXT_I32, _, NEXT_I32, size @ ..] = &header
            && let Some(bytes) = read_varint(&mut &size[..]).map(|zigzag| zigzag / 2)
            && bytes > MAX_EXPANDED_BYTES
        {
            let text = format!(
                "a page expands to {} MiB, and the limit is {} MiB: write the file with smaller pages or values",
                bytes >> 20,
                MAX_EXPANDED_BYTES >> 20
            );
            return Err(ParquetError::General(text));
        }

        self.0.get_read(start)
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        self.0.get_bytes(start, length)
    }
}

/// Checks the largest row of these leaf columns, and returns how many rows may be decoded at a time.
pub(super) fn batch_rows(file: &dyn FileReader, leaves: &[usize]) -> Result<usize> {
    let mut max_values = 1;
    for group in 0..file.num_row_groups() {
        let group = file.get_row_group(group)?;
        let rows = u64::try_from(group.metadata().num_rows()).unwrap_or(0).max(1);

        // The estimate for a row is the average size of each column, plus the longest list of each repeated one.
        let mut values = 0;
        let mut bytes = 0_u64;
        for leaf in leaves {
            let chunk = group.metadata().column(*leaf);
            let column = chunk.column_descr();
            let average_bytes = u64::try_from(chunk.uncompressed_size()).unwrap_or(0) / rows;
            bytes = bytes.saturating_add(average_bytes);
            if column.max_rep_level() > 0 {
                let (length, value_bytes) =
                    longest_list(group.get_column_page_reader(*leaf)?, column)?;
                values += length;
                bytes = bytes.saturating_add(length.saturating_mul(value_bytes));
            }

            if values > MAX_ROW_VALUES || bytes > MAX_EXPANDED_BYTES {
                let text = format!(
                    "a row expands to far more than the 8 MiB that a row may have: shorten or leave out column {}",
                    column.path().string()
                );
                return Err(ParquetError::General(text));
            }
        }
        max_values = max_values.max(values);
    }

    Ok((MAX_ROW_VALUES / max_values).clamp(1, MAX_BATCH_ROWS) as usize)
}

/// Returns the maximum number of values that a row has in a repeated column, and the size of the longest value in the
/// column's dictionary.
fn longest_list(pages: Box<dyn PageReader>, column: &ColumnDescriptor) -> Result<(u64, u64)> {
    let corrupt = || {
        ParquetError::General(format!(
            "the repetition levels of column {} cannot be read: write the file again",
            column.path().string()
        ))
    };
    let width = (i16::BITS - column.max_rep_level().leading_zeros()) as usize;

    let mut lengths = ListLengths::default();
    let mut value_bytes = 0;
    for page in pages {
        let outcome = match page? {
            Page::DictionaryPage { buf, .. } => {
                value_bytes = match column.physical_type() {
                    Physical::BYTE_ARRAY => longest_string(&buf),
                    _ => u64::try_from(column.type_length()).unwrap_or(0),
                };
                Some(())
            }
            Page::DataPage { buf, num_values, rep_level_encoding: Encoding::RLE, .. } => {
                // In a version 1 page, the levels follow their four-byte length.
                buf.get(4..).and_then(|levels| lengths.read(levels, width, num_values.into()))
            }
            Page::DataPageV2 { buf, num_values, .. } => {
                lengths.read(&buf, width, num_values.into())
            }
            // The obsolete bit-packed levels take at least one bit per value.
            Page::DataPage { num_values, .. } => {
                lengths.longest = lengths.longest.max(num_values.into());
                Some(())
            }
        };

        outcome.ok_or_else(corrupt)?;
        if lengths.longest > MAX_ROW_VALUES {
            break;
        }
    }
    Ok((lengths.longest, value_bytes))
}

/// Returns the length of the longest string in a dictionary page, where each string follows its four-byte length.
fn longest_string(mut dictionary: &[u8]) -> u64 {
    let mut longest = 0;
    while let Some((length, rest)) = dictionary.split_first_chunk() {
        let length = u32::from_le_bytes(*length);
        longest = longest.max(length);
        dictionary = rest.get(length as usize..).unwrap_or_default();
    }
    longest.into()
}

/// Measures rows by their repetition levels. Level 0 begins a row.
#[derive(Default)]
struct ListLengths {
    current: u64,
    longest: u64,
}

impl ListLengths {
    /// Reads `count` levels of `width` bits in Parquet's hybrid of run-length encoding and bit packing.
    fn read(&mut self, mut levels: &[u8], width: usize, mut count: u64) -> Option<()> {
        while count > 0 {
            // An even header announces one repeated level, and an odd one groups of eight bit-packed levels.
            let header = read_varint(&mut levels)?;
            if header % 2 == 0 {
                let level = levels.split_off(..width.div_ceil(8))?;
                let length = count.min(header / 2);
                self.add(level.iter().all(|byte| *byte == 0), length);
                count -= length;
            } else {
                let length = count.min(header / 2 * 8);
                let bits = levels.split_off(..(length as usize * width).div_ceil(8))?;
                for first in (0..length as usize).map(|i| i * width) {
                    let begins_row =
                        (first..first + width).all(|bit| bits[bit / 8] >> (bit % 8) & 1 == 0);
                    self.add(begins_row, 1);
                }
                count -= length;
            }
        }
        Some(())
    }

    /// Counts `length` equal levels. If they begin rows, each begins its own, so the current row has one value.
    fn add(&mut self, begins_row: bool, length: u64) {
        self.current = if begins_row && length > 0 { 1 } else { self.current + length };
        self.longest = self.longest.max(self.current);
    }
}

/// Reads an unsigned LEB128 number of at most five bytes.
fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    varint::read_at_most(bytes, 5)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parquet::basic::{BrotliLevel, Compression};
    use parquet::data_type::{ByteArray, ByteArrayType};
    use parquet::file::properties::WriterProperties;
    use parquet::file::writer::SerializedFileWriter;
    use parquet::schema::parser::parse_message_type;
    use rand::{RngExt as _, SeedableRng as _};

    use super::super::{Parquet, Record};
    use super::*;

    /// A Brotli-compressed file with a list for each length, whose elements are all `value`.
    fn lists(lengths: &[usize], value: &str) -> std::io::Result<Parquet> {
        let schema = "message m { required group v (LIST) { repeated group list { required binary element (UTF8); } } }";
        let file = tempfile::tempfile()?;
        let properties = WriterProperties::builder()
            .set_compression(Compression::BROTLI(BrotliLevel::default()));
        let schema = Arc::new(parse_message_type(schema)?);
        let mut writer =
            SerializedFileWriter::new(file.try_clone()?, schema, Arc::new(properties.build()))?;

        let mut group = writer.next_row_group()?;
        let mut column = group.next_column()?.unwrap();
        let levels: Vec<i16> =
            lengths.iter().flat_map(|length| (0..*length).map(|at| i16::from(at > 0))).collect();
        let values = vec![ByteArray::from(value); levels.len()];
        column.typed::<ByteArrayType>().write_batch(
            &values,
            Some(&vec![1; levels.len()]),
            Some(&levels),
        )?;

        column.close()?;
        group.close()?;
        writer.close()?;
        Parquet::open(file, Some(&["v".into()]))
    }

    #[test]
    fn the_limit_is_on_a_row_and_not_on_the_file() {
        let value = "x".repeat(20_000);
        let mut record = Record::default();
        lists(&[2; 8000], &value).unwrap().next(&mut record).unwrap();
        assert!(record.texts() == [format!("[\"{value}\", \"{value}\"]")]);
        let error = lists(&[2, 16_000, 3], &value).err().unwrap().to_string();
        assert!(error.contains("a row expands"), "{error}");
    }

    #[test]
    fn a_huge_page_is_rejected_by_its_header() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[0x15, 0, 0x15, 0xfe, 0xff, 0xff, 0xff, 0x0f], 0).unwrap();
        assert!(PageGuard(file).get_read(0).unwrap_err().to_string().contains("2047 MiB"));
    }

    #[test]
    fn too_many_columns_are_rejected() {
        let fields: Vec<String> =
            (0..=MAX_COLUMNS).map(|at| format!("optional int32 c{at};")).collect();
        let schema =
            Arc::new(parse_message_type(&format!("message m {{ {} }}", fields.concat())).unwrap());
        let file = tempfile::tempfile().unwrap();
        SerializedFileWriter::new(file.try_clone().unwrap(), schema, Arc::default())
            .unwrap()
            .close()
            .unwrap();
        assert!(Parquet::open(file, None).err().unwrap().to_string().contains("10001 columns"));
    }

    #[test]
    fn arbitrary_levels_never_exceed_their_count() {
        let mut random = rand::rngs::StdRng::seed_from_u64(49);
        for _ in 0..10_000 {
            let bytes: [u8; 24] = random.random();
            let mut lengths = ListLengths::default();
            let _ = lengths.read(&bytes, random.random_range(1..10), 100);
            assert!(lengths.longest <= 100);
        }
    }
}
