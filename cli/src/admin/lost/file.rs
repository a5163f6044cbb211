//! A file in a tablet's lost+found: its table, the files that were saved with it, and its pages.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use stela_client::Client;
use stela_client::secure::Channel;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_proto::tablet::{LostEntry, LostFile, LostKind, LostReadRequest, LostRow};
use stela_tablet::directory::lost_found::SavedName;
use stela_types::schema::Table;
use stela_types::{row, wire};

use super::list::{Catalog, files};
use super::{check_tablet, connect};

/// Consecutive tails without a save ID belong together if they were written within this time.
const MAX_SAVE_GAP_MS: u64 = 60_000;

/// An open file.
pub(super) struct SavedFile {
    pub listing: LostFile,
    /// The definition by which the rows are decoded. It has no schema if the real one is unknown.
    pub table: Table,
    /// Whether `table` is the real definition.
    pub is_defined: bool,
    /// The table in the tablet's cluster, unless it has been purged.
    pub current: Option<Table>,
    /// The tails that were saved together with the file, in log order. They include the file if it is a tail.
    pub tails: Vec<LostFile>,
    /// Whether the tails continue a snapshot that was saved with them.
    follows_snapshot: bool,
    endpoint: String,
    tablet: TabletClient<Channel>,
}

impl SavedFile {
    pub(super) async fn open(
        client: &Client,
        endpoint: &str,
        name: &str,
        timeout: Duration,
    ) -> Result<Self> {
        check_tablet(client, endpoint).await?;
        let not_found = || format!("there is no {name:?} in lost+found");
        let key = SavedName::parse(name).with_context(not_found)?.key();
        let listings = files(endpoint, Some(key), timeout).await;
        let listings = listings.with_context(|| format!("{endpoint} does not answer"))?;
        let listing =
            listings.iter().find(|file| file.name == name).with_context(not_found)?.clone();

        // A replica can receive rows with an added column before it learns of that column.
        let current = Catalog::read(client).await?.table_of(&listing).cloned();
        let mut saved = listing.table.as_ref().map(Table::try_from).transpose()?;
        if let Some((saved, current)) = saved.as_mut().zip(current.as_ref())
            && current.columns.starts_with(&saved.columns)
        {
            saved.columns.clone_from(&current.columns);
        }
        let definition = saved.or_else(|| current.clone());

        let mut snapshots = listings.iter().filter(|other| other.kind() == LostKind::Snapshot);
        let follows_snapshot =
            snapshots.any(|snapshot| snapshot.save_id != 0 && snapshot.save_id == listing.save_id);

        Ok(Self {
            follows_snapshot,
            tails: tails_saved_with(&listing, &listings),
            listing,
            is_defined: definition.is_some(),
            table: definition.unwrap_or_else(schemaless_table),
            current,
            endpoint: endpoint.to_owned(),
            tablet: connect(endpoint, timeout)?,
        })
    }

    pub(super) fn is_tail(&self) -> bool {
        self.listing.kind() == LostKind::Tail
    }

    pub(super) fn is_table_dropped(&self) -> bool {
        self.current.as_ref().is_none_or(|table| table.hidden.is_some())
    }

    /// Returns the last offset that the saved replica shared with its table, or `None` if the whole partition was
    /// saved.
    pub(super) fn divergence(&self) -> Option<u64> {
        if !self.is_tail() || self.follows_snapshot || self.is_table_dropped() {
            return None;
        }

        // A repair from another cluster saves the log from its start, however much of it both clusters have.
        let offset = self.tails.first()?.first.saturating_sub(1);
        (offset > 0 || self.table.stream.is_none()).then_some(offset)
    }

    /// Starts reading this file, or one of its [tails](Self::tails).
    pub(super) fn pages(&self, listing: &LostFile) -> Pages<'_> {
        let request = LostReadRequest { name: listing.name.clone(), ..Default::default() };
        Pages { file: self, request: Some(request), damage: String::new() }
    }

    /// Returns the note about unreadable data.
    pub(super) fn damage_note(&self, damage: &str) -> String {
        let part = if self.is_tail() { "the rest" } else { "a part" };
        format!("{part} of the file is unreadable: {damage}")
    }
}

/// Reads a file page by page.
pub(super) struct Pages<'a> {
    file: &'a SavedFile,
    request: Option<LostReadRequest>,
    /// The reason why some of the file is unreadable, or empty if the pages so far were intact.
    pub damage: String,
}

impl Pages<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<Vec<LostEntry>>> {
        let Some(request) = self.request.take() else { return Ok(None) };
        let SavedFile { endpoint, tablet, listing, table, .. } = self.file;
        let reply = tablet.clone().lost_read(request.clone()).await;
        let reply =
            reply.map_err(|status| anyhow!("{endpoint} does not answer: {}", status.message()))?;
        let mut page = reply.into_inner();
        wire::outcome(page.status.as_ref())?;

        if page.next != 0 {
            self.request = Some(LostReadRequest { at: page.next, cursor: page.cursor, ..request });
        }
        if self.damage.is_empty() {
            self.damage = page.damage;
        }
        if listing.kind() == LostKind::Run {
            let rows = page.entries.iter_mut().flat_map(|entry| &mut entry.rows);
            for row in rows {
                infer_index(table, row);
            }
        }
        Ok(Some(page.entries))
    }
}

/// Returns the substitute for an unknown definition. It has no columns, so the values are read as opaque bytes.
fn schemaless_table() -> Table {
    Table::new("", 1, 1)
}

/// Infers the index of a row from a run, which does not record it without its manifest. An index matches if it derives
/// the saved key and time from the row's values.
fn infer_index(table: &Table, row: &mut LostRow) {
    let Ok(values) = row::decode(&table.columns, &row.value) else { return };
    for dimension in &mut row.dimensions {
        let matching = (0..).zip(&table.indexes).filter(|(_, index)| {
            table.key(index, &values) == dimension.key
                && table.time(index, &values).is_none_or(|ts| ts == dimension.ts)
        });

        // An index with a time column is preferred, because one without it matches any time.
        let best = matching.min_by_key(|(_, index)| index.ts.is_none());
        dimension.index = best.map_or(0, |(number, _)| number);
    }
}

/// Returns the unbroken sequence of tails that contains a tail, or that follows a snapshot.
fn tails_saved_with(file: &LostFile, listings: &[LostFile]) -> Vec<LostFile> {
    let is_of_same_save = |other: &&LostFile| {
        let has_entries = other.first <= other.last;
        other.kind() == LostKind::Tail && other.save_id == file.save_id && has_entries
    };
    let candidates = listings.iter().filter(is_of_same_save);

    let start = match file.kind() {
        LostKind::Tail => Some(file),
        LostKind::Snapshot => candidates
            .clone()
            .filter(|tail| continues_snapshot(tail, file))
            .min_by_key(|tail| tail.saved),
        LostKind::Run => None,
    };
    let Some(start) = start else { return Vec::new() };
    let mut tails = vec![start.clone()];

    // The sequence grows forwards and, unless it starts at a snapshot, backwards.
    let mut last = start;
    loop {
        let successors = candidates.clone().filter(|other| precedes(last, other));
        let Some(next) = closest_in_time(last, successors) else { break };
        tails.push(next.clone());
        last = next;
    }
    if file.kind() == LostKind::Snapshot {
        return tails;
    }

    loop {
        let predecessors = candidates.clone().filter(|other| precedes(other, &tails[0]));
        let Some(previous) = closest_in_time(&tails[0], predecessors) else { return tails };
        tails.insert(0, previous.clone());
    }
}

/// Returns whether a tail has the entry after a snapshot. Below format level 5, a snapshot has the time of its
/// creation, and its first tail may overlap it.
fn continues_snapshot(tail: &LostFile, snapshot: &LostFile) -> bool {
    let has_next_entry = tail.first.saturating_sub(1) <= snapshot.last && snapshot.last < tail.last;
    tail.saved >= snapshot.saved && has_next_entry
}

/// Returns whether `b` starts at the offset after the end of `a`.
fn precedes(a: &LostFile, b: &LostFile) -> bool {
    a.last.checked_add(1) == Some(b.first)
}

/// Returns the candidate that was saved closest in time to `tail`, if that is within [`MAX_SAVE_GAP_MS`].
fn closest_in_time<'a>(
    tail: &LostFile,
    candidates: impl Iterator<Item = &'a LostFile>,
) -> Option<&'a LostFile> {
    let gap_ms = |other: &&LostFile| other.saved.abs_diff(tail.saved);
    candidates.min_by_key(gap_ms).filter(|other| gap_ms(other) <= MAX_SAVE_GAP_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_tails_of_one_save_belong_together() {
        let tail = |first, last| LostFile { first, last, ..Default::default() };
        let listed = [
            tail(1, 4),
            tail(5, 8),
            tail(9, 9),
            LostFile { save_id: 7, ..tail(10, 11) },
            LostFile { saved: 2 * MAX_SAVE_GAP_MS, ..tail(10, 12) },
        ];
        assert_eq!(tails_saved_with(&listed[1], &listed), listed[..3]);

        let snapshot = LostFile { kind: LostKind::Snapshot.into(), ..tail(1, 6) };
        assert_eq!(tails_saved_with(&snapshot, &listed), listed[1..3]);
    }
}
