//! Converts between openraft's types and their protobuf form (`raft.proto`), which is used on the wire and on disk.
//!
//! Input is untrusted. The conditions that openraft assumes (consecutive entries, a candidate that votes for itself)
//! are checked here, and a message that violates them is [`Malformed`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::AppendError;
use prost::Message as _;
use stela_proto::raft as pb;
use stela_types::level::Level;
use stela_types::wire::Malformed;

use super::membership::levels::LevelReport;
use super::types::{
    self, AppendRequest, AppendResult, Entry, LogId, Membership, Payload, Peer, SnapshotMeta,
    StoredMembership, Vote, VoteRequest, VoteResponse,
};

/// Encodes a vote.
pub fn vote(vote: &Vote) -> pb::Vote {
    pb::Vote { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
}

/// Decodes a vote.
pub fn decode_vote(vote: &pb::Vote) -> Vote {
    if vote.committed {
        Vote::new_committed(vote.term, vote.node)
    } else {
        Vote::new(vote.term, vote.node)
    }
}

/// Encodes the id of an entry.
pub fn log_id(id: &LogId) -> pb::LogId {
    pb::LogId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

/// Decodes the id of an entry.
pub fn decode_log_id(id: &pb::LogId) -> LogId {
    types::log_id(id.term, id.node, id.index)
}

/// Encodes a membership.
pub fn membership(membership: &Membership) -> pb::Membership {
    pb::Membership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|set| pb::NodeSet { ids: set.iter().copied().collect() })
            .collect(),
        nodes: membership
            .nodes()
            .map(|(id, peer)| pb::Node {
                id: *id,
                endpoint: peer.endpoint.clone(),
                dir_uuid: peer.dir_uuid.clone(),
            })
            .collect(),
    }
}

/// Decodes a membership, and checks that every voter has a node description.
pub fn decode_membership(membership: &pb::Membership) -> Result<Membership, Malformed> {
    let configs: Vec<BTreeSet<u64>> =
        membership.configs.iter().map(|set| set.ids.iter().copied().collect()).collect();
    let nodes: BTreeMap<u64, Peer> = membership
        .nodes
        .iter()
        .map(|node| {
            (node.id, Peer { endpoint: node.endpoint.clone(), dir_uuid: node.dir_uuid.clone() })
        })
        .collect();

    Membership::new(configs, nodes).map_err(|_| Malformed("membership.nodes"))
}

/// Encodes a membership with its entry.
pub fn stored_membership(stored: &StoredMembership) -> pb::StoredMembership {
    pb::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id),
        membership: Some(membership(stored.membership())),
    }
}

/// Decodes a membership with its entry.
pub fn decode_stored_membership(
    stored: &pb::StoredMembership,
) -> Result<StoredMembership, Malformed> {
    let inner = stored.membership.as_ref().ok_or(Malformed("stored_membership.membership"))?;
    Ok(StoredMembership::new(stored.log_id.as_ref().map(decode_log_id), decode_membership(inner)?))
}

/// Encodes an entry.
pub fn entry(entry: &Entry) -> pb::Entry {
    let payload = match &entry.payload {
        EntryPayload::Blank => pb::entry::Payload::Blank(true),
        EntryPayload::Normal(payload) => pb::entry::Payload::Command(payload.bytes().clone()),
        EntryPayload::Membership(members) => pb::entry::Payload::Membership(membership(members)),
    };
    pb::Entry { log_id: Some(log_id(&entry.log_id)), payload: Some(payload) }
}

/// Decodes an entry. If `check` is set, as for entries from other nameservers, its commands are validated too.
pub fn decode_entry(entry: pb::Entry, check: bool) -> Result<Entry, Malformed> {
    let log_id = decode_log_id(&entry.log_id.ok_or(Malformed("entry.log_id"))?);
    let payload = match entry.payload.ok_or(Malformed("entry.payload"))? {
        pb::entry::Payload::Blank(_) => EntryPayload::Blank,
        pb::entry::Payload::Command(bytes) if check => {
            EntryPayload::Normal(Payload::decode(bytes).map_err(|_| Malformed("entry.command"))?)
        }
        pb::entry::Payload::Command(bytes) => EntryPayload::Normal(Payload::raw(bytes)),
        pb::entry::Payload::Membership(members) => {
            EntryPayload::Membership(decode_membership(&members)?)
        }
    };
    Ok(Entry { log_id, payload })
}

/// Serializes an entry for the log.
pub fn entry_bytes(log_entry: &Entry) -> Vec<u8> {
    entry(log_entry).encode_to_vec()
}

/// Decodes an entry of the log.
pub fn entry_from_bytes(bytes: Bytes) -> Result<Entry, Malformed> {
    decode_entry(pb::Entry::decode(bytes).map_err(|_| Malformed("entry"))?, false)
}

/// Encodes snapshot metadata. Versions before 0.6 identify a snapshot by its `id`, which is derived from its position.
pub fn snapshot_meta(meta: &SnapshotMeta) -> pb::SnapshotMeta {
    let position =
        |id: LogId| format!("{}-{}-{}", id.leader_id.term, id.leader_id.node_id, id.index);
    pb::SnapshotMeta {
        last: meta.last_log_id.as_ref().map(log_id),
        membership: Some(stored_membership(&meta.last_membership)),
        id: meta.last_log_id.map(position).unwrap_or_default(),
    }
}

/// Decodes snapshot metadata.
pub fn decode_snapshot_meta(meta: &pb::SnapshotMeta) -> Result<SnapshotMeta, Malformed> {
    let membership = meta.membership.as_ref().ok_or(Malformed("snapshot_meta.membership"))?;
    Ok(SnapshotMeta {
        last_log_id: meta.last.as_ref().map(decode_log_id),
        last_membership: decode_stored_membership(membership)?,
    })
}

/// Encodes an AppendEntries request. `level` is the active format level.
pub fn append(from: pb::Identity, request: &AppendRequest, level: Level) -> pb::AppendRequest {
    pb::AppendRequest {
        from: Some(from),
        vote: Some(vote(&request.vote)),
        prev: request.prev_log_id.as_ref().map(log_id),
        entries: request.entries.iter().map(entry).collect(),
        commit: request.leader_commit.as_ref().map(log_id),
        level: level.0,
        stalled: false,
    }
}

/// Decodes an AppendEntries request of node `sender`.
pub fn decode_append(request: pb::AppendRequest, sender: u64) -> Result<AppendRequest, Malformed> {
    let vote = decode_vote(&request.vote.ok_or(Malformed("append.vote"))?);
    if !vote.committed || vote.leader_id.node_id != sender {
        return Err(Malformed("append.vote"));
    }

    let prev_log_id = request.prev.as_ref().map(decode_log_id);
    let entries = request
        .entries
        .into_iter()
        .map(|log_entry| decode_entry(log_entry, true))
        .collect::<Result<Vec<_>, _>>()?;

    // The entries must be consecutive, and their leader IDs must neither decrease nor exceed the sender's.
    let mut last = prev_log_id;
    for log_entry in &entries {
        let follows = match &last {
            Some(previous) => {
                log_entry.log_id.index == previous.index.wrapping_add(1)
                    && log_entry.log_id.leader_id >= previous.leader_id
            }
            None => log_entry.log_id.index == 0,
        };
        if !follows || log_entry.log_id.leader_id > vote.leader_id {
            return Err(Malformed("append.entries"));
        }
        last = Some(log_entry.log_id);
    }

    Ok(AppendRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit: request.commit.as_ref().map(decode_log_id),
    })
}

/// Encodes an AppendEntries response, including this nameserver's format level report.
pub fn append_reply(reply: &AppendResult, report: LevelReport) -> pb::AppendReply {
    use pb::append_reply::Outcome;
    let outcome = match reply {
        Ok(_) => Outcome::Success(true),
        Err(AppendError::Conflict { .. }) => Outcome::Conflict(true),
        Err(AppendError::HigherVote(higher)) => Outcome::HigherVote(vote(higher)),
    };

    pb::AppendReply {
        outcome: Some(outcome),
        status: stela_types::wire::ok(),
        partial_none: false,
        level: report.known.0,
        holds: report.holds,
    }
}

/// Decodes the response to an AppendEntries request. No version acknowledges only a part of a request.
pub fn decode_append_reply(
    reply: &pb::AppendReply,
    request: &AppendRequest,
) -> Result<AppendResult, Malformed> {
    use pb::append_reply::Outcome;
    match (&reply.outcome, request.prev_log_id) {
        (Some(Outcome::Success(_)), _) => Ok(Ok(request.last_log_id())),
        (Some(Outcome::Conflict(_)), Some(log_id)) => {
            Ok(Err(AppendError::Conflict { log_id, hint: None }))
        }
        (Some(Outcome::HigherVote(higher)), _) => {
            Ok(Err(AppendError::HigherVote(decode_vote(higher))))
        }
        _ => Err(Malformed("append_reply.outcome")),
    }
}

/// Encodes a RequestVote request.
pub fn vote_request(from: pb::Identity, request: &VoteRequest) -> pb::VoteRequest {
    pb::VoteRequest {
        from: Some(from),
        vote: Some(vote(&request.vote)),
        last: request.last_log_id.as_ref().map(log_id),
        transfer_from: request.leadership_transfer_from.as_ref().map(vote),
        padding: Bytes::new(),
    }
}

/// Decodes a RequestVote request from node `sender`.
pub fn decode_vote_request(
    request: &pb::VoteRequest,
    sender: u64,
) -> Result<VoteRequest, Malformed> {
    let vote = decode_vote(request.vote.as_ref().ok_or(Malformed("vote.vote"))?);
    if vote.committed || vote.leader_id.node_id != sender {
        return Err(Malformed("vote.vote"));
    }

    Ok(VoteRequest {
        vote,
        last_log_id: request.last.as_ref().map(decode_log_id),
        leadership_transfer_from: request.transfer_from.as_ref().map(decode_vote),
    })
}

/// Encodes a RequestVote response.
pub fn vote_reply(reply: &VoteResponse) -> pb::VoteReply {
    pb::VoteReply {
        vote: Some(vote(&reply.vote)),
        granted: reply.vote_granted,
        last: reply.last_log_id.as_ref().map(log_id),
        status: stela_types::wire::ok(),
    }
}

/// Decodes a RequestVote response.
pub fn decode_vote_reply(reply: &pb::VoteReply) -> Result<VoteResponse, Malformed> {
    let vote = decode_vote(reply.vote.as_ref().ok_or(Malformed("vote_reply.vote"))?);
    Ok(VoteResponse::new(vote, reply.last.as_ref().map(decode_log_id), reply.granted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stela_meta_state::command::Batch;

    use crate::raft::types::log_id as id;

    /// The encoding of an entry is a format on disk and must not change.
    #[test]
    fn golden_bytes() {
        let blank = Entry { log_id: id(3, 1, 300), payload: EntryPayload::Blank };
        assert_eq!(entry_bytes(&blank), [10, 7, 8, 3, 16, 1, 24, 172, 2, 16, 1]);

        let batch = Payload::encode(Batch::default()).unwrap();
        let normal = Entry { log_id: id(0, 2, 1), payload: EntryPayload::Normal(batch) };
        let bytes = entry_bytes(&normal);
        assert_eq!(bytes[..8], [10, 4, 16, 2, 24, 1, 26, 11]);
        assert_eq!(entry_from_bytes(bytes.into()).unwrap(), normal);

        let peer = Peer { endpoint: "a:1".into(), dir_uuid: "u".into() };
        let m = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, peer)])).unwrap();
        let member = Entry { log_id: id(0, 0, 0), payload: EntryPayload::Membership(m) };
        let bytes = entry_bytes(&member);
        assert_eq!(
            bytes,
            [10, 0, 34, 17, 10, 3, 10, 1, 1, 18, 10, 8, 1, 18, 3, 97, 58, 49, 26, 1, 117]
        );
        assert_eq!(entry_from_bytes(bytes.into()).unwrap(), member);
    }

    #[test]
    fn non_consecutive_entries_are_malformed() {
        let blank = |term, index| pb::Entry {
            log_id: Some(pb::LogId { term, node: 1, index }),
            payload: Some(pb::entry::Payload::Blank(true)),
        };
        let request = |prev, entries| pb::AppendRequest {
            vote: Some(pb::Vote { term: 2, node: 1, committed: true }),
            prev,
            entries,
            ..Default::default()
        };
        let prev = Some(pb::LogId { term: 1, node: 1, index: 4 });
        assert!(decode_append(request(prev, vec![blank(1, 5), blank(2, 6)]), 1).is_ok());
        assert!(decode_append(request(prev, vec![blank(1, 5), blank(2, 7)]), 1).is_err());
        assert!(decode_append(request(prev, vec![blank(3, 5)]), 1).is_err());
        assert!(decode_append(request(None, vec![blank(1, 5)]), 1).is_err());
        assert!(decode_append(request(prev, vec![blank(1, 5)]), 2).is_err());
        let junk = pb::Entry {
            log_id: Some(pb::LogId { term: 1, node: 1, index: 5 }),
            payload: Some(pb::entry::Payload::Command(Bytes::from_static(b"junk"))),
        };
        assert!(decode_append(request(prev, vec![junk]), 1).is_err());
        assert!(
            decode_membership(&pb::Membership {
                configs: vec![pb::NodeSet { ids: vec![1] }],
                nodes: vec![]
            })
            .is_err()
        );
    }

    fn heartbeat(prev_log_id: Option<LogId>) -> AppendRequest {
        let vote = Vote::new_committed(1, 2);
        AppendRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None }
    }

    const REPORT: LevelReport = LevelReport { known: Level(3), holds: true };

    #[test]
    fn append_replies_round_trip() {
        let previous = id(1, 2, 3);
        for result in [
            Ok(Some(previous)),
            Err(AppendError::Conflict { log_id: previous, hint: None }),
            Err(AppendError::HigherVote(Vote::new(4, 5))),
        ] {
            let reply = append_reply(&result, REPORT);
            assert_eq!(decode_append_reply(&reply, &heartbeat(Some(previous))), Ok(result));
            assert_eq!((reply.level, reply.holds), (3, true));
        }
    }

    /// openraft would panic on such a reply.
    #[test]
    fn conflict_without_a_preceding_entry_is_malformed() {
        let conflict = Err(AppendError::Conflict { log_id: id(1, 2, 3), hint: None });
        assert!(decode_append_reply(&append_reply(&conflict, REPORT), &heartbeat(None)).is_err());
    }
}
