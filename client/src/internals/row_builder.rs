//! Builds the rows of a bulk write with few allocations. It is meant only for Stela's own servers.

use bytes::{Bytes, BytesMut};
use stela_types::code::{Code, Refusal};
use stela_types::row::{self, Value};

use crate::{Row, TableHandle, fields, requests, write};

/// The size of the buffers that rows share.
const CHUNK_BYTES: usize = 16 << 10;
/// A larger key or value gets its own buffer, which limits the unused space at the end of a chunk.
const MAX_SHARED_BYTES: usize = CHUNK_BYTES / 16;

/// Builds rows whose keys and values share buffers. A buffer is freed with the last of its rows.
#[derive(Default, Debug)]
pub struct RowBuilder {
    /// The unused part of the current buffer.
    chunk: BytesMut,
    /// The key or value that is being encoded.
    scratch: Vec<u8>,
}

impl RowBuilder {
    /// Like [`TableHandle::row`], and applies the checks of a put, so that one invalid row does not fail a whole batch.
    /// Trailing nulls of added columns are omitted, so equal rows have equal bytes however many columns a writer knows.
    ///
    /// # Errors
    /// Fails if the values do not match the columns, a key is empty, a time is invalid, or the row is too large.
    pub fn build(
        &mut self,
        table: &TableHandle,
        values: &[Value],
        time: u64,
    ) -> Result<Row, Refusal> {
        let schema = table.schema();
        fields::check_time(time)?;
        fields::check_index_times(schema, values)?;

        let used_columns =
            values.iter().rposition(|value| *value != Value::Null).map_or(0, |last| last + 1);
        let width =
            used_columns.max(schema.first_columns()).min(values.len()).min(schema.columns.len());
        self.scratch.clear();
        row::encode_into(&schema.columns[..width], &values[..width], &mut self.scratch)
            .map_err(|error| Refusal::new(Code::PutFailed, error.to_string()))?;
        let value = self.take_scratch();

        let mut dimensions = Vec::with_capacity(schema.live_indexes().count());
        for (id, index) in (0..).zip(&schema.indexes).filter(|(_, index)| !index.deleted) {
            schema.write_key(index, values, &mut self.scratch);
            dimensions.push((id, self.take_scratch()));
        }

        let row = requests::reject_empty_keys(table, Row { time, dimensions, value })?;
        write::check_row_limits(&row)?;
        Ok(row)
    }

    /// Returns the encoded bytes, and empties `scratch`.
    fn take_scratch(&mut self) -> Bytes {
        if self.scratch.len() > MAX_SHARED_BYTES {
            return std::mem::take(&mut self.scratch).into_boxed_slice().into();
        }

        if self.chunk.capacity() < self.scratch.len() {
            self.chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }
        self.chunk.extend_from_slice(&self.scratch);
        self.scratch.clear();
        self.chunk.split().freeze()
    }
}
