//! Serves watches: streams the rows of a partition to clients as they are committed.
//!
//! Rows are read in log order, starting after the offset at which the previous reply ended. A client that resumes from
//! there, even on another leader, gets each row once. If the log no longer has these entries, the request fails,
//! because rows must never be skipped silently. A client may get a row twice only if it was put again with `if_absent`,
//! and the replica has [forgotten](stela_engine::snapshot::skipped_puts) which of the two requests stored it.
//!
//! A reply ends at the next of the partition's [`splits`] that moves a watched key.

mod splits;

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use stela_common::budget::Account;
use stela_common::clock::Millis;
use stela_common::log::{Log, RecordRef};
use stela_engine::entry::{self, Content, Entry, Row};
use stela_engine::format::ENTRY_TIMES_LEVEL;
use stela_engine::read::view::KeyView;
use stela_engine::rows::error::{ReadError, ReadFailure, ReadMemory};
use stela_proto::tablet::{self as pb, answer};
use stela_query::RowFilter;
use stela_shard::replica::ReadPosition;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::split::{KeySpace, SplitPoint};
use stela_types::wire;
use tokio::sync::futures::OwnedNotified;
use tokio::time::Instant;

use super::lost::encode_delete;
use super::read::{Read, ReplyMetadata, SessionRead, key_of, split_outcome};
use super::read_latency::ReadKind;
use super::read_scheduling::serve_read;
use super::read_state::Reads;
use super::requests::REPLY_COPIES;
use crate::node::Node;
use crate::replica::LocalReplica;

const MAX_WATCH_WAIT: Duration = Duration::from_secs(10);
/// Approximate amount of log that is read at a time under the shard lock.
const READ_BATCH_BYTES: usize = 256 << 10;
/// A batch that is larger than this ends with a large entry, and is decoded on a worker.
const MAX_SHORT_BATCH_BYTES: usize = 2 * READ_BATCH_BYTES;
/// The memory of a row in a reply, besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 176;
/// The memory of a delete in a reply, besides its key, if it has an entry to itself.
const DELETE_OVERHEAD_BYTES: usize = 640;
/// A watch moves each row through this many vectors.
const CALLER_ROW_COPIES: usize = 3;
const MAX_WATCHED_KEYS: usize = 10_000;
/// The range that covers every row of a put, however many it has.
const ALL_ROWS: Range<u32> = 0..u32::MAX;

/// Serves a watch request, waiting for a row if none has been written since the client's offset.
pub(super) async fn serve_changes(
    reads: &Arc<Reads>,
    mut request: pb::ChangesRequest,
    account: &Account,
) -> pb::ChangesReply {
    let node = &reads.node;
    let wait = Duration::from_millis(request.wait_ms.into()).min(MAX_WATCH_WAIT);
    let deadline = Instant::now() + wait;

    loop {
        // Subscribe before reading, so that no row is missed.
        let next = next_rows(node, key_of(request.target()));
        let reply = serve_read(reads, &request, Millis::now(), account).await;
        if wire::outcome(reply.status.as_ref()).is_err() {
            return reply;
        }
        // A request without an offset only asks where the watch starts.
        let Some(after) = request.after else { return reply };
        let has_changes =
            !reply.rows.is_empty() || !reply.deletes.is_empty() || reply.split.is_some();
        if has_changes || Instant::now() >= deadline {
            return reply;
        }

        // The entries had no row for this client, but more may follow. Yield to other tasks first.
        request.after = Some(reply.offset);
        request.uncleans = reply.uncleans;
        tokio::task::yield_now().await;
        if reply.offset == after
            && let Some(next) = next
        {
            // The deadline is checked above.
            let _ = tokio::time::timeout_at(deadline, next).await;
        }
    }
}

fn next_rows(node: &Node, key: PartitionKey) -> Option<OwnedNotified> {
    let shard = node.shard(key);
    shard.partitions.get(&key).map(|replica| replica.watched.clone().notified_owned())
}

/// The log entries from which a reply's rows will be decoded.
pub(super) struct FoundChanges {
    records: Vec<(RecordRef, SkippedRows)>,
    index: usize,
    /// The watched keys; empty means all keys.
    keys: HashSet<Bytes>,
    filter: Option<RowFilter>,
    offset: Offset,
    uncleans: u64,
    /// Upper bounds on the times of the entry at which the request starts, and of all up to `offset`.
    times: Option<(u64, u64)>,
    with_deletes: bool,
    /// The first entry after the last change of the primary cluster, if there was one.
    generation_start: Option<Offset>,
    split: Option<pb::WatchedSplit>,
    split_points: Vec<SplitPoint>,
    /// The keys that the store has now, if a split has removed others.
    kept_keys: Option<KeySpace>,
}

impl FoundChanges {
    /// Moves the end of the reply to an entry that was accepted at `time`.
    fn advance(&mut self, offset: Offset, time: u64) {
        self.offset = offset;
        if let Some((_, latest)) = &mut self.times {
            *latest = time.max(*latest);
        }
    }

    /// Returns whether a watched row can no longer be looked up, because a split has moved its first key.
    fn has_moved(&self, row: &Row<'_>) -> bool {
        let Some(kept_keys) = self.kept_keys else { return false };
        row.dimensions.clone().next().is_some_and(|first| !kept_keys.contains(first.key))
            && watched_key_and_ts(row, self.index, &self.keys).is_some()
    }
}

/// Returns the error of a watch that cannot resume exactly where it ended. It must fail, rather than skip rows.
fn history_gone(reason: &str) -> Refusal {
    let text = format!("{reason}: read the table again, and watch from there");
    Refusal::new(Code::HistoryGone, text)
}

/// Returns whether a rollback has removed or replaced the last entry from which the caller has rows.
fn was_rolled_back(log: &Log, replica: &LocalReplica, request: &pb::ChangesRequest) -> bool {
    let seen = Offset(request.seen_offset);
    let is_newer = |time: u64| time > request.seen_time;
    request.seen_time > 0
        && (seen > replica.last()
            || replica.entry_time(log, key_of(request.target()), seen).is_some_and(is_newer))
}

/// Returns an upper bound on the time at which an entry was accepted.
fn time_bound(node: &Node, replica: &LocalReplica, key: PartitionKey, offset: Offset) -> u64 {
    replica.entry_time(&node.log, key, offset).unwrap_or_else(|| node.time.now())
}

/// Returns a row's key and timestamp in `index`, if the row is in that index and its key is watched.
fn watched_key_and_ts<'a>(
    row: &Row<'a>,
    index: usize,
    keys: &HashSet<Bytes>,
) -> Option<(&'a [u8], u64)> {
    let dimension = row.dimensions.clone().find(|dimension| dimension.index == index)?;
    (keys.is_empty() || keys.contains(dimension.key)).then_some((dimension.key, dimension.ts))
}

/// The rows of a put that were not stored because their condition was not met.
enum SkippedRows {
    /// The positions of the rows, ascending.
    Known(Vec<Range<u32>>),
    /// The outcome is forgotten and the entry is in the snapshot. A row counts as stored if its view has it.
    UnlessInSnapshot(Vec<Option<KeyView>>),
}

impl SkippedRows {
    /// Determines which rows of the entry in `record` were skipped.
    ///
    /// If the replica no longer knows the outcome, a row that was stored and later deleted also counts as skipped.
    fn of(
        replica: &LocalReplica,
        record: &RecordRef,
        changes: &FoundChanges,
    ) -> Result<Self, Refusal> {
        if !entry::is_conditional_put(record.body()) {
            return Ok(Self::Known(Vec::new()));
        }

        let Some(stored_nothing) = replica.skipped_puts.was_skipped(record.offset()) else {
            return Self::from_stored_rows(replica, record, changes);
        };
        if stored_nothing {
            return Ok(Self::Known(vec![ALL_ROWS]));
        }
        Ok(Self::Known(replica.skipped_puts.skipped_rows(record.offset()).collect()))
    }

    /// Infers the forgotten outcome of a conditional put from the rows that the store has now.
    fn from_stored_rows(
        replica: &LocalReplica,
        record: &RecordRef,
        changes: &FoundChanges,
    ) -> Result<Self, Refusal> {
        let entry = Entry::parse(record.body());
        let entry = entry.map_err(|error| Refusal::new(Code::Quarantined, error.to_string()))?;
        let Content::Rows(rows) = entry.content() else { return Ok(Self::Known(Vec::new())) };
        if changes.kept_keys.is_some() && rows.clone().any(|row| changes.has_moved(&row)) {
            return Err(history_gone("the outcome of a put before a split is forgotten"));
        }

        // Each row is looked up by its first dimension, which is its key and timestamp in one index. If the snapshot
        // covers the entry, only views are captured here, and `contains` searches them later.
        if record.offset() <= replica.store.base() {
            let views = rows.map(|row| {
                let dimension = row.dimensions.clone().next()?;
                replica.store.view_snapshot_rows(&dimension)
            });
            return Ok(Self::UnlessInSnapshot(views.collect()));
        }

        // A row of a newer entry counts as skipped unless the memtable points to it.
        let mut skipped = Vec::new();
        for (position, row) in (0..).zip(rows) {
            if let Some(dimension) = row.dimensions.clone().next()
                && !replica.store.contains_row_of_record(record.position(), &dimension, &row)
            {
                skipped.push(position..position + 1);
            }
        }
        Ok(Self::Known(skipped))
    }

    fn contains(&self, log: &Log, position: u32, row: &Row<'_>) -> Result<bool, ReadError> {
        match self {
            Self::Known(ranges) => {
                let next = ranges.partition_point(|range| range.end <= position);
                Ok(ranges.get(next).is_some_and(|range| range.contains(&position)))
            }
            Self::UnlessInSnapshot(views) => {
                match (&views[position as usize], row.dimensions.clone().next()) {
                    (Some(view), Some(first)) => Ok(!view.contains(log, first.ts, row.value)?),
                    _ => Ok(false),
                }
            }
        }
    }
}

/// Reserves the memory of a reply as it grows. Once a reservation fails, the remaining items are only measured, so that
/// the read learns its full size and starts over just once.
struct ReplySize {
    bytes: usize,
    has_memory: bool,
}

impl ReplySize {
    /// Counts an item, and returns whether it may be added to the reply.
    fn grow(&mut self, bytes: usize, memory: &impl ReadMemory) -> bool {
        self.bytes += bytes;
        self.has_memory = self.has_memory && memory.ensure(self.bytes).is_ok();
        self.has_memory
    }
}

/// Encodes the entry at `offset` for a reply, if it is a deletion.
///
/// The entry is not lost: watches reuse [`pb::LostEntry`], the message in which lost+found returns a log entry.
fn encode_deletes(
    entry: &Entry<'_>,
    offset: u64,
    size: &mut ReplySize,
    memory: &impl ReadMemory,
) -> Option<pb::LostEntry> {
    let Content::Deletes(deletes) = entry.content() else { return None };

    let mut encoded =
        pb::LostEntry { offset, everywhere: Some(deletes.everywhere), ..Default::default() };
    for delete in deletes.filter_map(encode_delete) {
        if size.grow(DELETE_OVERHEAD_BYTES + REPLY_COPIES * delete.key.len(), memory) {
            encoded.deletes.push(delete);
        }
    }
    Some(encoded)
}

impl Read for pb::ChangesRequest {
    const KIND: ReadKind = ReadKind::Changes;
    type Reply = pb::ChangesReply;
    type Found = FoundChanges;

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn find(&self, node: &Node, replica: &LocalReplica) -> Result<FoundChanges, Refusal> {
        replica.store.check_index(self.index)?;
        if self.keys.len() > MAX_WATCHED_KEYS {
            let text = format!(
                "at most {MAX_WATCHED_KEYS} keys can be watched at a time: watch the whole table"
            );
            return Err(Refusal::new(Code::TooLarge, text));
        }
        splits::check_current_keys(self, replica)?;

        let ReadPosition { unclean_elections: uncleans, offset: last } = replica.watch_position();
        let index = self.index as usize;
        let keys = self.keys.iter().cloned().collect();
        let filter = replica.store.filter(self.filter.as_deref())?;
        let key = key_of(self.target());
        let has_split = !replica.store.splits().is_empty();
        let mut changes = FoundChanges {
            records: vec![],
            index,
            keys,
            filter,
            offset: last,
            uncleans,
            times: None,
            with_deletes: self.with_deletes,
            generation_start: replica.store.markers().last_generation_start(),
            split: None,
            split_points: Vec::new(),
            kept_keys: has_split.then(|| replica.store.key_space(key.pid)),
        };
        if self.after.is_none()
            && let Some(view) = replica.core.view()
        {
            changes.split_points.clone_from(&view.split_points);
        }

        let after = Offset(self.after.unwrap_or(last.0));
        let has_other_history = !replica.has_watch_token(after, self.uncleans)
            || was_rolled_back(&node.log, replica, self);
        let lost = self.after.is_some() && (has_other_history || after > last);
        let is_at_split = !lost && splits::is_next_entry(replica, after);
        if lost || (after.next() < replica.entries.history_floor() && !is_at_split) {
            let reason = if lost { "rows were lost" } else { "the log does not go back that far" };
            return Err(history_gone(reason));
        }

        if node.level() >= ENTRY_TIMES_LEVEL {
            let time = replica.entry_time(&node.log, key, after);
            let next_time = || time_bound(node, replica, key, after.next());
            changes.times = Some((time.unwrap_or_else(next_time), time.unwrap_or(node.time.now())));
        }

        let next_split = splits::next_watched(self, replica)?;
        if after == last {
            return Ok(changes);
        }

        // The store remembers its split entries, so a watch passes them even on a replica that was copied since.
        if is_at_split {
            changes.advance(after.next(), time_bound(node, replica, key, after.next()));
            let watched = next_split.filter(|entry| entry.offset == changes.offset);
            changes.split = watched.map(|entry| splits::describe(&entry, replica)).transpose()?;
            return Ok(changes);
        }

        let records = replica.entries.read_history(&node.log, key, after.next(), READ_BATCH_BYTES);
        for record in records.map_err(|error| Refusal::new(Code::Quarantined, error.to_string()))? {
            if record.offset() > last {
                break;
            }
            changes.advance(record.offset(), entry::accepted_at(record.body()));
            if let Some(entry) = next_split.filter(|entry| entry.offset == record.offset()) {
                changes.split = Some(splits::describe(&entry, replica)?);
                break;
            }

            let skipped = SkippedRows::of(replica, &record, &changes)?;
            changes.records.push((record, skipped));
        }
        Ok(changes)
    }

    fn is_bulky(changes: &FoundChanges) -> bool {
        let bytes: usize = changes.records.iter().map(|(record, _)| record.body().len()).sum();
        bytes > MAX_SHORT_BATCH_BYTES
    }

    fn read(
        changes: FoundChanges,
        log: &Log,
        memory: &impl ReadMemory,
    ) -> Result<(pb::ChangesReply, usize), ReadFailure> {
        let mut rows = Vec::new();
        let mut deletes = Vec::new();
        let mut size = ReplySize { bytes: 0, has_memory: true };

        for (record, skipped) in &changes.records {
            let entry = Entry::parse(record.body());
            let entry =
                entry.map_err(|error| Refusal::new(Code::Quarantined, error.to_string()))?;
            let offset = record.offset().0;
            if changes.with_deletes {
                let has_other_clock =
                    changes.generation_start.is_some_and(|start| start.0 < offset);
                let time = if has_other_clock { 0 } else { entry.accepted_at() };
                let encoded = encode_deletes(&entry, offset, &mut size, memory);
                deletes.extend(encoded.map(|encoded| pb::LostEntry { time, ..encoded }));
            }

            let Content::Rows(stored) = entry.content() else { continue };
            for (place, row) in (0..).zip(stored) {
                if let Some((key, ts)) = watched_key_and_ts(&row, changes.index, &changes.keys)
                    && !skipped.contains(log, place, &row)?
                    && changes.filter.as_ref().is_none_or(|filter| filter.passes(row.value))
                {
                    let bytes = ROW_OVERHEAD_BYTES + REPLY_COPIES * (key.len() + row.value.len());
                    if size.grow(bytes, memory) {
                        let key = Bytes::copy_from_slice(key);
                        let value = Bytes::copy_from_slice(row.value);
                        rows.push(pb::NewRow { key, ts, value, offset, place });
                    }
                }
            }
        }
        if !size.has_memory {
            return Err(ReadFailure::NeedsMemory(size.bytes));
        }

        let (after_time, time) = changes.times.unwrap_or_default();
        let reply = pb::ChangesReply {
            rows,
            time,
            after_time,
            offset: changes.offset.0,
            uncleans: changes.uncleans,
            deletes,
            with_deletes: changes.with_deletes,
            split: changes.split,
            split_points: changes.split_points.into_iter().map(Into::into).collect(),
            ..Default::default()
        };

        // Watches do not report how many rows they have examined.
        let examined_rows = 0;
        Ok((reply, examined_rows))
    }

    fn reply(
        outcome: Result<pb::ChangesReply, Refusal>,
        metadata: ReplyMetadata,
    ) -> pb::ChangesReply {
        let (reply, status) = split_outcome(outcome);
        pb::ChangesReply { status, leader: metadata.leader, epoch: metadata.epoch.0, ..reply }
    }
}

impl SessionRead for pb::ChangesRequest {
    fn answer(id: u64, reply: pb::ChangesReply, message: &mut pb::SessionAnswer) {
        message.push(&pb::Answer { id, kind: Some(answer::Kind::Changes(reply)) });
    }

    fn decoded_bytes(reply: &pb::ChangesReply) -> usize {
        reply.encoded_len() + CALLER_ROW_COPIES * size_of_val(&reply.rows[..])
    }
}
