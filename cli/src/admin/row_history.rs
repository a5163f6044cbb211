//! Searches the logs of a table for the puts and deletes of some index entries.
//!
//! A table's content does not show whether an absent row was lost or deleted, so the commands that write rows again
//! consult the logs first.

pub(super) mod lineage;

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use stela_client::{Client, TableHandle};
use stela_engine::entry::hash;
use stela_proto::tablet::{ChangesReply, ChangesRequest, LostDelete};
use stela_types::code::{Code, Refusal};
use stela_types::row;
use stela_types::schema::Column;

use self::lineage::LogSpan;

/// A row in one index.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Entry {
    pub(super) index: u32,
    pub(super) key: Bytes,
    /// The time in this index, or `None` if it is the time of the put, which an index with a time column does not
    /// store.
    pub(super) time: Option<u64>,
    pub(super) value: Bytes,
}

/// The events in the logs that concern one entry.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct History {
    pub(super) puts: u64,
    /// Whether a delete selects the entry, even if the index did not have it at that time.
    pub(super) has_delete: bool,
    /// An upper bound on the cluster time of the last such delete.
    pub(super) delete_time: u64,
    /// Whether such a delete may have been meant for all indexes.
    pub(super) has_delete_everywhere: bool,
    /// Whether the log showed all puts and deletes after the requested offset.
    pub(super) is_complete: bool,
    /// The cluster time of the newest trimmed entry after that offset, or 0 if there is none or it is unknown.
    pub(super) trimmed_until: u64,
    /// Whether the history starts at the divergence. Otherwise it spans the whole retained log.
    pub(super) starts_at_divergence: bool,
}

/// The last entry that a saved replica shared with its partition.
#[derive(Clone, Copy)]
pub(super) struct Divergence {
    pub(super) pid: u32,
    pub(super) offset: u64,
}

impl Divergence {
    /// Returns the position of the span with this entry, or `None` if the keys were in another partition then.
    pub(super) fn position_in(self, spans: &[LogSpan]) -> Option<usize> {
        let position = spans.iter().position(|span| span.pid == self.pid)?;
        let has_moved_earlier =
            spans.get(position + 1).is_some_and(|child| child.after < self.offset);
        (!has_moved_earlier).then_some(position)
    }
}

/// Returns the history of each entry, across splits. For the keys of a diverged replica, it starts at the divergence.
pub(super) async fn read(
    client: &Client,
    table: &TableHandle,
    entries: Vec<Entry>,
    divergence: Option<Divergence>,
) -> Result<HashMap<Entry, History>, Refusal> {
    // The entries of one index in one partition share a single pass over its log.
    let mut searches: BTreeMap<(u32, u32), Search> = BTreeMap::new();
    for entry in entries {
        let pid = table.partition_of(&entry.key);
        searches.entry((pid, entry.index)).or_default().add(entry);
    }

    let mut histories = HashMap::new();
    for ((pid, index), mut search) in searches {
        // A dropped index cannot be read, but every page has its deletes.
        let is_dropped =
            table.schema().indexes.get(index as usize).is_some_and(|index| index.deleted);
        let read_index = if is_dropped { table.first_index() } else { index };
        let spans = lineage::read(client, table, pid, read_index).await?;
        let start = divergence.and_then(|divergence| {
            // If the table has split later than the saved replica, the divergence is in an ancestor's log.
            let candidates = &spans[..=divergence.position_in(&spans)?];
            let position = candidates.iter().rposition(|span| span.after <= divergence.offset)?;
            Some((position, divergence.offset))
        });
        let starts_at_divergence = start.is_some();
        let (first_span, mut offset) = start.unwrap_or_default();

        let mut has_all_spans = true;
        for span in &spans[first_span..] {
            let log = IndexLog { client, table, index, read_index, span };
            has_all_spans &= log.replay(offset, &mut search).await?;
            offset = span.last;
        }

        let trimmed_until = search.trimmed_until;
        for ((key, time), values) in search.entries {
            // A split during the search may have moved the key to a log that was not read.
            let is_complete = has_all_spans && table.partition_of(&key) == pid;
            for (value, history) in values {
                let entry = Entry { index, key: key.clone(), time, value };
                histories.insert(
                    entry,
                    History { is_complete, trimmed_until, starts_at_divergence, ..history },
                );
            }
        }
    }
    Ok(histories)
}

/// The wanted entries of one index in one partition.
#[derive(Default)]
struct Search {
    /// The histories by key and time, and then by value.
    entries: BTreeMap<(Bytes, Option<u64>), HashMap<Bytes, History>>,
    /// See [`History::trimmed_until`].
    trimmed_until: u64,
}

impl Search {
    fn add(&mut self, entry: Entry) {
        self.entries.entry((entry.key, entry.time)).or_default().entry(entry.value).or_default();
    }

    fn record_page(&mut self, columns: &[Column], index: u32, page: &ChangesReply) {
        for row in &page.rows {
            for time in [Some(row.ts), None] {
                let Some(values) = self.entries.get_mut(&(row.key.clone(), time)) else { continue };
                if let Some(history) = values.get_mut(&row.value) {
                    history.puts += 1;
                } else if let Some((_, history)) = values
                    .iter_mut()
                    .find(|(value, _)| differ_only_in_width(columns, value, &row.value))
                {
                    history.puts += 1;
                }
            }
        }

        for logged in &page.deletes {
            for delete in logged.deletes.iter().filter(|delete| delete.index == index) {
                // A deletion reaches the other partitions of its rows as deletes by value.
                let is_everywhere = logged.everywhere == Some(true) || delete.value_hash.is_some();
                let time = if logged.time == 0 { u64::MAX } else { logged.time };
                self.record_delete(delete, is_everywhere, time);
            }
        }
    }

    fn record_delete(&mut self, delete: &LostDelete, is_everywhere: bool, delete_time: u64) {
        let oldest = delete.oldest.map_or(0, |excluded| excluded.saturating_add(1));
        let newest = delete.newest.unwrap_or(u64::MAX);

        // An empty key selects all keys. An entry without a time is never written, so its deletes do not matter.
        let candidates = self.entries.range_mut((delete.key.clone(), Some(oldest))..);
        let selected = candidates
            .take_while(|((key, time), _)| {
                delete.key.is_empty() || (*key == delete.key && *time <= Some(newest))
            })
            .filter(|((_, time), _)| time.is_some_and(|time| (oldest..=newest).contains(&time)));

        for (value, history) in selected.flat_map(|(_, values)| values) {
            if delete.value_hash.is_none_or(|value_hash| value_hash == hash(value)) {
                history.has_delete = true;
                history.delete_time = history.delete_time.max(delete_time);
                history.has_delete_everywhere |= is_everywhere;
            }
        }
    }
}

/// Returns whether two values are the same row, written before and after a column was added.
fn differ_only_in_width(columns: &[Column], one: &[u8], other: &[u8]) -> bool {
    let decode = |value| row::decode(columns, value).ok();
    !columns.is_empty()
        && row::columns_of(one) != row::columns_of(other)
        && decode(one).is_some_and(|values| Some(values) == decode(other))
}

/// The changes to one index in the log of one partition.
struct IndexLog<'a> {
    client: &'a Client,
    table: &'a TableHandle,
    index: u32,
    /// The index whose puts are read, which is another one if `index` has been dropped.
    read_index: u32,
    span: &'a LogSpan,
}

impl IndexLog<'_> {
    /// Records the changes after an offset, and returns whether the log showed all of them.
    async fn replay(&self, mut offset: u64, search: &mut Search) -> Result<bool, Refusal> {
        let mut is_complete =
            self.span.is_intact && self.span.end.with_deletes && offset <= self.span.last;
        while offset < self.span.last {
            let Some(mut page) = self.read_after(offset).await? else {
                is_complete = false;
                offset = self.first_readable_after(offset).await?;
                let retained = self.read_after(offset).await?;
                let trimmed_until = retained.map_or(u64::MAX, |page| page.after_time);
                search.trimmed_until = search.trimmed_until.max(trimmed_until);
                continue;
            };

            // After the split point, a parent's entries no longer concern the keys of its child.
            page.rows.retain(|row| row.offset <= self.span.last && self.read_index == self.index);
            page.deletes.retain(|entry| entry.offset <= self.span.last);

            // The delete of all keys in a dropped index only frees its memory.
            if self.read_index != self.index {
                for entry in &mut page.deletes {
                    entry.deletes.retain(|delete| !delete.key.is_empty());
                }
            }

            is_complete &= page.with_deletes;
            offset = page.offset;
            search.record_page(&self.table.schema().columns, self.index, &page);
        }
        Ok(is_complete)
    }

    /// Finds the start of the retained log by bisection.
    async fn first_readable_after(&self, mut trimmed: u64) -> Result<u64, Refusal> {
        let mut readable = self.span.last;
        while trimmed + 1 < readable {
            let middle = trimmed.midpoint(readable);
            match self.read_after(middle).await? {
                Some(_) => readable = middle,
                None => trimmed = middle,
            }
        }
        Ok(readable)
    }

    /// Reads the page after an offset, or returns `None` if the log no longer has it.
    async fn read_after(&self, offset: u64) -> Result<Option<ChangesReply>, Refusal> {
        let request = ChangesRequest {
            index: self.read_index,
            after: Some(offset),
            uncleans: self.span.end.uncleans,
            with_deletes: true,
            ..ChangesRequest::default()
        };
        match self.client.logged_entries(self.table, self.span.pid, request).await {
            Err(refusal) if refusal.code == Code::HistoryGone => Ok(None),
            page => page.map(Some),
        }
    }
}
