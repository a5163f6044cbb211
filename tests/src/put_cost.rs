//! Measures the cost of a put on a leader and a follower: request validation, the request id, the log, the index, the
//! replication frames and the acknowledgement. The workload uses no sockets, tasks or clocks, so every run does exactly
//! the same work.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use stela_common::log::{self, BatchRecord, Log, Position};
use stela_proto::replication as pb;
use stela_replica::message::ToLeader;
use stela_shard::outbox::{FollowerOutbox, LeaderOutbox};
use stela_shard::{frame, wire};
use stela_types::ids::{Epoch, Offset};
use stela_types::level::Level;

use self::parts::{PARTITIONS, Partitions, PutCosts, Shape, open, table};

#[path = "../../tablet/engine/benches/engine/workload.rs"]
#[allow(dead_code, clippy::unwrap_used)]
// The benchmark uses the whole module, and may panic on a failure.
mod parts;

/// The number of puts that arrive together.
const PUTS_PER_BATCH: u64 = 8;
/// The longest time for which the follower may delay its sync.
const MAX_SYNC_DELAY: Duration = Duration::from_millis(10);
/// A size limit that no replication message reaches.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

pub fn run(puts: u64) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (leader, _) = open(&dir.path().join("leader"));
    let (follower, _) = open(&dir.path().join("follower"));
    let (table, mut parts, mut costs) = (table(), Partitions::new(), PutCosts::default());
    let shape = Shape { keys: 100, per_key: puts.div_ceil(100) };

    for first in (0..puts).step_by(PUTS_PER_BATCH as usize) {
        let rows = first..puts.min(first + PUTS_PER_BATCH);
        let requests: Vec<_> = rows.map(|n| parts.next_request(shape.row(&table, n))).collect();
        let positions = parts.put(&leader, &requests, &mut costs);
        let acked = replicate(&leader, &follower, &positions)?;
        ensure!(acked == requests.len(), "{acked} of {} puts are acknowledged", requests.len());
    }

    let stored: u64 = parts.offsets.iter().sum();
    ensure!(stored == puts, "{stored} of {puts} rows are stored");
    Ok(())
}

/// Sends the records at these log positions to a follower, which appends and acknowledges them. Returns the number of
/// acknowledged records.
fn replicate(leader: &Log, follower: &Log, at: &[Position]) -> Result<usize> {
    let mut sent = vec![BytesMut::new(); PARTITIONS as usize];
    for at in at {
        let record = leader.read(*at).context("cannot read a record that was just written")?;
        sent[record.partition().pid.0 as usize].extend_from_slice(record.raw());
    }
    let runs = (0..PARTITIONS).zip(sent).filter(|(_, records)| !records.is_empty());
    let runs = runs.map(|(pid, records)| pb::Run {
        tid: 7,
        pid,
        epoch: 1,
        records: records.freeze(),
        ..Default::default()
    });
    let message = FollowerOutbox::default().into_message(runs.collect(), Level::KNOWN);
    let arrived: pb::ToFollower = round_trip(&message)?;

    let (mut raw_records, mut acks) = (Vec::<Bytes>::new(), LeaderOutbox::default());
    for run in &arrived.runs {
        for record in log::parse(&run.records) {
            let record = record?;
            let (epoch, offset) = (Epoch(1), record.offset);
            raw_records.push(run.records.slice_ref(record.raw));
            acks.message(record.partition, ToLeader::Ack { epoch, nonce: 1, offset });
        }
    }
    let raw: Vec<BatchRecord<'_>> = raw_records.iter().map(|raw| BatchRecord::Raw(raw)).collect();
    follower.append_within(&raw, MAX_SYNC_DELAY)?;
    let reply: pb::ToLeader = round_trip(&acks.into_message())?;
    let acked = wire::from_follower(&reply).context("cannot decode the follower's reply")?;
    ensure!(acked.len() == arrived.runs.len(), "each partition must be acknowledged once");
    ensure!(
        acked
            .iter()
            .all(|(_, ack)| matches!(ack, ToLeader::Ack { offset, .. } if *offset > Offset(0)))
    );
    Ok(raw_records.len())
}

/// Encodes and decodes a message, as a replication link does.
fn round_trip<M: prost::Message + Default>(message: &M) -> Result<M> {
    let mut bytes = BytesMut::new();
    frame::put(message, &mut bytes);
    frame::take(&mut bytes, MAX_MESSAGE_BYTES)?.context("the frame is incomplete")
}
