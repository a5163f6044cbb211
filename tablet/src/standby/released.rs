//! Checks that the messages between the tablets of a primary and a standby are read and written as in released versions
//! (`docs/internals/compatibility.md`).

use std::fmt::Debug;

use bytes::Bytes;
use prost::Message;
use stela_golden::{assert_golden_round_trip, since_level};
use stela_proto::replication::FetchChunk;
use stela_proto::standby as pb;
use stela_proto::standby::partition_data::Offer;
use stela_standby::history::History;
use stela_types::ids::Offset;

use super::compression::{compress, decompress};
use crate::tests::released::{FILE, STREAM, markers};

fn history(level: u32) -> History {
    markers(level).history(STREAM, Offset(1 << 33))
}

#[test]
fn history_matches_the_released_encoding() {
    let write = |history: &History| pb::History::from(history).encode_to_vec();
    let read = |bytes: &[u8]| {
        let message = pb::History::decode(bytes).map_err(|e| e.to_string())?;
        stela_standby::wire::history(Some(&message)).map_err(|e| e.to_string())
    };
    let samples = since_level(4, |level| vec![("markers".into(), history(level))]);
    assert_golden_round_trip(FILE, "History", samples, write, read);
}

/// A message and its compressed bytes. Only the message is compared, because another zstd version may compress
/// differently.
#[derive(Debug)]
struct Compressed<M>(M, Vec<u8>);

impl<M: PartialEq> PartialEq for Compressed<M> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

/// Checks that the recorded bytes, and those that this version writes, decompress to the message.
fn compare<M: Message + Default + Clone + PartialEq + Debug>(kind: &str, message: &M) {
    let compressed = compress(message).unwrap();
    assert_eq!(decompress::<M>(&compressed).unwrap(), *message);

    let samples = |_| vec![("reply".into(), Compressed(message.clone(), compressed.to_vec()))];
    let read = |bytes: &[u8]| decompress(bytes).map(|it| Compressed(it, bytes.to_vec()));
    assert_golden_round_trip(FILE, kind, since_level(4, samples), |it| it.1.clone(), read);
}

#[test]
fn compressed_replies_of_a_release_are_read() {
    let offered = |offer| pb::PartitionData { offer: Some(offer), ..Default::default() };
    let entries = pb::PartitionData {
        history: Some((&history(4)).into()),
        records: Bytes::from(b"record ".repeat(20)),
        watermark_time: 1_700_000_000_000,
        filled_version: 2,
        columns: 3,
        indexes: 1,
        ..offered(Offer::EntriesAfter(300))
    };
    let error = stela_proto::common::Status { code: 100, msg: "table does not exist".into() };
    let others = [Offer::Error(error), Offer::NeedsAllMarkers(true), Offer::SnapshotReaching(9)];
    let partitions = [entries].into_iter().chain(others.map(offered)).collect();
    compare("Fetched", &pb::Fetched { partitions });

    let data = Bytes::from(b"run ".repeat(20));
    let crc32c = crc32c::crc32c(&data);
    compare(
        "CopyChunk",
        &FetchChunk {
            snapshot_id: 7,
            total: 1 << 33,
            offset: 300,
            data,
            crc32c,
            is_history: false,
        },
    );
}
