//! Builds a batch from rows that are encoded, or stored by column.
//!
//! **Invariant**: the buffers do not depend on the form in which the rows were added.

use std::ops::Range;

use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::row::{self, Field};
use stela_types::schema::ColumnType;

use super::buffers::{FieldType, Layout, OFFSET_BYTES};
use super::{Output, Projection};
use crate::filter::Fields;
use crate::{BatchColumn, ColumnBatch, invalid_parameter};

/// A batch is full at this size. It can exceed it by one row, or by the strings of one block of a run.
pub const FULL_BATCH_BYTES: usize = 1 << 20;

/// Collects the outputs of the rows that match a projection's filter, until the batch is full.
pub struct BatchBuilder<'a> {
    projection: &'a Projection,
    columns: Vec<ColumnBuilder>,
    rows: usize,
    max_rows: usize,
    /// The size of a row without its strings and binary values.
    fixed_row_bytes: usize,
    /// The size of all strings and binary values.
    variable_bytes: usize,
    /// The column count of the table or of the widest row, which may have arrived before the table's new definition.
    table_columns: usize,
    /// A buffer for the numbers of the rows that match the filter.
    matches: Vec<usize>,
}

impl<'a> BatchBuilder<'a> {
    /// Starts a batch of at most `max_rows` rows.
    #[must_use]
    pub fn new(projection: &'a Projection, max_rows: usize) -> Self {
        let columns: Vec<_> =
            projection.fields().map(|(_, kind)| ColumnBuilder::new(kind)).collect();
        let width = |column: &ColumnBuilder| match column.kind.layout() {
            Layout::Bitmap => 1,
            Layout::Fixed(width) => width,
            Layout::Variable => OFFSET_BYTES,
        };

        let fixed_row_bytes = columns.iter().map(width).sum();
        Self {
            projection,
            columns,
            rows: 0,
            max_rows,
            fixed_row_bytes,
            variable_bytes: 0,
            table_columns: projection.table.columns.len(),
            matches: Vec::new(),
        }
    }

    /// Returns the approximate size of the buffers once the client has inserted the nulls.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.rows * self.fixed_row_bytes + self.variable_bytes
    }

    /// Returns whether the batch takes no more rows.
    #[inline]
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.rows >= self.max_rows || self.bytes() >= FULL_BATCH_BYTES
    }

    /// Adds encoded rows with their times, and returns how many were examined before the batch was full. `keys` must
    /// have the key of each row if [`Output::Key`] is selected.
    ///
    /// # Errors
    /// Fails if a row does not match the table's schema.
    pub fn add_rows(&mut self, rows: &[(u64, &[u8])], keys: &[&[u8]]) -> Result<usize, Refusal> {
        let projection = self.projection;
        let mask = projection.column_mask();
        let mut fields = Fields::new();

        for (number, &(time, value)) in rows.iter().enumerate() {
            if self.is_full() {
                return Ok(number);
            }

            fields.clear();
            if !mask.is_empty() {
                self.table_columns = self.table_columns.max(row::columns_of(value).unwrap_or(0));
                row::first(&projection.table.columns, mask, value, |field| fields.push(field))
                    .map_err(|error| invalid_parameter(format!("a row at time {time}: {error}")))?;
            }
            if projection.condition().is_some_and(|condition| !condition.holds(&fields)) {
                continue;
            }

            self.rows += 1;
            for (column, output) in self.columns.iter_mut().zip(&projection.outputs) {
                self.variable_bytes += match *output {
                    Output::Column(position) => column.push(fields[position]),
                    Output::Time => column.push(Field::Whole(time.cast_signed())),
                    Output::Key => column.push_bytes(keys[number]),
                    Output::Value => column.push_bytes(value),
                };
            }
        }
        Ok(rows.len())
    }

    /// Like [`add_rows`](Self::add_rows), for a range of the rows in a block that has the columns of the projection's
    /// [mask](Projection::column_mask).
    ///
    /// # Panics
    /// Panics if [`Output::Value`] is selected, which only encoded rows have.
    pub fn add_columns(
        &mut self,
        block: &ColumnBatch,
        rows: Range<usize>,
        keys: &[&[u8]],
    ) -> usize {
        let projection = self.projection;
        let examined = self.find_matches(block, rows.clone(), keys);

        for (column, output) in self.columns.iter_mut().zip(&projection.outputs) {
            match *output {
                Output::Column(position) => {
                    let kind = projection.table.columns[position].kind;
                    self.variable_bytes +=
                        column.gather(&block.columns[position], kind, &self.matches);
                }
                Output::Time => column.gather_words(&block.times, &self.matches),
                Output::Key => {
                    for row in &self.matches {
                        column.push_bytes(keys[row - rows.start]);
                    }
                }
                Output::Value => unreachable!("a block of columns has no encoded rows"),
            }
        }
        examined
    }

    /// Lists the matching rows that fit, and counts them and their keys. Returns the number of examined rows.
    fn find_matches(&mut self, block: &ColumnBatch, rows: Range<usize>, keys: &[&[u8]]) -> usize {
        let projection = self.projection;
        let field_count = projection.compared_columns.iter().max().map_or(0, |last| last + 1);
        let mut fields = Fields::from_elem(Field::Null, field_count);
        self.matches.clear();

        for (number, row) in rows.clone().enumerate() {
            if self.is_full() {
                return number;
            }

            for &position in &projection.compared_columns {
                let kind = projection.table.columns[position].kind;
                fields[position] = block.columns[position].field(row, kind);
            }
            if projection.condition().is_none_or(|condition| condition.holds(&fields)) {
                self.matches.push(row);
                self.rows += 1;
                self.variable_bytes += keys.get(number).map_or(0, |key| key.len());
            }
        }
        rows.len()
    }

    /// Returns a reply in which only the batch and the column count are set.
    #[must_use]
    pub fn finish(self) -> pb::ScanColumnsReply {
        let columns = self.columns.into_iter().map(ColumnBuilder::finish).collect();
        pb::ScanColumnsReply {
            rows: self.rows as u32,
            columns,
            table_columns: self.table_columns as u32,
            ..Default::default()
        }
    }
}

/// The growing buffers of one column, which omit nulls as the message does. The methods that add values return the size
/// of the strings among them.
struct ColumnBuilder {
    kind: FieldType,
    rows: usize,
    /// The validity bitmap, up to the byte of the last null.
    validity: Vec<u8>,
    offsets: Vec<u8>,
    values: Vec<u8>,
}

impl ColumnBuilder {
    fn new(kind: FieldType) -> Self {
        let offsets =
            if kind.layout() == Layout::Variable { vec![0; OFFSET_BYTES] } else { Vec::new() };
        Self { kind, rows: 0, validity: Vec::new(), offsets, values: Vec::new() }
    }

    /// Adds these rows of a block's column.
    fn gather(&mut self, source: &BatchColumn, kind: ColumnType, rows: &[usize]) -> usize {
        let end = rows.last().map_or(0, |last| last + 1);
        let has_no_nulls = source.nulls.is_empty() && source.values.len() >= end;
        if has_no_nulls && self.kind.layout() == Layout::Fixed(size_of::<u64>()) {
            self.gather_words(&source.values, rows);
            return 0;
        }
        rows.iter().map(|&row| self.push(source.field(row, kind))).sum()
    }

    /// Adds these rows of a column of 64-bit values without nulls.
    fn gather_words(&mut self, words: &[u64], rows: &[usize]) {
        self.values.extend(rows.iter().flat_map(|&row| words[row].to_le_bytes()));
        self.rows += rows.len();
    }

    #[inline]
    fn push(&mut self, field: Field<'_>) -> usize {
        let bits = match field {
            Field::Text(text) => return self.push_bytes(text.as_bytes()),
            Field::Bool(truth) => u64::from(truth),
            Field::Whole(number) => number.cast_unsigned(),
            Field::Real(number) if self.kind == FieldType::Column(ColumnType::Float) => {
                u64::from((number as f32).to_bits())
            }
            Field::Real(number) => number.to_bits(),
            Field::Null => {
                self.validity.resize(self.rows / 8 + 1, u8::MAX);
                self.validity[self.rows / 8] &= !(1 << (self.rows % 8));
                if self.kind.layout() != Layout::Bitmap {
                    self.rows += 1;
                    return 0;
                }
                0
            }
        };

        match self.kind.layout() {
            Layout::Variable => return self.push_bytes(&[]),
            Layout::Bitmap => {
                self.values.resize(self.rows / 8 + 1, 0);
                self.values[self.rows / 8] |= (bits as u8) << (self.rows % 8);
            }
            Layout::Fixed(width) => {
                // A copy of a constant size is faster than one of the value's size.
                let end = self.values.len() + width;
                self.values.extend_from_slice(&bits.to_le_bytes());
                self.values.truncate(end);
            }
        }
        self.rows += 1;
        0
    }

    #[inline]
    fn push_bytes(&mut self, bytes: &[u8]) -> usize {
        self.values.extend_from_slice(bytes);
        self.offsets.extend_from_slice(&(self.values.len() as u32).to_le_bytes());
        self.rows += 1;
        bytes.len()
    }

    fn finish(mut self) -> pb::ColumnBuffers {
        if !self.validity.is_empty() {
            self.validity.resize(self.rows.div_ceil(8), u8::MAX);
        }
        pb::ColumnBuffers {
            validity: self.validity.into(),
            offsets: self.offsets.into(),
            values: self.values.into(),
        }
    }
}
