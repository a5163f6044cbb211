//! Derives the entries that a row has in each index, and looks them up.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use stela_client::{Client, Filter, ReadFrom, TableHandle, TimeMatch};
use stela_common::clock::wall_ms;
use stela_types::schema::{Index, limits};

pub(super) use crate::admin::row_history::Entry;

/// The number of reads in flight.
pub(super) const MAX_CONCURRENT_READS: usize = 32;
/// A row that expires this soon counts as expired, because the tablets' clocks may be ahead.
const CLOCK_MARGIN_MS: u64 = 5000;

/// The indexes of the table that is being checked.
pub(super) struct Indexes {
    pub(super) client: Client,
    pub(super) table: Arc<TableHandle>,
    /// The definitions at the start of the check.
    definitions: Vec<Index>,
}

impl Indexes {
    pub(super) fn new(client: Client, table: Arc<TableHandle>) -> Self {
        let definitions = table.schema().indexes.clone();
        Self { client, table, definitions }
    }

    /// Iterates over the indexes that are neither dropped nor being backfilled.
    pub(super) fn readable(&self) -> impl Iterator<Item = u32> {
        let numbered = (0..).zip(&self.definitions);
        numbered.filter(|(_, index)| !index.deleted && !index.added.filling).map(|(id, _)| id)
    }

    pub(super) fn definition(&self, index: u32) -> &Index {
        &self.definitions[index as usize]
    }

    /// Returns the entries that a row should have in the other indexes. Like a backfill, this omits an index for which
    /// the row has no valid key or time.
    pub(super) fn counterparts(&self, row: &Entry) -> Result<Vec<Entry>> {
        let schema = self.table.schema();
        let values = self.table.decode(&row.value)?;
        let found_in = (self.definition(row.index), row.time.unwrap_or(0));

        let counterpart = |index| {
            let definition = self.definition(index);
            let key = schema.key(definition, &values);
            let time = schema.time_beside(definition, &values, found_in);
            let has_key = (1..=limits::KEY).contains(&key.len());
            let has_time = time.is_some() || definition.ts.is_none();
            (has_key && has_time).then(|| Entry { index, key, time, value: row.value.clone() })
        };
        Ok(self.readable().filter(|index| *index != row.index).filter_map(counterpart).collect())
    }

    /// Returns for each entry whether its index has it. Entries with the same key and time share one scan.
    pub(super) async fn contain(&self, entries: impl Iterator<Item = &Entry>) -> Result<Vec<bool>> {
        // Each scan is identified by an index, a key and a time. It maps the values that it seeks to their positions in
        // `entries`.
        let mut scans: HashMap<_, HashMap<&[u8], Vec<usize>>> = HashMap::new();
        let mut is_present = Vec::new();
        for (position, entry) in entries.enumerate() {
            let positions_by_value =
                scans.entry((entry.index, &entry.key, entry.time)).or_default();
            positions_by_value.entry(&entry.value[..]).or_default().push(position);
            is_present.push(false);
        }

        let scans = futures::stream::iter(scans).map(|((index, key, time), positions_by_value)| {
            self.search(index, key, time, positions_by_value)
        });
        let mut scans = scans.buffer_unordered(MAX_CONCURRENT_READS);
        while let Some(positions) = scans.try_next().await? {
            for position in positions {
                is_present[position] = true;
            }
        }
        Ok(is_present)
    }

    /// Scans a key, and returns the positions of those values that it has.
    async fn search(
        &self,
        index: u32,
        key: &[u8],
        time: Option<u64>,
        mut positions_by_value: HashMap<&[u8], Vec<usize>>,
    ) -> Result<Vec<usize>> {
        let mut positions = Vec::new();
        let visit = |value: &Bytes| {
            positions.extend(positions_by_value.remove(&value[..]).unwrap_or_default());
            !positions_by_value.is_empty()
        };
        self.client.visit_entries(&self.table, index, key, time, visit).await?;
        Ok(positions)
    }

    /// Returns whether the TTL of its index excludes an entry, whenever it was written.
    pub(super) async fn has_expired(&self, entry: &Entry) -> Result<bool> {
        self.expires_after(entry, TimeMatch::Gt).await
    }

    /// Returns whether the TTL excludes an entry if the other rows with its key and time were written later.
    pub(super) async fn may_have_expired(&self, entry: &Entry) -> Result<bool> {
        self.expires_after(entry, TimeMatch::Ge).await
    }

    /// Returns whether the TTL excludes an entry. A row limit depends on how many rows of the key rank before it: with
    /// `Gt` these are the rows with a later time, and with `Ge` also those with the same time.
    async fn expires_after(&self, entry: &Entry, et_kind: TimeMatch) -> Result<bool> {
        let Some(time) = entry.time else { return Ok(false) };
        let retention = self.definition(entry.index).retention();
        let now = wall_ms() + CLOCK_MARGIN_MS;
        let expires_at = |position| retention.expired(time, position, now);

        // The newer rows are counted only if the entry's position matters.
        if expires_at(0) == expires_at(u64::MAX) {
            return Ok(expires_at(0));
        }

        let newer = Filter { et: time, et_kind, ..Filter::default() };
        let position =
            self.client.count(&self.table, entry.index, &entry.key, Some(newer), ReadFrom::Leader);
        Ok(expires_at(position.await?))
    }
}
