//! Evaluates filters and aggregates on the summaries of a block, without its rows.
//!
//! **Invariant**: the result is the same, bit for bit, as if the rows had been read.

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use smallvec::SmallVec;
use stela_types::row::{Field, Value};
use stela_types::schema::ColumnType;
use stela_types::summary::{ColumnSum, ColumnSummary};

use super::condition::compare;
use super::filter::Fields;
use super::function::Selection;
use super::partial::PartialAggregate;
use super::{Aggregator, ColumnPredicate, Condition};

/// Returns the summary of the column with this index, if the block has one.
type SummaryOf<'s, 'a> = &'s dyn Fn(usize) -> Option<ColumnSummary<'a>>;

/// Returns the value of a column that is known to be equal in all rows.
fn constant_value<'a>(summary: &ColumnSummary<'a>) -> Option<Field<'a>> {
    if summary.count == 0 {
        return Some(Field::Null);
    }
    let [min, max] = summary.extremes?;
    (!summary.has_nulls && compare(min.value, max.value)?.is_eq()).then_some(min.value)
}

impl Condition {
    /// Returns `true` if all rows of a block match, `false` if none does, and `None` if the summaries prove neither.
    #[must_use]
    pub fn holds_in_block(&self, summary_of: SummaryOf<'_, '_>) -> Option<bool> {
        // One operand with the decisive outcome determines the result, even if others are unknown.
        let (operands, decisive) = match self {
            Self::All(operands) => (operands, false),
            Self::Any(operands) => (operands, true),
            Self::Column(column, predicate) => {
                return predicate.holds_in_block(&summary_of(*column)?);
            }
        };

        let mut result = Some(!decisive);
        for operand in operands {
            match operand.holds_in_block(summary_of) {
                Some(outcome) if outcome == decisive => return Some(decisive),
                Some(_) => {}
                None => result = None,
            }
        }
        result
    }
}

impl ColumnPredicate {
    fn holds_in_block(&self, summary: &ColumnSummary<'_>) -> Option<bool> {
        if let Some(value) = constant_value(summary) {
            return Some(self.is_satisfied_by(value));
        }

        let outcome = match self {
            Self::Null(is_null) => !is_null,
            Self::Is(comparison, value) => {
                let [min, max] = summary.extremes?;
                let lowest = compare(min.value, value.into())?;
                let highest = compare(max.value, value.into())?;

                // If the constant lies between the extremes, a value may also be equal to it.
                let outcome = comparison.holds(lowest);
                let others = [Ordering::Equal.max(lowest).min(highest), highest];
                others.iter().all(|other| comparison.holds(*other) == outcome).then_some(outcome)?
            }
            Self::In(is_in, values) => {
                let [min, max] = summary.extremes?;
                let is_below =
                    |value: &Value| compare(value.into(), min.value) == Some(Ordering::Less);
                let is_above =
                    |value: &Value| compare(value.into(), max.value) == Some(Ordering::Greater);
                values
                    .get(values.partition_point(is_below))
                    .is_none_or(is_above)
                    .then_some(!is_in)?
            }
            Self::Begins(_) => return None,
        };

        (!summary.has_nulls || self.is_satisfied_by(Field::Null) == outcome).then_some(outcome)
    }
}

impl PartialAggregate {
    /// Returns the state after a block's values have been added, or `None` if the summary does not determine it.
    fn with_summary(&self, summary: &ColumnSummary<'_>, kind: ColumnType) -> Option<Self> {
        match *self {
            Self::Count(count) => Some(Self::Count(count + summary.count as u64)),
            Self::Selected(..) if kind == ColumnType::Varchar => None,
            Self::Sum(_) | Self::Selected(..) if summary.count == 0 => Some(self.clone()),
            Self::Sum(mut sum) => {
                match summary.sum? {
                    ColumnSum::Integer(integer) => sum.integer += integer,
                    ColumnSum::Float(exact) if sum.float.can_merge(&exact) => {
                        sum.float.merge(exact.sum)
                    }
                    ColumnSum::Float(_) => return None,
                }
                sum.count += summary.count as u64;
                Some(Self::Sum(sum))
            }
            Self::Selected(Selection::Smallest | Selection::Greatest, _) => {
                let mut selected = self.clone();
                for extreme in summary.extremes? {
                    selected.add(extreme.time, extreme.value, kind);
                }
                Some(selected)
            }
            _ => None,
        }
    }
}

impl Aggregator<'_> {
    /// Returns the most [`bytes`](Self::bytes) that the aggregator has after summaries are added whose strings have at
    /// most this length.
    #[must_use]
    pub fn max_bytes_after_summaries(&self, string_bytes: usize) -> usize {
        self.growth.bound(self.bytes(), 1, string_bytes)
    }

    /// Adds a block of `rows` rows within `times` by its summaries. If it returns `false`, the caller must add the rows
    /// instead.
    #[must_use]
    pub fn add_summaries(
        &mut self,
        rows: usize,
        times: &RangeInclusive<u64>,
        summary_of: SummaryOf<'_, '_>,
    ) -> bool {
        let Some(bucket) = self.bucket_of_block(times, summary_of) else { return false };
        let parts = self.buckets.partials(bucket);

        // No aggregate changes unless all of them can.
        let mut updated = SmallVec::<[PartialAggregate; 4]>::new();
        for (part, aggregate) in parts.iter().zip(&self.query.aggregates) {
            let next = match aggregate.column {
                Some(column) => summary_of(column)
                    .and_then(|summary| part.with_summary(&summary, self.columns[column].kind)),
                None => part.with_summary(&ColumnSummary::of_count(rows, rows), ColumnType::Bool),
            };
            let Some(next) = next else { return false };
            updated.push(next);
        }

        parts.swap_with_slice(&mut updated);
        true
    }

    /// Returns the bucket of a block's rows, if they all pass the filter and belong to the same one.
    fn bucket_of_block(
        &mut self,
        times: &RangeInclusive<u64>,
        summary_of: SummaryOf<'_, '_>,
    ) -> Option<usize> {
        let query = self.query;
        self.buckets.enter(*times.end());
        let is_uniform = self.buckets.current_times().contains(times.start())
            && query
                .condition()
                .is_none_or(|filter| filter.holds_in_block(summary_of) == Some(true));
        if !is_uniform || self.is_over_limit() {
            return None;
        }

        let mut fields = Fields::new();
        for &column in &query.group_by {
            fields.resize(fields.len().max(column + 1), Field::Null);
            fields[column] = constant_value(&summary_of(column)?)?;
        }
        Some(self.buckets.find(*times.end(), &fields))
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::Column;
    use stela_types::summary::Extreme;

    use super::*;
    use crate::QueryText;

    #[test]
    fn a_filter_is_decided_only_if_all_possible_rows_agree() {
        let columns = [Column { name: "n".into(), kind: ColumnType::Int, not_null: false }];
        let extremes = Some([3, 7].map(|number| Extreme { value: Field::Whole(number), time: 0 }));

        // Each filter has its outcome for a block without nulls, and for one with nulls.
        for (filter, expected) in [
            ("n > 7", [Some(false); 2]),
            ("n >= 7", [None; 2]),
            ("n >= 3", [Some(true), None]),
            ("n = 5", [None; 2]),
            ("n != 5", [None; 2]),
            ("n != 8", [Some(true), None]),
            ("n in (2, 8)", [Some(false); 2]),
            ("n in (2, 7)", [None; 2]),
            ("n not in (2, 8)", [Some(true), None]),
            ("n is null", [Some(false), None]),
            ("n = 5 and n < 3", [Some(false); 2]),
            ("n = 5 or n < 3", [None; 2]),
            ("n = 5 or n < 8", [Some(true), None]),
        ] {
            let mut text = QueryText::default();
            text.set("count", "true").unwrap();
            text.conditions.push(filter.into());
            let query = text.to_query(&columns, None).unwrap();

            let outcomes = [false, true].map(|has_nulls| {
                let summary = ColumnSummary { count: 9, has_nulls, extremes, sum: None };
                query.condition().unwrap().holds_in_block(&|_| Some(summary))
            });
            assert_eq!(outcomes, expected, "{filter}");
        }
    }
}
