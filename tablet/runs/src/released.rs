//! Checks that the runs and dead rows of released versions are still read and written identically
//! (`docs/internals/compatibility.md`).

use std::collections::BTreeSet;
use std::ops::Range;

use stela_golden::{assert_golden_round_trip, since_level};
use stela_types::level::Level;
use stela_types::route::murmur64;
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType};

use crate::block::encodings::encodings_of;
use crate::footer::SECTION_BLOCKS;
use crate::fuzz::{Row, read_all, write_at};
use crate::{DeadRows, DiskAccess, Run, RunError};

const FILE: &str = "runs.txt";
const NOW: u64 = 1_700_000_000_000;

/// The content of a run, and its bytes. Two samples are equal if their content is.
#[derive(Clone, Debug)]
struct Sample {
    types: Vec<ColumnType>,
    rows: Vec<Row>,
    bytes: Vec<u8>,
}

impl PartialEq for Sample {
    fn eq(&self, other: &Self) -> bool {
        self.types == other.types && self.rows == other.rows
    }
}

impl Sample {
    fn new(types: &[ColumnType], rows: impl IntoIterator<Item = Row>) -> Self {
        let mut rows: Vec<Row> = rows.into_iter().collect();
        let bytes = write_at(Level(4), types.to_vec(), &mut rows);
        Self { types: types.to_vec(), rows, bytes }
    }

    /// Creates a run of `count` rows, one per second, that alternate between three keys.
    fn with_columns(types: &[ColumnType], count: u64, values: impl Fn(u64) -> Vec<Value>) -> Self {
        let row = |n| (key(n).into_bytes(), time(n), encode_row(types, &values(n)));
        Self::new(types, (0..count).map(row))
    }

    fn read(bytes: &[u8]) -> Result<Self, RunError> {
        let run = Run::open(bytes.to_vec())?;
        Ok(Self {
            types: run.column_types().to_vec(),
            rows: read_all(&run)?,
            bytes: bytes.to_vec(),
        })
    }
}

fn key(n: u64) -> String {
    format!("key{}", n % 3)
}

fn time(n: u64) -> u64 {
    NOW + n * 1000
}

/// Returns a number without a pattern. A random number generator could change with its crate's version.
fn noise(n: u64) -> u64 {
    murmur64(&n.to_le_bytes(), 4)
}

/// Encodes a row, which may lack the last columns.
fn encode_row(types: &[ColumnType], values: &[Value]) -> Vec<u8> {
    let column = |kind: &ColumnType| Column { name: String::new(), kind: *kind, not_null: false };
    let columns: Vec<Column> = types[..values.len()].iter().map(column).collect();
    encode(&columns, values).unwrap()
}

/// Returns integers of every type: constant, narrow, in even steps, and 64 bits wide.
fn integers(rows: u64) -> Sample {
    use ColumnType::{BigInt, Bool, Date, Int, SmallInt, Timestamp};
    Sample::with_columns(&[Bool, SmallInt, Int, Date, BigInt, Timestamp], rows, |n| {
        vec![
            Value::Bool(noise(n) & 1 == 1),
            Value::SmallInt((noise(n) % 200) as i16 - 100),
            Value::Int(n as i32 * 70_001 - 1_000_000),
            Value::Date(20_000),
            Value::BigInt(noise(n).cast_signed()),
            Value::Timestamp(time(n).cast_signed()),
        ]
    })
}

/// Returns decimals of both precisions, decimals with exceptions, and numbers that are not decimals.
fn floats(rows: u64) -> Sample {
    use ColumnType::{Double, Float};
    Sample::with_columns(&[Double, Float, Double, Double, Float], rows, |n| {
        let decimal = ((noise(n) % 2000) as f64 - 500.0) / 100.0;
        let exceptional = match n {
            7 => f64::NAN,
            8 => -0.0,
            9 => f64::INFINITY,
            _ => n as f64 * 0.5,
        };
        vec![
            Value::Double(decimal),
            Value::Float(decimal as f32),
            Value::Double(exceptional),
            Value::Double(f64::from_bits(noise(n) >> 3)),
            Value::Float(f32::from_bits(noise(n) as u32 >> 4)),
        ]
    })
}

/// Returns a column that equals the key, and two with dictionaries.
fn frequent_strings() -> Sample {
    Sample::with_columns(&[ColumnType::Varchar; 3], 40, |n| {
        let state = ["idle", "busy", "", "défaut"][noise(n) as usize % 4];
        [key(n), state.to_owned(), format!("rack{}", n / 20)].map(Value::Varchar).to_vec()
    })
}

/// Returns a full block of unique strings, and a second block whose strings the dictionary no longer takes. They are too
/// short to be compressed.
fn unique_strings() -> Sample {
    const LATER_ROWS: u8 = 50;
    let types = [ColumnType::Varchar];
    let first_block = (0..256).map(|n| format!("{n:02x}"));
    let second_block = (0..LATER_ROWS).map(|n| char::from(b'A' + n).to_string());
    let row =
        |(n, string)| (b"key".to_vec(), NOW - n, encode_row(&types, &[Value::Varchar(string)]));
    Sample::new(&types, (0u64..).zip(first_block.chain(second_block)).map(row))
}

/// Returns columns with some nulls, a column with only nulls, and a column that was added after the first rows.
fn nulls(rows: u64) -> Sample {
    use ColumnType::{BigInt, Double, Int, Varchar};
    Sample::with_columns(&[Int, Double, Varchar, BigInt, Int], rows, |n| {
        let sometimes = |value| if n % 5 == 0 { Value::Null } else { value };
        let mut values = vec![
            sometimes(Value::Int(n as i32)),
            sometimes(Value::Double(n as f64 / 4.0)),
            sometimes(Value::Varchar("note".into())),
            Value::Null,
        ];
        values.extend((n >= 20).then_some(Value::Int(7)));
        values
    })
}

/// Returns a run with two sections, in which one key spans many blocks and the others fill several filter lines.
fn sections() -> Sample {
    let types = [ColumnType::Bool];
    let value = encode_row(&types, &[Value::Bool(true)]);
    let long_key =
        (0..SECTION_BLOCKS as u64 * 256).map(|n| (b"long".to_vec(), time(n), value.clone()));
    let short_keys = (0..150).map(|n| (format!("k{n}").into_bytes(), time(n), value.clone()));
    Sample::new(&types, long_key.chain(short_keys))
}

/// Returns the runs that contain no zstd frame.
fn uncompressed_samples() -> Vec<(String, Sample)> {
    let opaque = || (0..6).map(|n| (key(n).into_bytes(), NOW, vec![0xff; n as usize]));
    let samples = [
        ("integers", integers(40)),
        ("floats", floats(40)),
        ("frequent_strings", frequent_strings()),
        ("unique_strings", unique_strings()),
        ("nulls", nulls(40)),
        ("sections", sections()),
        ("no_schema", Sample::new(&[], opaque())),
        ("malformed_rows", Sample::new(&[ColumnType::Int], opaque())),
        ("empty", Sample::new(&[], [])),
    ];
    samples.map(|(name, sample)| (name.to_owned(), sample)).to_vec()
}

/// Returns the runs that contain zstd frames.
fn compressed_samples() -> Vec<(String, Sample)> {
    let text = |n: u64| format!("line {n} of the log; ").repeat(20);
    let column = Sample::with_columns(&[ColumnType::Varchar], 6, |n| vec![Value::Varchar(text(n))]);
    let opaque = Sample::new(&[], (0..6).map(|n| (key(n).into_bytes(), time(n), text(n).into())));
    vec![("long_strings".into(), column), ("no_schema".into(), opaque)]
}

#[test]
fn runs_match_the_released_format() {
    let samples = since_level(4, |_| uncompressed_samples());
    let rewrite = |sample: &Sample| Sample::new(&sample.types, sample.rows.clone()).bytes;
    assert_golden_round_trip(FILE, "Run", samples, rewrite, Sample::read);
}

#[test]
fn runs_with_summaries_match_the_released_format() {
    let samples = since_level(5, |_| {
        let samples = [("integers", integers(130)), ("floats", floats(130)), ("nulls", nulls(130))];
        samples.map(|(name, sample)| (name.to_owned(), sample)).to_vec()
    });
    let rewrite =
        |sample: &Sample| write_at(Level(5), sample.types.clone(), &mut sample.rows.clone());
    assert_golden_round_trip(FILE, "SummarizedRun", samples, rewrite, Sample::read);
}

/// These runs are only read, because another zstd version may compress differently. The writer decodes every block that
/// it writes, so it cannot deviate from the reader.
#[test]
fn compressed_runs_of_a_release_are_read() {
    let samples = since_level(4, |_| compressed_samples());
    assert_golden_round_trip(FILE, "CompressedRun", samples, |it| it.bytes.clone(), Sample::read);
}

fn encodings(samples: Vec<(String, Sample)>) -> BTreeSet<&'static str> {
    let mut encodings = BTreeSet::new();
    for (_, sample) in samples {
        let run = Run::open(sample.bytes).unwrap();
        let mut reader = run.reader(DiskAccess::Wait);
        let mut row = 0;
        while row < run.rows() {
            let block = reader.block_of(row).unwrap();
            encodings.extend(encodings_of(block));
            row = block.rows().end;
        }
    }
    encodings
}

#[test]
fn the_samples_use_every_encoding() {
    let uncompressed = [
        "all null",
        "some null",
        "direct integers",
        "delta integers",
        "decimals",
        "decimals with exceptions",
        "time",
        "key",
        "dictionary",
        "strings",
        "opaque",
    ];
    assert_eq!(encodings(uncompressed_samples()), uncompressed.into());
    assert_eq!(encodings(compressed_samples()), ["compressed strings", "compressed opaque"].into());
}

#[test]
fn dead_rows_match_the_released_format() {
    const RUN_ROWS: u64 = 1 << 20;
    let ranges = vec![0..1, 2..130, 16_383..16_385, 70_000..RUN_ROWS];
    let samples = |_| vec![("none".into(), Vec::new()), ("ranges".into(), ranges.clone())];
    let write = |ranges: &Vec<Range<u64>>| {
        let mut dead = DeadRows::default();
        for range in ranges {
            dead.insert(range.clone());
        }
        dead.encode()
    };
    let read = |bytes: &[u8]| {
        let dead = DeadRows::decode(bytes, RUN_ROWS).ok_or("the dead rows are malformed")?;
        Ok::<_, &str>(dead.ranges().collect())
    };
    assert_golden_round_trip(FILE, "DeadRows", since_level(4, samples), write, read);
}

#[test]
fn dead_rows_of_shared_runs_match_the_released_format() {
    const RUN_ROWS: u64 = 1 << 20;
    let samples = |_| {
        let ranges = vec![0..1, 70_000..RUN_ROWS];
        let bitmap = vec![0..1, 2..5, 63..66, 100..101];
        vec![("ranges".into(), ranges), ("bitmap".into(), bitmap)]
    };
    let write = |ranges: &Vec<Range<u64>>| {
        let mut mask = DeadRows::default();
        for range in ranges {
            mask.insert(range.clone());
        }
        DeadRows::default().giving_away(&mask, RUN_ROWS).encode()
    };
    let read = |bytes: &[u8]| {
        let dead = DeadRows::decode(bytes, RUN_ROWS).filter(DeadRows::is_shared);
        Ok::<_, &str>(dead.ok_or("the dead rows are malformed")?.ranges().collect())
    };
    assert_golden_round_trip(FILE, "SharedDeadRows", since_level(5, samples), write, read);
}
