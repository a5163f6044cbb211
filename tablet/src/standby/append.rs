//! Handles the primary's reply for one partition of a standby (X6, X8, X12).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use stela_common::clock::Millis;
use stela_common::log::{self, Kind};
use stela_proto::standby as pb;
use stela_proto::standby::partition_data::Offer;
use stela_shard::batch::PendingWork;
use stela_shard::replica::RequestId;
use stela_standby::history::History;
use stela_standby::leader::Action;
use stela_standby::watermark::Watermark;
use stela_standby::wire::history;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::wire::{self, Malformed};

use super::leader::Leader;
use super::reset::{self, Goal};
use crate::node::{Node, Section};
use crate::replica::LocalReplica;
use crate::store::entry::{Content, Entry};
use crate::store::markers::MarkerEntry;

/// The delay after a failed request.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A partition that has received nothing for `IDLE_AFTER` is polled at `IDLE_POLL_INTERVAL`.
const IDLE_AFTER: Duration = Duration::from_secs(5);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The maximum number of entries that one critical section appends.
const ENTRIES_PER_SECTION: usize = 256;

/// A validated entry of the primary.
struct RemoteEntry {
    offset: Offset,
    request: RequestId,
    body: Bytes,
    marker: Option<MarkerEntry>,
}

/// Runs `work` on a standby's leader, if this replica still is one.
pub(super) fn with_leader<T>(
    node: &Node,
    key: PartitionKey,
    work: impl FnOnce(&mut Leader<'_>, &mut PendingWork<LocalReplica>) -> T,
) -> Option<T> {
    node.with_section(key, |Section { shard, work: pending, .. }| {
        let mut leader =
            Leader::new(shard.partitions.get_mut(&key)?, key, node.sites.standby_role()?)?;
        Some(work(&mut leader, pending))
    })
}

/// Records why a partition makes no progress, and delays its next request.
pub(super) fn record_problem(node: &Node, key: PartitionKey, problem: String) {
    with_leader(node, key, |leader, _| {
        let state = &mut leader.replica.remote.fetch;
        (state.problem, state.next_request_at) = (Some(problem), Millis::now().plus(RETRY_DELAY));
    });
}

/// Handles the reply of the tablet at `endpoint`. Returns whether more entries can be fetched immediately.
pub(super) async fn accept(
    node: &Arc<Node>,
    key: PartitionKey,
    endpoint: &str,
    data: pb::PartitionData,
) -> bool {
    try_accept(node, key, endpoint, data).await.unwrap_or_else(|refusal| {
        // The primary's leader may be about to commit its marker, which a switchover waits for.
        if refusal.code != Code::NotServing {
            record_problem(node, key, refusal.text);
        }
        false
    })
}

async fn try_accept(
    node: &Arc<Node>,
    key: PartitionKey,
    endpoint: &str,
    data: pb::PartitionData,
) -> Result<bool, Refusal> {
    let offer = data.offer.as_ref().ok_or(Malformed("offer"))?;
    if let Offer::Error(status) = offer {
        return wire::outcome(Some(status)).map(|()| false);
    }
    let source = history(data.history.as_ref())?;
    let entries = parse(&data, &source)?;
    let goal = with_leader(node, key, |leader, _| {
        check_capacity(node, leader, &data)?;
        record_reply(leader, &data, &source, entries.len());
        Ok::<_, Refusal>(match *offer {
            Offer::SnapshotReaching(reaching) => {
                let (reaching, endpoint) = (Offset(reaching), endpoint.to_owned());
                let is_useful = leader.view.on_snapshot(&leader.log(), source.last(), &source)
                    != Action::Ignore;
                is_useful.then(|| Goal::Copy { endpoint, reaching, source: source.clone() })
            }
            Offer::EntriesAfter(_) => {
                let action =
                    leader.view.on_entries(&leader.log(), leader.replica.store.base(), &source);
                matches!(action, Action::Rewind(_)).then(|| Goal::Rewind { source: source.clone() })
            }
            Offer::Error(_) | Offer::NeedsAllMarkers(_) => None,
        })
    });
    if let Some(goal) = goal.transpose()?.flatten() {
        reset::start(node, key, goal);
        return Ok(false);
    }
    for batch in entries.chunks(ENTRIES_PER_SECTION) {
        if with_leader(node, key, |leader, work| append(leader, work, &source, batch))
            .transpose()?
            != Some(true)
        {
            return Ok(false);
        }
        tokio::task::yield_now().await;
    }
    Ok(entries.last().is_some_and(|last| last.offset < source.last()))
}

/// Verifies the checksums of the records, and that they match the history and the definition in the reply.
fn parse(data: &pb::PartitionData, source: &History) -> Result<Vec<RemoteEntry>, Refusal> {
    let invalid = |reason: &dyn std::fmt::Display| {
        Refusal::new(Code::Malformed, format!("the primary sent an invalid entry: {reason}"))
    };
    let parse_record = |record: Result<log::Record<'_>, log::Malformed>| {
        let record = record.map_err(|error| invalid(&error))?;
        let entry = Entry::parse(record.body).map_err(|error| invalid(&error))?;
        let marker = match entry.content() {
            Content::Marker(marker) => Some(marker),
            Content::Rows(_)
            | Content::Deletes(_)
            | Content::Expiry(_)
            | Content::ExpiryRules(_) => None,
        };
        let listed = source.markers().binary_search_by_key(&record.offset, |(at, _)| *at);
        let matches_history = marker.map(|entry| (entry.offset, entry.marker))
            == listed.ok().map(|at| source.markers()[at]);
        if record.kind != Kind::Entry
            || record.offset > source.last()
            || !matches_history
            || entry.indexes() > data.indexes as usize
        {
            return Err(invalid(&format_args!("entry {} does not match the reply", record.offset)));
        }
        let request = RequestId { session: entry.session(), seq: entry.seq() };
        Ok(RemoteEntry {
            offset: record.offset,
            request,
            body: data.records.slice_ref(record.body),
            marker,
        })
    };
    log::parse(&data.records).map(parse_record).collect()
}

/// Checks that the replica can store the data: it must know its columns and indexes (X12), and have space for it.
fn check_capacity(
    node: &Node,
    leader: &Leader<'_>,
    data: &pb::PartitionData,
) -> Result<(), Refusal> {
    let table = leader.replica.store.table();
    if table.columns.len() < data.columns as usize || table.indexes.len() < data.indexes as usize {
        Err(Refusal::new(Code::StaleTable, "waiting for the table's new definition"))
    } else if node.disk_low.load(Ordering::Relaxed) {
        Err(Code::DiskFull.into())
    } else if node.is_out_of_memory(table.tid) {
        Err(Code::MemoryFull.into())
    } else {
        Ok(())
    }
}

/// Records the watermark and the size of a reply with `count` entries, and schedules the next request.
fn record_reply(leader: &mut Leader<'_>, data: &pb::PartitionData, source: &History, count: usize) {
    let (committed, now) = (leader.committed(), Millis::now());
    let state = &mut leader.replica.remote.fetch;
    (state.problem, state.source_last) = (None, source.last());
    state.sends_all_markers = matches!(data.offer, Some(Offer::NeedsAllMarkers(_)));
    if let Some(watermark) = Watermark::new(source, data.watermark_time).filter(|w| w.time_ms != 0)
    {
        state
            .completeness
            .receive(Watermark { filled_version: data.filled_version, ..watermark }, &committed);
    }
    if let Some(average) = data.records.len().checked_div(count) {
        (state.entry_bytes, state.last_entries_at) =
            (u32::try_from(average).unwrap_or(u32::MAX), now);
    }
    if now.since(state.last_entries_at) >= IDLE_AFTER && committed.last() == source.last() {
        state.next_request_at = now.plus(IDLE_POLL_INTERVAL);
    }
}

/// Appends the entries that directly follow the log. Returns `false` if the reply no longer continues it.
fn append(
    leader: &mut Leader<'_>,
    work: &mut PendingWork<LocalReplica>,
    source: &History,
    entries: &[RemoteEntry],
) -> Result<bool, Refusal> {
    let is_resetting = leader.replica.remote.reset.is_some();
    if is_resetting || leader.view.on_entries(&leader.log(), Offset(0), source) != Action::Append {
        return Ok(false);
    }
    for entry in entries {
        if entry.offset != leader.replica.core.last().next()
            || entry.marker.is_some_and(|m| m.stream != leader.stream)
        {
            return Ok(false);
        }
        leader.append(work, entry.request, entry.body.clone(), entry.marker)?;
    }
    Ok(true)
}
