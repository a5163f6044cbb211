//! Deletes the rows of a key that have expired in its index but are live in another, as a request for erasure needs.
//!
//! The other index is ordered by another key, so it must be read entirely. Each row that is found is deleted from all
//! indexes, because it may also have been written just now.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use stela_types::code::{Code, Refusal};
use stela_types::row;
use stela_types::schema::Index;

use super::{DeletePlan, EntriesByPartition, index_entries};
use crate::read::Selection;
use crate::{Client, Deletion, TableHandle, WriteError};

impl TableHandle {
    /// Returns the names of the indexes in which a deletion through `index` may leave rows, unless it
    /// [includes expired rows](crate::DeleteRows::including_expired). `None` stands for the first index. Call
    /// this after the deletion, whose reply reveals a recent change of a TTL.
    #[must_use]
    pub fn indexes_with_more_history(&self, index: Option<&str>) -> Vec<String> {
        let Ok(position) = self.index(index) else { return Vec::new() };
        let definition = self.routes.definition();
        let has_ttl_changed = self.routes.has_ttl_changed.load(Ordering::Relaxed);
        let longer = definition.indexes_with_other_rows(position as usize, has_ttl_changed);
        longer.into_iter().map(|other| definition.indexes[other].name.clone()).collect()
    }
}

impl Client {
    /// Deletes the plan's rows wherever another index has them.
    pub(super) async fn delete_from_other_indexes(
        &self,
        table: &TableHandle,
        plan: &DeletePlan<'_>,
    ) -> Result<(), WriteError> {
        // An earlier TTL or a backfill may also have left rows in only some indexes, so all of them are read.
        let others =
            plan.definition.live_indexes().filter(|(position, _)| *position != plan.index as usize);
        let others: Vec<usize> = others.map(|(position, _)| position).collect();
        for position in &others {
            plan.check_traversable(&plan.definition.indexes[*position])
                .map_err(WriteError::Refused)?;
        }

        for position in others {
            self.delete_from_index(table, plan, position as u32).await?;
        }
        Ok(())
    }

    async fn delete_from_index(
        &self,
        table: &TableHandle,
        plan: &DeletePlan<'_>,
        index: u32,
    ) -> Result<(), WriteError> {
        let DeletePlan { definition, own, .. } = *plan;
        let traversed = &definition.indexes[index as usize];

        // Deleting rows would move the cursor among those with the same key and time, so that comes last.
        for key_space in table.routes.key_spaces() {
            let mut entries = EntriesByPartition::new();
            let mut cursor = Some(Bytes::new());
            while let Some(start) = cursor {
                let page =
                    self.traverse_page(table, key_space, index, 0, start, Selection::default());
                let page = page.await.map_err(|error| WriteError::Unknown(error.text))?;

                for (_, ts, value) in &page.rows {
                    if !plan.selects(traversed, *ts, value) {
                        continue;
                    }
                    let value = Bytes::copy_from_slice(value);
                    for (pid, entry) in
                        index_entries(definition, own.partitioning, index, *ts, &value)
                    {
                        entries.entry(pid).or_default().push(entry);
                    }
                }
                cursor = page.next;
            }
            self.delete_rows(table, plan, entries).await?;
        }
        Ok(())
    }
}

impl DeletePlan<'_> {
    /// Fails unless the rows of `other` reveal their key, and their time if the deletion has a range.
    fn check_traversable(&self, other: &Index) -> Result<(), Refusal> {
        let own = &self.definition.indexes[self.index as usize];
        let has_range = self.deletion.oldest.is_some() || self.deletion.newest.is_some();
        let lacks_time = has_range && own.ts.is_none() && other.ts.is_some();
        if self.definition.has_schema() && !lacks_time {
            return Ok(());
        }

        let text = format!(
            "the rows of index {} do not show their key and time in index {}: delete them through the former",
            other.name, own.name
        );
        Err(Refusal::new(Code::InvalidParameter, text))
    }

    /// Returns whether a row, which has the time `ts` in the index `other`, is to be deleted.
    fn selects(&self, other: &Index, ts: u64, value: &[u8]) -> bool {
        let table = self.definition;
        let own = &table.indexes[self.index as usize];
        let Ok(values) = row::decode(&table.columns, value) else { return false };
        let has_key = table.key(own, &values) == self.key
            && self.matcher.is_none_or(|matcher| matcher.matches_row(value));

        let Deletion { oldest, newest, .. } = self.deletion;
        let time = table.time_beside(own, &values, (other, ts));
        has_key
            && oldest.is_none_or(|oldest| time.is_some_and(|time| time > oldest))
            && newest.is_none_or(|newest| time.is_some_and(|time| time <= newest))
    }
}
