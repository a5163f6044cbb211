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
use crate::write::{IdempotencyKey, PutMode, PutOptions};
use crate::{TableHandle, WriteError};

/// Returns whether two values are equal, treating NaN as equal to itself.
fn values_equal(a: &Value, b: &Value) -> bool {
    let are_nan = match (a, b) {
        (Value::Float(a), Value::Float(b)) => a.is_nan() && b.is_nan(),
        (Value::Double(a), Value::Double(b)) => a.is_nan() && b.is_nan(),
        _ => false,
    };
    are_nan || a == b
}

/// Implements [`TableHandle::put_if_newest`]. A retry with the same `id` gets the first result.
pub(crate) async fn put_if_newest<T: Serialize + ?Sized>(
    table: &TableHandle,
    expected: Option<&T>,
    new: &T,
    id: Option<&str>,
) -> Result<bool, WriteError> {
    let expected = expected.map(|row| fields::serialize_row(table.schema(), row)).transpose();
    let expected = expected.map_err(rejected_write)?;
    let (new_fields, time) =
        fields::serialize_new_row(table.schema(), new).map_err(rejected_write)?;
    let has_own_time = time.is_some();
    let time = time.unwrap_or_else(now);
    let new = encode_row(table, (new_fields, None), time).map_err(WriteError::Refused)?;
    let Some((index, key)) = new.dimensions.first() else {
        return Err(WriteError::Refused(Code::InvalidDimension.into()));
    };
    let once = id.map(|id| format!("exchange {id} {key:?}"));
    let once = once.map(|id| {
        let compared =
            expected.clone().and_then(|(fields, _)| encode_row(table, (fields, None), time).ok());
        let rows = compared.iter().map(|row| (row, false)).chain([(&new, has_own_time)]);
        IdempotencyKey::of_put(id, table.schema(), rows)
    });

    // Read the stored bytes, because the cluster compares those, and they depend on the schema version that wrote them.
    let client = &table.client;
    let newest = client.find(table, *index, key, Get::default(), ReadFrom::Leader).await;
    let newest = newest.map_err(WriteError::Refused)?;
    if let Some((_, value)) = &newest {
        check_same_key(table, *index, key, &new.value, value)?;
    }

    let is_expected = match (&newest, &expected) {
        (None, None) => true,
        (Some((ts, value)), Some((fields, time))) => {
            let has_same_fields = match fields {
                Fields::Plain { key: expected_key, value: expected_value } => {
                    expected_key == key && expected_value == value
                }
                Fields::Columns(values) => {
                    table.decode(value).is_ok_and(|stored| columns_match(values, &stored))
                }
            };
            has_same_fields && time.is_none_or(|time| time == *ts)
        }
        _ => false,
    };

    if !is_expected && once.is_some() {
        // An earlier attempt may have stored the row. For a known id the leader returns the original result. It records
        // an unknown id as not stored, because no row matches this random expected value.
        let random_row = pb::ScanRow { ts: 0, value: rand::random::<[u8; 16]>().to_vec().into() };
        let newest = Some(Some(random_row));
        let options = PutOptions { newest, once, ..PutMode::Always.into() };
        return Ok(!client.put_rows(table, vec![new], options).await?.outcome.existed);
    }
    if !is_expected {
        return Ok(false);
    }

    Ok(!client.put_if_newest_once(table, new, newest, once).await?.existed)
}

/// Fails if the newest row of an encoded key, which the cluster compares, has other key columns than the new row.
fn check_same_key(
    table: &TableHandle,
    index: u32,
    key: &[u8],
    new_value: &[u8],
    newest_value: &[u8],
) -> Result<(), WriteError> {
    let matcher = ExactKeyMatcher::for_row(&table.routes.definition(), index, new_value);
    if matcher.is_none_or(|matcher| matcher.matches_row(newest_value)) {
        return Ok(());
    }

    let key = String::from_utf8_lossy(key);
    let text = format!(
        "rows cannot be compared under the key '{key}', which the index also has for rows with other columns: create the table again, since indexes tell them apart from format level 3 on"
    );
    Err(WriteError::Refused(Refusal::new(Code::InvalidParameter, text)))
}

/// Returns whether a stored row has the expected values.
fn columns_match(expected: &[Value], stored: &[Value]) -> bool {
    // Columns that were added since are null.
    stored.len() >= expected.len()
        && stored.iter().zip(expected).all(|(stored, expected)| values_equal(stored, expected))
}
