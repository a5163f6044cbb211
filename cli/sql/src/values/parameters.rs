//! Decodes the parameters of a prepared statement. Most text stays a string, which the session casts.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Buf as _;
use datafusion::arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use datafusion::common::ScalarValue;
use postgres_types::{Kind, Type};

use super::binary::NUMERIC_NEGATIVE;
use super::times::{cast_constant, parse_interval};
use super::{EPOCH_DAYS, EPOCH_MICROS, Format, bytea, numeric};
use crate::error::{SqlError, sqlstate};

const MAX_ARRAY_ELEMENTS: usize = 100_000;
const INVALID_BINARY_REPRESENTATION: &str = "22P03";

/// Returns the Arrow type of a parameter that the client has declared. `zone` is the session's time zone.
pub fn arrow_type(declared: &Type, zone: &str) -> DataType {
    match *declared {
        Type::BOOL => DataType::Boolean,
        Type::INT2 => DataType::Int16,
        Type::INT4 => DataType::Int32,
        Type::INT8 | Type::OID => DataType::Int64,
        Type::FLOAT4 => DataType::Float32,
        Type::FLOAT8 => DataType::Float64,
        Type::NUMERIC => numeric::UNCONSTRAINED,
        Type::BYTEA => DataType::Binary,
        Type::DATE => DataType::Date32,
        Type::TIME => DataType::Time64(TimeUnit::Nanosecond),
        Type::TIMESTAMP => DataType::Timestamp(TimeUnit::Microsecond, None),
        Type::TIMESTAMPTZ => DataType::Timestamp(TimeUnit::Microsecond, Some(zone.into())),
        Type::INTERVAL => DataType::Interval(IntervalUnit::MonthDayNano),
        _ => match declared.kind() {
            Kind::Array(element) => DataType::new_list(arrow_type(element, zone), true),
            _ => DataType::Utf8,
        },
    }
}

/// Returns the type in which a client must send a parameter that it has not declared.
pub fn described_type(inferred: &DataType) -> Type {
    match inferred {
        // asyncpg knows this array type before it has looked up any other.
        DataType::List(element) if *element.data_type() == DataType::UInt32 => Type::OID_ARRAY,
        _ => super::postgres_type(inferred),
    }
}

/// Decodes the value of the parameter `$number`.
pub fn decode(
    number: usize,
    value_type: &Type,
    format: Format,
    data: Option<&[u8]>,
) -> Result<ScalarValue, SqlError> {
    let Some(data) = data else { return Ok(ScalarValue::Null) };
    let (value, code) = match format {
        Format::Text => (decode_text(value_type, data), sqlstate::INVALID_TEXT_REPRESENTATION),
        Format::Binary => (decode_binary(value_type, data), INVALID_BINARY_REPRESENTATION),
    };
    value.map_err(|cause| {
        SqlError::new(code, format!("invalid parameter ${number} of type {value_type}: {cause}"))
    })
}

fn decode_text(value_type: &Type, data: &[u8]) -> Result<ScalarValue> {
    let text = std::str::from_utf8(data)?;
    if let Kind::Array(element) = value_type.kind() {
        return decode_text_array(element, text);
    }

    Ok(match (value_type, text.split_once(' ')) {
        (&Type::BYTEA, _) => ScalarValue::Binary(Some(bytea::parse(text)?)),
        (&Type::NUMERIC, _) => decode_numeric(text)?,
        (&Type::INTERVAL, _) => ScalarValue::IntervalMonthDayNano(Some(parse_interval(text)?)),
        // pgJDBC sends a date with an offset, as in `2026-01-15 +01`.
        (&Type::DATE, Some((date, rest))) if !rest.contains("BC") => date.into(),
        (&Type::TIMESTAMPTZ, Some((date, offset))) if offset.starts_with(['+', '-']) => {
            format!("{date} 00:00:00{offset}").into()
        }
        _ => text.into(),
    })
}

fn decode_numeric(text: &str) -> Result<ScalarValue> {
    Ok(cast_constant(&text.into(), &numeric::UNCONSTRAINED)?)
}

/// Decodes a one-dimensional array such as `{a,"b c",NULL}`.
fn decode_text_array(element_type: &Type, text: &str) -> Result<ScalarValue> {
    const USAGE: &str = "it must be a one-dimensional array, such as {a,\"b c\"}";
    let inner = text.trim().strip_prefix('{').and_then(|text| text.strip_suffix('}'));
    let mut rest = inner.context(USAGE)?.trim_ascii();

    let mut elements = Vec::new();
    while !rest.is_empty() && elements.len() <= MAX_ARRAY_ELEMENTS {
        if !elements.is_empty() {
            rest = rest.trim_ascii_start().strip_prefix(',').context(USAGE)?.trim_ascii_start();
        }

        if let Some(quoted) = rest.strip_prefix('"') {
            let mut characters = quoted.chars();
            let mut element = String::new();
            loop {
                match characters.next().context(USAGE)? {
                    '"' => break,
                    '\\' => element.extend(characters.next()),
                    character => element.push(character),
                }
            }
            elements.push(decode_text(element_type, element.as_bytes())?);
            rest = characters.as_str();
        } else {
            let end = rest.find([',', '{', '}', '"', '\\']).unwrap_or(rest.len());
            elements.push(match rest[..end].trim_ascii_end() {
                "" => bail!(USAGE),
                element if element.eq_ignore_ascii_case("null") => ScalarValue::Null,
                element => decode_text(element_type, element.as_bytes())?,
            });
            rest = &rest[end..];
        }
    }
    new_list(elements)
}

fn decode_binary(value_type: &Type, mut data: &[u8]) -> Result<ScalarValue> {
    const OUT_OF_RANGE: &str = "it is out of range";
    let value = match *value_type {
        Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME | Type::CHAR => {
            return decode_text(value_type, data);
        }
        Type::BYTEA => return Ok(ScalarValue::Binary(Some(data.to_vec()))),
        Type::BOOL => (data.try_get_u8()? != 0).into(),
        Type::INT2 => data.try_get_i16()?.into(),
        Type::INT4 => data.try_get_i32()?.into(),
        Type::INT8 => data.try_get_i64()?.into(),
        Type::OID => data.try_get_u32()?.into(),
        Type::FLOAT4 => data.try_get_f32()?.into(),
        Type::FLOAT8 => data.try_get_f64()?.into(),
        Type::NUMERIC => decode_numeric(&read_numeric(&mut data)?)?,
        Type::DATE => ScalarValue::Date32(Some(
            data.try_get_i32()?.checked_add(EPOCH_DAYS).context(OUT_OF_RANGE)?,
        )),
        Type::TIME => ScalarValue::Time64Microsecond(Some(data.try_get_i64()?)),
        Type::TIMESTAMP | Type::TIMESTAMPTZ => {
            let micros = data.try_get_i64()?.checked_add(EPOCH_MICROS).context(OUT_OF_RANGE)?;
            let zone = (*value_type == Type::TIMESTAMPTZ).then(|| "UTC".into());
            ScalarValue::TimestampMicrosecond(Some(micros), zone)
        }
        Type::INTERVAL => {
            let nanos = data.try_get_i64()?.checked_mul(1000).context(OUT_OF_RANGE)?;
            let days = data.try_get_i32()?;
            ScalarValue::new_interval_mdn(data.try_get_i32()?, days, nanos)
        }
        _ => match value_type.kind() {
            Kind::Array(element) => read_array(element, &mut data)?,
            _ => bail!("this type has no binary format here; send it as a string"),
        },
    };

    ensure!(data.is_empty(), "it is {} bytes too long", data.len());
    Ok(value)
}

/// Reads a binary `numeric`, whose digits have the base 10,000, and returns it as text.
fn read_numeric(data: &mut &[u8]) -> Result<String> {
    let digit_count = i32::from(data.try_get_u16()?);
    let weight = i32::from(data.try_get_i16()?);
    let sign = data.try_get_u16()?;
    let _scale = data.try_get_u16()?;
    ensure!(
        matches!(sign, 0 | NUMERIC_NEGATIVE) && weight.abs() < 77,
        "it is out of range; send it as a double"
    );

    let mut text = String::from(if sign == NUMERIC_NEGATIVE { "-" } else { "" });
    let stored_exponents = weight - digit_count + 1..=weight;
    for exponent in (0.min(*stored_exponents.start())..=weight.max(0)).rev() {
        let digit = if stored_exponents.contains(&exponent) { data.try_get_u16()? } else { 0 };
        ensure!(digit < 10_000, "it has the invalid digit {digit}");
        let point = if exponent == -1 { "." } else { "" };
        text.push_str(&format!("{point}{digit:04}"));
    }
    Ok(text)
}

fn read_array(element_type: &Type, data: &mut &[u8]) -> Result<ScalarValue> {
    let dimensions = data.try_get_u32()?;
    let _has_nulls = data.try_get_u32()?;
    let element_oid = data.try_get_u32()?;
    if dimensions == 0 {
        return new_list(Vec::new());
    }
    ensure!(
        dimensions == 1 && element_oid == element_type.oid(),
        "it must be a one-dimensional array of {element_type}"
    );

    let count = data.try_get_u32()?;
    let _lower_bound = data.try_get_i32()?;
    let elements = (0..count).take(MAX_ARRAY_ELEMENTS + 1).map(|_| {
        let Ok(length) = usize::try_from(data.try_get_i32()?) else { return Ok(ScalarValue::Null) };
        decode_binary(element_type, data.split_off(..length).context("it is truncated")?)
    });
    new_list(elements.collect::<Result<_>>()?)
}

/// Builds a list from untyped nulls and values of one scalar type.
fn new_list(mut elements: Vec<ScalarValue>) -> Result<ScalarValue> {
    ensure!(
        elements.len() <= MAX_ARRAY_ELEMENTS,
        "it must have at most {MAX_ARRAY_ELEMENTS} elements"
    );
    let first_value = elements.iter().find(|element| !element.is_null());
    let element_type = first_value.map_or(DataType::Utf8, ScalarValue::data_type);
    ensure!(!element_type.is_nested(), "it must be a one-dimensional array");

    for null in elements.iter_mut().filter(|element| element.is_null()) {
        *null = ScalarValue::try_from(&element_type)?;
    }
    Ok(ScalarValue::List(ScalarValue::new_list_nullable(&elements, &element_type)))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::super::Column;
    use super::*;

    fn random_value(random: &mut StdRng) -> ScalarValue {
        let number = random.random_range(-100_000..100_000);
        let micros = i64::from(number) * 123_456_789;
        let words = ["", "", "NULL", " ", ",", "\"", "\\", "{", "}", "é"];
        let text: String = (0..3).map(|_| *words.choose(random).unwrap()).collect();
        let values = [
            ScalarValue::Boolean(Some(number > 0)),
            ScalarValue::Int64(Some(random.random())),
            ScalarValue::Float64(Some(random.random())),
            ScalarValue::Decimal128(Some(number.into()), 20, random.random_range(0..10)),
            ScalarValue::Binary(Some(text.clone().into_bytes())),
            ScalarValue::Utf8(Some(text)),
            ScalarValue::Date32(Some(number)),
            ScalarValue::TimestampMicrosecond(Some(micros), Some("UTC".into())),
            ScalarValue::new_interval_mdn(number % 30, -number % 7, micros * 1000),
        ];

        let value = values.choose(random).unwrap().clone();
        if random.random() {
            value
        } else {
            new_list(vec![value.clone(), ScalarValue::Null, value]).unwrap()
        }
    }

    #[test]
    fn encoded_values_are_decoded_and_corrupt_ones_never_panic() {
        let mut random = StdRng::seed_from_u64(0);
        for format in [Format::Text, Format::Binary].repeat(2000) {
            let value = random_value(&mut random);
            let column =
                Column::new(&value.to_array().unwrap(), "-03:30".parse().unwrap()).unwrap();
            let mut field = BytesMut::new();
            column.write_field(0, format, &mut field).unwrap();

            let mut data = field[4..].to_vec();
            let decoded = decode(1, &column.value_type, format, Some(&data)).unwrap();
            assert_eq!(decoded.cast_to(&value.data_type()).unwrap(), value, "{field:?}");

            while !data.is_empty() {
                let position = random.random_range(0..data.len());
                data[position] = random.random();
                let _ = decode(1, &column.value_type, format, Some(&data));
                data.truncate(position);
            }
        }
    }
}
