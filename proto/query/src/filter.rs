//! Evaluates a predicate on encoded rows.

use std::sync::Arc;

use smallvec::SmallVec;
use stela_types::code::Refusal;
use stela_types::row::{self, Field};
use stela_types::schema::{Column, Table};

use super::{Condition, invalid_parameter};

/// The leading fields of a decoded row. Up to 16 need no allocation.
pub(crate) type Fields<'a> = SmallVec<[Field<'a>; 16]>;

/// Returns a mask of the columns with these indexes. The mask ends at the last selected column.
pub(crate) fn column_mask(indexes: &[usize], columns: &[Column]) -> Result<Vec<bool>, Refusal> {
    let Some(last) = indexes.iter().max() else { return Ok(Vec::new()) };
    if *last >= columns.len() {
        return Err(invalid_parameter(format!("there is no column {last}")));
    }

    let mut mask = vec![false; last + 1];
    for index in indexes {
        mask[*index] = true;
    }
    Ok(mask)
}

/// Selects rows of a table by their values.
#[derive(Clone, Debug)]
pub struct RowFilter {
    pub(crate) condition: Condition,
    pub(crate) table: Arc<Table>,
    column_mask: Vec<bool>,
}

impl RowFilter {
    /// Creates a filter for the rows of `table` that satisfy `condition`.
    ///
    /// # Errors
    /// The predicate refers to an unknown column, or is too large.
    pub fn new(condition: Condition, table: Arc<Table>) -> Result<Self, Refusal> {
        let column_mask = column_mask(&condition.checked_columns()?, &table.columns)?;
        Ok(Self { condition, table, column_mask })
    }

    /// Returns the predicate.
    #[must_use]
    pub fn condition(&self) -> &Condition {
        &self.condition
    }

    /// Returns the columns to which the predicate's indexes refer.
    #[must_use]
    pub fn table_columns(&self) -> &[Column] {
        &self.table.columns
    }

    /// Returns whether a row matches. A malformed row matches, so that its reader reports the error.
    #[must_use]
    pub fn passes(&self, row: &[u8]) -> bool {
        let mut fields = Fields::new();
        let decoding =
            row::first(&self.table.columns, &self.column_mask, row, |field| fields.push(field));
        decoding.is_err() || self.condition.holds(&fields)
    }
}
