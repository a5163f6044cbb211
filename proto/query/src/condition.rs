//! Predicates on the values of a row.
//!
//! As in SQL, a comparison with null is never true. A negation is pushed down to the comparisons, so three-valued logic
//! is not needed.

use std::cmp::Ordering;

use stela_types::code::Refusal;
use stela_types::row::{Field, Value};

use super::invalid_parameter;

/// Limits on the number of comparisons in a predicate, and on the total number of values in its `in` lists.
const MAX_COMPARISONS: usize = 100;
const MAX_LIST_VALUES: usize = 10_000;

/// Returns the error of a predicate that exceeds these limits.
pub(crate) fn size_error() -> Refusal {
    invalid_parameter(format!(
        "a condition must have at most {MAX_COMPARISONS} comparisons, and {MAX_LIST_VALUES} values in lists"
    ))
}

/// A predicate on a row.
#[derive(Clone, PartialEq, Debug)]
pub enum Condition {
    /// True if all operands are true (`and`).
    All(Vec<Condition>),
    /// True if at least one operand is true (`or`).
    Any(Vec<Condition>),
    /// A predicate on the column with this index.
    Column(usize, ColumnPredicate),
}

/// A predicate on the value of one column.
#[derive(Clone, PartialEq, Debug)]
pub enum ColumnPredicate {
    /// A comparison with a constant.
    Is(Comparison, Value),
    /// `in` (`true`) or `not in` (`false`). The values must be sorted.
    In(bool, Vec<Value>),
    /// `is null` (`true`) or `is not null` (`false`).
    Null(bool),
    /// A prefix match on a string.
    Begins(String),
}

/// A comparison operator.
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

/// Compares two values of the same column, or returns `None` if either is null. NaN is equal to itself and greater than
/// any other number.
#[must_use]
pub fn compare(a: Field<'_>, b: Field<'_>) -> Option<Ordering> {
    match (a, b) {
        (Field::Bool(a), Field::Bool(b)) => Some(a.cmp(&b)),
        (Field::Whole(a), Field::Whole(b)) => Some(a.cmp(&b)),
        (Field::Text(a), Field::Text(b)) => Some(a.cmp(b)),
        (Field::Real(a), Field::Real(b)) => {
            Some(a.partial_cmp(&b).unwrap_or_else(|| a.is_nan().cmp(&b.is_nan())))
        }
        _ => None,
    }
}

impl ColumnPredicate {
    /// Creates an `in` predicate, or `not in` if `is_in` is `false`.
    #[must_use]
    pub fn one_of(is_in: bool, mut values: Vec<Value>) -> Self {
        values.sort_by(|a, b| compare(a.into(), b.into()).unwrap_or(Ordering::Equal));
        Self::In(is_in, values)
    }

    pub(crate) fn is_satisfied_by(&self, field: Field<'_>) -> bool {
        match self {
            Self::Null(is_null) => (field == Field::Null) == *is_null,
            Self::Is(comparison, value) => {
                compare(field, value.into()).is_some_and(|ordering| comparison.holds(ordering))
            }
            Self::In(is_in, values) => {
                let position = values.binary_search_by(|value| {
                    compare(value.into(), field).unwrap_or(Ordering::Less)
                });
                field != Field::Null && position.is_ok() == *is_in
            }
            Self::Begins(prefix) => matches!(field, Field::Text(text) if text.starts_with(prefix)),
        }
    }
}

/// Returns the smallest string that is greater than all strings with this prefix, if there is one.
fn after_prefix(mut prefix: String) -> Option<String> {
    // Increment the last character, so that "ab" becomes "ac". One that has no successor is dropped instead.
    loop {
        if let Some(next) = (prefix.pop()?..=char::MAX).nth(1) {
            prefix.push(next);
            return Some(prefix);
        }
    }
}

impl Comparison {
    fn negated(self) -> Self {
        match self {
            Self::Equal => Self::Unequal,
            Self::Unequal => Self::Equal,
            Self::Less => Self::GreaterOrEqual,
            Self::LessOrEqual => Self::Greater,
            Self::Greater => Self::LessOrEqual,
            Self::GreaterOrEqual => Self::Less,
        }
    }

    pub(crate) fn holds(self, ordering: Ordering) -> bool {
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
    /// Evaluates the predicate on a row with these fields.
    #[must_use]
    pub fn holds(&self, fields: &[Field<'_>]) -> bool {
        match self {
            Self::All(operands) => operands.iter().all(|operand| operand.holds(fields)),
            Self::Any(operands) => operands.iter().any(|operand| operand.holds(fields)),
            Self::Column(column, predicate) => {
                predicate.is_satisfied_by(fields.get(*column).copied().unwrap_or_default())
            }
        }
    }

    /// Returns SQL's `not` of the predicate: a comparison with null stays untrue.
    pub(crate) fn negated(self) -> Self {
        let (column, predicate) = match self {
            Self::All(operands) => {
                return Self::Any(operands.into_iter().map(Self::negated).collect());
            }
            Self::Any(operands) => {
                return Self::All(operands.into_iter().map(Self::negated).collect());
            }
            Self::Column(column, predicate) => (column, predicate),
        };

        let compared_with =
            |comparison, value| Self::Column(column, ColumnPredicate::Is(comparison, value));
        match predicate {
            ColumnPredicate::Is(comparison, value) => compared_with(comparison.negated(), value),
            ColumnPredicate::In(is_in, values) => {
                Self::Column(column, ColumnPredicate::In(!is_in, values))
            }
            ColumnPredicate::Null(is_null) => Self::Column(column, ColumnPredicate::Null(!is_null)),
            // The strings with a prefix form one range, so tablets of every version can test the rest.
            ColumnPredicate::Begins(prefix) => {
                let after = after_prefix(prefix.clone())
                    .map(|next| compared_with(Comparison::GreaterOrEqual, Value::Varchar(next)));
                let before = compared_with(Comparison::Less, Value::Varchar(prefix));
                Self::Any(std::iter::once(before).chain(after).collect())
            }
        }
    }

    /// Counts the comparisons and the values in lists.
    pub(crate) fn size(&self) -> FilterSize {
        match self {
            Self::All(operands) | Self::Any(operands) => {
                operands.iter().map(Self::size).fold(FilterSize::default(), |sum, operand| {
                    FilterSize {
                        comparisons: sum.comparisons + operand.comparisons,
                        list_values: sum.list_values + operand.list_values,
                    }
                })
            }
            Self::Column(_, ColumnPredicate::In(_, values)) => {
                FilterSize { comparisons: 1, list_values: values.len() }
            }
            Self::Column(..) => FilterSize { comparisons: 1, list_values: 0 },
        }
    }

    /// Combines two optional predicates with `and`.
    #[must_use]
    pub fn both(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        match (one, other) {
            (Some(one), Some(other)) => Some(Self::All(vec![one, other])),
            (one, other) => one.or(other),
        }
    }

    /// Returns the columns that the predicate reads. Rejects a predicate that is too expensive to evaluate for each
    /// row.
    pub(crate) fn checked_columns(&self) -> Result<Vec<usize>, Refusal> {
        let FilterSize { comparisons, list_values: values } = self.size();
        if comparisons > MAX_COMPARISONS || values > MAX_LIST_VALUES {
            return Err(size_error());
        }
        Ok(self.columns())
    }

    fn columns(&self) -> Vec<usize> {
        match self {
            Self::All(operands) | Self::Any(operands) => {
                operands.iter().flat_map(Self::columns).collect()
            }
            Self::Column(column, _) => vec![*column],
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
