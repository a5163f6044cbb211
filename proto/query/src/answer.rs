//! Merges the partial aggregates of tablets into the result of a query.

use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::Column;

use super::gather::{self, BucketId, Group, Parts};
use super::memory::check_memory;
use super::part::Part;
use super::window::{Sliding, Window};
use super::{Question, QuestionText};

/// The maximum number of buckets in a result, across all groups.
const MOST_BUCKETS: usize = 100_000;
/// The approximate memory overhead of a field in a result row, in addition to its name and value.
const FIELD_BYTES: usize = 48;

/// The result of a query, built by merging partial aggregates.
#[derive(Debug)]
pub struct Answer<'a> {
    question: &'a Question,
    columns: &'a [Column],
    parts: Parts,
    window: Option<Window>,
}

impl<'a> Answer<'a> {
    /// Creates an empty result for a query over rows with these columns.
    #[must_use]
    pub fn new(query: &'a Question, columns: &'a [Column]) -> Self {
        Self { question: query, columns, parts: Parts::default(), window: None }
    }

    /// Merges the partial aggregates of more rows.
    ///
    /// # Errors
    /// The result exceeds the bucket or memory limit.
    pub fn merge(&mut self, parts: Parts) -> Result<(), Refusal> {
        for (id, more) in parts.buckets {
            let parts = match self.parts.take(&id) {
                Some(mut parts) => self.question.merge(&mut parts, &more).map(|()| parts)?,
                None => more,
            };
            self.put(id, parts)?;
        }
        Ok(())
    }

    fn put(&mut self, id: BucketId, parts: Vec<Part>) -> Result<(), Refusal> {
        self.parts.put(id, parts);
        if self.parts.buckets.len() > MOST_BUCKETS {
            let text = format!(
                "the answer has more than {MOST_BUCKETS} buckets: choose longer ones, a shorter range or fewer groups"
            );
            return Err(Refusal::new(Code::TooLarge, text));
        }
        check_memory(self.parts.bytes)
    }

    /// Adds empty buckets and sets the sliding window, as far as the query requests them. Call this after all rows in
    /// `[start, end)` have been merged.
    ///
    /// # Errors
    /// The result exceeds the bucket or memory limit, or the window is invalid.
    pub fn complete(
        &mut self,
        text: &QuestionText,
        start: Option<u64>,
        end: Option<u64>,
    ) -> Result<(), Refusal> {
        if text.every.is_none() {
            self.fill(Some(0), Some(1))?;
        } else if text.fill {
            let millis = |time| self.question.unit.to_millis(time);
            let end =
                end.map(|end| end.checked_sub(1).map_or(0, |last| millis(last).saturating_add(1)));
            self.fill(start.map(millis), end)?;
        }
        self.window = text.window(&self.question.every)?;
        Ok(())
    }

    /// Adds the missing buckets in a time range to every group. An open bound defaults to the first or last bucket of
    /// any group.
    fn fill(&mut self, start: Option<u64>, end: Option<u64>) -> Result<(), Refusal> {
        let starts = || self.parts.buckets.keys().map(|(_, start)| *start);
        let first = start.or_else(|| starts().min());
        let last = match end {
            Some(end) => end.checked_sub(1),
            None => starts().max(),
        };
        let (Some(first), Some(last)) = (first, last) else { return Ok(()) };
        let mut groups: Vec<&Group> = self.parts.buckets.keys().map(|(group, _)| group).collect();
        groups.dedup();
        let mut groups: Vec<Group> = groups.into_iter().cloned().collect();
        if self.question.by.is_empty() {
            groups = vec![Group::default()];
        }
        for group in groups {
            let mut next = Some(first);
            while let Some(time) = next.filter(|time| *time <= last) {
                let times = self.question.every.around(time);
                let id = (group.clone(), *times.start());
                if !self.parts.buckets.contains_key(&id) {
                    self.put(id, self.question.none())?;
                }
                next = time.max(*times.end()).checked_add(1);
            }
        }
        Ok(())
    }

    /// Returns the approximate memory usage of the partial aggregates in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.parts.bytes
    }

    /// Returns the partial aggregates merged so far.
    #[must_use]
    pub fn into_parts(self) -> Parts {
        self.parts
    }

    /// Returns the result columns.
    #[must_use]
    pub fn columns(&self) -> &'a [Column] {
        &self.question.answer
    }

    /// Yields the start time and values of each bucket, ordered by group and then by time. Yields an error if a sum
    /// overflows or the result exceeds the memory limit.
    pub fn rows(self) -> impl Iterator<Item = Result<(u64, Vec<Value>), Refusal>> + 'a {
        let Self { question, columns, parts, window } = self;
        let names: usize =
            question.answer.iter().map(|column| FIELD_BYTES + column.name.len()).sum();
        let (mut bytes, mut moving) = (names * parts.buckets.len(), None);
        parts.buckets.into_iter().map(move |((group, start), mut parts)| {
            if let Some(window) = window {
                moving.take_if(|(of, _)| *of != group);
                let (_, sliding) =
                    moving.get_or_insert_with(|| (group.clone(), Sliding::new(question, window)));
                parts = sliding.advance(start, parts)?;
            }
            let Group(mut values) = group;
            for (part, aggregate) in parts.into_iter().zip(&question.aggregates) {
                values
                    .push(part.value(*aggregate, aggregate.column.and_then(|at| columns.get(at)))?);
            }
            bytes += gather::bytes(&values);
            check_memory(bytes).map(|()| (start, values))
        })
    }
}
