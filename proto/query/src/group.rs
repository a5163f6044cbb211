//! The key of a group, and the order and memory usage of its values.

use std::cmp::Ordering;

use stela_types::row::{Field, Value};

use super::condition::compare;

/// The values of the group-by columns. Nulls sort last.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupKey(pub(crate) Vec<Value>);

pub(crate) fn compare_nulls_last(a: Field<'_>, b: Field<'_>) -> Ordering {
    compare(a, b).unwrap_or_else(|| (a == Field::Null).cmp(&(b == Field::Null)))
}

impl Ord for GroupKey {
    fn cmp(&self, other: &Self) -> Ordering {
        let mut orderings =
            self.0.iter().zip(&other.0).map(|(a, b)| compare_nulls_last(a.into(), b.into()));
        orderings.find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
    }
}

impl PartialOrd for GroupKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for GroupKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for GroupKey {}

/// Returns the approximate memory usage of these values in bytes.
#[must_use]
pub fn values_bytes(values: &[Value]) -> usize {
    let string_bytes =
        |value: &Value| if let Value::Varchar(text) = value { text.len() } else { 0 };
    values.iter().map(|value| size_of::<Value>() + string_bytes(value)).sum()
}
