//! Conditions on the values of a row.
//!
//! As in SQL, a comparison with a null is not true. There is no negation of whole conditions, so nothing else is needed
//! for that.

use std::cmp::Ordering;

use stela_types::code::Refusal;
use stela_types::row::{Field, Value};

use super::wrong;

/// The most comparisons of a condition, and values in its lists.
const MOST_COMPARISONS: usize = 100;
const MOST_VALUES: usize = 10_000;

/// A condition on a row.
#[derive(Clone, PartialEq, Debug)]
pub enum Condition {
    /// All of them hold.
    All(Vec<Condition>),
    /// At least one of them holds.
    Any(Vec<Condition>),
    /// The value of a column, by its number, passes a test.
    Column(usize, Test),
}

/// What the value of a column is compared with.
#[derive(Clone, PartialEq, Debug)]
pub enum Test {
    /// It compares with a value in this way.
    Is(Comparison, Value),
    /// It is one of these values, which are in order, or (`false`) none of them.
    In(bool, Vec<Value>),
    /// It is null, or (`false`) not.
    Null(bool),
    /// It is a text that begins like this.
    Begins(String),
}

/// A way in which a value compares with another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    /// `=`
    Equal,
    /// `!=`
    Unequal,
    /// `<`
    Less,
    /// `<=`
    LessOrEqual,
    /// `>`
    Greater,
    /// `>=`
    GreaterOrEqual,
}

/// Compares two values of one column. NaN is equal to itself, and greater than any other number. `None`: one of them is
/// null.
#[must_use]
pub fn compare(one: Field<'_>, other: Field<'_>) -> Option<Ordering> {
    match (one, other) {
        (Field::Bool(a), Field::Bool(b)) => Some(a.cmp(&b)),
        (Field::Whole(a), Field::Whole(b)) => Some(a.cmp(&b)),
        (Field::Text(a), Field::Text(b)) => Some(a.cmp(b)),
        (Field::Real(a), Field::Real(b)) => {
            Some(a.partial_cmp(&b).unwrap_or_else(|| a.is_nan().cmp(&b.is_nan())))
        }
        _ => None,
    }
}

impl Test {
    /// The test for one of several values.
    #[must_use]
    pub fn one_of(is: bool, mut values: Vec<Value>) -> Self {
        values.sort_by(|a, b| compare(a.into(), b.into()).unwrap_or(Ordering::Equal));
        Self::In(is, values)
    }

    fn passes(&self, field: Field<'_>) -> bool {
        match self {
            Self::Null(is) => (field == Field::Null) == *is,
            Self::Is(comparison, value) => {
                compare(field, value.into()).is_some_and(|ordering| comparison.holds(ordering))
            }
            Self::In(is, values) => {
                let found = values.binary_search_by(|value| {
                    compare(value.into(), field).unwrap_or(Ordering::Less)
                });
                field != Field::Null && found.is_ok() == *is
            }
            Self::Begins(prefix) => matches!(field, Field::Text(text) if text.starts_with(prefix)),
        }
    }
}

impl Comparison {
    fn holds(self, ordering: Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::Unequal => ordering.is_ne(),
            Self::Less => ordering.is_lt(),
            Self::LessOrEqual => ordering.is_le(),
            Self::Greater => ordering.is_gt(),
            Self::GreaterOrEqual => ordering.is_ge(),
        }
    }
}

/// The size of a filter, which determines its cost per row.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FilterSize {
    pub(crate) comparisons: usize,
    /// The number of values in all `in` lists.
    pub(crate) list_values: usize,
}

impl Condition {
    /// Whether it holds for a row with these fields.
    #[must_use]
    pub fn holds(&self, fields: &[Field<'_>]) -> bool {
        match self {
            Self::All(parts) => parts.iter().all(|part| part.holds(fields)),
            Self::Any(parts) => parts.iter().any(|part| part.holds(fields)),
            Self::Column(at, test) => test.passes(fields.get(*at).copied().unwrap_or_default()),
        }
    }

    /// Counts the comparisons and the values in lists.
    pub(crate) fn size(&self) -> FilterSize {
        match self {
            Self::All(parts) | Self::Any(parts) => {
                parts.iter().map(Self::size).fold(FilterSize::default(), |sum, part| FilterSize {
                    comparisons: sum.comparisons + part.comparisons,
                    list_values: sum.list_values + part.list_values,
                })
            }
            Self::Column(_, Test::In(_, values)) => {
                FilterSize { comparisons: 1, list_values: values.len() }
            }
            Self::Column(..) => FilterSize { comparisons: 1, list_values: 0 },
        }
    }

    /// Both conditions, as far as they exist.
    #[must_use]
    pub fn both(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        match (one, other) {
            (Some(one), Some(other)) => Some(Self::All(vec![one, other])),
            (one, other) => one.or(other),
        }
    }

    /// The columns that it looks at. Refuses a condition that takes too long for each row.
    pub(crate) fn checked_columns(&self) -> Result<Vec<usize>, Refusal> {
        let FilterSize { comparisons, list_values: values } = self.size();
        if comparisons > MOST_COMPARISONS || values > MOST_VALUES {
            return Err(wrong(format!(
                "a condition has at most {MOST_COMPARISONS} comparisons, and {MOST_VALUES} values in lists"
            )));
        }
        Ok(self.columns())
    }

    fn columns(&self) -> Vec<usize> {
        match self {
            Self::All(parts) | Self::Any(parts) => parts.iter().flat_map(Self::columns).collect(),
            Self::Column(at, _) => vec![*at],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_comparison_includes_or_excludes_its_bound() {
        for (comparison, expected) in [
            (Comparison::Equal, [false, true, false]),
            (Comparison::Unequal, [true, false, true]),
            (Comparison::Less, [true, false, false]),
            (Comparison::LessOrEqual, [true, true, false]),
            (Comparison::Greater, [false, false, true]),
            (Comparison::GreaterOrEqual, [false, true, true]),
        ] {
            let orderings = [Ordering::Less, Ordering::Equal, Ordering::Greater];
            assert_eq!(orderings.map(|it| comparison.holds(it)), expected, "{comparison:?}");
        }
    }
}
