//! Converts between `numeric`, which is an Arrow decimal, and floats or text.
//!
//! Arrow multiplies a float by a power of ten, so that `1.005::numeric(4, 2)` would be `1.00`. These conversions go
//! through the decimal digits instead, as PostgreSQL's do.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray as _, Decimal256Array, StringArray};
use datafusion::arrow::compute::cast_with_options;
use datafusion::arrow::datatypes::{DECIMAL256_MAX_PRECISION, DataType, Float64Type, i256};
use datafusion::common::Result;
use datafusion::common::format::DEFAULT_CAST_OPTIONS;

use crate::error::{SqlError, sqlstate};

const UNCONSTRAINED_SCALE: i8 = 24;

/// The type of a `numeric` without a precision, which in PostgreSQL has as many decimal places as its value needs.
pub const UNCONSTRAINED: DataType =
    DataType::Decimal256(DECIMAL256_MAX_PRECISION, UNCONSTRAINED_SCALE);

/// Recognizes [`UNCONSTRAINED`], and the results of arithmetic on it.
pub fn is_unconstrained(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Decimal256(DECIMAL256_MAX_PRECISION, UNCONSTRAINED_SCALE..))
}

/// Returns the number of decimal places, if the type is a decimal.
pub fn scale(data_type: &DataType) -> Option<i8> {
    use DataType::{Decimal32, Decimal64, Decimal128, Decimal256};
    match *data_type {
        Decimal32(_, scale) | Decimal64(_, scale) | Decimal128(_, scale) | Decimal256(_, scale) => {
            Some(scale)
        }
        _ => None,
    }
}

/// Returns whether a cast needs [`convert`].
pub fn needs_conversion(source: &DataType, target: &DataType) -> bool {
    let is_inexact = |data_type: &DataType| data_type.is_floating() || data_type.is_string();
    (source.is_decimal() && is_inexact(target)) || (is_inexact(source) && target.is_decimal())
}

/// Casts decimals to floats or text, or the reverse.
pub fn convert(values: &ArrayRef, target: &DataType) -> Result<ArrayRef> {
    let source = values.data_type();
    let texts: StringArray = if source.is_floating() {
        // PostgreSQL keeps only the digits that every float of the type can hold.
        let places =
            if *source == DataType::Float32 { f32::DIGITS } else { f64::DIGITS } as usize - 1;
        let doubles = cast(values, &DataType::Float64)?;
        let doubles = doubles.as_primitive::<Float64Type>().iter();
        doubles.map(|double| Some(format!("{:.places$e}", double?))).collect()
    } else if is_unconstrained(source) {
        let padded = cast(values, &DataType::Utf8)?;
        let padded = padded.as_string::<i32>().iter();
        padded.map(|text| Some(text?.trim_end_matches('0').trim_end_matches('.'))).collect()
    } else {
        cast(values, &DataType::Utf8)?.as_string().clone()
    };

    let converted: ArrayRef = match scale(target) {
        Some(scale) => {
            let numbers =
                texts.iter().map(|text| text.map(|text| parse(text, scale, target)).transpose());
            let numbers = numbers.collect::<Result<Decimal256Array, _>>()?;
            Arc::new(numbers.with_precision_and_scale(DECIMAL256_MAX_PRECISION, scale)?)
        }
        None => Arc::new(texts),
    };

    // Between decimals of the same scale, this cast checks the precision.
    cast(&converted, target)
}

/// Converts numbers of any type to the nearest doubles.
pub fn to_doubles(numbers: &ArrayRef) -> Result<ArrayRef> {
    if numbers.data_type().is_decimal() {
        convert(numbers, &DataType::Float64)
    } else {
        cast(numbers, &DataType::Float64)
    }
}

fn cast(values: &ArrayRef, target: &DataType) -> Result<ArrayRef> {
    Ok(cast_with_options(values, target, &DEFAULT_CAST_OPTIONS)?)
}

/// Parses a number such as `-1.5e3` into a count of units of the last decimal place, rounding a tie away from zero.
fn parse(text: &str, scale: i8, target: &DataType) -> Result<i256, SqlError> {
    let Some((digits, exponent)) = split_digits(text) else {
        let message =
            format!("'{text}' is not a valid numeric; for NaN and infinity, use double precision");
        return Err(SqlError::new(sqlstate::INVALID_TEXT_REPRESENTATION, message));
    };
    let out_of_range = || {
        let message = format!(
            "{text} is out of range for this numeric; give its precision and scale, or use double precision"
        );
        SqlError::new(sqlstate::NUMERIC_VALUE_OUT_OF_RANGE, message)
    };
    if digits.is_empty() {
        return Ok(i256::ZERO);
    }

    // The digits are padded or shortened, so that one more remains than the scale needs.
    let length = digits.len() as i64 + exponent + i64::from(scale) + 1;
    if length > DECIMAL256_MAX_PRECISION.into() {
        return Err(out_of_range());
    }
    let length = length.max(0) as usize;
    let tenths =
        i256::from_string(&format!("0{digits:0<length$.length$}")).ok_or_else(out_of_range)?;
    let units = (tenths + i256::from(5)) / i256::from(10);

    if units == i256::ZERO && is_unconstrained(target) {
        return Err(out_of_range());
    }
    Ok(if text.trim_start().starts_with('-') { -units } else { units })
}

/// Returns the digits of a number without leading zeros, and the power of ten by which they are multiplied.
fn split_digits(text: &str) -> Option<(String, i64)> {
    let text = text.trim();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));

    let digits = [integer, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let exponent = i64::from(exponent.parse::<i32>().ok()?) - fraction.len() as i64;
    Some((digits.trim_start_matches('0').to_owned(), exponent))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn any_text_is_parsed_as_rust_parses_it_or_is_rejected() {
        let target = DataType::Decimal128(38, 3);
        let parts = ["0", "1", "5", "49", "0005", ".", "-", "+", "e", " ", "é", "2147483647"];
        let mut random = StdRng::seed_from_u64(0);
        let mut accepted = 0;

        for _ in 0..20_000 {
            let count = random.random_range(0..6);
            let text: String = (0..count).map(|_| *parts.choose(&mut random).unwrap()).collect();
            let Ok(units) = parse(&text, 3, &target) else { continue };

            let expected = text.trim().parse::<f64>().unwrap() * 1000.0;
            let actual = units.to_string().parse::<f64>().unwrap();
            assert!(
                (actual - expected).abs() <= 0.5001 + expected.abs() * 1e-15,
                "{text}: {units}"
            );
            accepted += 1;
        }
        assert!(accepted > 2000, "{accepted}");
    }
}
