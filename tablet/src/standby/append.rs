//! Handles the primary's reply for one partition of a standby (X6, X8, X12, S13).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use stela_common::clock::Millis;
use stela_common::log::{self, Kind};
use stela_engine::entry::markers::MarkerEntry;
use stela_engine::entry::{Content, Entry, SplitEntry};
use stela_proto::standby as pb;
use stela_proto::standby::partition_data::Offer;
use stela_shard::batch::PendingWork;
use stela_shard::replica::RequestId;
use stela_standby::history::History;
use stela_standby::leader::{Action, Comparison};
use stela_standby::role::Mode;
use stela_standby::watermark::Watermark;
use stela_standby::wire::history;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionId, PartitionKey};
use stela_types::wire::{self, Malformed};

use super::Standby;
use super::reset::{self, Goal};
use super::source::ttl_hash;
use crate::node::{Node, ShardContext};
use crate::replica::LocalReplica;
use crate::write::standby_leader::Leader;

/// The delay after a failed request.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A partition that has received nothing for `IDLE_AFTER` is polled at `IDLE_POLL_INTERVAL`.
const IDLE_AFTER: Duration = Duration::from_secs(5);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The maximum number of entries that one critical section appends.
const ENTRIES_PER_LOCK: usize = 256;

/// A validated entry of the primary.
struct SourceEntry {
    offset: Offset,
    request: RequestId,
    body: Bytes,
    marker: Option<MarkerEntry>,
}

/// Runs `work` on a leader that copies its partition from another cluster, if this replica still is one.
pub(super) fn with_leader<T>(
    node: &Node,
    key: PartitionKey,
    work: impl FnOnce(&mut Leader<'_>, &mut PendingWork<LocalReplica>) -> T,
) -> Option<T> {
    node.with_shard(key, |ShardContext { shard, work: pending, .. }| {
        let replica = shard.partitions.get_mut(&key)?;
        let mut leader = Leader::new(node, replica, key, node.cluster.standby.role()?)
            .filter(Leader::is_copying)?;
        Some(work(&mut leader, pending))
    })
}

/// Records why a partition makes no progress, and delays its next request.
pub(super) fn record_problem(node: &Node, key: PartitionKey, problem: String) {
    with_leader(node, key, |leader, _| {
        let state = &mut leader.replica.standby.fetch;
        state.problem = Some(problem);
        state.next_request_at = Millis::now().plus(RETRY_DELAY);
    });
}

/// Handles the reply of the tablet at `endpoint`. Returns whether more entries can be fetched immediately.
pub(super) async fn accept(
    standby: &Arc<Standby>,
    key: PartitionKey,
    endpoint: &str,
    data: pb::PartitionData,
) -> bool {
    let node = &standby.node;
    try_accept(standby, key, endpoint, data).await.unwrap_or_else(|refusal| {
        // The primary's leader may be about to commit its marker, which a switchover waits for.
        if refusal.code != Code::NotServing {
            record_problem(node, key, refusal.text);
        }
        false
    })
}

async fn try_accept(
    standby: &Arc<Standby>,
    key: PartitionKey,
    endpoint: &str,
    data: pb::PartitionData,
) -> Result<bool, Refusal> {
    let node = &standby.node;
    let offer = data.offer.as_ref().ok_or(Malformed("offer"))?;
    if let Offer::Error(status) = offer {
        return wire::outcome(Some(status)).map(|()| false);
    }

    // After a split before the primary's split point, a flush of further entries would leave nothing to seed from.
    if node.keeps_rows_for_child(key) {
        return Ok(false);
    }

    // The entries are validated before the shard is locked.
    let source = history(data.history.as_ref())?;
    let entries = parse(&data, &source)?;

    let next = with_leader(node, key, |leader, _| {
        // The cluster may have been promoted since the request.
        if leader.view.role.mode() != Mode::Standby {
            return Ok(Next::Wait);
        }
        record_comparison(leader, offer, &source);
        check_capacity(node, leader, &data)?;
        record_reply(leader, &data, &source, entries.len());
        let next = decide(node, leader, offer, endpoint, &source);
        Ok::<_, Refusal>(defer_to_split(leader, data.missing_split, next))
    });
    match next.transpose()? {
        Some(Next::Append) => {}
        Some(Next::Reset(goal)) => {
            reset::start(standby, key, goal);
            return Ok(false);
        }
        Some(Next::Wait) | None => return Ok(false),
    }

    // The lock is released between batches, so that a large reply does not delay the shard's other work.
    for batch in entries.chunks(ENTRIES_PER_LOCK) {
        let is_appended =
            with_leader(node, key, |leader, work| append(leader, work, &source, batch));
        if is_appended.transpose()? != Some(true) {
            return Ok(false);
        }
        tokio::task::yield_now().await;
    }
    Ok(entries.last().is_some_and(|last| last.offset < source.last()))
}

/// The next step of a standby's leader.
enum Next {
    Append,
    Reset(Goal),
    Wait,
}

/// Records whether the log has diverged from the primary's. A repair is finished once the log is merely behind.
fn record_comparison(leader: &mut Leader<'_>, offer: &Offer, source: &History) {
    let comparison = leader.view.compare(&leader.log(), source);
    let is_diverged = match comparison {
        // The primary could not find the common offset, so this reply proves nothing.
        _ if matches!(offer, Offer::NeedsAllMarkers(_)) => return,
        Comparison::Stale => return,
        // The repair may still be canceled.
        Comparison::ReplaceAfter(_) if leader.repair.is_some() => return,
        Comparison::Behind | Comparison::ReplaceAfter(_) => false,
        Comparison::Diverged => true,
    };
    if comparison == Comparison::Behind {
        leader.finish_repair();
    }

    let previous = leader.replica.standby.fetch.is_diverged.replace(is_diverged);
    if is_diverged && previous != Some(true) {
        tracing::error!(key = %leader.key, "the primary lacks entries that this standby has; keeping them until the table is repaired");
    }
}

/// Decides what to do with the offer of the tablet at `endpoint`.
fn decide(
    node: &Node,
    leader: &Leader<'_>,
    offer: &Offer,
    endpoint: &str,
    source: &History,
) -> Next {
    let log = leader.log();
    let copy = |reaching| match leader.view.on_snapshot(&log, source.last(), source) {
        Action::Ignore => Next::Wait,
        _ => Next::Reset(Goal::Copy {
            endpoint: endpoint.to_owned(),
            reaching,
            source: source.clone(),
        }),
    };

    match *offer {
        Offer::Error(_) | Offer::NeedsAllMarkers(_) => Next::Wait,
        _ if leader.is_paused(&node.cluster.standby.sources()) => Next::Wait,
        // A log that is replaced from its start takes a snapshot of the whole history, whatever was offered.
        _ if leader.view.compare(&log, source) == Comparison::ReplaceAfter(Offset(0)) => {
            copy(source.last())
        }
        Offer::SnapshotReaching(reaching) => copy(Offset(reaching)),
        Offer::EntriesAfter(_) => {
            match leader.view.on_entries(&log, leader.replica.store.base(), source) {
                Action::Append => Next::Append,
                Action::Rewind(_) => Next::Reset(Goal::Rewind { source: source.clone() }),
                Action::Ignore | Action::Install(_) => Next::Wait,
            }
        }
    }
}

/// Requests a missing split instead of the next step, once the partition has all entries that precede it (S13). A
/// snapshot would lack the child's rows, so a partition that needs one splits where it is.
fn defer_to_split(leader: &mut Leader<'_>, split: Option<pb::MissingSplit>, next: Next) -> Next {
    let awaited = split.filter(|split| match &next {
        Next::Append => leader.replica.core.last() >= Offset(split.limit),
        Next::Reset(goal) => matches!(goal, Goal::Copy { .. }),
        Next::Wait => false,
    });
    leader.replica.standby.fetch.awaited_child = awaited.map(|split| PartitionId(split.child));
    if awaited.is_some() { Next::Wait } else { next }
}

/// Verifies the checksums of the records, and that they match the history and the definition in the reply.
fn parse(data: &pb::PartitionData, source: &History) -> Result<Vec<SourceEntry>, Refusal> {
    let mut entries = Vec::new();
    for record in log::parse(&data.records) {
        let record = record.map_err(|error| invalid_entry(&error))?;
        let entry = Entry::parse(record.body).map_err(|error| invalid_entry(&error))?;
        let marker = match entry.content() {
            Content::Marker(marker) => Some(marker),
            Content::Rows(_)
            | Content::Deletes(_)
            | Content::Expiry(_)
            | Content::ExpiryRules(_)
            | Content::Split(_) => None,
        };

        // An entry must be a marker exactly if the history lists one at its offset, and both must be equal.
        let marker_index =
            source.markers().binary_search_by_key(&record.offset, |(offset, _)| *offset);
        let expected_marker = marker_index.ok().map(|index| source.markers()[index]);
        let matches_history = marker.map(|entry| (entry.offset, entry.marker)) == expected_marker;
        if record.kind != Kind::Entry
            || record.offset > source.last()
            || !matches_history
            || entry.indexes() > data.indexes as usize
        {
            return Err(invalid_entry(&format_args!(
                "entry {} does not match the reply",
                record.offset
            )));
        }

        let request = RequestId { session: entry.session(), seq: entry.seq() };
        let body = data.records.slice_ref(record.body);
        entries.push(SourceEntry { offset: record.offset, request, body, marker });
    }
    Ok(entries)
}

fn invalid_entry(reason: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(Code::Malformed, format!("the primary sent an invalid entry: {reason}"))
}

/// Checks that the replica can store the data: it must know its columns, indexes and TTLs (X12), and have space.
fn check_capacity(
    node: &Node,
    leader: &Leader<'_>,
    data: &pb::PartitionData,
) -> Result<(), Refusal> {
    let table = leader.replica.store.table();
    let lacks_fields =
        table.columns.len() < data.columns as usize || table.indexes.len() < data.indexes as usize;
    if lacks_fields || data.ttl_hash.is_some_and(|hash| hash != ttl_hash(table)) {
        Err(Refusal::new(Code::StaleTable, "waiting for the table's new definition"))
    } else if node.resources.disk_low.load(Ordering::Relaxed) {
        Err(Code::DiskFull.into())
    } else if node.resources.is_out_of_memory(table.tid) {
        Err(Code::MemoryFull.into())
    } else {
        Ok(())
    }
}

/// Records the watermark and the size of a reply with `count` entries, and schedules the next request.
fn record_reply(leader: &mut Leader<'_>, data: &pb::PartitionData, source: &History, count: usize) {
    let committed = leader.committed();
    let now = Millis::now();
    let state = &mut leader.replica.standby.fetch;
    state.problem = None;
    state.source_last = source.last();
    state.sends_all_markers = matches!(data.offer, Some(Offer::NeedsAllMarkers(_)));

    let is_valid = data.watermark_time != 0 && state.is_diverged != Some(true);
    if is_valid && let Some(watermark) = Watermark::new(source, data.watermark_time) {
        let watermark = Watermark { filled_version: data.filled_version, ..watermark };
        state.completeness.receive(watermark, &committed);
    }

    if let Some(average) = data.records.len().checked_div(count) {
        state.entry_bytes = u32::try_from(average).unwrap_or(u32::MAX);
        state.last_entries_at = now;
    }

    // An idle partition is polled less often.
    let expects_nothing = committed.last() == source.last() || state.is_diverged == Some(true);
    if now.since(state.last_entries_at) >= IDLE_AFTER && expects_nothing {
        state.next_request_at = now.plus(IDLE_POLL_INTERVAL);
    }
}

/// Appends the entries that directly follow the log. Returns `false` if the reply no longer continues it.
fn append(
    leader: &mut Leader<'_>,
    work: &mut PendingWork<LocalReplica>,
    source: &History,
    entries: &[SourceEntry],
) -> Result<bool, Refusal> {
    let is_resetting = leader.replica.standby.reset.is_some();
    if is_resetting || leader.view.on_entries(&leader.log(), Offset(0), source) != Action::Append {
        return Ok(false);
    }

    leader.replica.standby.fetch.is_saved = false;
    for entry in entries {
        if entry.offset != leader.replica.core.last().next()
            || entry.marker.is_some_and(|marker| marker.stream != leader.stream)
        {
            return Ok(false);
        }

        // A split entry without its child could never be applied, and would block the partition.
        let partitioning = leader.replica.store.table().partitioning();
        if let Some(split) = SplitEntry::of_body(&entry.body)
            && (split.parent.pid != leader.key.pid || split.child().0 >= partitioning.count())
        {
            return Err(invalid_entry(&format_args!("entry {} is an unknown split", entry.offset)));
        }
        leader.append(work, entry.request, entry.body.clone(), entry.marker)?;
    }
    Ok(true)
}
