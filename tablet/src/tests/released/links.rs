//! The frames on a link between a leader and a follower, as recorded from format level 4 on.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use prost::Message;
use stela_golden::{assert_golden_round_trip, since_level};
use stela_proto::replication as pb;
use stela_shard::frame;

use super::FILE;
use crate::replication::stream::MAX_PEER_MESSAGE_BYTES;

fn compare<M: Message + Default + Clone + PartialEq + Debug>(kind: &str, samples: &[(&str, M)]) {
    let named = |_| samples.iter().map(|(name, it)| ((*name).to_owned(), it.clone())).collect();
    let write = |message: &M| {
        let mut bytes = BytesMut::new();
        frame::put(message, &mut bytes);
        bytes.to_vec()
    };
    let read = |bytes: &[u8]| {
        let message = frame::take(&mut bytes.into(), MAX_PEER_MESSAGE_BYTES);
        message.map_err(|e| e.to_string())?.ok_or_else(|| "the frame is incomplete".to_owned())
    };
    assert_golden_round_trip(FILE, kind, since_level(4, named), write, read);
}

#[test]
fn frames_to_a_follower_match_the_released_format() {
    let fragment = pb::Fragment { offset: 70_000, data: Bytes::from_static(b"middle of a record") };
    let run = pb::Run {
        tid: 5,
        pid: 7,
        epoch: 4,
        prev_offset: 1 << 33,
        prev_epoch: 3,
        commit: 300,
        records: Bytes::from_static(b"end of a record"),
        prefix_bytes: 70_018,
    };
    let progress = pb::ToFollower::default;
    let samples = [
        ("progress", progress()),
        ("fragment", pb::ToFollower { fragment: Some(fragment), level: 4, ..progress() }),
        ("rest", pb::ToFollower { runs: vec![run], asked_at: 17, level: 4, ..progress() }),
    ];
    compare("ToFollower", &samples);
}

#[test]
fn frames_to_a_leader_match_the_released_format() {
    let acks = vec![pb::Ack { tid: 5, pid: 7, epoch: 4, nonce: u64::MAX, offset: 1 << 33 }];
    compare("ToLeader", &[("ack", pb::ToLeader { acks, granted: 17, ..Default::default() })]);
}
