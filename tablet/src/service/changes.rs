//! Serves watches: streams the rows of a partition to clients as they are committed.
//!
//! Rows are read in log order, starting after the offset at which the previous reply ended. A client that resumes from
//! there, even on another leader, gets each row once. If the log no longer has these entries, the request fails,
//! because rows must never be skipped silently. Only a client that lags behind the last snapshot may get a row twice,
//! if it was put again with `if_absent`: it is then unknown which of the two requests stored it.

use std::collections::HashSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use stela_common::budget::Account;
use stela_common::clock::Millis;
use stela_common::log::RecordRef;
use stela_proto::tablet::{self as pb, answer};
use stela_query::RowFilter;
use stela_shard::replica::ReadPosition;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::wire;
use tokio::sync::futures::OwnedNotified;
use tokio::time::Instant;

use super::read::{self, Read, ReplyMetadata, SessionRead, key_of, split_outcome};
use crate::node::Node;
use crate::read_latency::ReadKind;
use crate::replica::LocalReplica;
use crate::store::entry::{Content, Entry, PutCondition, Row};
use crate::store::values::CorruptValue;

const MAX_WATCH_WAIT: Duration = Duration::from_secs(10);
/// Approximate amount of log that is read at a time under the shard lock.
const READ_BATCH_BYTES: usize = 256 << 10;
const MAX_WATCHED_KEYS: usize = 10_000;

/// Serves a watch request, waiting for a row if none has been written since the client's offset.
pub(super) async fn serve_changes(
    node: &Arc<Node>,
    mut request: pb::ChangesRequest,
    account: &Account,
) -> pb::ChangesReply {
    let wait = Duration::from_millis(request.wait_ms.into()).min(MAX_WATCH_WAIT);
    let deadline = Instant::now() + wait;
    loop {
        // Subscribe before reading, so that no row is missed.
        let next = next_rows(node, key_of(request.target()));
        let reply = read::serve_read(node, &request, Millis::now(), account).await;
        let (Ok(()), Some(after)) = (wire::outcome(reply.status.as_ref()), request.after) else {
            return reply;
        };
        if !reply.rows.is_empty() || Instant::now() >= deadline {
            return reply;
        }
        // The entries had no row for this client, but more may follow. Yield to other tasks first.
        request.after = Some(reply.offset);
        tokio::task::yield_now().await;
        if let Some(next) = next.filter(|_| reply.offset == after) {
            // The deadline is checked above.
            let _ = tokio::time::timeout_at(deadline, next).await;
        }
    }
}

fn next_rows(node: &Node, key: PartitionKey) -> Option<OwnedNotified> {
    let shard = node.shard(key);
    shard.partitions.get(&key).map(|p| p.watched.clone().notified_owned())
}

/// The log entries from which a reply's rows will be decoded.
pub(super) struct FoundChanges {
    /// Each record, with the sorted positions of its rows that were skipped because their condition was not met.
    records: Vec<(RecordRef, Vec<usize>)>,
    index: usize,
    /// The watched keys; empty means all keys.
    keys: HashSet<Bytes>,
    filter: Option<RowFilter>,
    offset: Offset,
    uncleans: u64,
}

/// Returns a row's key and timestamp in `index`, if the row is in that index and its key is watched.
fn watched_key_and_ts<'a>(
    row: &Row<'a>,
    index: usize,
    keys: &HashSet<Bytes>,
) -> Option<(&'a [u8], u64)> {
    let dimension = row.dimensions.clone().find(|d| d.index == index)?;
    (keys.is_empty() || keys.contains(dimension.key)).then_some((dimension.key, dimension.ts))
}

/// Returns the positions of a put's rows whose condition was not met. If the replica no longer knows the outcome, a row
/// that was stored and later deleted also counts as skipped.
fn skipped_rows(node: &Node, p: &LocalReplica, record: &RecordRef) -> Result<Vec<usize>, Refusal> {
    let corrupt = |e: &dyn Display| Refusal::new(Code::Quarantined, e.to_string());
    let entry = Entry::parse(record.body()).map_err(|e| corrupt(&e))?;
    let Content::Rows(rows) = entry.content() else { return Ok(Vec::new()) };
    if rows.when() == PutCondition::Always {
        return Ok(Vec::new());
    }
    match p.skipped_puts.was_skipped(record.offset()) {
        Some(true) => return Ok((0..rows.count()).collect()),
        // A put-if-newest stores all of its rows or none.
        Some(false) if matches!(rows.when(), PutCondition::Newest(..)) => return Ok(Vec::new()),
        _ => {}
    }
    let mut refused = Vec::new();
    for (at, row) in rows.enumerate() {
        let Some(first) = row.dimensions.clone().next() else { continue };
        if !p
            .store
            .has_stored(&node.log, record.position(), &first, &row)
            .map_err(|e| corrupt(&e))?
        {
            refused.push(at);
        }
    }
    Ok(refused)
}

impl Read for pb::ChangesRequest {
    const KIND: ReadKind = ReadKind::Changes;
    type Reply = pb::ChangesReply;
    type Found = FoundChanges;

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn find(&self, node: &Node, p: &LocalReplica) -> Result<FoundChanges, Refusal> {
        p.store.check_index(self.index)?;
        if self.keys.len() > MAX_WATCHED_KEYS {
            let text = format!(
                "at most {MAX_WATCHED_KEYS} keys can be watched at a time: watch the whole table"
            );
            return Err(Refusal::new(Code::TooLarge, text));
        }
        let keys = &self.keys;
        keys.iter().try_for_each(|key| read::check_key(p, self.target(), self.index, key))?;
        let ReadPosition { unclean_elections: uncleans, offset: last } = p.visible_position();
        let (index, keys) = (self.index as usize, self.keys.iter().cloned().collect());
        let filter = p.store.filter(self.filter.as_deref())?;
        let mut found =
            FoundChanges { records: vec![], index, keys, filter, offset: last, uncleans };
        let after = Offset(self.after.unwrap_or(last.0));
        let lost = self.after.is_some() && (self.uncleans != uncleans || after > last);
        if lost || after.next() < p.entries.floor() {
            let reason = if lost { "rows were lost" } else { "the log does not go back that far" };
            let text = format!("{reason}: read the table again, and watch from there");
            return Err(Refusal::new(Code::HistoryGone, text));
        }
        if after == last {
            return Ok(found);
        }
        let records =
            p.entries.read(&node.log, key_of(self.target()), after.next(), READ_BATCH_BYTES);
        for record in records.map_err(|e| Refusal::new(Code::Quarantined, e.to_string()))? {
            if record.offset() > last {
                break;
            }
            found.offset = record.offset();
            let refused = skipped_rows(node, p, &record)?;
            found.records.push((record, refused));
        }
        Ok(found)
    }

    fn read(found: FoundChanges) -> Result<pb::ChangesReply, CorruptValue> {
        let mut rows = Vec::new();
        for (record, refused) in &found.records {
            let Ok(Content::Rows(stored)) = Entry::parse(record.body()).map(|e| e.content()) else {
                continue;
            };
            for (at, row) in stored.enumerate() {
                if let Some((key, ts)) = watched_key_and_ts(&row, found.index, &found.keys)
                    && refused.binary_search(&at).is_err()
                    && found.filter.as_ref().is_none_or(|filter| filter.passes(row.value))
                {
                    let copy = Bytes::copy_from_slice;
                    let offset = record.offset().0;
                    let place = u32::try_from(at).unwrap_or(u32::MAX);
                    rows.push(pb::NewRow {
                        key: copy(key),
                        ts,
                        value: copy(row.value),
                        offset,
                        place,
                    });
                }
            }
        }
        let (offset, uncleans) = (found.offset.0, found.uncleans);
        Ok(pb::ChangesReply { rows, offset, uncleans, ..Default::default() })
    }

    fn reply(outcome: Result<pb::ChangesReply, Refusal>, about: ReplyMetadata) -> pb::ChangesReply {
        let (reply, status) = split_outcome(outcome);
        pb::ChangesReply { status, leader: about.leader, epoch: about.epoch.0, ..reply }
    }
}

impl SessionRead for pb::ChangesRequest {
    fn answer(id: u64, reply: pb::ChangesReply, to: &mut pb::SessionAnswer) {
        to.push(&pb::Answer { id, kind: Some(answer::Kind::Changes(reply)) });
    }
}
