//! Sends the cores' in-sync set proposals to the leading nameserver (R7). Without a definite answer, a core gets no
//! input and retries its proposal.
//!
//! A follower that fails or falls behind causes one proposal for each partition that this tablet leads. They are sent in
//! batches, so that thousands of them take only a few Raft entries.

use std::collections::BTreeSet;
use std::sync::Arc;

use stela_client::secure;
use stela_proto::heartbeat as pb;
use stela_replica::message::Input;
use stela_shard::shard::Proposal;
use stela_shard::step::step;
use stela_types::ids::PartitionKey;
use stela_types::level::Level;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::heartbeat::{LeaderClient, SILENCE_TIMEOUT};
use crate::node::Node;

/// The format level from which all nameservers accept several proposals in one request.
const BATCH_LEVEL: Level = Level(5);

/// The limits of the requests in flight. Requests that time out on a busy nameserver are reset, and too many resets
/// close the connection, including its heartbeat stream.
#[derive(Clone, Copy)]
struct Limits {
    requests: usize,
    proposals_per_request: usize,
}

const BATCHED: Limits = Limits { requests: 8, proposals_per_request: 1_000 };
const UNBATCHED: Limits = Limits { requests: 128, proposals_per_request: 1 };

type Batch = Vec<(PartitionKey, Proposal)>;

/// Sends proposals to the nameserver in `leader` until the node stops.
pub(crate) async fn run(node: Arc<Node>, mut leader: watch::Receiver<Option<LeaderClient>>) {
    let mut requests = JoinSet::new();
    // The partitions whose last proposal has received no verdict.
    let mut unanswered: BTreeSet<PartitionKey> = BTreeSet::new();
    loop {
        // Proposals stay in their shards until there is a leader and a free request slot.
        let limits = if node.level() >= BATCH_LEVEL { BATCHED } else { UNBATCHED };
        let client = leader.borrow_and_update().clone();
        while let Some(client) = &client
            && requests.len() < limits.requests
        {
            let batch = take_batch(&node, limits.proposals_per_request);
            if batch.is_empty() {
                break;
            }
            unanswered.extend(batch.iter().map(|(key, _)| *key));
            requests.spawn(send_batch(node.clone(), client.clone(), batch));
        }

        tokio::select! {
            () = node.stop.cancelled() => return,
            () = node.signals.propose.notified() => {}
            Some(outcome) = requests.join_next(), if !requests.is_empty() => {
                for key in outcome.unwrap_or_default() {
                    unanswered.remove(&key);
                }
            }
            changed = leader.changed() => {
                if changed.is_err() {
                    return;
                }
                // Requests to the former leader are not waited for, but queued for the next one.
                requests.abort_all();
                for key in std::mem::take(&mut unanswered) {
                    node.with_shard(key, |context| step(context, key, Input::NameserverChanged, &[]));
                }
            }
        }
    }
}

/// Takes up to `limit` waiting proposals from the shards.
fn take_batch(node: &Node, limit: usize) -> Batch {
    let mut batch = Vec::new();
    for mut shard in node.shards() {
        let waiting = std::iter::from_fn(|| shard.proposals.pop_first());
        batch.extend(waiting.take(limit - batch.len()));
    }
    batch
}

/// Sends proposals, and passes their verdicts to the partitions. Returns the partitions that have received one.
async fn send_batch(node: Arc<Node>, mut leader: LeaderClient, batch: Batch) -> Vec<PartitionKey> {
    // The first proposal is the request itself, and the others are nested in it. The reply has the same shape.
    let mut messages = batch.iter().map(|(key, proposal)| encode(&node, *key, proposal));
    let Some(first) = messages.next() else { return Vec::new() };
    let mut request =
        tonic::Request::new(pb::ChangeInSyncRequest { batched: messages.collect(), ..first });
    request.set_timeout(secure::extend_timeout(&leader.endpoint, SILENCE_TIMEOUT));

    let Ok(response) = leader.registry.change_in_sync(request).await else { return Vec::new() };
    let first = response.into_inner();
    let replies = std::iter::once(&first).chain(&first.batched);

    let mut answered = Vec::new();
    for ((key, proposal), reply) in batch.into_iter().zip(replies) {
        let applied = match reply.verdict() {
            pb::Verdict::Applied => true,
            pb::Verdict::Rejected => false,
            pb::Verdict::Unknown => continue,
        };
        let input =
            Input::Verdict { expected: proposal.expected, in_sync: proposal.in_sync, applied };
        node.with_shard(key, |context| step(context, key, input, &[]));
        answered.push(key);
    }
    answered
}

fn encode(node: &Node, key: PartitionKey, proposal: &Proposal) -> pb::ChangeInSyncRequest {
    pb::ChangeInSyncRequest {
        cluster: node.config.cluster.clone(),
        tid: key.tid.0,
        pid: key.pid.0,
        epoch: proposal.epoch.0,
        expected_version: proposal.expected.0,
        in_sync: proposal.in_sync.iter().map(Into::into).collect(),
        tablet: node.tablet().0,
        incarnation: node.cluster.incarnation.0,
        revoked: proposal.eligibility.revoked.iter().map(|tablet| tablet.0).collect(),
        commit_limit: proposal.eligibility.commit_limit.map(Into::into),
        batched: Vec::new(),
    }
}
