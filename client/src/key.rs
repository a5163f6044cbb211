//! Application keys and their encoding in an index.
//!
//! An index joins the values of its key columns with `|`. Indexes created before format level 3 do not escape that
//! character, so `("a|b", "c")` and `("a", "b|c")` have the same encoding there. Such an encoded key is *ambiguous*,
//! and only the columns of a row show which key it belongs to.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use stela_types::code::{Code, Refusal};
use stela_types::key;
use stela_types::row::{self, Value};
use stela_types::schema::{ColumnType, Index, Table};

/// A key of an index.
///
/// Pass a multi-column key as a tuple such as `("lisbon", 7)`, or as a list if the number of columns is known only at
/// run time. Null is `None::<&str>`. Bytes are treated as an already encoded key.
pub trait Key {
    /// Returns the key in the encoding of indexes created before format level 3.
    fn to_key(&self) -> Bytes;

    /// Returns the key with its column structure, so that it can be encoded for a specific index. By default, the key
    /// is a string.
    fn given(&self) -> GivenKey {
        GivenKey::Text(self.to_key())
    }
}

/// A key as passed by the application, before it is encoded for an index.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum GivenKey {
    /// An already encoded key.
    Stored(Bytes),
    /// The value of a single-column key, or the encoded key if the index has several columns.
    Text(Bytes),
    /// The value of each column, with `None` for null.
    Columns(Vec<Option<Bytes>>),
}

impl Key for GivenKey {
    fn to_key(&self) -> Bytes {
        match self {
            Self::Stored(key) | Self::Text(key) => key.clone(),
            Self::Columns(columns) => key::join(columns.iter().map(Option::as_ref)),
        }
    }

    fn given(&self) -> GivenKey {
        self.clone()
    }
}

impl GivenKey {
    /// Returns the values of the key's columns.
    fn into_columns(self) -> Vec<Option<Bytes>> {
        match self {
            Self::Stored(key) | Self::Text(key) => vec![Some(key)],
            Self::Columns(columns) => columns,
        }
    }

    /// Validates the key and formats each value as its column stores it, such as `true` for `1`.
    ///
    /// # Errors
    /// Fails if the key has the wrong number of values, or a value of the wrong type.
    pub(super) fn normalized(&self, table: &Table, index: u32) -> Result<Cow<'_, Self>, Refusal> {
        let Some(index) =
            table.indexes.get(index as usize).filter(|index| !index.columns.is_empty())
        else {
            return Ok(Cow::Borrowed(self));
        };

        let normalize = |name: &String, text: &Bytes| normalize_value(table, index, name, text);
        Ok(Cow::Owned(match (self, &index.columns[..]) {
            (Self::Text(text), [name]) => Self::Text(normalize(name, text)?),
            // The values are already joined. They can be split only if there is no escape and their number matches.
            (Self::Text(text), names)
                if !text.contains(&b'\\') && text.split(|b| *b == b'|').count() == names.len() =>
            {
                let parts = names
                    .iter()
                    .zip(text.split(|b| *b == b'|'))
                    .map(|(name, part)| normalize(name, &text.slice_ref(part)));
                Self::Text(parts.collect::<Result<Vec<_>, _>>()?.join(&b'|').into())
            }
            (Self::Columns(values), names) if values.len() == names.len() => {
                let normalized = names.iter().zip(values).map(|(name, text)| {
                    text.as_ref().map(|text| normalize(name, text)).transpose()
                });
                Self::Columns(normalized.collect::<Result<_, _>>()?)
            }
            // The number of values is wrong. That is an error unless one contains `|`, because an index without
            // escaping also accepts values that are already joined.
            (Self::Columns(values), names)
                if !values.iter().flatten().any(|text| text.contains(&b'|')) =>
            {
                let problem = format!("it must have {} values, not {}", names.len(), values.len());
                return Err(invalid_key(index, &problem));
            }
            _ => return Ok(Cow::Borrowed(self)),
        }))
    }

    /// Encodes the key for an index. If other column values can have the same encoding, also returns a matcher that
    /// distinguishes their rows.
    pub(super) fn encode_for_index(
        &self,
        table: &Arc<Table>,
        index: u32,
    ) -> (Bytes, Option<ExactKeyMatcher>) {
        let index = index as usize;
        let definition = table.indexes.get(index).filter(|index| !index.columns.is_empty());
        let Some(definition) = definition else { return (self.to_key(), None) };

        let (key, exact) = match self {
            Self::Text(text) if definition.escaped && definition.columns.len() == 1 => {
                table.key_of(definition, &[Some(text)])
            }
            Self::Columns(columns) if columns.len() == definition.columns.len() => {
                table.key_of(definition, columns)
            }
            _ => (self.to_key(), None),
        };
        (key, exact.map(|key| ExactKeyMatcher { table: table.clone(), index, key }))
    }
}

/// Formats the value of the key column `name` as that column stores it.
fn normalize_value(
    table: &Table,
    index: &Index,
    name: &str,
    text: &Bytes,
) -> Result<Bytes, Refusal> {
    let Some(position) = table.column(name) else { return Ok(text.clone()) };
    let column = &table.columns[position];
    if column.kind == ColumnType::Varchar || text == key::NULL {
        return Ok(text.clone());
    }

    match Value::parse(&String::from_utf8_lossy(text), column) {
        Ok(Value::Null) => Ok(text.clone()),
        Ok(value) => Ok(Bytes::from(value.text())),
        Err(error) => Err(invalid_key(index, &error)),
    }
}

fn invalid_key(index: &Index, problem: &dyn fmt::Display) -> Refusal {
    let columns = index.columns.join(", ");
    let text = format!("invalid key for index {} ({columns}): {problem}", index.name);
    Refusal::new(Code::InvalidParameter, text)
}

/// Selects the rows of one key when an index without escaping stores other column values under the same encoded key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ExactKeyMatcher {
    table: Arc<Table>,
    index: usize,
    /// The escaped, and therefore unambiguous, key.
    key: Bytes,
}

impl ExactKeyMatcher {
    /// Returns a matcher for rows with the same key columns as `value`, or `None` if its encoded key is unambiguous.
    pub(super) fn for_row(table: &Arc<Table>, index: u32, value: &[u8]) -> Option<Self> {
        let definition = table.indexes.get(index as usize)?;
        let values = row::decode(&table.columns, value).ok()?;
        let texts = table.key_texts(definition, &values);
        let (_, exact_key) = table.key_of(definition, &texts);
        exact_key.map(|key| Self { table: table.clone(), index: index as usize, key })
    }

    /// Returns whether the encoded row has this exact key.
    pub(super) fn matches_row(&self, value: &[u8]) -> bool {
        let Ok(values) = row::decode(&self.table.columns, value) else { return false };
        self.table.exact_key(&self.table.indexes[self.index], &values) == self.key
    }
}

/// Implements [`Key`] for types whose string form is the key.
macro_rules! text_keys {
    ($($kind:ty),*) => {
        $(impl Key for $kind {
            fn to_key(&self) -> Bytes {
                self.to_string().into()
            }
        })*
    };
}

text_keys!(bool, i8, i16, i32, i64, u8, u16, u32, u64, str, String);

/// Implements [`Key`] for byte strings, which are already encoded.
macro_rules! encoded_keys {
    ($($kind:ty),*) => {
        $(impl Key for $kind {
            fn to_key(&self) -> Bytes {
                Bytes::copy_from_slice(self.as_ref())
            }

            fn given(&self) -> GivenKey {
                GivenKey::Stored(self.to_key())
            }
        })*
    };
}

encoded_keys!([u8], Vec<u8>);

impl Key for Bytes {
    fn to_key(&self) -> Bytes {
        self.clone()
    }

    fn given(&self) -> GivenKey {
        GivenKey::Stored(self.clone())
    }
}

impl<const N: usize> Key for [u8; N] {
    fn to_key(&self) -> Bytes {
        Bytes::copy_from_slice(self)
    }

    fn given(&self) -> GivenKey {
        GivenKey::Stored(self.to_key())
    }
}

impl<K: Key + ?Sized> Key for &K {
    fn to_key(&self) -> Bytes {
        (**self).to_key()
    }

    fn given(&self) -> GivenKey {
        (**self).given()
    }
}

impl<K: Key> Key for Option<K> {
    fn to_key(&self) -> Bytes {
        self.given().to_key()
    }

    fn given(&self) -> GivenKey {
        self.as_ref().map_or(GivenKey::Columns(vec![None]), Key::given)
    }
}

/// Implements [`Key`] for lists with one element per key column.
macro_rules! list_keys {
    ($($kind:ty),*) => {
        $(impl<K: Key> Key for $kind {
            fn to_key(&self) -> Bytes {
                self.given().to_key()
            }

            fn given(&self) -> GivenKey {
                GivenKey::Columns(self.iter().flat_map(|key| key.given().into_columns()).collect())
            }
        })*
    };
}

list_keys!([Option<K>], Vec<Option<K>>);

/// Implements [`Key`] for tuples, given the type parameter and the position of each element.
macro_rules! tuple_keys {
    ($(($($name:ident $position:tt),*))*) => {
        $(impl<$($name: Key),*> Key for ($($name,)*) {
            fn to_key(&self) -> Bytes {
                self.given().to_key()
            }

            fn given(&self) -> GivenKey {
                GivenKey::Columns([$(self.$position.given().into_columns()),*].concat())
            }
        })*
    };
}

tuple_keys! { (A 0, B 1) (A 0, B 1, C 2) (A 0, B 1, C 2, D 3) }

#[cfg(test)]
mod tests {
    use stela_types::row::Value;
    use stela_types::schema::{Column, ColumnType, Index, Table};

    use super::*;

    /// Returns a table with one index on all three columns and one on the first column.
    fn table(escaped: bool) -> Arc<Table> {
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        let index = |name, columns: &[&str]| Index { escaped, ..Index::new(name, columns) };
        Arc::new(Table {
            columns: vec![
                column("city", ColumnType::Varchar),
                column("line", ColumnType::SmallInt),
                column("open", ColumnType::Bool),
            ],
            indexes: vec![index("i", &["city", "line", "open"]), index("one", &["city"])],
            ..Table::new("t", 1, 1)
        })
    }

    fn row(city: &str, line: i16) -> [Value; 3] {
        [Value::Varchar(city.into()), Value::SmallInt(line), Value::Bool(true)]
    }

    #[test]
    fn tuple_encodes_like_a_multi_column_key() {
        for table in [table(false), table(true)] {
            let stored = |values: &[Value]| table.key(&table.indexes[0], values);
            let given = |key: &dyn Key| key.given().encode_for_index(&table, 0).0;
            assert_eq!(given(&("são|paulo", -7, true)), stored(&row("são|paulo", -7)));
            let null = [Value::Null, Value::SmallInt(-7), Value::Bool(false)];
            assert_eq!(given(&(None::<String>, -7i16, false)), stored(&null));
            assert_eq!(given(&vec![None, Some("-7"), Some("false")]), stored(&null));
            assert_eq!(given(&(Some("-"), (-7i16, true))), stored(&row("-", -7)));
        }
        // `to_key`, which released applications call, is unchanged.
        assert_eq!(("são|paulo", -7, true).to_key(), "são|paulo|-7|true");
        assert_eq!((None::<String>, -7i16, false).to_key(), "-|-7|false");
    }

    #[test]
    fn string_is_escaped_and_bytes_are_used_verbatim() {
        let old = table(false);
        let new = table(true);
        let stored = |key: &dyn Key, table, index| {
            let (key, only) = key.given().encode_for_index(table, index);
            (String::from_utf8(key.to_vec()).unwrap(), only.is_some())
        };

        assert_eq!(stored(&"-", &new, 1), (r"\-".into(), false));
        assert_eq!(stored(&b"-", &new, 1), ("-".into(), false));
        assert_eq!(stored(&None::<&str>, &new, 1), ("-".into(), false));

        // Released applications use "-" to read both null and the string "-".
        assert_eq!(stored(&"-", &old, 1), ("-".into(), false));
        assert_eq!(stored(&None::<&str>, &old, 1), ("-".into(), true));

        // They also join key columns themselves.
        assert_eq!(stored(&"a|7|true", &new, 0), ("a|7|true".into(), false));
        assert_eq!(stored(&("a|7", true), &new, 0), ("a|7|true".into(), false));

        // The key of a table without a schema has no columns.
        let plain = Arc::new(Table::new("t", 1, 1));
        assert_eq!(stored(&("a|b", None::<&str>), &plain, 0), ("a|b|-".into(), false));
    }

    #[test]
    fn matcher_distinguishes_rows_with_colliding_keys() {
        let column =
            |name: &str| Column { name: name.into(), kind: ColumnType::Varchar, not_null: false };
        let table = Arc::new(Table {
            columns: vec![column("site"), column("sensor")],
            indexes: vec![Index::new("both", &["site", "sensor"])],
            ..Table::new("t", 1, 1)
        });
        let row = |site: &str, sensor: &str| {
            let values = [site, sensor].map(|text| Value::Varchar(text.into()));
            row::encode(&table.columns, &values).unwrap()
        };
        let (key, only) = ("a|b", "c").given().encode_for_index(&table, 0);
        let only = only.unwrap();
        assert_eq!(key, "a|b|c");
        assert!(
            only.matches_row(&row("a|b", "c"))
                && !only.matches_row(&row("a", "b|c"))
                && !only.matches_row(b"no row")
        );
        assert_eq!(ExactKeyMatcher::for_row(&table, 0, &row("a|b", "c")), Some(only));
        assert_eq!(ExactKeyMatcher::for_row(&table, 0, &row("a", "c")), None);
    }

    #[test]
    fn a_key_that_no_row_can_have_is_rejected() {
        use stela_types::schema::{Column, Index};
        let columns =
            [("city", ColumnType::Varchar), ("line", ColumnType::Int), ("ok", ColumnType::Bool)];
        let columns =
            columns.map(|(name, kind)| Column { name: name.into(), kind, not_null: false }).into();
        let indexes = vec![Index::new("both", &["city", "line"]), Index::new("ok", &["ok"])];
        let table = Table { columns, indexes, ..Table::new("t", 1, 1) };
        let checked = |key: GivenKey, index| key.normalized(&table, index).map(|key| key.to_key());
        assert_eq!(checked(("porto", "07").given(), 0).unwrap(), "porto|7");
        assert_eq!(checked(1.given(), 1).unwrap(), "true");
        assert!(checked(("porto", None::<i32>).given(), 0).is_ok());
        for (key, index) in
            [((7, "porto").given(), 0), (("porto", 7, 1).given(), 0), ("yes".given(), 1)]
        {
            assert!(checked(key, index).unwrap_err().text.starts_with("invalid key for index"));
        }
    }
}
