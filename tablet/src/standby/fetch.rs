//! The standby's side: polls one of the primary's tablets for the partitions that it leads.
//!
//! One request covers all such partitions that this tablet leads too. Idle partitions are included less often, only to
//! renew their watermarks.

use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use stela_client::secure::Channel;
use stela_common::clock::Millis;
use stela_common::guard::RemoteError;
use stela_proto::standby as pb;
use stela_proto::standby::partition_data::Offer;
use stela_proto::standby::source_client::SourceClient;
use stela_standby::history::History;
use stela_standby::wire::history;
use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionKey;
use stela_types::wire::{self, Malformed};
use tokio::time::{Instant, sleep, sleep_until};

use super::Standby;
use super::append::{self, RETRY_DELAY, with_leader};
use super::compression::{MAX_MESSAGE_BYTES, decompress};
use crate::admission::Admission;
use crate::node::Node;
use crate::write::standby_leader::Leader;

/// The minimum time between two requests while the standby keeps up. Batching saves CPU time on both sides.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A partition fetches nothing while this many of its entries are not committed yet.
const MAX_UNCOMMITTED_ENTRIES: usize = 16_384;

/// Returns a client of one of another cluster's tablets.
pub(super) fn connect(node: &Node, endpoint: &str) -> Result<SourceClient<Channel>, RemoteError> {
    let channel = node.config.guard.remote_channel(endpoint)?;
    Ok(SourceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// Fetches from the tablet at `endpoint` until the task is aborted.
pub(super) async fn run(standby: Arc<Standby>, admission: Arc<Admission>, endpoint: String) {
    let node = &standby.node;
    let mut client = connect(node, &endpoint);
    let mut last_error = None;
    loop {
        admission.backpressure.wait(&node.stop).await;
        let next_poll = Instant::now() + POLL_INTERVAL;
        let (keys, partitions): (Vec<_>, Vec<_>) =
            pending_requests(node, &endpoint).into_iter().unzip();
        if keys.is_empty() {
            sleep_until(next_poll).await;
            continue;
        }

        let request =
            pb::FetchRequest { caller: node.cluster.standby.caller(node.level()), partitions };
        let outcome = match &mut client {
            Ok(client) => fetch(client, request)
                .await
                .map_err(|status| node.config.guard.remote_error(&endpoint, &status)),
            Err(error) => Err(error.clone()),
        };

        match outcome {
            Ok(reply) => {
                last_error = None;
                let mut is_behind = false;
                for (key, data) in keys.into_iter().zip(reply.partitions) {
                    is_behind |= append::accept(&standby, key, &endpoint, data).await;
                }
                if !is_behind {
                    sleep_until(next_poll).await;
                }
            }
            Err(error) => {
                for key in keys {
                    append::record_problem(node, key, error.to_string());
                }

                // An error that persists is logged only once.
                if last_error.replace(error.clone()).as_ref() != Some(&error) {
                    tracing::warn!(%error, "cannot fetch from the primary; will retry");
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Sends a request, and decompresses the reply on a blocking thread.
async fn fetch(
    client: &mut SourceClient<Channel>,
    request: pb::FetchRequest,
) -> Result<pb::Fetched, tonic::Status> {
    let compressed = client.fetch(request).await?.into_inner().compressed;
    let decoded = tokio::task::spawn_blocking(move || decompress(&compressed)).await;
    decoded.map_err(|_| tonic::Status::unavailable("the tablet stops"))?
}

/// Asks the other cluster's leader at `endpoint` for its committed history, from the last marker that both logs have.
pub(super) async fn fetch_history(
    node: &Node,
    key: PartitionKey,
    endpoint: &str,
) -> Result<History, Refusal> {
    let partition = with_leader(node, key, |leader, _| pb::PartitionFetch {
        stream: leader.stream.0,
        pid: key.pid.0,
        history: Some((&leader.log()).into()),
        has_all_markers: true,
        rewind_limit: 0,
        history_only: true,
        partition_num: leader.replica.store.table().partition_num,
    });
    let partitions = vec![partition.ok_or(Code::NotServing)?];
    let request =
        pb::FetchRequest { caller: node.cluster.standby.caller(node.level()), partitions };

    let unreachable = |error: RemoteError| Refusal::new(Code::RpcFailed, error.to_string());
    let mut client = connect(node, endpoint).map_err(unreachable)?;
    let reply = fetch(&mut client, request).await;
    let reply =
        reply.map_err(|status| unreachable(node.config.guard.remote_error(endpoint, &status)))?;

    let data = reply.partitions.first().ok_or(Malformed("partitions"))?;
    if let Some(Offer::Error(status)) = &data.offer {
        wire::outcome(Some(status))?;
    }
    Ok(history(data.history.as_ref())?)
}

/// Returns the requests for the partitions that the tablet at `endpoint` leads. Their order is random, because the
/// first ones may use up the reply.
fn pending_requests(node: &Node, endpoint: &str) -> Vec<(PartitionKey, pb::PartitionFetch)> {
    let Some(role) = node.cluster.standby.standby_role() else { return Vec::new() };
    let sources = node.cluster.standby.sources();
    let now = Millis::now();

    let mut requests = Vec::new();
    for mut shard in node.shards() {
        for (key, replica) in shard.partitions.iter_mut() {
            let Some(leader) = Leader::new(node, replica, *key, role) else { continue };
            let state = &leader.replica.standby;
            if state.reset.is_some()
                || now < state.fetch.next_request_at
                || leader.replica.waiting.len() >= MAX_UNCOMMITTED_ENTRIES
                || sources.leader(leader.stream, key.pid) != Some(endpoint)
            {
                continue;
            }

            // Only the last marker is sent, unless the primary has asked for all of them.
            let log = leader.log();
            let has_all_markers = state.fetch.sends_all_markers || log.markers().len() <= 1;
            let history = if has_all_markers { log } else { log.since(log.last()) };
            let request = pb::PartitionFetch {
                stream: leader.stream.0,
                pid: key.pid.0,
                history: Some((&history).into()),
                has_all_markers,
                rewind_limit: leader.replica.store.base().0,
                history_only: leader.is_paused(&sources),
                partition_num: leader.replica.store.table().partition_num,
            };
            requests.push((*key, request));
        }
    }

    requests.shuffle(&mut rand::rng());
    requests
}
