//! Fuzz targets for a nameserver's files, messages between nameservers, and metadata commands.
//!
//! Valid checksums are added to the input, because random data would almost never pass them.

use std::path::Path;

use bytes::Bytes;
use prost::Message as _;
use stela_common::fs::{self, Disk};
use stela_meta_state::command::Batch;
use stela_meta_state::object::{Changed, Object};
use stela_meta_state::state::State;
use stela_proto::raft as pb;

use crate::identity::Identity;
use crate::raft::codec;
use crate::raft::membership::levels::LevelReport;
use crate::raft::storage::snapshot::Snapshots;
use crate::raft::types::{AppendRequest, Image, Payload, Vote, log_id};

/// Decodes the input as a log entry and as each kind of Raft message.
///
/// # Panics
/// Panics if a decoded value does not survive an encode/decode round trip.
pub fn message(input: &[u8]) {
    let bytes = || Bytes::copy_from_slice(input);
    if let Ok(entry) = codec::entry_from_bytes(bytes()) {
        let decoded =
            codec::entry_from_bytes(codec::entry_bytes(&entry).into()).expect("it was written");
        assert_eq!(decoded, entry);
    }

    if let Ok(request) = pb::AppendRequest::decode(bytes()) {
        let level = stela_types::level::Level(request.level);
        let from = request.from.clone().unwrap_or_default();
        let sender = request.vote.as_ref().map_or(0, |vote| vote.node);
        if let Ok(append) = codec::decode_append(request, sender) {
            let decoded = codec::decode_append(codec::append(from, &append, level), sender);
            let decoded = decoded.expect("it was accepted before");
            assert_eq!((decoded.vote, decoded.entries), (append.vote, append.entries));
        }
    }

    if let Ok(request) = pb::VoteRequest::decode(bytes()) {
        let sender = request.vote.as_ref().map_or(0, |vote| vote.node);
        if let Ok(vote) = codec::decode_vote_request(&request, sender) {
            let encoded = codec::vote_request(request.from.unwrap_or_default(), &vote);
            assert_eq!(codec::decode_vote_request(&encoded, sender), Ok(vote));
        }
    }

    let heartbeat = AppendRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(log_id(1, 1, 1)),
        entries: Vec::new(),
        leader_commit: None,
    };
    if let Ok(reply) = pb::AppendReply::decode(bytes())
        && let Ok(response) = codec::decode_append_reply(&reply, &heartbeat)
    {
        let reported =
            LevelReport { known: stela_types::level::Level(reply.level), holds: reply.holds };
        assert_eq!(
            codec::decode_append_reply(&codec::append_reply(&response, reported), &heartbeat),
            Ok(response)
        );
    }

    if let Ok(reply) = pb::VoteReply::decode(bytes())
        && let Ok(response) = codec::decode_vote_reply(&reply)
    {
        assert_eq!(codec::decode_vote_reply(&codec::vote_reply(&response)), Ok(response));
    }
}

/// Applies the input as a sequence of length-prefixed command batches.
///
/// # Panics
/// * If a batch does not survive an encode/decode round trip.
/// * If the resulting state is invalid, or differs from its snapshot image or its tracked changes.
pub fn commands(input: &[u8]) {
    let mut state = State::default();
    let mut rest = input;
    let mut index = 0;
    while let Some(([low, high], tail)) = rest.split_first_chunk() {
        let len = usize::from(u16::from_le_bytes([*low, *high])).min(tail.len());
        let (bytes, tail) = tail.split_at(len);
        rest = tail;
        index += 1;

        let Ok(payload) = Payload::decode(Bytes::copy_from_slice(bytes)) else { continue };
        let batch: std::sync::Arc<Batch> = payload.batch().expect("it was decoded");
        let encoded = Payload::encode(Batch::clone(&batch)).expect("a batch can be encoded");
        let decoded = Payload::decode(encoded.bytes().clone()).and_then(|decoded| decoded.batch());
        assert_eq!(decoded.expect("an encoded batch can be decoded"), batch);

        // Copying only the objects that were reported as changed must reproduce the new state.
        let mut stored = state.clone();
        let mut changed = Changed::new();
        let replies = state.apply_tracked(index, &batch, &mut changed);
        assert_eq!(replies.len(), batch.commands.len());
        for key in changed {
            let object: Option<Object> = state.get(&key);
            match object {
                Some(object) => stored.put(key, object).expect("it is the object of its key"),
                None => stored.remove(&key),
            }
        }
        assert_eq!(stored, state, "all that has changed is reported");
    }

    let image = Image::encode(&state).expect("a state can be encoded");
    assert_eq!(image.state().ok().as_deref(), Some(&state), "the image is equal to the state");
}

/// Opens the input as a snapshot and as an identity file. For a snapshot, the input is the metadata length, the
/// metadata, and the state.
///
/// # Panics
/// Panics if an accepted file does not survive a write/read round trip.
pub fn files(input: &[u8], dir: &Path) {
    for old in fs::read_dir(dir).expect("the directory is readable") {
        fs::remove_file(old).expect("files can be removed");
    }

    // The raw input exercises the checks of the headers.
    for file in ["snapshot", "NAMESERVER"] {
        fs::write(dir.join(file), input).expect("files can be written");
    }
    let _ = (Snapshots::open(Disk::real(), dir), Identity::read(dir));

    // With valid checksums, the input also reaches the parsers behind them.
    if let Ok(text) = std::str::from_utf8(input) {
        let crc = crc32c::crc32c(input);
        fs::write(dir.join("NAMESERVER"), format!("{text}crc {crc:08x}\n")).expect("as above");
        if let Ok(Some(identity)) = Identity::read(dir) {
            identity.write(&Disk::real(), dir).expect("as above");
            let decoded = Identity::read(dir).expect("it was written");
            assert_eq!(decoded, Some(identity));
        }
    }

    let Some((len, rest)) = input.split_first() else { return };
    let (meta, body) = rest.split_at(rest.len().min((*len).into()));
    let Ok(meta) = pb::SnapshotMeta::decode(meta) else { return };
    let Ok(meta) = codec::decode_snapshot_meta(&meta) else { return };
    let image = Image::from(Bytes::copy_from_slice(body));

    // A corrupt snapshot has already been renamed.
    let _ = fs::remove_file(dir.join("snapshot"));
    let (snapshots, _) = Snapshots::open(Disk::real(), dir).expect("an empty directory");
    snapshots.store(&meta, &image).expect("what is written is read back");

    let (_, snapshot) = Snapshots::open(Disk::real(), dir).expect("it is readable");
    let (stored_meta, image) = snapshot.expect("it is there");
    assert_eq!(stored_meta, meta);
    if let Ok(state) = image.state() {
        let decoded = Image::encode(&state).expect("a state can be encoded").state();
        assert_eq!(decoded.ok(), Some(state), "the image is equal to the state");
    }
}
