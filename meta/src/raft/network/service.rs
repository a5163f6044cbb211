//! The gRPC service for other nameservers.
//!
//! **Invariants**
//! * Nothing is passed to openraft until the caller's identity and every field have been validated. A malformed message
//!   only causes an error for its sender.
//! * A reply states that a request had no effect only if that is certain.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use openraft::raft::AppendError;
use stela_meta_state::command::Proposal;
use stela_proto::raft as pb;
use stela_proto::raft::raft_server::{Raft, RaftServer};
use stela_types::code::Refusal;
use stela_types::ids::TabletId;
use stela_types::wire::{self, Malformed};
use tokio::time::{Instant, timeout};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::channels::MAX_MESSAGE_BYTES;
use crate::host;
use crate::raft::codec;
use crate::raft::error::{ProposeError, REQUEST_TIMEOUT};
use crate::raft::network::chunks;
use crate::raft::node::{RaftNode, RunningMember};
use crate::raft::requests::committed::Committed;
use crate::raft::types::{CodecError, Image, Snapshot, VoteRequest, VoteResponse};

/// The maximum size of a snapshot accepted from another nameserver.
const MAX_SNAPSHOT_BYTES: usize = 1 << 30;

/// How long a request waits for an entry to be applied locally. A healthy member lags by less than this.
const APPLY_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The implementation of the Raft gRPC service.
pub struct Service {
    node: Arc<RaftNode>,
}

/// Returns the service, ready to be added to a server.
#[must_use]
pub fn server(node: Arc<RaftNode>) -> RaftServer<impl Raft> {
    RaftServer::new(Service { node })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

#[tonic::async_trait]
impl Raft for Service {
    async fn append_entries(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::AppendReply>, Status> {
        let request = request.into_inner();
        let member = self.node.check_caller(request.from.as_ref())?;
        let sender = sender(request.from.as_ref())?;
        if !self.node.accept_leader_level(request.level) {
            let text = format!("format level {} is not known here", request.level);
            return Err(Status::failed_precondition(text));
        }

        let dir_uuid = request.from.as_ref().map(|from| from.dir_uuid.clone()).unwrap_or_default();
        let is_stalled = request.stalled;
        let append = codec::decode_append(request, sender)?;
        self.node.check_entries(&append)?;
        if is_stalled && self.node.can_acknowledge(&append) {
            let reply = codec::append_reply(&Ok(append.prev_log_id), self.node.level_report());
            return Ok(Response::new(reply));
        }

        let committed = append.leader_commit;
        let reply = member
            .raft
            .append_entries(append)
            .await
            .map_err(|e| Status::unavailable(e.to_string()))?;

        // A deposed leader's message does not count as contact with a leader.
        if !matches!(reply, Err(AppendError::HigherVote(_))) {
            self.node.record_leader_message(&dir_uuid, committed);
        }
        Ok(Response::new(codec::append_reply(&reply, self.node.level_report())))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteReply>, Status> {
        let (member, vote) = self.check_vote_request(request.get_ref())?;
        let reply = match self.node.vote_rejection(&vote) {
            Some(rejection) => rejection,
            None => {
                self.node.seed_term_from_clock(member).await;
                member.raft.vote(vote).await.map_err(|e| Status::unavailable(e.to_string()))?
            }
        };
        Ok(Response::new(codec::vote_reply(&reply)))
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteReply>, Status> {
        let (member, vote) = self.check_vote_request(request.get_ref())?;
        let reply = match self.node.vote_rejection(&vote) {
            Some(rejection) => rejection,
            None if self.node.defers_elections() => {
                VoteResponse::new(member.metrics().vote, self.node.log().bounds().last, false)
            }
            None => {
                member.raft.pre_vote(vote).await.map_err(|e| Status::unavailable(e.to_string()))?
            }
        };
        Ok(Response::new(codec::vote_reply(&reply)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::SnapshotReply>, Status> {
        let mut chunks = request.into_inner();
        let head = chunks.message().await?.ok_or(Malformed("snapshot"))?;
        let member = self.node.check_caller(head.from.as_ref())?;
        let vote = codec::decode_vote(head.vote.as_ref().ok_or(Malformed("snapshot.vote"))?);
        if !vote.committed || vote.leader_id.node_id != sender(head.from.as_ref())? {
            return Err(Malformed("snapshot.vote").into());
        }

        let meta =
            codec::decode_snapshot_meta(head.meta.as_ref().ok_or(Malformed("snapshot.meta"))?)?;
        if meta.last_log_id.is_some_and(|last| last.leader_id > vote.leader_id) {
            return Err(Malformed("snapshot.meta").into());
        }
        self.node.check_snapshot(vote.leader_id, meta.last_log_id)?;

        let image = receive(&mut chunks).await?;
        let snapshot = Snapshot { meta, snapshot: image };
        let reply = member.raft.install_full_snapshot(vote, snapshot).await;
        let reply = reply.map_err(|e| Status::unavailable(e.to_string()))?;
        Ok(Response::new(pb::SnapshotReply {
            vote: Some(codec::vote(&reply.vote)),
            status: wire::ok(),
        }))
    }

    async fn introduce(
        &self,
        request: Request<pb::IntroduceRequest>,
    ) -> Result<Response<pb::IntroduceReply>, Status> {
        Ok(Response::new(self.node.introduce(request.get_ref())))
    }

    async fn forward(
        &self,
        request: Request<pb::ForwardRequest>,
    ) -> Result<Response<pb::ForwardReply>, Status> {
        let request = request.into_inner();
        self.node.check_caller(request.from.as_ref())?;
        let proposal: Proposal =
            rmp_serde::from_slice(&request.command).map_err(|_| Malformed("forward.command"))?;

        let reply = match self.node.propose_one(proposal, Instant::now() + REQUEST_TIMEOUT).await {
            Ok(Committed { reply, index }) => pb::ForwardReply {
                status: wire::ok(),
                reply: rmp_serde::to_vec_named(&reply)
                    .map_err(|e| Status::internal(e.to_string()))?
                    .into(),
                index,
                ..Default::default()
            },
            Err(ProposeError::NotLeading { hint }) => pb::ForwardReply {
                not_leader: true,
                hint: hint.unwrap_or_default(),
                ..Default::default()
            },
            // The command had no effect. The flag `not_leader` reports that to the sender, which then retries safely.
            Err(ProposeError::Unsent(_)) => {
                pb::ForwardReply { not_leader: true, ..Default::default() }
            }
            Err(e) => {
                pb::ForwardReply { status: wire::refused(&Refusal::from(e)), ..Default::default() }
            }
        };
        Ok(Response::new(reply))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexReply>, Status> {
        self.node.check_caller(request.get_ref().from.as_ref())?;
        Ok(Response::new(match self.node.confirm().await {
            Ok(index) => pb::ReadIndexReply { index, ..Default::default() },
            Err(e) => pb::ReadIndexReply {
                not_leader: true,
                hint: e.hint.unwrap_or_default(),
                ..Default::default()
            },
        }))
    }

    async fn current_vote(
        &self,
        request: Request<pb::CurrentVoteRequest>,
    ) -> Result<Response<pb::CurrentVoteReply>, Status> {
        self.node.check_caller(request.get_ref().from.as_ref())?;
        Ok(Response::new(pb::CurrentVoteReply {
            vote: self.node.log().vote().as_ref().map(codec::vote),
        }))
    }

    async fn reach(
        &self,
        request: Request<pb::ReachRequest>,
    ) -> Result<Response<pb::ReachReply>, Status> {
        let request = request.into_inner();
        self.node.check_caller(request.from.as_ref())?;

        let requested_tablets = request.tablets.iter().copied().map(TabletId).collect();
        let limit = if request.lists_all { usize::MAX } else { 1 };

        // A restarted tablet is not the incarnation that was asked about, but it needs a leader at which it can register (R19b).
        let counts = |(tablet, is_registered): (TabletId, bool)| {
            std::future::ready((is_registered || request.lists_all).then_some(tablet.0))
        };
        let reached = self.node.probe_tablets(&requested_tablets).filter_map(counts);
        let tablets: Vec<u32> = reached.take(limit).collect().await;
        let ids = self.node.probe_members(&request.members, sender(request.from.as_ref())?).await;
        let members = Some(pb::NodeSet { ids });
        Ok(Response::new(pb::ReachReply { reached: !tablets.is_empty(), tablets, members }))
    }

    async fn lead(
        &self,
        request: Request<pb::LeadRequest>,
    ) -> Result<Response<pb::LeadReply>, Status> {
        let request = request.into_inner();
        self.node.check_caller(request.from.as_ref())?;
        let leads = self.node.take_lead(sender(request.from.as_ref())?, request.reason).await;
        Ok(Response::new(pb::LeadReply { leads }))
    }

    async fn hold(
        &self,
        request: Request<pb::HoldRequest>,
    ) -> Result<Response<pb::HoldReply>, Status> {
        let request = request.into_inner();
        self.node.check_caller(request.from.as_ref())?;
        let received = request.held.ok_or(Malformed("hold.held"))?;

        let newest = self
            .node
            .merge_hold(received.into())
            .await
            .map_err(|e| Status::internal(e.to_string()))?;
        Ok(Response::new(pb::HoldReply { held: Some(newest.into()) }))
    }

    async fn digest(
        &self,
        request: Request<pb::DigestRequest>,
    ) -> Result<Response<pb::DigestReply>, Status> {
        self.node.check_caller(request.get_ref().from.as_ref())?;
        let index = request.get_ref().index;
        self.wait_until_applied(index).await;

        // A state that is known to be incorrect must not count towards a majority, so its checksum is withheld.
        let sum = self.node.store().digest_at(index).filter(|_| !self.node.has_state_mismatch());
        let reply = pb::DigestReply { known: sum.is_some(), sum: sum.unwrap_or_default() };
        Ok(Response::new(reply))
    }

    async fn state(
        &self,
        request: Request<pb::StateRequest>,
    ) -> Result<Response<BoxStream<pb::SnapshotChunk>>, Status> {
        self.node.check_caller(request.get_ref().from.as_ref())?;
        self.wait_until_applied(request.get_ref().index).await;

        let node = self.node.clone();
        let captured = host::blocking(move || node.capture_state()).await;
        let (meta, image) = captured
            .map_err(|e| Status::internal(e.to_string()))?
            .map_err(|e| Status::internal(e.to_string()))?;

        let head =
            pb::SnapshotChunk { meta: Some(codec::snapshot_meta(&meta)), ..Default::default() };
        let chunks = std::iter::once(head).chain(chunks(image.bytes)).map(Ok);
        Ok(Response::new(Box::pin(futures::stream::iter(chunks))))
    }
}

impl Service {
    /// Validates and decodes the request for a vote or a pre-vote.
    fn check_vote_request(
        &self,
        request: &pb::VoteRequest,
    ) -> Result<(&RunningMember, VoteRequest), Status> {
        let member = self.node.check_caller(request.from.as_ref())?;
        let vote = codec::decode_vote_request(request, sender(request.from.as_ref())?)?;
        Ok((member, vote))
    }

    /// Waits briefly for the entry at `index` to be applied locally.
    async fn wait_until_applied(&self, index: u64) {
        let mut applied = self.node.store().watch();
        // In either case the caller checks the applied index next.
        let _ = timeout(APPLY_WAIT_TIMEOUT, applied.wait_for(|applied| *applied >= index)).await;
    }
}

fn sender(from: Option<&pb::Identity>) -> Result<u64, Malformed> {
    from.map(|from| from.node).ok_or(Malformed("from"))
}

/// Receives and verifies the chunks after the header, and decodes the state. Decoding here keeps an invalid snapshot
/// from stopping openraft.
pub(in crate::raft) async fn receive(
    chunks: &mut Streaming<pb::SnapshotChunk>,
) -> Result<Image, Status> {
    let mut bytes = BytesMut::new();
    while let Some(chunk) = chunks.message().await? {
        if crc32c::crc32c(&chunk.data) != chunk.crc {
            return Err(Malformed("snapshot.crc").into());
        }
        if bytes.len() + chunk.data.len() > MAX_SNAPSHOT_BYTES {
            return Err(Malformed("snapshot.data").into());
        }
        bytes.extend_from_slice(&chunk.data);
    }

    let bytes: Bytes = bytes.freeze();
    let decoded = host::blocking(move || {
        let mut image = Image::from(bytes);
        image.state = Some(image.state()?);
        Ok::<_, CodecError>(image)
    });
    decoded
        .await
        .map_err(|e| Status::internal(e.to_string()))?
        .map_err(|_| Malformed("snapshot.data").into())
}
