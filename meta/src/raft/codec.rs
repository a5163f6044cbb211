//! Converts between openraft's types and their protobuf form (`raft.proto`), which is used on the wire and on disk.
//!
//! Input is untrusted. The conditions that openraft assumes (consecutive entries, a candidate that votes for itself)
//! are checked here, and a message that violates them is [`Malformed`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use openraft::{CommittedLeaderId, EntryPayload};
use prost::Message as _;
use stela_proto::raft as pb;
use stela_types::level::Level;
use stela_types::wire::Malformed;

use super::levels::LevelReport;
use super::types::{
    Entry, LogId, Membership, Payload, Peer, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};

/// Encodes a vote.
pub fn vote(v: &Vote) -> pb::Vote {
    pb::Vote { term: v.leader_id.term, node: v.leader_id.node_id, committed: v.committed }
}

/// Decodes a vote.
pub fn decode_vote(v: &pb::Vote) -> Vote {
    if v.committed { Vote::new_committed(v.term, v.node) } else { Vote::new(v.term, v.node) }
}

/// Encodes the id of an entry.
pub fn log_id(id: &LogId) -> pb::LogId {
    pb::LogId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

/// Decodes the id of an entry.
pub fn decode_log_id(id: &pb::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term, id.node), id.index)
}

/// Encodes a membership.
pub fn membership(m: &Membership) -> pb::Membership {
    pb::Membership {
        configs: m
            .get_joint_config()
            .iter()
            .map(|set| pb::NodeSet { ids: set.iter().copied().collect() })
            .collect(),
        nodes: m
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
pub fn decode_membership(m: &pb::Membership) -> Result<Membership, Malformed> {
    let configs: Vec<BTreeSet<u64>> =
        m.configs.iter().map(|set| set.ids.iter().copied().collect()).collect();
    let nodes: BTreeMap<u64, Peer> = m
        .nodes
        .iter()
        .map(|n| (n.id, Peer { endpoint: n.endpoint.clone(), dir_uuid: n.dir_uuid.clone() }))
        .collect();
    if configs.iter().flatten().any(|id| !nodes.contains_key(id)) {
        return Err(Malformed("membership.nodes"));
    }
    Ok(Membership::new(configs, nodes))
}

/// Encodes a membership with its entry.
pub fn stored_membership(m: &StoredMembership) -> pb::StoredMembership {
    pb::StoredMembership {
        log_id: m.log_id().as_ref().map(log_id),
        membership: Some(membership(m.membership())),
    }
}

/// Decodes a membership with its entry.
pub fn decode_stored_membership(m: &pb::StoredMembership) -> Result<StoredMembership, Malformed> {
    let inner = m.membership.as_ref().ok_or(Malformed("stored_membership.membership"))?;
    Ok(StoredMembership::new(m.log_id.as_ref().map(decode_log_id), decode_membership(inner)?))
}

/// Encodes an entry.
pub fn entry(e: &Entry) -> pb::Entry {
    let payload = match &e.payload {
        EntryPayload::Blank => pb::entry::Payload::Blank(true),
        EntryPayload::Normal(payload) => pb::entry::Payload::Command(payload.bytes().clone()),
        EntryPayload::Membership(m) => pb::entry::Payload::Membership(membership(m)),
    };
    pb::Entry { log_id: Some(log_id(&e.log_id)), payload: Some(payload) }
}

/// Decodes an entry. If `check` is set, as for entries from other nameservers, its commands are validated too.
pub fn decode_entry(e: pb::Entry, check: bool) -> Result<Entry, Malformed> {
    let log_id = decode_log_id(&e.log_id.ok_or(Malformed("entry.log_id"))?);
    let payload = match e.payload.ok_or(Malformed("entry.payload"))? {
        pb::entry::Payload::Blank(_) => EntryPayload::Blank,
        pb::entry::Payload::Command(bytes) if check => {
            EntryPayload::Normal(Payload::decode(bytes).map_err(|_| Malformed("entry.command"))?)
        }
        pb::entry::Payload::Command(bytes) => EntryPayload::Normal(Payload::raw(bytes)),
        pb::entry::Payload::Membership(m) => EntryPayload::Membership(decode_membership(&m)?),
    };
    Ok(Entry { log_id, payload })
}

/// Serializes an entry for the log.
pub fn entry_bytes(e: &Entry) -> Vec<u8> {
    entry(e).encode_to_vec()
}

/// Decodes an entry of the log.
pub fn entry_from_bytes(bytes: Bytes) -> Result<Entry, Malformed> {
    decode_entry(pb::Entry::decode(bytes).map_err(|_| Malformed("entry"))?, false)
}

/// Encodes snapshot metadata.
pub fn snapshot_meta(m: &SnapshotMeta) -> pb::SnapshotMeta {
    pb::SnapshotMeta {
        last: m.last_log_id.as_ref().map(log_id),
        membership: Some(stored_membership(&m.last_membership)),
        id: m.snapshot_id.clone(),
    }
}

/// Decodes snapshot metadata.
pub fn decode_snapshot_meta(m: &pb::SnapshotMeta) -> Result<SnapshotMeta, Malformed> {
    let membership = m.membership.as_ref().ok_or(Malformed("snapshot_meta.membership"))?;
    Ok(SnapshotMeta {
        last_log_id: m.last.as_ref().map(decode_log_id),
        last_membership: decode_stored_membership(membership)?,
        snapshot_id: m.id.clone(),
    })
}

/// Encodes an AppendEntries request. `level` is the active format level.
pub fn append(
    from: pb::Identity,
    r: &AppendEntriesRequest<TypeConfig>,
    level: Level,
) -> pb::AppendRequest {
    pb::AppendRequest {
        from: Some(from),
        vote: Some(vote(&r.vote)),
        prev: r.prev_log_id.as_ref().map(log_id),
        entries: r.entries.iter().map(entry).collect(),
        commit: r.leader_commit.as_ref().map(log_id),
        level: level.0,
    }
}

/// Decodes an AppendEntries request of node `sender`.
pub fn decode_append(
    r: pb::AppendRequest,
    sender: u64,
) -> Result<AppendEntriesRequest<TypeConfig>, Malformed> {
    let vote = decode_vote(&r.vote.ok_or(Malformed("append.vote"))?);
    if !vote.committed || vote.leader_id.node_id != sender {
        return Err(Malformed("append.vote"));
    }
    let prev_log_id = r.prev.as_ref().map(decode_log_id);
    let entries =
        r.entries.into_iter().map(|e| decode_entry(e, true)).collect::<Result<Vec<_>, _>>()?;
    let mut last = prev_log_id;
    for e in &entries {
        let follows = match &last {
            Some(l) => {
                e.log_id.index == l.index.wrapping_add(1) && e.log_id.leader_id >= l.leader_id
            }
            None => e.log_id.index == 0,
        };
        if !follows || e.log_id.leader_id > vote.leader_id {
            return Err(Malformed("append.entries"));
        }
        last = Some(e.log_id);
    }
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit: r.commit.as_ref().map(decode_log_id),
    })
}

/// Encodes an AppendEntries response, including this nameserver's format level report.
pub fn append_reply(r: &AppendEntriesResponse<u64>, report: LevelReport) -> pb::AppendReply {
    use pb::append_reply::Outcome;
    let (outcome, partial_none) = match r {
        AppendEntriesResponse::Success => (Some(Outcome::Success(true)), false),
        AppendEntriesResponse::PartialSuccess(Some(id)) => {
            (Some(Outcome::Partial(log_id(id))), false)
        }
        AppendEntriesResponse::PartialSuccess(None) => (None, true),
        AppendEntriesResponse::Conflict => (Some(Outcome::Conflict(true)), false),
        AppendEntriesResponse::HigherVote(v) => (Some(Outcome::HigherVote(vote(v))), false),
    };
    pb::AppendReply {
        outcome,
        status: stela_types::wire::ok(),
        partial_none,
        level: report.known.0,
        holds: report.holds,
    }
}

/// Decodes an AppendEntries response.
pub fn decode_append_reply(r: &pb::AppendReply) -> Result<AppendEntriesResponse<u64>, Malformed> {
    use pb::append_reply::Outcome;
    Ok(match &r.outcome {
        Some(Outcome::Success(_)) => AppendEntriesResponse::Success,
        Some(Outcome::Partial(id)) => {
            AppendEntriesResponse::PartialSuccess(Some(decode_log_id(id)))
        }
        Some(Outcome::Conflict(_)) => AppendEntriesResponse::Conflict,
        Some(Outcome::HigherVote(v)) => AppendEntriesResponse::HigherVote(decode_vote(v)),
        None if r.partial_none => AppendEntriesResponse::PartialSuccess(None),
        None => return Err(Malformed("append_reply.outcome")),
    })
}

/// Encodes a RequestVote request.
pub fn vote_request(from: pb::Identity, r: &VoteRequest<u64>) -> pb::VoteRequest {
    pb::VoteRequest {
        from: Some(from),
        vote: Some(vote(&r.vote)),
        last: r.last_log_id.as_ref().map(log_id),
    }
}

/// Decodes a RequestVote request from node `sender`.
pub fn decode_vote_request(
    r: &pb::VoteRequest,
    sender: u64,
) -> Result<VoteRequest<u64>, Malformed> {
    let vote = decode_vote(r.vote.as_ref().ok_or(Malformed("vote.vote"))?);
    if vote.committed || vote.leader_id.node_id != sender {
        return Err(Malformed("vote.vote"));
    }
    Ok(VoteRequest::new(vote, r.last.as_ref().map(decode_log_id)))
}

/// Encodes a RequestVote response.
pub fn vote_reply(r: &VoteResponse<u64>) -> pb::VoteReply {
    pb::VoteReply {
        vote: Some(vote(&r.vote)),
        granted: r.vote_granted,
        last: r.last_log_id.as_ref().map(log_id),
        status: stela_types::wire::ok(),
    }
}

/// Decodes a RequestVote response.
pub fn decode_vote_reply(r: &pb::VoteReply) -> Result<VoteResponse<u64>, Malformed> {
    let vote = decode_vote(r.vote.as_ref().ok_or(Malformed("vote_reply.vote"))?);
    Ok(VoteResponse::new(vote, r.last.as_ref().map(decode_log_id), r.granted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stela_meta_state::command::Batch;

    fn id(term: u64, node: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, node), index)
    }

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
        let m = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, peer)]));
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
            from: None,
            vote: Some(pb::Vote { term: 2, node: 1, committed: true }),
            prev,
            entries,
            commit: None,
            level: 0,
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

    #[test]
    fn append_replies_round_trip() {
        for r in [
            AppendEntriesResponse::Success,
            AppendEntriesResponse::Conflict,
            AppendEntriesResponse::PartialSuccess(None),
            AppendEntriesResponse::PartialSuccess(Some(id(1, 2, 3))),
            AppendEntriesResponse::HigherVote(Vote::new(4, 5)),
        ] {
            let reported = LevelReport { known: Level(3), holds: true };
            let reply = append_reply(&r, reported);
            assert_eq!(decode_append_reply(&reply).unwrap(), r);
            assert_eq!((reply.level, reply.holds), (3, true));
        }
    }
}
