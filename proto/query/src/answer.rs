//! Makes one answer of the parts that tablets have gathered.

use stela_types::code::{Code, Refusal};
use stela_types::row::Value;
use stela_types::schema::Column;

use super::gather::{self, BucketId, Group, Parts};
use super::memory::check_memory;
use super::part::Part;
use super::window::{Sliding, Window};
use super::{Question, QuestionText};

/// The most buckets of an answer, of all groups together.
const MOST_BUCKETS: usize = 100_000;
/// About how much memory a field of a row takes in a map, besides its name and its value.
const FIELD_BYTES: usize = 48;

/// The answer to a question, made of the parts of all rows.
#[derive(Debug)]
pub struct Answer<'a> {
    question: &'a Question,
    columns: &'a [Column],
    parts: Parts,
    window: Option<Window>,
}

impl<'a> Answer<'a> {
    /// Without any rows yet.
    #[must_use]
    pub fn new(question: &'a Question, columns: &'a [Column]) -> Self {
        Self { question, columns, parts: Parts::default(), window: None }
    }

    /// Adds the parts of further rows.
    ///
    /// # Errors
    /// The answer is too large.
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

    /// Adds the empty buckets and sets the window that a question asks for, once the parts of all rows in the range
    /// `[start, end)` are there.
    ///
    /// # Errors
    /// The answer is too large.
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

    /// Gives each group all buckets of a range. Where that is open, it ends with the first or last bucket of any group.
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

    /// The approximate memory that the parts take, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.parts.bytes
    }

    /// What the rows say that were added so far.
    #[must_use]
    pub fn into_parts(self) -> Parts {
        self.parts
    }

    /// The columns of the answer.
    #[must_use]
    pub fn columns(&self) -> &'a [Column] {
        &self.question.answer
    }

    /// The first time and the values of each bucket: group by group, the oldest first. It fails if a sum or the
    /// answer is too large.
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
