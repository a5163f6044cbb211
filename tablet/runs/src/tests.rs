//! Tests of entire runs.

mod summaries;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng as _};
use stela_types::level::Level;
use stela_types::row::{Value, encode};
use stela_types::schema::{Column, ColumnType};

use crate::fuzz::{self, Row, read_all, write};
use crate::{DiskAccess, Run, RunBytes, RunError, RunWriter, key_hash};

const TYPES: [ColumnType; 10] = [
    ColumnType::Varchar,
    ColumnType::Timestamp,
    ColumnType::Double,
    ColumnType::Varchar,
    ColumnType::Float,
    ColumnType::Bool,
    ColumnType::SmallInt,
    ColumnType::Int,
    ColumnType::Date,
    ColumnType::BigInt,
];

fn encode_row(types: &[ColumnType], values: &[Value]) -> Vec<u8> {
    let column = |kind: &ColumnType| Column { name: String::new(), kind: *kind, not_null: false };
    encode(&types[..values.len()].iter().map(column).collect::<Vec<_>>(), values).unwrap()
}

/// Returns a value. `style` selects how regular the values of a run are, and so which encodings it gets.
fn random_value(random: &mut StdRng, kind: ColumnType, style: u32) -> Value {
    let special = [f64::NAN, -0.0, f64::INFINITY, f64::MIN_POSITIVE, f64::MAX, 0.1 + 0.2];
    let (integer, float) = match style % 4 {
        0 => (7, 1.5),
        1 if random.random_ratio(1, 40) => (i64::MIN, special[random.random_range(0..6)]),
        1 | 2 => (random.random_range(-99..99), f64::from(random.random_range(-999..9999)) / 100.0),
        _ => (random.random(), f64::from_bits(random.random())),
    };
    match kind {
        _ if style & 4 != 0 && random.random_ratio(1, 1 + style % 3) => Value::Null,
        ColumnType::Bool => Value::Bool(integer & 1 == 1),
        ColumnType::SmallInt => Value::SmallInt(integer as i16),
        ColumnType::Int => Value::Int(integer as i32),
        ColumnType::Date => Value::Date(integer as i32),
        ColumnType::BigInt => Value::BigInt(integer),
        ColumnType::Timestamp => Value::Timestamp(integer),
        ColumnType::Float => Value::Float(float as f32),
        ColumnType::Double => Value::Double(float),
        ColumnType::Varchar => Value::Varchar(integer.to_string().repeat(style as usize / 8 % 20)),
    }
}

fn random_rows(seed: u64, count: usize) -> Vec<Row> {
    let mut random = StdRng::seed_from_u64(seed);
    let styles: [u32; 10] = std::array::from_fn(|_| random.random_range(0..1000));
    let keys = 1 << random.random_range(0..12);
    let max_time = [3, 1000, u64::MAX][random.random_range(0..3)];
    let has_short_rows = random.random_bool(0.3);
    let has_junk = random.random_bool(0.2);

    let row = |_| {
        // Some keys are much more frequent than others.
        let rank = random.random_range(0..keys);
        let key = format!("k{}", random.random_range(0..=rank));
        let time = random.random_range(0..=max_time);

        let mut values: Vec<Value> = TYPES
            .iter()
            .zip(styles)
            .map(|(t, style)| random_value(&mut random, *t, style))
            .collect();
        if !styles[0].is_multiple_of(3) {
            (values[0], values[1]) = (Value::Varchar(key.clone()), Value::Timestamp(time as i64));
        }
        if has_short_rows {
            values.truncate(random.random_range(7..=10));
        }

        let mut value = encode_row(&TYPES, &values);
        if has_junk && random.random_ratio(1, 300) {
            value.resize(random.random_range(0..100_000), 2);
        }
        (key.into_bytes(), time, value)
    };

    (0..count).map(row).collect()
}

fn check_searches(run: &Run, rows: &[Row]) {
    let mut reader = run.reader(DiskAccess::Wait);
    let mut first = 0;
    for of_key in rows.chunk_by(|a, b| a.0 == b.0) {
        let key = &of_key[0].0;
        let entry = reader.find(key_hash(key), key).unwrap().unwrap();
        assert_eq!(entry.rows, first..first + of_key.len() as u64);

        let probes = of_key.iter().step_by(37).flat_map(|row| [row.1, row.1.saturating_sub(1)]);
        for time in probes.chain([0, u64::MAX]) {
            let newer = of_key.partition_point(|row| row.1 > time) as u64;
            assert_eq!(reader.first_row_up_to(&entry, time), Ok(first + newer), "time {time}");

            let not_older = of_key.partition_point(|row| row.1 >= time) as u64;
            let at_time = Ok(first + newer..first + not_older);
            assert_eq!(reader.rows_at(entry.hash, key, time), at_time);
            assert_eq!(run.reader(DiskAccess::Wait).rows_at(entry.hash, key, time), at_time);
        }
        assert_eq!(reader.key_of(entry.rows.end - 1).as_ref(), Ok(&entry));

        let absent = [&key[..], b"?"].concat();
        assert_eq!(reader.find(key_hash(&absent), &absent), Ok(None));
        assert_eq!(reader.rows_at(entry.hash, &absent, entry.newest), Ok(0..0));
        let successor = reader.seek(entry.hash, &absent).unwrap();
        assert_eq!(successor, reader.next_key(&entry).unwrap());

        first = entry.rows.end;
    }
}

fn check_skips(run: &Run, seed: u64) {
    let mut reader = run.reader(DiskAccess::Wait);
    let mut random = StdRng::seed_from_u64(seed);
    let first = reader.seek(0, &[]).unwrap();
    let entries: Vec<_> =
        std::iter::successors(first, |entry| reader.next_key(entry).unwrap()).collect();
    for (number, entry) in entries.iter().enumerate().step_by(7) {
        let bound = &entries[random.random_range(number..entries.len())];
        let slack = random.random_range(0..2);
        for (hash_limit, row_limit) in
            [(bound.hash + slack, u64::MAX), (u64::MAX, bound.rows.start.saturating_sub(slack))]
        {
            let expected = entries[number + 1..].iter().rfind(|next| {
                next.starts_block() && next.hash < hash_limit && next.rows.start <= row_limit
            });
            assert_eq!(reader.skip_keys(entry, hash_limit, row_limit).unwrap().as_ref(), expected);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    #[test]
    fn any_rows_are_read_back_unchanged(seed: u64, count in prop_oneof![3 => 0..20usize, 3 => 0..3000usize, 1 => 20_000..21_000usize], has_schema: bool) {
        let mut rows = random_rows(seed, count);
        let run = Run::open(write(if has_schema { TYPES.to_vec() } else { Vec::new() }, &mut rows)).unwrap();
        prop_assert!(read_all(&run).unwrap() == rows);
        prop_assert_eq!(run.rows(), rows.len() as u64);
        prop_assert_eq!(run.keys(), rows.chunk_by(|a, b| a.0 == b.0).count() as u64);
        check_searches(&run, &rows);
        check_skips(&run, seed);
    }

    #[test]
    fn malformed_runs_with_valid_checksums_cause_no_panic(seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let good = write(TYPES.to_vec(), &mut random_rows(seed, 300));
        for _ in 0..60 {
            let mut bytes = good.clone();
            for _ in 0..random.random_range(1..4) {
                // The headers of the first block and the footer have the most structure.
                let at = random.random_range(0..bytes.len());
                let at = [at, at % 100, bytes.len() - 1 - at % 300][random.random_range(0..3)];
                bytes[at] = [random.random(), 0, 255][random.random_range(0..3)];
            }
            fuzz::run(&bytes);
        }
    }
}

#[test]
fn no_flipped_bit_changes_a_result() {
    let value = |n: u64| [Value::Varchar(format!("text{}", n % 9)), Value::Timestamp(n as i64 * 7)];
    let row = |n: u64| (vec![(n % 100).min(50) as u8], n, encode_row(&TYPES, &value(n)));
    let mut rows: Vec<Row> = (0..600).map(row).collect();
    let good = write(TYPES.to_vec(), &mut rows);
    let mut detected = 0;
    for at in 0..good.len() {
        let mut bytes = good.clone();
        bytes[at] ^= 1 << (at % 8);
        match Run::open(bytes).and_then(|run| read_all(&run)) {
            Ok(found) => assert!(found == rows, "byte {at}"),
            Err(_) => detected += 1,
        }
    }
    // Only the first fence is never read, because the footer has a copy of it.
    assert_eq!(detected, good.len() - crate::fence::FENCE_BYTES);
}

/// Returns `count` keys of 16 bytes that have the same hash, by inverting the mixing step of MurmurHash64A.
fn colliding_keys(count: u64) -> Vec<Vec<u8>> {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    const INVERSE: u64 = 0x5f7a_0ea7_e59b_19bd;
    let mix = |word: u64, factor: u64| {
        let word = word.wrapping_mul(factor);
        (word ^ word >> 47).wrapping_mul(factor)
    };
    let key = |first: u64| {
        let state = (crate::HASH_SEED ^ 16u64.wrapping_mul(M) ^ mix(first, M)).wrapping_mul(M);
        [first.to_le_bytes(), mix(state, INVERSE).to_le_bytes()].concat()
    };
    (0..count).map(key).collect()
}

#[test]
fn keys_with_equal_hashes_stay_apart() {
    let keys = colliding_keys(120);
    assert!(keys.iter().all(|key| key_hash(key) == key_hash(&keys[0])));
    let mut rows = random_rows(1, 500);
    for (key, count) in keys.iter().zip([1, 700, 90].into_iter().cycle()) {
        rows.extend((0..count).map(|time| (key.clone(), time, key.clone())));
    }
    let run = Run::open(write(Vec::new(), &mut rows)).unwrap();
    assert!(read_all(&run).unwrap() == rows);
    check_searches(&run, &rows);
}

#[test]
fn rows_out_of_order_are_rejected() {
    let mut writer = RunWriter::new(Vec::new(), Vec::new(), Level::KNOWN).unwrap();
    writer.start_key(b"a").unwrap();
    writer.push(5, b"").unwrap();
    assert!(writer.push(6, b"").is_err());
    assert!(writer.start_key(b"a").is_err());
}

#[test]
fn regular_columns_take_a_few_bits_per_value() {
    let mut random = StdRng::seed_from_u64(1);
    let mut rows = Vec::new();
    for host in 0..20 {
        let key = format!("host{host}");
        let mut percent = 5000;
        for time in (0..2000).map(|n| 1_790_000_000_000 + n * 10_000) {
            percent += random.random_range(-3..=3);
            let state = ["idle", "busy"][random.random_range(0..2)];
            let values = [
                Value::Varchar(key.clone()),
                Value::Timestamp(time as i64),
                Value::Double(f64::from(percent) / 100.0),
                Value::Varchar(state.into()),
            ];
            rows.push((key.clone().into_bytes(), time, encode_row(&TYPES, &values)));
        }
    }
    let bytes = write(TYPES.to_vec(), &mut rows).len();
    assert!(bytes < rows.len(), "{bytes} bytes for {} rows", rows.len());
}

#[test]
fn incompressible_values_grow_by_less_than_5_percent() {
    let mut random = StdRng::seed_from_u64(1);
    for has_schema in [false, true] {
        let row = |n: u64| {
            let noise: Vec<u8> = (0..100).map(|_| random.random()).collect();
            let header: &[u8] = if has_schema { &[2, 1, 0, 0, 100, 0, 0, 0] } else { &[] };
            (
                format!("key{}", n % 200).into_bytes(),
                1_790_000_000_000 + n * 7 % 1000 + n,
                [header, &noise].concat(),
            )
        };
        let mut rows: Vec<Row> = (0..20_000).map(row).collect();
        let bytes = write(TYPES[..usize::from(has_schema)].to_vec(), &mut rows).len();
        assert!(bytes <= rows.len() * 105, "{bytes} bytes for {} rows", rows.len());
    }
}

/// A run of which only the pages in a bit set are in memory.
struct Paged(Vec<u8>, Arc<AtomicU64>);

fn pages(range: &Range<usize>) -> u64 {
    (range.start / 4096..range.end.div_ceil(4096)).map(|page| 1 << page).sum()
}

impl RunBytes for Paged {
    fn bytes(&self) -> &[u8] {
        &self.0
    }

    fn is_resident(&self, range: Range<usize>) -> bool {
        pages(&range) & !self.1.load(Ordering::Relaxed) == 0
    }
}

#[test]
fn a_reader_that_must_not_wait_names_the_few_pages_that_it_needs() {
    let row = |n: u64| {
        (format!("k{}", n % 500).into_bytes(), n, key_hash(&n.to_le_bytes()).to_le_bytes().to_vec())
    };
    let mut rows: Vec<Row> = (0..20_000).map(row).collect();
    let resident = Arc::new(AtomicU64::new(0));
    let run = Run::open(Paged(write(Vec::new(), &mut rows), resident.clone())).unwrap();
    let entry = loop {
        match run.reader(DiskAccess::NoWait).find(key_hash(b"k7"), b"k7") {
            Err(RunError::NotResident(range)) => {
                resident.fetch_or(pages(&range), Ordering::Relaxed)
            }
            found => break found.unwrap().unwrap(),
        };
    };
    assert_eq!(entry.rows.count(), 40);
    assert!((2..=5).contains(&resident.load(Ordering::Relaxed).count_ones()));
}
