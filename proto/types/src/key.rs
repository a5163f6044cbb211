//! The key and the timestamp of a row in an index. A key encodes the values of the key columns as one string.
//!
//! As in OpenMLDB, the values are joined by `|`, and null is written as `-`. This is ambiguous: `("a", "b|c")` and
//! `("a|b", "c")` have the same key, and the string `-` has the same key as null. An [escaped](Index::escaped) index
//! distinguishes them with `\` escapes.
//!
//! **Invariants** of an escaped index:
//! * Rows that differ in their key columns have different keys.
//! * If no column contains `|` or `\` or equals `-`, the key is the same as without escapes. Clients that do not
//!   support escapes therefore keep working with such keys.
//! * A key is never empty. Without escapes, the value of a single-column key must not be an empty string.

use std::borrow::Cow;

use bytes::Bytes;

use crate::code::{Code, Refusal};
use crate::row::Value;
use crate::schema::{ColumnType, Index, Table};

/// The representation of null in a key.
pub const NULL: &[u8] = b"-";

/// The escaping mode, which determines the values that must be escaped in a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Escapes {
    /// Nothing is escaped.
    Off,
    /// For single-column keys. Escapes the empty string (a key is never empty), the string `-` (which would read as
    /// null), and strings that look like an escaped form of either.
    Null,
    /// For multi-column keys. Escapes the string `-` and strings that contain `|` or `\`.
    All,
}

impl Escapes {
    fn for_column_count(columns: usize) -> Self {
        if columns == 1 { Self::Null } else { Self::All }
    }

    fn are_needed(self, text: &[u8]) -> bool {
        match self {
            Self::Off => false,
            Self::Null => text.strip_suffix(NULL).unwrap_or(text).iter().all(|byte| *byte == b'\\'),
            Self::All => text == NULL || text.iter().any(|byte| matches!(byte, b'|' | b'\\')),
        }
    }

    /// Appends the value of one column to a key, with escapes if it needs them.
    fn write(self, text: &[u8], key: &mut Vec<u8>) {
        if !self.are_needed(text) {
            return key.extend_from_slice(text);
        }

        // A leading backslash distinguishes these values from null and from an empty key.
        if self == Self::Null || text == NULL {
            key.push(b'\\');
            return key.extend_from_slice(text);
        }

        for byte in text {
            if matches!(byte, b'|' | b'\\') {
                key.push(b'\\');
            }
            key.push(*byte);
        }
    }

    /// Joins column values into a key. A value of `None` is null.
    fn join<T: AsRef<[u8]>>(self, texts: impl Iterator<Item = Option<T>>) -> Bytes {
        let mut key = Vec::new();
        self.join_into(texts, &mut key);
        key.into()
    }

    fn join_into<T: AsRef<[u8]>>(self, texts: impl Iterator<Item = Option<T>>, key: &mut Vec<u8>) {
        for (position, text) in texts.enumerate() {
            if position > 0 {
                key.push(b'|');
            }
            match text {
                Some(text) => self.write(text.as_ref(), key),
                None => key.extend_from_slice(NULL),
            }
        }
    }
}

/// Joins column values into the key of an unescaped index. A value of `None` is null.
pub fn join<T: AsRef<[u8]>>(texts: impl IntoIterator<Item = Option<T>>) -> Bytes {
    Escapes::Off.join(texts.into_iter())
}

fn key_text(value: &Value) -> Option<Cow<'_, [u8]>> {
    match value {
        Value::Null => None,
        Value::Varchar(text) => Some(text.as_bytes().into()),
        other => Some(other.text().into_bytes().into()),
    }
}

impl Index {
    fn escapes(&self) -> Escapes {
        if self.escaped { Escapes::for_column_count(self.columns.len()) } else { Escapes::Off }
    }

    /// Returns whether the escaped and unescaped keys of these column values may differ. The key alone is ambiguous, so
    /// only the row gives a definite answer.
    #[must_use]
    pub fn may_have_escapes(&self, key: &[u8]) -> bool {
        match self.escapes() {
            Escapes::Off => false,
            Escapes::Null => Escapes::Null.are_needed(key),
            Escapes::All => {
                let mut columns = 0;
                let mut has_null = false;
                for text in key.split(|byte| *byte == b'|') {
                    columns += 1;
                    has_null |= text == NULL;
                }
                has_null || columns != self.columns.len() || key.contains(&b'\\')
            }
        }
    }

    /// Returns this key with each null replaced by the string `-`, or `None` if it contains no null or the index does
    /// not distinguish the two.
    #[must_use]
    pub fn with_dashes(&self, key: &[u8]) -> Option<Bytes> {
        if !self.may_have_escapes(key) {
            return None;
        }

        let mut dashes = Vec::with_capacity(key.len() + 1);
        let mut at_column_start = true;
        let mut bytes = key.iter().peekable();

        while let Some(byte) = bytes.next() {
            let at_column_end = bytes.peek().is_none_or(|next| **next == b'|');
            if at_column_start && at_column_end && *byte == b'-' {
                dashes.push(b'\\');
            }

            // An escape sequence is copied as a unit, so that an escaped `|` does not start a column.
            dashes.push(*byte);
            if *byte == b'\\' {
                dashes.extend(bytes.next());
            }
            at_column_start = *byte == b'|';
        }
        (dashes != key).then(|| dashes.into())
    }

    /// Rejects a key that no row can have. Clients that do not support escapes send such keys.
    ///
    /// # Errors
    /// Fails with a message that explains the escape syntax.
    pub fn check_key(&self, key: &[u8]) -> Result<(), Refusal> {
        if self.escapes() != Escapes::All
            || !self.may_have_escapes(key)
            || count_key_columns(key) == Some(self.columns.len())
        {
            return Ok(());
        }

        let text = format!(
            r"'{}' is not a key of index {}, which has the columns {}: give their values one by one, or write \| for | in a value, \\ for \, and \- for the text -",
            String::from_utf8_lossy(key),
            self.name,
            self.columns.join(" and "),
        );
        Err(Refusal::new(Code::InvalidDimension, text))
    }
}

/// Returns the number of columns in an escaped key, or `None` if the key contains an invalid escape sequence.
fn count_key_columns(key: &[u8]) -> Option<usize> {
    let mut columns = 1;
    let mut at_column_start = true;
    let mut bytes = key.iter().peekable();

    while let Some(byte) = bytes.next() {
        match byte {
            b'|' => columns += 1,
            b'\\' => match bytes.next() {
                Some(b'|' | b'\\') => {}
                // `\-` is valid only as the entire value of a column.
                Some(b'-') if at_column_start && bytes.peek().is_none_or(|next| **next == b'|') => {
                }
                _ => return None,
            },
            _ => {}
        }
        at_column_start = *byte == b'|';
    }
    Some(columns)
}

impl Table {
    /// Returns the key of a row in an index.
    #[must_use]
    pub fn key(&self, index: &Index, values: &[Value]) -> Bytes {
        index.escapes().join(self.key_columns(index, values).map(key_text))
    }

    /// Appends the [key](Self::key) of a row to `out`.
    pub fn write_key(&self, index: &Index, values: &[Value], out: &mut Vec<u8>) {
        index.escapes().join_into(self.key_columns(index, values).map(key_text), out);
    }

    /// Returns the escaped key of a row, even if the index is unescaped. Rows that differ in their key columns never
    /// share this key.
    #[must_use]
    pub fn exact_key(&self, index: &Index, values: &[Value]) -> Bytes {
        Escapes::for_column_count(index.columns.len())
            .join(self.key_columns(index, values).map(key_text))
    }

    /// Returns whether the row's key in this index differs from its unescaped key.
    #[must_use]
    pub fn needs_escapes(&self, index: &Index, values: &[Value]) -> bool {
        let escapes = index.escapes();
        let needs = |value: &Value| match value {
            Value::Varchar(text) => escapes.are_needed(text.as_bytes()),
            _ => false,
        };
        escapes != Escapes::Off && self.key_columns(index, values).any(needs)
    }

    /// Returns the key for these column values, where `None` is null. If rows with different values can have the same
    /// key, also returns the [exact](Self::exact_key) key, which distinguishes them.
    pub fn key_of<T: AsRef<[u8]>>(
        &self,
        index: &Index,
        texts: &[Option<T>],
    ) -> (Bytes, Option<Bytes>) {
        let is_text = |column: &String| {
            self.column(column)
                .is_some_and(|position| self.columns[position].kind == ColumnType::Varchar)
        };
        let are_text: Vec<bool> = index.columns.iter().map(is_text).collect();

        // In a column that is not a string, `-` means null.
        let texts = || {
            let values = texts.iter().map(|text| text.as_ref().map(AsRef::as_ref));
            values
                .zip(&are_text)
                .map(|(text, is_string)| text.filter(|text| *is_string || *text != NULL))
        };

        // Without escapes, the string `-` looks like null, and a `|` could belong to either of two string columns.
        let has_several_strings = are_text.iter().filter(|is_string| **is_string).count() > 1;
        let is_ambiguous = |(text, is_string): (Option<&[u8]>, &bool)| {
            if !*is_string {
                return false;
            }
            let Some(text) = text else { return true };
            let has_ambiguous_separator = has_several_strings && text.contains(&b'|');
            text == NULL || has_ambiguous_separator
        };
        let is_shared = !index.escaped && texts().zip(&are_text).any(is_ambiguous);
        let exact = is_shared.then(|| Escapes::for_column_count(index.columns.len()).join(texts()));

        (index.escapes().join(texts()), exact)
    }

    /// Returns the values of a row's key columns as strings, with `None` for null.
    #[must_use]
    pub fn key_texts<'a>(
        &'a self,
        index: &'a Index,
        row: &'a [Value],
    ) -> Vec<Option<Cow<'a, [u8]>>> {
        self.key_columns(index, row).map(key_text).collect()
    }

    fn key_columns<'a>(
        &'a self,
        index: &'a Index,
        values: &'a [Value],
    ) -> impl Iterator<Item = &'a Value> {
        index.columns.iter().filter_map(|column| values.get(self.column(column)?))
    }
}

/// The timestamps of a row.
impl Table {
    /// Returns the timestamp of a row in an index. Returns `None` if the index uses the timestamp in the request, or if
    /// the value is null or negative.
    #[must_use]
    pub fn time(&self, index: &Index, values: &[Value]) -> Option<u64> {
        let name = index.ts.as_ref()?;
        let position = self.column(name)?;
        match values.get(position) {
            Some(Value::BigInt(ts) | Value::Timestamp(ts)) => u64::try_from(*ts).ok(),
            _ => None,
        }
    }

    /// Returns whether a row has already expired in every index when it is stored. `time` is the timestamp in the
    /// request.
    #[must_use]
    pub fn expired(&self, values: &[Value], time: u64, now: u64) -> bool {
        let ts = |index: &Index| self.time(index, values).unwrap_or(time);
        self.live_indexes().all(|(_, index)| index.retention().expired(ts(index), 0, now))
    }

    /// Returns the timestamp of a row in `index`, given that the row was found in the index `other` with timestamp
    /// `ts`. Returns `None` if it cannot be derived.
    #[must_use]
    pub fn time_beside(
        &self,
        index: &Index,
        values: &[Value],
        (other, ts): (&Index, u64),
    ) -> Option<u64> {
        match index.ts {
            Some(_) => self.time(index, values),
            // An index with a timestamp column does not store the timestamp of the request.
            None => other.ts.is_none().then_some(ts),
        }
    }

    /// Rejects a row if its timestamp in any index is clearly not in the declared unit, or not in the unit that a TTL
    /// assumes.
    ///
    /// # Errors
    /// The message names the column and the remedy.
    pub fn check_time_units(&self, values: &[Value]) -> Result<(), Refusal> {
        for (_, index) in self.live_indexes() {
            let Some(time) = self.time(index, values) else { continue };
            index.check_unit(time)?;
            if index.retention().limits_age() {
                self.check_millis(index, time, "the ttl")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::schema::Column;

    /// Creates a table with one index over all of these columns.
    fn table(kinds: &[ColumnType], escaped: bool) -> Table {
        let names: Vec<String> = (0..kinds.len()).map(|at| format!("c{at}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let column = |(name, kind): (&&str, &_)| Column {
            name: (*name).into(),
            kind: *kind,
            not_null: false,
        };
        Table {
            columns: names.iter().zip(kinds).map(column).collect(),
            indexes: vec![Index { escaped, ..Index::new("i", &names) }],
            ..Table::new("t", 1, 1)
        }
    }

    fn keys(texts: &[Option<&str>]) -> [String; 2] {
        let kinds = vec![ColumnType::Varchar; texts.len()];
        let value = |text: &Option<&str>| text.map_or(Value::Null, |it| Value::Varchar(it.into()));
        let values: Vec<Value> = texts.iter().map(value).collect();
        [false, true].map(|escaped| {
            let table = table(&kinds, escaped);
            let key = table.key(&table.indexes[0], &values);
            assert_eq!(table.key_of(&table.indexes[0], texts).0, key);
            String::from_utf8(key.to_vec()).unwrap()
        })
    }

    #[test]
    fn escaping_separates_colliding_keys() {
        assert_eq!(keys(&[Some("a"), Some("b|c")]), ["a|b|c", r"a|b\|c"]);
        assert_eq!(keys(&[Some("a|b"), Some("c")]), ["a|b|c", r"a\|b|c"]);
        assert_eq!(keys(&[Some("-"), None]), ["-|-", r"\-|-"]);
        assert_eq!(keys(&[Some(r"\"), Some("-7")]), [r"\|-7", r"\\|-7"]);
        // In a single-column index, only null must be distinguished.
        assert_eq!(keys(&[Some(r"C:\a|b-")]), [r"C:\a|b-", r"C:\a|b-"]);
        assert_eq!(keys(&[Some("-")]), ["-", r"\-"]);
        assert_eq!(keys(&[Some(r"\-")]), [r"\-", r"\\-"]);
        assert_eq!(keys(&[None]), ["-", "-"]);
        assert_eq!(keys(&[Some("")]), ["", r"\"]);
        assert_eq!(keys(&[Some(r"\")]), [r"\", r"\\"]);
    }

    #[test]
    fn unescaped_key_is_rejected_with_the_escape_syntax() {
        let two = &table(&[ColumnType::Varchar; 2], true).indexes[0];
        for good in ["a|b", "|", "-|-", r"a\|b|c", r"\-|\\", r"a|\-"] {
            assert_eq!(two.check_key(good.as_bytes()), Ok(()), "{good}");
        }
        for bad in ["a|b|c", "ab", r"a\b|c", r"a|b\", r"a\-|b", r"\-a|b", r"a\|b"] {
            let refusal = two.check_key(bad.as_bytes()).unwrap_err();
            assert_eq!(refusal.code, Code::InvalidDimension);
            assert!(refusal.text.contains(r"write \| for |"), "{}", refusal.text);
        }
        let one = table(&[ColumnType::Varchar], true);
        let old = table(&[ColumnType::Varchar; 2], false);
        assert_eq!(one.indexes[0].check_key(br"a|b\"), Ok(()));
        assert_eq!(old.indexes[0].check_key(b"a|b|c"), Ok(()));
    }

    #[test]
    fn dash_string_and_null_have_different_keys() {
        let two = table(&[ColumnType::Varchar; 2], true);
        let one = table(&[ColumnType::Varchar], true);
        let dashes = |table: &Table, key: &str| {
            let key = table.indexes[0].with_dashes(key.as_bytes());
            key.map(|key| String::from_utf8(key.to_vec()).unwrap())
        };
        assert_eq!(dashes(&two, "-|x"), Some(r"\-|x".into()));
        assert_eq!(dashes(&two, "-|-"), Some(r"\-|\-".into()));
        for same in ["a|b", r"\-|b", r"a\|-|b", "-7|a-", r"\\|x"] {
            assert_eq!(dashes(&two, same), None, "{same}");
        }
        assert_eq!((dashes(&one, "-"), dashes(&one, r"\-")), (Some(r"\-".into()), None));
        assert_eq!(dashes(&table(&[ColumnType::Varchar], false), "-"), None);
    }

    #[test]
    fn only_ambiguous_keys_have_an_exact_key() {
        let text = ColumnType::Varchar;
        let int = ColumnType::Int;
        let exact = |kinds: &[ColumnType], texts: &[Option<&str>]| {
            let table = table(kinds, false);
            let exact = table.key_of(&table.indexes[0], texts).1;
            exact.map(|key| String::from_utf8(key.to_vec()).unwrap())
        };

        assert_eq!(exact(&[text, text], &[Some("a|b"), Some("c")]), Some(r"a\|b|c".into()));
        assert_eq!(exact(&[text, text], &[Some(r"C:\a"), Some("c")]), None);

        // Integers contain no `|`, so any additional `|` must belong to the only string.
        assert_eq!(exact(&[text, int], &[Some("a|b"), Some("7")]), None);
        assert_eq!(exact(&[text, int], &[Some("a"), None]), None);
        assert_eq!(exact(&[text, int], &[Some("a"), Some("-")]), None);
        assert_eq!(exact(&[text, int], &[None, Some("7")]), Some("-|7".into()));
        assert_eq!(exact(&[text], &[Some("-")]), Some(r"\-".into()));
    }

    /// Generates column types and two rows that are often similar.
    fn rows() -> impl Strategy<Value = (Vec<ColumnType>, [Vec<Value>; 2])> {
        let text = || r"[-|\\a]{0,3}".prop_map(Value::Varchar);
        let number = || prop_oneof![Just(Value::Null), (-2..2i32).prop_map(Value::Int)];
        let column = prop_oneof![
            3 => (prop_oneof![Just(Value::Null), text()], prop_oneof![Just(Value::Null), text()])
                .prop_map(|both| (ColumnType::Varchar, both)),
            1 => (number(), number()).prop_map(|both| (ColumnType::Int, both)),
        ];
        proptest::collection::vec(column, 1..4).prop_map(|columns| {
            let (kinds, both): (Vec<_>, Vec<(Value, Value)>) = columns.into_iter().unzip();
            let (one, other) = both.into_iter().unzip();
            (kinds, [one, other])
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        #[test]
        fn different_rows_have_different_escaped_keys((kinds, [one, other]) in rows()) {
            let old = table(&kinds, false);
            let new = table(&kinds, true);
            let old_index = &old.indexes[0];
            let index = &new.indexes[0];
            let key = new.key(index, &one);
            let plain = old.key(old_index, &one);

            prop_assert_eq!(key == new.key(index, &other), one == other);
            prop_assert_eq!(old.exact_key(old_index, &one), key.clone());
            prop_assert_eq!(new.needs_escapes(index, &one), key != plain);

            // Ordinary keys are unchanged, and servers can recognize the others.
            let escapes = |text: &str| text == "-" || text.contains(['|', '\\']) && kinds.len() > 1;
            let special = one.iter().any(|v| matches!(v, Value::Varchar(text) if escapes(text)));
            prop_assert!(!key.is_empty());
            prop_assert!(special || key == plain || kinds.len() == 1);
            prop_assert!(key == plain || index.may_have_escapes(&plain) && index.may_have_escapes(&key));
            prop_assert_eq!(index.check_key(&key), Ok(()));

            // In an unescaped index, every collision is detected.
            let texts = |row: &[Value]| -> Vec<Option<String>> {
                row.iter().map(|v| (*v != Value::Null).then(|| v.text())).collect()
            };
            prop_assert_eq!(new.key_of(index, &texts(&one)), (key.clone(), None));
            let (given, exact) = old.key_of(old_index, &texts(&one));
            prop_assert_eq!(&given, &plain);
            prop_assert!(exact.is_none_or(|exact| exact == key));
            if one != other && plain == old.key(old_index, &other) {
                prop_assert!(old.key_of(old_index, &texts(&one)).1.is_some());
            }
        }
    }
}
