//! Sliding windows: each answer is about its own bucket and some before it.
//!
//! Parts can be merged, but not taken apart. So a window is a queue of two stacks, and each bucket is merged three times,
//! however long the window is.

use stela_types::code::Refusal;

use super::answer::check_memory;
use super::every::{DAY_MS, Length};
use super::part::{self, Part};
use super::{Every, Question, wrong};

/// The length of a window, in buckets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Window(u64);

impl Window {
    /// Parses a length such as `24h`.
    pub(crate) fn parse(text: &str, every: &Every) -> Result<Self, Refusal> {
        let millis = |length| match length {
            Length::Millis(length) => Some(length),
            Length::Days(days) => Some(u64::from(days) * DAY_MS),
            Length::Whole | Length::Months(_) => None,
        };
        let lengths = match (Every::parse(text)?.length, every.length) {
            (Length::Months(window), Length::Months(bucket)) => {
                Some((window.into(), bucket.into()))
            }
            (window, bucket) => millis(window).zip(millis(bucket)),
        };
        match lengths {
            Some((window, bucket)) if window.is_multiple_of(bucket) => Ok(Self(window / bucket)),
            _ => Err(wrong(format!(
                "window={text} must be a multiple of 'every', as in every=1h and window=24h"
            ))),
        }
    }
}

/// A window that moves over the buckets of one group, from the oldest on.
pub(crate) struct Sliding<'a> {
    question: &'a Question,
    window: Window,
    /// The older buckets by their first time, the oldest last. Each is merged with the newer ones among them.
    older: Vec<(u64, Vec<Part>)>,
    /// The newer buckets, and all of them merged.
    newer: Vec<(u64, Vec<Part>)>,
    all_newer: Vec<Part>,
}

impl<'a> Sliding<'a> {
    pub(crate) fn new(question: &'a Question, window: Window) -> Self {
        Self { question, window, older: Vec::new(), newer: Vec::new(), all_newer: question.none() }
    }

    /// Moves the end of the window to this bucket, and returns what all rows in the window say.
    pub(crate) fn advance(&mut self, start: u64, parts: Vec<Part>) -> Result<Vec<Part>, Refusal> {
        let first = self.question.every.back(start, self.window.0 - 1);
        while self.older.pop_if(|(start, _)| *start < first).is_some() {}
        if self.newer.first().is_some_and(|(start, _)| *start < first) {
            self.turn_over(first)?;
        }
        self.question.merge(&mut self.all_newer, &parts)?;
        self.newer.push((start, parts));
        let mut all = self.all_newer.clone();
        if let Some((_, older)) = self.older.last() {
            self.question.merge(&mut all, older)?;
        }
        Ok(all)
    }

    /// Makes the newer buckets from this time on the older ones, of which none is left.
    fn turn_over(&mut self, first: u64) -> Result<(), Refusal> {
        let mut bytes = 0;
        for (start, mut parts) in
            self.newer.drain(..).rev().take_while(|(start, _)| *start >= first)
        {
            if let Some((_, later)) = self.older.last() {
                self.question.merge(&mut parts, later)?;
            }
            bytes += part::bytes(&parts);
            check_memory(bytes)?;
            self.older.push((start, parts));
        }
        self.all_newer = self.question.none();
        Ok(())
    }
}
