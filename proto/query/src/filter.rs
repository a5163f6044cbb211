//! A condition as it is applied to the bytes of rows.

use std::sync::Arc;

use smallvec::SmallVec;
use stela_types::code::Refusal;
use stela_types::row::{self, Field};
use stela_types::schema::{Column, Table};

use super::{Condition, wrong};

/// The first fields of a row. Mostly they need no allocation.
pub(crate) type Fields<'a> = SmallVec<[Field<'a>; 16]>;

/// For each column up to the last of these, whether it is one of them.
pub(crate) fn wanted(numbers: &[usize], columns: &[Column]) -> Result<Vec<bool>, Refusal> {
    let Some(last) = numbers.iter().max() else { return Ok(Vec::new()) };
    if *last >= columns.len() {
        return Err(wrong(format!("there is no column {last}")));
    }
    let mut wanted = vec![false; last + 1];
    numbers.iter().for_each(|at| wanted[*at] = true);
    Ok(wanted)
}

/// Selects rows of a table by their values.
#[derive(Clone, Debug)]
pub struct RowFilter {
    pub(crate) condition: Condition,
    pub(crate) table: Arc<Table>,
    wanted: Vec<bool>,
}

impl RowFilter {
    /// The rows of this table that meet a condition.
    ///
    /// # Errors
    /// The condition does not fit the table, or is too large.
    pub fn new(condition: Condition, table: Arc<Table>) -> Result<Self, Refusal> {
        let wanted = wanted(&condition.checked_columns()?, &table.columns)?;
        Ok(Self { condition, table, wanted })
    }

    /// Whether a row is selected. Bytes that are not a row pass, so that their reader reports them.
    #[must_use]
    pub fn passes(&self, row: &[u8]) -> bool {
        let mut fields = Fields::new();
        let read = row::first(&self.table.columns, &self.wanted, row, |field| fields.push(field));
        read.is_err() || self.condition.holds(&fields)
    }
}
