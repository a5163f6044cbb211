//! Detects that this nameserver's state differs from that of the others, and repairs it.
//!
//! All nameservers apply the same entries, so their states must be equal after each entry. A software bug, faulty
//! memory or a faulty disk can break that, and nothing else would detect it.
//!
//! **Invariants**
//! * The state of the majority is authoritative. Without a majority, the leader's state is.
//! * A nameserver with a mismatching state serves no reads and makes no decisions as leader, until it has copied the
//!   authoritative state and its checksum matches again.
//! * Members of the first released version are not queried, because they do not support the request.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use stela_proto::raft as pb;
use tonic::Request;

use super::codec;
use super::network::channels::Lane;
use super::network::service;
use super::node::RaftNode;
use super::storage::digest::StateChecksum;
use super::storage::machine::MachineError;
use super::types::{CodecError, Image, SnapshotMeta};
use crate::host;

/// The interval between two comparisons.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);
/// The interval until the first comparison has succeeded, and while the local state mismatches.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a checksum request. The other nameserver may have to apply the entry first.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for transferring the full state.
const STATE_TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why another member's state cannot be fetched or installed.
#[derive(Debug, thiserror::Error)]
pub(super) enum StateTransferError {
    #[error("it is not a member here")]
    NotMember,
    #[error("it takes too long")]
    Timeout,
    #[error("{}", .0.message())]
    Rpc(tonic::Status),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Closed(#[from] tokio::sync::watch::error::RecvError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// The checksum that another member reported.
struct PeerChecksum {
    endpoint: String,
    identity: pb::Identity,
    sum: u64,
    leads: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    /// The replies are not enough to determine the authoritative state.
    Unknown,
    /// The local state is the authoritative one.
    Matches,
    /// The local state differs from the authoritative state, which has this checksum.
    Differs(u64),
}

/// Compares the local checksum with those of the other members. The flag in `others` marks the leader.
fn compare_checksums(own: u64, leads: bool, others: &[(u64, bool)]) -> Verdict {
    if others.is_empty() {
        return Verdict::Unknown;
    }

    let mut member_counts = BTreeMap::from([(own, 1)]);
    for (sum, _) in others {
        *member_counts.entry(*sum).or_insert(0) += 1;
    }
    let majority =
        member_counts.iter().find(|(_, count)| **count * 2 > others.len() + 1).map(|(sum, _)| *sum);
    let remote_leader = others.iter().find(|(_, leads)| *leads).map(|(sum, _)| *sum);
    let leader = if leads { Some(own) } else { remote_leader };

    match majority.or(leader) {
        None => Verdict::Unknown,
        Some(authoritative) if authoritative == own => Verdict::Matches,
        Some(authoritative) => Verdict::Differs(authoritative),
    }
}

/// Compares checksums periodically until the node stops.
pub(super) async fn run(node: Weak<RaftNode>) {
    let mut delay = RECHECK_INTERVAL;
    // The index at which the checksums last matched, or 0 before the first match.
    let mut matched_index = 0;
    loop {
        tokio::time::sleep(delay).await;
        let Some(node) = node.upgrade() else { return };
        if node.is_stopping() {
            return;
        }
        delay = if node.has_state_mismatch() { RECHECK_INTERVAL } else { COMPARE_INTERVAL };

        // A peer that has restarted knows no checksum before its last applied entry, which may have changed nothing.
        let applied = node.store().applied();
        let StateChecksum { index, sum: own } = node.store().digest();
        let index = index.max(applied);
        if index == matched_index && !node.has_state_mismatch() {
            continue;
        }

        let answers = node.fetch_peer_checksums(index).await;
        let sums: Vec<(u64, bool)> = answers.iter().map(|peer| (peer.sum, peer.leads)).collect();
        let leads = node.leadership().borrow().here;
        match compare_checksums(own, leads, &sums) {
            Verdict::Unknown if matched_index == 0 => delay = RECHECK_INTERVAL,
            Verdict::Unknown => {}
            Verdict::Matches => {
                matched_index = index;
                if node.set_state_mismatch(false) {
                    tracing::info!(
                        index,
                        "the state of this nameserver equals that of the others again"
                    );
                }
            }
            Verdict::Differs(authoritative) => {
                delay = RECHECK_INTERVAL;
                if !node.set_state_mismatch(true) {
                    tracing::error!(
                        index,
                        "the state of this nameserver differs from that of the others: it answers no reads until it has copied theirs"
                    );
                }

                // Any member with the authoritative state can supply it, and the leader is preferred.
                let source = answers
                    .iter()
                    .filter(|peer| peer.sum == authoritative)
                    .max_by_key(|peer| peer.leads);
                if let Some(source) = source
                    && let Err(error) = node.repair_state_from(source).await
                {
                    tracing::warn!(
                        error = error.to_string(),
                        from = source.endpoint,
                        "the state is not copied yet"
                    );
                }
            }
        }
    }
}

impl RaftNode {
    /// Fetches the checksum after entry `index` from every other member that supports the request.
    async fn fetch_peer_checksums(&self, index: u64) -> Vec<PeerChecksum> {
        let leader = self.leadership().borrow().leader.clone();
        let send_request = |(endpoint, identity): (String, pb::Identity)| {
            let leads = leader.as_ref() == Some(&endpoint);
            async move {
                let mut client = self.channels().client(&endpoint, Lane::Control).ok()?;
                let from = Some(identity.clone());
                let mut request = Request::new(pb::DigestRequest { from, index });
                request.set_timeout(DIGEST_TIMEOUT);

                let answer = tokio::time::timeout(DIGEST_TIMEOUT, client.digest(request)).await;
                let Ok(Ok(reply)) = answer else { return None };
                let reply = reply.into_inner();
                reply.known.then_some(PeerChecksum { endpoint, identity, sum: reply.sum, leads })
            }
        };

        join_all(self.peers().into_iter().map(send_request)).await.into_iter().flatten().collect()
    }

    /// Fetches the full state of another member, applied at least up to `index`.
    pub(super) async fn fetch_state(
        &self,
        endpoint: &str,
        identity: pb::Identity,
        index: u64,
    ) -> Result<(SnapshotMeta, Image), StateTransferError> {
        let request = pb::StateRequest { from: Some(identity), index };
        let mut client =
            self.channels().client(endpoint, Lane::Bulk).map_err(StateTransferError::Rpc)?;

        let receive = async {
            let mut chunks = client.state(request).await?.into_inner();
            let head = chunks.message().await?.and_then(|head| head.meta);
            let head = head.ok_or(stela_types::wire::Malformed("state.meta"))?;
            let meta = codec::decode_snapshot_meta(&head)?;
            Ok::<_, tonic::Status>((meta, service::receive(&mut chunks).await?))
        };

        let received = tokio::time::timeout(STATE_TRANSFER_TIMEOUT, receive).await;
        received.map_err(|_| StateTransferError::Timeout)?.map_err(StateTransferError::Rpc)
    }

    /// Replaces the local state with that of the member `source`.
    async fn repair_state_from(
        self: &Arc<Self>,
        source: &PeerChecksum,
    ) -> Result<(), StateTransferError> {
        let index = self.store().applied();
        let (meta, image) =
            self.fetch_state(&source.endpoint, source.identity.clone(), index).await?;

        // The fetched state must not be ahead of the local one when it replaces it.
        let upto = meta.last_log_id.map_or(0, |id| id.index);
        let mut applied = self.store().watch();
        let reached = applied.wait_for(|index| *index >= upto);
        let reached = tokio::time::timeout(DIGEST_TIMEOUT, reached).await;
        reached.map_err(|_| MachineError::NotApplied(upto))??;

        let node = self.clone();
        let replaced = host::blocking(move || node.replace_state(&meta, &image)).await?;
        replaced.map_err(StateTransferError::Machine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majority_is_authoritative_then_leader() {
        assert_eq!(compare_checksums(1, true, &[]), Verdict::Unknown);
        assert_eq!(compare_checksums(1, false, &[(1, true), (2, false)]), Verdict::Matches);
        assert_eq!(compare_checksums(2, false, &[(1, true), (1, false)]), Verdict::Differs(1));
        assert_eq!(compare_checksums(2, true, &[(1, false), (1, false)]), Verdict::Differs(1));
        assert_eq!(compare_checksums(2, false, &[(1, true)]), Verdict::Differs(1));
        assert_eq!(compare_checksums(2, true, &[(1, false)]), Verdict::Matches);
        assert_eq!(compare_checksums(2, false, &[(1, true), (3, false)]), Verdict::Differs(1));
        assert_eq!(compare_checksums(2, false, &[(1, false)]), Verdict::Unknown);
    }
}
