//! Tests of a partition that is replicated between clusters: its markers, and the checksums that compare both sides.

use stela_common::fs::Disk;
use stela_golden::{assert_golden_round_trip, since_level};
use stela_proto::common::ReplicationRole;
use stela_proto::heartbeat::HeartbeatDown;
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::history::History;
use stela_types::code::Code;
use stela_types::ids::StreamId;
use stela_types::level::Level;

use super::runs::start_at;
use super::*;
use crate::standby::checksums;

const STREAM: StreamId = StreamId(5);
const OWN_CLUSTER: ClusterId = ClusterId(1);

fn set_primary(running: &Running, primary: ClusterId) {
    let generation = Some(Generation::first(primary).into());
    let role = Some(ReplicationRole { cluster: OWN_CLUSTER.0, generation, ..Default::default() });
    running.node.cluster.standby.update(&HeartbeatDown { role, ..Default::default() }).unwrap();
}

/// Starts a primary's tablet that leads a replicated table in `epoch`.
async fn start_primary(dir: &Path, epoch: u64) -> Running {
    let running = start_at(Level::KNOWN, Disk::real(), config(dir));
    set_primary(&running, OWN_CLUSTER);
    running.lead_table(KEY, epoch, Table { stream: Some(STREAM), ..schemaless_table() }).await;
    running
}

fn history(running: &Running) -> History {
    let shard = running.node.shard(KEY);
    let replica = &shard.partitions[&KEY];
    replica.store.markers().history(STREAM, replica.applied)
}

/// Returns the row count and the checksum of the first index, as of the end of `history`.
async fn checksum(running: &Running, history: &History) -> Result<(u64, u64), Code> {
    let sums = checksums(&running.standby, KEY, history).await.map_err(|refusal| refusal.code)?;
    Ok((sums[0].rows, sums[0].checksum))
}

#[tokio::test]
async fn each_epoch_starts_with_a_marker_that_survives_flushes_and_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = Vec::new();
    for epoch in 1..=4 {
        let running = start_primary(dir.path(), epoch).await;
        assert_eq!(running.put("k", epoch, b"v").await, 2 * epoch);
        expected.push((Offset(2 * epoch - 1), Epoch(epoch)));
        let markers: Vec<_> =
            history(&running).markers().iter().map(|(at, marker)| (*at, marker.epoch)).collect();
        assert_eq!(markers, expected);
        match epoch {
            1 => running.kill().await,
            2 => running.stop().await,
            _ => {
                running.maintenance.make_snapshot(KEY).await.unwrap();
                running.kill().await;
            }
        }
    }
}

#[tokio::test]
async fn standby_rejects_a_put_without_appending() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_primary(dir.path(), 1).await;
    set_primary(&running, ClusterId(2));
    let target = Some(pb::Target {
        tid: KEY.tid.0,
        pid: KEY.pid.0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    let put = pb::PutRequest { target, rows: vec![row("k", 1, b"v")], ..Default::default() };
    assert_eq!(running.submit(Request::Put(put)).await.status.unwrap().code, Code::Standby as i32);
    assert_eq!(running.node.shard(KEY).partitions[&KEY].last(), Offset(0));
}

#[tokio::test]
async fn checksum_detects_a_different_key_time_or_value() {
    let mut sums = std::collections::BTreeSet::new();
    for (key, time, value) in [("k", 1, b"v"), ("l", 1, b"v"), ("k", 2, b"v"), ("k", 1, b"w")] {
        let dir = tempfile::tempdir().unwrap();
        let running = start_primary(dir.path(), 1).await;
        running.put(key, time, value).await;
        assert!(sums.insert(checksum(&running, &history(&running)).await.unwrap()));
    }
}

/// A primary and a standby of different versions compare this checksum.
#[tokio::test]
async fn checksum_equals_that_of_a_release() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_primary(dir.path(), 1).await;
    for (key, time, value) in [("k", 1, b"u"), ("k", 2, b"v"), ("l", 2, b"w"), ("k", 2, b"x")] {
        running.put(key, time, value).await;
    }
    let (_, sum) = checksum(&running, &history(&running)).await.unwrap();

    let samples = since_level(4, |_| vec![("index".into(), sum)]);
    let read = |bytes: &[u8]| bytes.try_into().map(u64::from_le_bytes);
    assert_golden_round_trip(
        "tablet.txt",
        "Checksum",
        samples,
        |sum| sum.to_le_bytes().into(),
        read,
    );
}

#[tokio::test]
async fn checksum_depends_on_neither_later_writes_nor_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let running = start_primary(dir.path(), 1).await;
    for key in ["k", "l", "m"] {
        running.put(key, 1, b"v").await;
    }
    let earlier = history(&running);
    let before = checksum(&running, &earlier).await;
    assert_eq!(before.map(|(rows, _)| rows), Ok(3));

    running.delete("l").await;
    assert_eq!(checksum(&running, &earlier).await, before);
    let unflushed = checksum(&running, &history(&running)).await;
    assert_eq!(unflushed.map(|(rows, _)| rows), Ok(2));

    running.maintenance.make_snapshot(KEY).await.unwrap();
    assert_eq!(checksum(&running, &history(&running)).await, unflushed);
    assert_eq!(checksum(&running, &earlier).await, Err(Code::Behind));
}
