//! Checks for fuzzing: the files of a nameserver, messages between nameservers, and metadata commands.
//!
//! Checksums are made valid first, which nearly no random input has.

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
use crate::raft::levels::Said;
use crate::raft::snapshot::Snapshots;
use crate::raft::types::{Image, Payload};

/// Reads an entry as the log has it, and as another nameserver sends it, and messages of the Raft group.
///
/// # Panics
/// One is accepted, but is another one when it is written again.
pub fn message(input: &[u8]) {
    let bytes = || Bytes::copy_from_slice(input);
    if let Ok(entry) = codec::entry_from(bytes()) {
        let again = codec::entry_from(codec::entry_bytes(&entry).into()).expect("it was written");
        assert_eq!(again, entry);
    }
    if let Ok(request) = pb::AppendRequest::decode(bytes()) {
        let level = stela_types::level::Level(request.level);
        let from = request.from.clone().unwrap_or_default();
        let sender = request.vote.as_ref().map_or(0, |vote| vote.node);
        if let Ok(append) = codec::append_of(request, sender) {
            let again = codec::append_of(codec::append(from, &append, level), sender);
            let again = again.expect("it was accepted before");
            assert_eq!((again.vote, again.entries), (append.vote, append.entries));
        }
    }
    if let Ok(request) = pb::VoteRequest::decode(bytes()) {
        let sender = request.vote.as_ref().map_or(0, |vote| vote.node);
        if let Ok(vote) = codec::vote_request_of(&request, sender) {
            let again = codec::vote_request(request.from.unwrap_or_default(), &vote);
            assert_eq!(codec::vote_request_of(&again, sender), Ok(vote));
        }
    }
    if let Ok(reply) = pb::AppendReply::decode(bytes())
        && let Ok(read) = codec::append_reply_of(&reply)
    {
        let said = Said { known: stela_types::level::Level(reply.level), holds: reply.holds };
        assert_eq!(codec::append_reply_of(&codec::append_reply(&read, said)), Ok(read));
    }
    if let Ok(reply) = pb::VoteReply::decode(bytes())
        && let Ok(read) = codec::vote_reply_of(&reply)
    {
        assert_eq!(codec::vote_reply_of(&codec::vote_reply(&read)), Ok(read));
    }
}

/// Applies batches of commands, each with its length before it.
///
/// # Panics
/// * A batch is another one when it is written again.
/// * The state that follows is not valid, or is not equal to its image or to its objects.
pub fn commands(input: &[u8]) {
    let mut state = State::default();
    let (mut rest, mut index) = (input, 0);
    while let Some(([low, high], behind)) = rest.split_first_chunk() {
        let len = usize::from(u16::from_le_bytes([*low, *high])).min(behind.len());
        let (bytes, behind) = behind.split_at(len);
        (rest, index) = (behind, index + 1);
        let Ok(payload) = Payload::decode(Bytes::copy_from_slice(bytes)) else { continue };
        let batch: std::sync::Arc<Batch> = payload.batch().expect("it was decoded");
        let again = Payload::encode(Batch::clone(&batch)).expect("a batch can be encoded");
        let again = Payload::decode(again.bytes().clone()).and_then(|again| again.batch());
        assert_eq!(again.expect("an encoded batch can be decoded"), batch);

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

/// Opens a snapshot, and the file that says whose a directory is. A snapshot is the length of the description, the
/// description, and the state.
///
/// # Panics
/// One is accepted, but is another one when it is written again.
pub fn files(input: &[u8], dir: &Path) {
    for old in fs::read_dir(dir).expect("the directory is readable") {
        fs::remove_file(old).expect("files can be removed");
    }
    for file in ["snapshot", "NAMESERVER"] {
        fs::write(dir.join(file), input).expect("files can be written");
    }
    let _ = (Snapshots::open(Disk::real(), dir), Identity::read(dir));
    if let Ok(text) = std::str::from_utf8(input) {
        let crc = crc32c::crc32c(input);
        fs::write(dir.join("NAMESERVER"), format!("{text}crc {crc:08x}\n")).expect("as above");
        if let Ok(Some(identity)) = Identity::read(dir) {
            identity.write(&Disk::real(), dir).expect("as above");
            let again = Identity::read(dir).expect("it was written");
            assert_eq!(again, Some(identity));
        }
    }
    let Some((len, rest)) = input.split_first() else { return };
    let (meta, body) = rest.split_at(rest.len().min((*len).into()));
    let Ok(meta) = pb::SnapshotMeta::decode(meta) else { return };
    let Ok(meta) = codec::snapshot_meta_of(&meta) else { return };
    let image = Image::from(Bytes::copy_from_slice(body));
    // A damaged one was moved aside.
    let _ = fs::remove_file(dir.join("snapshot"));
    let (snapshots, _) = Snapshots::open(Disk::real(), dir).expect("an empty directory");
    snapshots.store(&meta, &image).expect("what is written is read back");
    let (_, found) = Snapshots::open(Disk::real(), dir).expect("it is readable");
    let (found, image) = found.expect("it is there");
    assert_eq!(found, meta);
    if let Ok(state) = image.state() {
        let again = Image::encode(&state).expect("a state can be encoded").state();
        assert_eq!(again.ok(), Some(state), "the image is equal to the state");
    }
}
