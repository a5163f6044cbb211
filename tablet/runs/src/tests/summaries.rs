//! Compares the summaries of blocks with their rows.

use stela_types::float_sum::FloatSum;
use stela_types::row::{Field, Locator};
use stela_types::summary::{ColumnSum, ColumnSummary};

use super::*;
use crate::fuzz::write_at;
use crate::source::CHECKSUM_BYTES;

fn is_less(a: Field<'_>, b: Field<'_>) -> bool {
    match (a, b) {
        (Field::Bool(a), Field::Bool(b)) => !a && b,
        (Field::Whole(a), Field::Whole(b)) => a < b,
        (Field::Text(a), Field::Text(b)) => a < b,
        (Field::Real(a), Field::Real(b)) => a < b || (!a.is_nan() && b.is_nan()),
        _ => panic!("{a:?} and {b:?} have different types"),
    }
}

fn check_summary(summary: &ColumnSummary<'_>, column: &Locator<'_>, rows: &[Row]) {
    let fields = rows.iter().map(|(_, time, row)| (column.field(row).unwrap(), *time));
    let values: Vec<_> = fields.filter(|(field, _)| *field != Field::Null).collect();
    assert_eq!((summary.count, summary.has_nulls), (values.len(), values.len() < rows.len()));

    // The debug format distinguishes the zeros, and makes NaN equal to itself.
    if let Some(extremes) = summary.extremes {
        let min = values.iter().reduce(|a, b| if is_less(b.0, a.0) { b } else { a });
        let max = values.iter().reduce(|a, b| if is_less(a.0, b.0) { b } else { a });
        let stored = extremes.map(|extreme| Some((extreme.value, extreme.time)));
        assert_eq!(format!("{stored:?}"), format!("{:?}", [min, max]));
    }

    let mut integers = 0i128;
    let mut floats = FloatSum::default();
    for (field, _) in values {
        match field {
            Field::Bool(flag) => integers += i128::from(flag),
            Field::Whole(number) => integers += i128::from(number),
            Field::Real(number) => floats.add(number),
            Field::Null | Field::Text(_) => {}
        }
    }
    match summary.sum {
        Some(ColumnSum::Integer(sum)) => assert_eq!(sum, integers),
        Some(ColumnSum::Float(exact)) => assert_eq!(exact.sum, floats),
        None => {}
    }
}

/// Checks all summaries of a random run, and returns how many of them have a sum.
fn check_run(level: Level, seed: u64) -> usize {
    let columns = TYPES.map(|kind| Column { name: String::new(), kind, not_null: false });
    let mut rows = random_rows(seed, 500);
    let run = Run::open(write_at(level, TYPES.to_vec(), &mut rows)).unwrap();
    let mut reader = run.reader(DiskAccess::Wait);

    let mut sums = 0;
    let mut start = 0;
    while start < rows.len() {
        let end = reader.block_of(start as u64).unwrap().rows().end as usize;
        for (index, kind) in TYPES.into_iter().enumerate() {
            let Some(summary) = reader.summary(index, kind) else { continue };
            check_summary(&summary, &Locator::new(&columns, index), &rows[start..end]);
            sums += usize::from(summary.sum.is_some());
        }
        start = end;
    }
    sums
}

#[test]
fn summaries_match_their_rows_and_are_stored_from_level_5() {
    assert!((0..40).map(|seed| check_run(Level(5), seed)).sum::<usize>() > 100);
    assert_eq!((0..8).map(|seed| check_run(Level(4), seed)).sum::<usize>(), 0);
}

#[test]
fn a_summary_only_appends_a_few_bytes_to_a_block_of_level_4() {
    let types = [ColumnType::Double];
    let reading = |n: u64| Value::Double((1500 + n * n % 1000) as f64 / 100.0);
    let row = |n: u64| (b"key".to_vec(), n, encode_row(&types, &[reading(n)]));
    let mut rows: Vec<Row> = (0..256).map(row).collect();

    let [plain, summarized] = [Level(4), Level(5)].map(|level| {
        let bytes = write_at(level, types.to_vec(), &mut rows);
        let run = Run::open(bytes.clone()).unwrap();
        let block_bytes = run.reader(DiskAccess::Wait).block_of(0).unwrap().stored_bytes();
        bytes[..block_bytes - CHECKSUM_BYTES].to_vec()
    });

    let appended = summarized.strip_prefix(plain.as_slice()).unwrap();
    assert!((1..=16).contains(&appended.len()), "{appended:?}");
}
