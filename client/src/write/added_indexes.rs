//! Repeats a put with an idempotency key in the indexes that were added to its table.
//!
//! The first call may have preceded such an index, whose partitions then do not know the key. Its backfill has copied the
//! rows that still existed. The repetition must therefore store neither these, nor those that were deleted meanwhile.

use bytes::Bytes;
use futures::future::try_join_all;
use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::row;
use stela_types::schema::Table;

use super::{PartRows, PartitionWrite, PutMode, is_too_old};
use crate::table::destination::Destination;
use crate::{Client, ReadFrom, Row, TableHandle};

const CONCURRENT_READS: usize = 32;

/// Removes the parts that have only keys of indexes which were added after the first one, unless no others remain.
pub(super) fn take_parts(
    parts: &mut Vec<(Destination, PartitionWrite)>,
    definition: &Table,
) -> Vec<(Destination, PartitionWrite)> {
    let first = &definition.indexes[definition.first_index().unwrap_or_default()];
    let has_original_key = |part: &PartitionWrite| {
        let originals = (0..).zip(&definition.indexes);
        let mut originals =
            originals.filter(|(_, index)| index.added.version <= first.added.version);
        originals.any(|(position, _)| part.has_index(Some(position)))
    };

    if definition.version() == first.added.version
        || !parts.iter().any(|(_, part)| has_original_key(part))
    {
        return Vec::new();
    }
    parts.extract_if(.., |(_, part)| !has_original_key(part)).collect()
}

impl Client {
    /// Restricts the parts of a repeated put to the rows that are neither in the added indexes nor deleted.
    pub(super) async fn restrict_to_missing_rows(
        &self,
        table: &TableHandle,
        definition: &Table,
        parts: &mut Vec<(Destination, PartitionWrite)>,
    ) -> Result<(), Refusal> {
        for (_, part) in parts.iter_mut() {
            let PartitionWrite::Rows { rows, mode, .. } = part else { continue };
            let (messages, _) = rows.to_wire(false);
            let mut remaining = Vec::new();
            for chunk in messages.chunks(CONCURRENT_READS) {
                let reads = chunk.iter().map(|row| self.was_deleted(table, definition, row));
                let deleted = try_join_all(reads).await?;
                let existing = chunk.iter().zip(deleted).filter(|(_, is_deleted)| !is_deleted);
                remaining.extend(existing.map(|(row, _)| row.clone()));
            }

            *rows = PartRows::Messages(remaining);
            *mode = PutMode::IfAbsent;
        }

        parts.retain(|(_, part)| match part {
            PartitionWrite::Rows { rows, .. } => rows.iter().next().is_some(),
            PartitionWrite::Delete(_) => false,
        });
        Ok(())
    }

    /// Returns whether the first index lacks a row that was stored there, although its TTL would keep it.
    async fn was_deleted(
        &self,
        table: &TableHandle,
        definition: &Table,
        stored: &pb::Row,
    ) -> Result<bool, Refusal> {
        let first = table.first_index();
        let index = &definition.indexes[first as usize];
        let Ok(values) = row::decode(&definition.columns, &stored.value) else { return Ok(false) };
        let row = Row { time: stored.time, dimensions: Vec::new(), value: stored.value.clone() };
        if is_too_old(definition, index, &row) {
            return Ok(false);
        }

        // Without a time column, the first call may have given the row another time.
        let key = definition.key(index, &values);
        let time = index.ts.as_ref().and_then(|_| definition.time(index, &values));
        let mut exists = false;
        let visit = |value: &Bytes| {
            exists = row::decode(&definition.columns, value).is_ok_and(|found| found == values);
            !exists
        };
        self.visit_entries(table, first, &key, time, visit).await?;
        if exists || index.ttl.lat == 0 {
            return Ok(!exists);
        }

        let rows = self.count(table, first, &key, None, ReadFrom::Leader).await?;
        Ok(rows < index.ttl.lat)
    }
}
