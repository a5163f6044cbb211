//! Binds values to the `?` placeholders of a filter, so that applications never splice user input into its text.
//!
//! A value becomes a quoted literal, which the parser converts to the type of its column. Whatever it contains, it is
//! therefore exactly one token.

use std::fmt::Display;

use stela_types::code::Refusal;

use super::invalid_parameter;
use super::parse::ends_word;

/// Returns a filter in which each `?` is replaced with the next value. Write a timestamp in RFC 3339 or as ms since
/// 1970, and a date as `2026-12-24`.
///
/// # Errors
/// The numbers of placeholders and of values differ.
pub fn bind(filter: &str, values: &[&dyn Display]) -> Result<String, Refusal> {
    let positions: Vec<usize> = placeholders(filter).collect();
    if positions.len() != values.len() {
        return Err(invalid_parameter(format!(
            "the filter has {} placeholders, but {} values were given: pass one value for each ?",
            positions.len(),
            values.len()
        )));
    }

    let mut bound = String::new();
    let mut copied = 0;
    for (position, value) in positions.into_iter().zip(values) {
        bound.extend([&filter[copied..position], &literal(&value.to_string())]);
        copied = position + 1;
    }
    Ok(bound + &filter[copied..])
}

/// Replaces the first placeholder of these filters. Returns `false` if there is none.
pub(crate) fn bind_next(filters: &mut [String], value: &str) -> bool {
    for filter in filters {
        let Some(position) = placeholders(filter).next() else { continue };
        filter.replace_range(position..=position, &literal(value));
        return true;
    }
    false
}

/// Quotes a value. The spaces keep it from joining an adjacent literal.
fn literal(value: &str) -> String {
    format!(" '{}' ", value.replace('\'', "''"))
}

/// Returns the position of each `?` that is outside of quotes, and is not part of a word.
fn placeholders(filter: &str) -> impl Iterator<Item = usize> {
    let mut open_quote = None;
    filter.char_indices().filter_map(move |(position, character)| {
        match (open_quote, character) {
            (None, '\'' | '"') => open_quote = Some(character),
            (Some(quote), _) if quote == character => open_quote = None,
            (None, '?') => {
                let neighbors =
                    [filter[..position].chars().next_back(), filter[position + 1..].chars().next()];
                return neighbors.into_iter().flatten().all(ends_word).then_some(position);
            }
            _ => {}
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use stela_types::row::Value;
    use stela_types::schema::{Column, ColumnType};

    use super::*;
    use crate::{ColumnPredicate, Comparison, Condition};

    #[test]
    fn only_a_separate_unquoted_question_mark_is_a_placeholder() {
        let filter = r#"ok? = ? and "?" in (?,'it''s ?')"#;
        assert_eq!(
            bind(filter, &[&true, &7]).unwrap(),
            r#"ok? =  'true'  and "?" in ( '7' ,'it''s ?')"#
        );
        assert!(
            bind(filter, &[&true]).unwrap_err().text.contains("has 2 placeholders, but 1 values")
        );
    }

    proptest! {
        #[test]
        fn any_string_is_compared_as_it_is(values in prop::array::uniform2("([ '\"?()=\\\\]|or |null|.){0,12}")) {
            let columns = [Column { name: "s".into(), kind: ColumnType::Varchar, not_null: false }];
            let equals = |value: &String| Condition::Column(0, ColumnPredicate::Is(Comparison::Equal, Value::Varchar(value.clone())));
            let mut filters = ["s=? or s = ?".to_owned()];
            let bound = bind(&filters[0], &[&values[0], &values[1]]).unwrap();
            prop_assert_eq!(Condition::parse(&bound, &columns).unwrap(), Condition::Any(values.iter().map(equals).collect()));
            prop_assert_eq!([&*values[0], &*values[1], ""].map(|value| bind_next(&mut filters, value)), [true, true, false]);
            prop_assert_eq!(&filters[0], &bound);
        }
    }
}
