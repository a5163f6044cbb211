//! Names the encodings in a block, so that tests can check which ones their samples use.

use super::{
    ALL_NULL, Block, DECIMALS, DICTIONARY, HAS_NULLS, INTEGERS, KEY, STRINGS, TIME, is_set,
};
use crate::codec::input::Input;
use crate::codec::packed::Packed;

/// Returns the names of the encodings that the values of a block use.
pub(crate) fn encodings_of(block: &Block<'_>) -> Vec<&'static str> {
    let rows = block.times().len();
    if !block.has_columns() {
        let is_compressed = are_strings_compressed(Input(block.body), rows);
        return vec![if is_compressed { "compressed opaque" } else { "opaque" }];
    }

    let mut names = Vec::new();
    for column in 0..block.columns {
        let mut input = Input(&block.body[block.column_ends.range(column).start..]);
        let tag = input.byte().unwrap();
        let mut values = rows;
        if tag & HAS_NULLS != 0 {
            let nulls = input.take(rows.div_ceil(8)).unwrap();
            values = (0..rows).filter(|row| !is_set(nulls, *row)).count();
            names.push("some null");
        }
        names.push(column_encoding(tag & !HAS_NULLS, input, values));
    }
    names
}

fn column_encoding(encoding: u8, input: Input<'_>, values: usize) -> &'static str {
    match (encoding, input.0) {
        (ALL_NULL, _) => "all null",
        (INTEGERS, [0, ..]) => "direct integers",
        (INTEGERS, [1, ..]) => "delta integers",
        (DECIMALS, [_exponent, 0, ..]) => "decimals",
        (DECIMALS, _) => "decimals with exceptions",
        (TIME, _) => "time",
        (KEY, _) => "key",
        (DICTIONARY, _) => "dictionary",
        (STRINGS, _) if are_strings_compressed(input, values) => "compressed strings",
        (STRINGS, _) => "strings",
        _ => panic!("the encoding {encoding} is unknown, or its values start with an unknown byte"),
    }
}

fn are_strings_compressed(mut input: Input<'_>, count: usize) -> bool {
    Packed::read(&mut input, count).unwrap();
    input.size().unwrap() > 0
}
