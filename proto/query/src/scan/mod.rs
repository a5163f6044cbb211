//! Columnar scans, which return selected columns of the matching rows in Apache Arrow's memory layout.
//!
//! A [`Projection`] selects the columns and the rows. A [`BatchBuilder`] applies it to rows that are encoded or stored
//! by column, and produces one [`ColumnBuffers`] for each selected column.

mod buffers;
mod builder;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::schema::{ColumnType, Table};
use stela_types::wire::Malformed;

pub use self::buffers::{ColumnBuffers, FieldType};
pub use self::builder::{BatchBuilder, FULL_BATCH_BYTES};
use crate::filter::column_mask;
use crate::{Condition, RowFilter, invalid_parameter};

/// The maximum number of keys in one request.
pub const MAX_KEYS_PER_REQUEST: usize = 64;

/// The part of a row that one column of a batch holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Output {
    /// The table's column at this position.
    Column(usize),
    /// The encoded key in the scanned index.
    Key,
    /// The time in the scanned index.
    Time,
    /// The value of a row in a schemaless table.
    Value,
}

impl Output {
    /// The number of outputs that are not columns of the table.
    const PSEUDO_COLUMNS: usize = 3;

    fn from_wire(number: i32) -> Result<Self, Malformed> {
        match number {
            -1 => Ok(Self::Key),
            -2 => Ok(Self::Time),
            -3 => Ok(Self::Value),
            _ => usize::try_from(number).map(Self::Column).map_err(|_| Malformed("outputs")),
        }
    }

    fn to_wire(self) -> i32 {
        match self {
            Self::Key => -1,
            Self::Time => -2,
            Self::Value => -3,
            Self::Column(position) => i32::try_from(position).unwrap_or(i32::MAX),
        }
    }

    /// Returns the name and the type of the output, or `None` if the table does not have it.
    fn describe(self, table: &Table) -> Option<(&str, FieldType)> {
        match self {
            Self::Key => Some(("key", FieldType::Binary)),
            Self::Time => Some(("time", FieldType::Column(ColumnType::Timestamp))),
            Self::Value => (!table.has_schema()).then_some(("value", FieldType::Binary)),
            Self::Column(position) => {
                let column = table.columns.get(position)?;
                Some((column.name.as_str(), FieldType::Column(column.kind)))
            }
        }
    }
}

/// The columns that a scan returns, and the filter that its rows must match.
#[derive(Clone, Debug)]
pub struct Projection {
    table: Arc<Table>,
    outputs: Vec<Output>,
    filter: Option<RowFilter>,
    /// The column of each comparison in the filter.
    compared_columns: Vec<usize>,
    column_mask: Vec<bool>,
}

impl Projection {
    /// Creates a projection of the rows of `table`.
    ///
    /// # Errors
    /// Fails if the table lacks an output, or if one is selected twice, which would multiply the size of a row.
    pub fn new(
        table: Arc<Table>,
        outputs: Vec<Output>,
        filter: Option<RowFilter>,
    ) -> Result<Self, Refusal> {
        let compared_columns = match &filter {
            Some(filter) => filter.condition.checked_columns()?,
            None => Vec::new(),
        };

        let mut read_columns = compared_columns.clone();
        let mut sorted = outputs.clone();
        sorted.sort_unstable();
        for (number, &output) in sorted.iter().enumerate() {
            let (name, _) = output.describe(&table).ok_or(Malformed("outputs"))?;
            if sorted.get(number + 1) == Some(&output) {
                return Err(invalid_parameter(format!(
                    "column '{name}' must be selected only once"
                )));
            }
            if let Output::Column(position) = output {
                read_columns.push(position);
            }
        }

        let column_mask = column_mask(&read_columns, &table.columns)?;
        Ok(Self { table, outputs, filter, compared_columns, column_mask })
    }

    /// Decodes a projection of the rows of `table`.
    ///
    /// # Errors
    /// Fails if the message is malformed or does not match the table.
    pub fn from_wire(message: &pb::Projection, table: Arc<Table>) -> Result<Self, Refusal> {
        if message.outputs.len() > table.columns.len() + Output::PSEUDO_COLUMNS {
            return Err(Malformed("outputs").into());
        }

        let outputs = message.outputs.iter().copied().map(Output::from_wire);
        let outputs = outputs.collect::<Result<Vec<_>, _>>()?;
        let filter =
            message.filter.as_ref().map(|filter| RowFilter::from_wire(filter, table.clone()));
        Self::new(table, outputs, filter.transpose()?)
    }

    /// Encodes the projection as a field of a request.
    #[must_use]
    pub fn to_wire(&self) -> Box<pb::Projection> {
        Box::new(pb::Projection {
            outputs: self.outputs.iter().copied().map(Output::to_wire).collect(),
            filter: self.filter.as_ref().map(|filter| *filter.to_wire()),
            columns: u32::try_from(self.table.columns.len()).unwrap_or(u32::MAX),
        })
    }

    /// Returns a projection whose rows also satisfy `condition`.
    ///
    /// # Errors
    /// Fails if the combined filter is too large.
    pub fn restricted_to(&self, condition: Condition) -> Result<Self, Refusal> {
        let operands = self.condition().cloned().into_iter().chain([condition]).collect();
        let filter = RowFilter::new(Condition::All(operands), self.table.clone())?;
        Self::new(self.table.clone(), self.outputs.clone(), Some(filter))
    }

    /// Returns the definition of the table.
    #[must_use]
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Returns the name and the type of each output.
    pub fn fields(&self) -> impl Iterator<Item = (&str, FieldType)> {
        self.outputs.iter().filter_map(|output| output.describe(&self.table))
    }

    /// Returns whether an output is selected.
    #[must_use]
    pub fn selects(&self, output: Output) -> bool {
        self.outputs.contains(&output)
    }

    /// Returns the filter.
    #[must_use]
    pub fn filter(&self) -> Option<&RowFilter> {
        self.filter.as_ref()
    }

    /// Returns the filter's predicate.
    #[must_use]
    pub fn condition(&self) -> Option<&Condition> {
        self.filter.as_ref().map(|filter| &filter.condition)
    }

    /// Returns which columns the outputs and the filter read. The mask ends at the last of them.
    #[must_use]
    pub fn column_mask(&self) -> &[bool] {
        &self.column_mask
    }

    /// Returns the relative cost of a row, which is at least 1.
    #[must_use]
    pub fn steps_per_row(&self) -> usize {
        1 + self.outputs.len().max(self.column_mask.len()) + self.compared_columns.len()
    }

    /// Decodes the columns of a batch with this many rows.
    ///
    /// # Errors
    /// Fails unless there are valid buffers for each output.
    pub fn decode_columns(
        &self,
        messages: Vec<pb::ColumnBuffers>,
        rows: u32,
    ) -> Result<Vec<ColumnBuffers>, Malformed> {
        if messages.len() != self.outputs.len() {
            return Err(Malformed("columns"));
        }

        let typed = messages.into_iter().zip(self.fields());
        typed.map(|(message, (_, kind))| ColumnBuffers::from_wire(message, kind, rows)).collect()
    }
}
