//! What is asked.

use stela_types::code::Refusal;
use stela_types::schema::{Column, TimeUnit};
use stela_types::wire::Malformed;

use super::every::Length;
use super::filter::wanted;
use super::part::Part;
use super::{Aggregate, Condition, Every, wrong};

/// The most aggregates of a question, and columns by which it groups rows.
const MOST_AGGREGATES: usize = 64;
const MOST_GROUP_COLUMNS: usize = 8;

/// Aggregates over the rows that meet a condition, for each group and each bucket of time.
#[derive(Clone, PartialEq, Debug)]
pub struct Question {
    pub(crate) aggregates: Vec<Aggregate>,
    /// The columns whose values make a group.
    pub(crate) by: Vec<usize>,
    pub(crate) every: Every,
    /// The unit of the rows' times. Buckets are in ms whatever it is.
    pub(crate) unit: TimeUnit,
    pub(crate) condition: Option<Condition>,
    /// Which of the first columns it is about.
    pub(crate) wanted: Vec<bool>,
    /// The columns of the answer: those of the group, and the aggregates.
    pub(crate) answer: Vec<Column>,
}

impl Question {
    /// A question about rows with these columns.
    ///
    /// # Errors
    /// It does not fit them, or is too large.
    pub fn new(
        columns: &[Column],
        aggregates: Vec<Aggregate>,
        by: Vec<usize>,
        every: Every,
        condition: Option<Condition>,
    ) -> Result<Self, Refusal> {
        if aggregates.is_empty() || aggregates.len() > MOST_AGGREGATES {
            return Err(wrong(format!(
                "a question must have 1 to {MOST_AGGREGATES} aggregates, such as count or avg"
            )));
        }
        if by.len() > MOST_GROUP_COLUMNS {
            return Err(wrong(format!("'by' takes at most {MOST_GROUP_COLUMNS} columns")));
        }
        let mut used = condition.as_ref().map_or(Ok(Vec::new()), Condition::checked_columns)?;
        used.extend(aggregates.iter().filter_map(|aggregate| aggregate.column));
        used.extend(&by);
        let wanted = wanted(&used, columns)?;
        let group = by.iter().map(|at| Ok(columns[*at].clone()));
        let answer = group.chain(aggregates.iter().map(|aggregate| aggregate.answer(columns)));
        let answer = answer.collect::<Result<_, _>>()?;
        Ok(Self { aggregates, by, every, unit: TimeUnit::default(), condition, wanted, answer })
    }

    /// The same query on an index whose times are in this unit.
    #[must_use]
    pub fn in_unit(self, unit: TimeUnit) -> Self {
        Self { unit, ..self }
    }

    /// Whether it groups rows by time.
    #[must_use]
    pub fn has_buckets(&self) -> bool {
        self.every.length != Length::Whole
    }

    /// Whether it is about times alone, so that no value has to be read.
    #[must_use]
    #[inline]
    pub fn is_about_times(&self) -> bool {
        self.wanted.is_empty()
    }

    /// How many aggregates and comparisons each row takes; at least 1.
    #[must_use]
    pub fn steps_per_row(&self) -> usize {
        self.answer.len()
            + self.condition.as_ref().map_or(0, |condition| condition.size().comparisons)
    }

    /// What no rows say.
    pub(crate) fn none(&self) -> Vec<Part> {
        self.aggregates.iter().map(|aggregate| Part::of(aggregate.function)).collect()
    }

    /// Adds what other rows say to the parts of a bucket.
    pub(crate) fn merge(&self, parts: &mut [Part], more: &[Part]) -> Result<(), Malformed> {
        parts.iter_mut().zip(more).try_for_each(|(part, more)| part.merge(more))
    }
}
