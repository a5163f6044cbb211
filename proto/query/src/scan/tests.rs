//! Tests of the layout of batches, their limits, and the validation of messages.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use stela_types::row::{self, Field, Value};
use stela_types::schema::Column;

use super::*;
use crate::ColumnBatch;

const TYPES: [ColumnType; 9] = [
    ColumnType::Bool,
    ColumnType::SmallInt,
    ColumnType::Varchar,
    ColumnType::Int,
    ColumnType::BigInt,
    ColumnType::Float,
    ColumnType::Double,
    ColumnType::Date,
    ColumnType::Timestamp,
];

fn projection_of(outputs: Vec<i32>) -> Result<Projection, Refusal> {
    let column = |kind: ColumnType| Column { name: kind.to_string(), kind, not_null: false };
    let table = Table { columns: TYPES.map(column).into(), ..Table::new("t", 1, 1) };
    Projection::from_wire(&pb::Projection { outputs, ..Default::default() }, Arc::new(table))
}

/// Derives a value of each type from a number.
fn values_of(number: Option<i16>) -> Vec<Value> {
    let Some(number) = number else { return vec![Value::Null; TYPES.len()] };
    let text = number.to_string();
    let candidates = [
        Field::Bool(number > 0),
        Field::Whole(number.into()),
        Field::Real(number.into()),
        Field::Text(&text),
    ];
    TYPES.map(|kind| candidates.iter().find_map(|field| field.value(kind)).unwrap()).into()
}

fn batch_of(projection: &Projection, numbers: &[Option<i16>]) -> Vec<ColumnBuffers> {
    let mut builder = BatchBuilder::new(projection, usize::MAX);
    for number in numbers {
        let encoded = row::encode(&projection.table.columns, &values_of(*number)).unwrap();
        assert_eq!(builder.add_rows(&[(1, &encoded[..])], &[]), Ok(1));
    }

    let reply = builder.finish();
    projection.decode_columns(reply.columns, reply.rows).unwrap()
}

#[test]
fn buffers_have_the_layout_of_arrow() {
    let columns = batch_of(&projection_of(vec![0, 1, 2]).unwrap(), &[Some(-2), None, Some(7)]);

    assert_eq!(columns[0].validity[..], [0b1111_1101]);
    assert_eq!(columns[0].values[..], [0b100]);
    assert_eq!(columns[1].values[..], [0xfe, 0xff, 0, 0, 7, 0]);
    assert_eq!(columns[2].offsets[..], [0, 0, 0, 0, 2, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0]);
    assert_eq!(columns[2].values, "-27");
}

#[test]
fn a_null_takes_one_bit_in_a_message() {
    let projection = projection_of((1..9).collect()).unwrap();
    let encoded = row::encode(&projection.table.columns, &values_of(None)).unwrap();
    let mut builder = BatchBuilder::new(&projection, usize::MAX);
    assert_eq!(builder.add_rows(&[(1, &encoded[..]); 800], &[]), Ok(800));

    for column in builder.finish().columns {
        assert_eq!(column.validity.len(), 100);
        assert!(column.values.is_empty() && column.offsets.len() <= size_of::<u32>());
    }
}

#[test]
fn unknown_and_repeated_outputs_are_rejected() {
    assert!(projection_of(vec![8, -1, -2, 0]).is_ok());
    for outputs in [vec![9], vec![-3], vec![-4], vec![2, 0, 2], vec![i32::MAX]] {
        assert!(projection_of(outputs.clone()).is_err(), "{outputs:?}");
    }
}

#[test]
fn repeated_long_key_fills_a_batch_within_a_block() {
    let projection = projection_of(vec![-1]).unwrap();
    let key = vec![b'k'; FULL_BATCH_BYTES / 16];
    let keys = [&key[..]; 100];

    let mut builder = BatchBuilder::new(&projection, usize::MAX);
    assert_eq!(builder.add_columns(&ColumnBatch::default(), 0..100, &keys), 16);
    let mut builder = BatchBuilder::new(&projection, usize::MAX);
    assert_eq!(builder.add_rows(&[(1, &b""[..]); 100], &keys), Ok(16));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn values_of_every_type_survive_a_batch(numbers in vec(any::<Option<i16>>(), 0..20)) {
        let columns = batch_of(&projection_of((0..9).collect()).unwrap(), &numbers);
        for (row, number) in numbers.into_iter().enumerate() {
            let values: Vec<_> = columns.iter().map(|column| column.value(row)).collect();
            prop_assert_eq!(values, values_of(number));
        }
    }

    #[test]
    fn only_offsets_that_delimit_strings_are_accepted(inner in vec(0..6u32, 0..3), last in 3..6u32) {
        let text = "aéb";
        let offsets = [vec![0], inner, vec![last]].concat();
        let is_string = |ends: &[u32]| text.get(ends[0] as usize..ends[1] as usize).is_some();
        let is_valid = last as usize == text.len() && offsets.windows(2).all(is_string);

        let rows = offsets.len() as u32 - 1;
        let offsets = offsets.into_iter().flat_map(u32::to_le_bytes).collect();
        let message = pb::ColumnBuffers { offsets, values: text.into(), ..Default::default() };
        let kind = FieldType::Column(ColumnType::Varchar);
        prop_assert!(ColumnBuffers::from_wire(message.clone(), kind, rows + 1).is_err());
        prop_assert_eq!(ColumnBuffers::from_wire(message, kind, rows).is_ok(), is_valid);
    }
}
