//! Compare-and-put: stores a row only if the expected row is still the newest of its key.

use serde::Serialize;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::row::Value;

use super::write::{encode_row, rejected_write};
use crate::clock::now;
use crate::fields::{self, Fields};
use crate::key::ExactKeyMatcher;
use crate::read::{Get, ReadFrom};
use crate::write::{PutMode, PutOptions};
use crate::{TableHandle, WriteError};

/// Returns whether two values are equal, treating NaN as equal to itself.
fn values_equal(one: &Value, other: &Value) -> bool {
    let are_nan = match (one, other) {
        (Value::Float(one), Value::Float(other)) => one.is_nan() && other.is_nan(),
        (Value::Double(one), Value::Double(other)) => one.is_nan() && other.is_nan(),
        _ => false,
    };
    are_nan || one == other
}

/// Returns whether `given` could be `stored` rounded to 53 bits, as happens in JavaScript.
fn is_rounded_from(given: &Value, stored: &Value) -> bool {
    match (given, stored) {
        (Value::BigInt(given), Value::BigInt(stored)) => {
            given.unsigned_abs() >= 1 << 53 && *given as f64 == *stored as f64
        }
        _ => false,
    }
}

/// Implements [`TableHandle::put_if_newest`]. `rounded` names the columns whose integers may have been rounded to 53
/// bits. If both rows have the same rounded value, the new row keeps the exact stored value. A retry with the same `id`
/// gets the first result.
pub(crate) async fn put_if_newest<T: Serialize + ?Sized>(
    table: &TableHandle,
    expected: Option<&T>,
    new: &T,
    rounded: &[&str],
    id: Option<&str>,
) -> Result<bool, WriteError> {
    let expected = expected.map(|row| fields::serialize_row(table.schema(), row)).transpose();
    let expected = expected.map_err(rejected_write)?;
    let (mut given, time) =
        fields::serialize_new_row(table.schema(), new).map_err(rejected_write)?;
    let time = time.unwrap_or_else(now);
    let new = encode_row(table, (given.clone(), None), time).map_err(WriteError::Refused)?;
    let Some((index, key)) = new.dimensions.first() else {
        return Err(WriteError::Refused(Code::InvalidDimension.into()));
    };
    let once = id.map(|id| format!("exchange {id} {key:?}"));
    // Read the stored bytes, because the cluster compares those, and they depend on the schema version that wrote them.
    let (client, get) = (&table.client, Get::default());
    let newest = client.find(table, *index, key, get, ReadFrom::Leader).await;
    let newest = newest.map_err(WriteError::Refused)?;
    // The cluster compares the newest row of the encoded key, which may belong to other column values.
    let definition = table.routes.definition();
    if let Some((_, value)) = &newest
        && ExactKeyMatcher::for_row(&definition, *index, &new.value)
            .is_some_and(|only| !only.matches_row(value))
    {
        let key = String::from_utf8_lossy(key);
        let text = format!(
            "rows cannot be compared under the key '{key}', which the index also has for rows with other columns: create the table again, since indexes tell them apart from format level 3 on"
        );
        return Err(WriteError::Refused(Refusal::new(Code::InvalidParameter, text)));
    }
    let same = match (&newest, &expected) {
        (None, None) => true,
        (Some((ts, value)), Some((fields, time))) => {
            let same = match fields {
                Fields::Plain { key: of, value: expected } => (of, expected) == (key, value),
                Fields::Columns(values) => table.decode(value).is_ok_and(|stored| {
                    restore_rounded_values(table, (values, &stored), &mut given, rounded);
                    let same = |(at, (stored, value)): (usize, (&Value, &Value))| {
                        let column = table.schema().columns.get(at).map(|c| c.name.as_str());
                        let is_rounded = || column.is_some_and(|name| rounded.contains(&name));
                        values_equal(stored, value)
                            || is_rounded() && is_rounded_from(value, stored)
                    };
                    // Columns that were added since are null.
                    stored.len() >= values.len() && stored.iter().zip(values).enumerate().all(same)
                }),
            };
            same && time.is_none_or(|time| time == *ts)
        }
        _ => false,
    };
    if !same && once.is_some() {
        // An earlier attempt may have stored the row. For a known id the leader returns the original result. It records
        // an unknown id as not stored, because no row matches this random expected value.
        let newest =
            Some(Some(pb::ScanRow { ts: 0, value: rand::random::<[u8; 16]>().to_vec().into() }));
        let how = PutOptions { newest, once, ..PutMode::Always.into() };
        return Ok(!client.put_rows(table, vec![new], how).await?.existed);
    }
    if !same {
        return Ok(false);
    }
    let new = if rounded.is_empty() {
        new
    } else {
        encode_row(table, (given, None), time).map_err(WriteError::Refused)?
    };
    Ok(!client.put_if_newest_once(table, new, newest, once).await?.existed)
}

/// Replaces unchanged rounded integers in the new row with their exact stored values.
fn restore_rounded_values(
    table: &TableHandle,
    (expected, stored): (&[Value], &[Value]),
    new: &mut Fields,
    rounded: &[&str],
) {
    let Fields::Columns(new) = new else { return };
    for (at, column) in table.schema().columns.iter().enumerate() {
        let (Some(new), Some(expected), Some(stored)) =
            (new.get_mut(at), expected.get(at), stored.get(at))
        else {
            continue;
        };
        if rounded.contains(&&*column.name) && new == expected && is_rounded_from(new, stored) {
            new.clone_from(stored);
        }
    }
}
