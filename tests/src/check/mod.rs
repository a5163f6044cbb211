//! Checkers that verify a stored history.
//!
//! * [`set`]: every read that must see an acknowledged row returns it exactly once.
//! * [`register`]: the operations on each register are linearizable.
//! * [`replicas`]: every replica has the same rows.
//!
//! A verdict has three values: a history with too little evidence is UNKNOWN, never PASS.

mod register;
mod replicas;
mod set;

use std::fmt;

use crate::history::{Op, StoredHistory};

/// The result of a check or a drill.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outcome {
    /// The run produced enough evidence, and no guarantee was violated.
    Pass,
    /// The run produced too little evidence for a verdict.
    Unknown,
    /// A guarantee was violated.
    Fail,
}

impl Outcome {
    /// Returns the verdict on a batch of simulated runs. Without enough coverage, a lack of violations proves nothing.
    #[must_use]
    pub fn of_simulation(violations: usize, coverage_gaps: &[String]) -> Self {
        match (violations, coverage_gaps) {
            (0, []) => Self::Pass,
            (0, _) => Self::Unknown,
            _ => Self::Fail,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pass => "PASS",
            Self::Fail => "FAIL",
            Self::Unknown => "UNKNOWN",
        })
    }
}

/// The result of one checker.
#[derive(Debug)]
pub struct CheckResult {
    /// The verdict.
    pub outcome: Outcome,
    /// A one-line summary with the counts of checked operations and violations.
    pub summary: String,
    /// The first few errors.
    pub examples: Vec<String>,
}

/// The maximum number of errors that a checker reports in detail.
const MAX_EXAMPLES: usize = 10;

impl CheckResult {
    fn new(outcome: Outcome, summary: String, mut examples: Vec<String>) -> Self {
        examples.truncate(MAX_EXAMPLES);
        Self { outcome, summary, examples }
    }
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.outcome, self.summary)?;
        self.examples.iter().try_for_each(|example| write!(f, "\n  {example}"))
    }
}

/// Runs every checker that applies to the history.
#[must_use]
pub fn all(history: &StoredHistory) -> Vec<CheckResult> {
    let is_row = |op: &Op| matches!(op, Op::Put { .. } | Op::Scan { .. });
    let has_rows = history.done.iter().any(|recorded| is_row(&recorded.op));
    let has_registers = history.done.iter().any(|recorded| !is_row(&recorded.op));

    let mut results = Vec::new();
    if has_rows {
        results.push(set::check(history));
        results.push(replicas::check(history));
    }
    if has_registers {
        results.push(register::check(history));
    }
    results
}
