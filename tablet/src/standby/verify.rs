//! Compares the rows of a standby's partition with the primary's, while writes continue.
//!
//! Each side builds a separate store from its snapshot and its log up to the standby's commit offset, and reads all of
//! its rows. Only log entries remove rows, so the result depends neither on clocks nor on flushes and merges. That
//! offset must include everything that the primary had committed when the comparison started.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use stela_common::guard::RemoteError;
use stela_engine::read::traverse::PageRequest;
use stela_engine::recovery::loading::StoreRebuild;
use stela_engine::store::Store;
use stela_proto::standby as pb;
use stela_proto::tablet::{IndexComparison, VerifyStandbyReply};
use stela_standby::history::History;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionKey, StreamId};
use stela_types::route::murmur64;
use stela_types::schema::{Table, Ttl};
use stela_types::wire;
use tokio::time::Instant;

use super::Standby;
use super::append::with_leader;
use super::fetch::{connect, fetch_history};
use crate::background::Maintenance;
use crate::node::Node;
use crate::node::pins::Pin;

/// A side that has flushed past the common offset cannot go back to it, so the comparison is retried at a later one.
const MAX_ATTEMPTS: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a standby has to reach the primary's offset, and how often that is checked.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Compares a partition that this standby's tablet leads with the primary's.
pub(crate) async fn verify(standby: &Arc<Standby>, key: PartitionKey) -> VerifyStandbyReply {
    let node = &standby.node;
    if let Err(refusal) = catch_up(node, key).await {
        return VerifyStandbyReply { status: wire::refused(&refusal), ..Default::default() };
    }

    let mut outcome = compare(standby, key).await;
    for _ in 1..MAX_ATTEMPTS {
        if !outcome.as_ref().is_err_and(|refusal| refusal.code == Code::Behind) {
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
        outcome = compare(standby, key).await;
    }

    outcome.unwrap_or_else(|refusal| VerifyStandbyReply {
        status: wire::refused(&refusal),
        ..Default::default()
    })
}

fn not_led() -> Refusal {
    Refusal::new(Code::TableIsFollower, "this tablet does not lead the partition on a standby")
}

fn source_of(node: &Node, stream: StreamId, key: PartitionKey) -> Result<String, Refusal> {
    let text = "the standby does not know the primary's leader of the partition";
    node.cluster
        .standby
        .source_of(stream, key.pid)
        .ok_or_else(|| Refusal::new(Code::NotServing, text))
}

/// Waits until this standby has committed every entry that the primary has now.
async fn catch_up(node: &Node, key: PartitionKey) -> Result<(), Refusal> {
    let stream = with_leader(node, key, |leader, _| leader.stream).ok_or_else(not_led)?;
    let primary = fetch_history(node, key, &source_of(node, stream, key)?).await?;

    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let state = with_leader(node, key, |leader, _| {
            (leader.committed(), leader.replica.standby.fetch.problem.clone())
        });
        let (committed, problem) = state.ok_or_else(not_led)?;
        let shared = committed.common_offset(&primary);
        if shared == primary.last() {
            return Ok(());
        }

        if Instant::now() >= deadline {
            let cause = problem.as_deref().unwrap_or("see stela replication status --tables");
            let text = format!(
                "the standby lags: it has {shared} of the primary's {} entries ({cause})",
                primary.last()
            );
            return Err(Refusal::new(Code::Behind, text));
        }
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
}

/// Compares the checksums of both sides at this standby's commit offset.
async fn compare(standby: &Arc<Standby>, key: PartitionKey) -> Result<VerifyStandbyReply, Refusal> {
    let node = &standby.node;
    let leader_state = with_leader(node, key, |leader, _| {
        (leader.stream, leader.committed(), leader.replica.store.table().clone())
    });
    let (stream, history, table) = leader_state.ok_or_else(not_led)?;

    let endpoint = source_of(node, stream, key)?;
    let remote = fetch_checksums(node, &endpoint, stream, key, &history);
    let (own, primary) = tokio::try_join!(checksums(standby, key, &history), remote)?;

    // An index that only one side knows is about to be added or deleted on the other.
    let compare_index = |own: &pb::IndexChecksum| {
        let primary = primary.iter().find(|other| other.index == own.index)?;
        let name = table.indexes.get(own.index as usize)?.name.clone();
        Some(IndexComparison {
            name,
            primary_rows: primary.rows,
            standby_rows: own.rows,
            equal: primary == own,
        })
    };
    let indexes = own.iter().filter_map(compare_index).collect();
    Ok(VerifyStandbyReply { status: wire::ok(), offset: history.last().0, indexes })
}

/// Asks the primary's tablet at `endpoint` for its checksums as of the end of `history`.
async fn fetch_checksums(
    node: &Node,
    endpoint: &str,
    stream: StreamId,
    key: PartitionKey,
    history: &History,
) -> Result<Vec<pb::IndexChecksum>, Refusal> {
    let request = pb::ChecksumRequest {
        caller: node.cluster.standby.caller(node.level()),
        stream: stream.0,
        pid: key.pid.0,
        history: Some(history.into()),
    };

    let unreachable = |error: RemoteError| Refusal::new(Code::RpcFailed, error.to_string());
    let mut client = connect(node, endpoint).map_err(unreachable)?;
    let response = client.checksum(request).await;
    let reply = response
        .map_err(|status| unreachable(node.config.guard.remote_error(endpoint, &status)))?
        .into_inner();
    wire::outcome(reply.status.as_ref()).map(|()| reply.indexes)
}

/// Returns the checksum of each index as of the end of `history`.
///
/// # Errors
/// Returns [`Code::Behind`] if this replica cannot reconstruct that state.
pub(crate) async fn checksums(
    standby: &Arc<Standby>,
    key: PartitionKey,
    history: &History,
) -> Result<Vec<pb::IndexChecksum>, Refusal> {
    let node = &standby.node;
    let (plan, pin) = capture(&standby.maintenance, key, history)?;
    let permit =
        standby.verifications.clone().acquire_owned().await.map_err(|_| Code::NotServing)?;

    // The thread owns the permit and the pin, because it continues if this task is cancelled.
    let node = node.clone();
    let task = tokio::task::spawn_blocking(move || {
        let _pin = pin;
        let _permit = permit;
        let loaded = plan.fill(&node.log, key, &|| !node.stop.is_cancelled());
        if let Some(reason) = loaded.corruption {
            return Err(Refusal::new(Code::Quarantined, reason));
        }

        let indexes = loaded.store.table().live_indexes();
        indexes
            .map(|(index, _)| {
                checksum(&node, &loaded.store, u32::try_from(index).unwrap_or(u32::MAX))
            })
            .collect()
    });
    task.await.map_err(|_| Code::NotServing)?
}

/// Captures the snapshot and the log from which the state at the end of `history` can be built.
fn capture(
    maintenance: &Maintenance,
    key: PartitionKey,
    history: &History,
) -> Result<(StoreRebuild, Pin), Refusal> {
    let node = &maintenance.node;
    let pin = maintenance.pin(node.log.start());
    let to = history.last();
    let shard = node.shard(key);
    let replica = shard.partitions.get(&key).ok_or(Code::TableNotFound)?;
    let mut table = Table::clone(replica.store.table());

    // The replica must have the same entries up to `to`, and no later ones in its snapshot.
    let stream = table.stream.unwrap_or_default();
    let own_history = replica.store.markers().history(stream, replica.visible_position().offset);
    if to == Offset(0) || own_history.common_offset(history) != to || to < replica.store.base() {
        let text =
            "the standby lags too far for a comparison: repeat it when the standby has caught up";
        return Err(Refusal::new(Code::Behind, text));
    }

    // Reads would skip expired rows, and reject an index that is being backfilled.
    for index in &mut table.indexes {
        index.ttl = Ttl::default();
        index.added.filling = false;
    }

    let plan =
        StoreRebuild { table: Arc::new(table), to, tail: Vec::new(), ..replica.rebuild_plan() };
    Ok((plan, pin))
}

/// Reads an index in its order, which is the same on every replica.
fn checksum(node: &Node, store: &Store, index: u32) -> Result<pb::IndexChecksum, Refusal> {
    let unreadable =
        |error: &dyn std::fmt::Display| Refusal::new(Code::Quarantined, error.to_string());

    let mut sum = pb::IndexChecksum { index, rows: 0, checksum: 0 };
    let mut cursor = Some(Bytes::new());
    while let Some(page_start) = cursor {
        if node.stop.is_cancelled() {
            return Err(Code::NotServing.into());
        }

        let view = store.view_page(
            index,
            PageRequest { cursor: &page_start, ..PageRequest::default() },
            0,
        )?;
        let locations = view.find(&node.log).map_err(|error| unreadable(&error))?;
        let page = locations.read().map_err(|error| unreadable(&error))?;
        for row in &page.rows {
            let parts = [&row.key[..], &row.ts.to_le_bytes(), &row.value];
            sum.checksum = parts.iter().fold(sum.checksum, |seed, part| murmur64(part, seed));
            sum.rows += 1;
        }
        cursor = page.next;
    }
    Ok(sum)
}
