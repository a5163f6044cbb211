//! Converts between the protobuf messages that tablets exchange and the messages of the cores.
//!
//! **Invariant**: a frame batches the messages of several replicas. A follower must process them in this order:
//! [`before_records`], the records, [`after_records`], so that a replica knows its leader before it gets records. A
//! leader must use the order of [`from_follower`], so that `Left` precedes a later `Hello`.

use stela_proto::replication as pb;
use stela_replica::epochs::Epochs;
use stela_replica::message::{ToFollower, ToLeader};
use stela_types::ids::{Epoch, Offset, PartitionId, PartitionKey, TableId};

/// Builds the partition key of a message.
#[must_use]
pub fn key(tid: u32, pid: u32) -> PartitionKey {
    PartitionKey { tid: TableId(tid), pid: PartitionId(pid) }
}

/// Converts an epoch history to its wire form.
#[must_use]
pub fn starts(epochs: &Epochs) -> Vec<pb::EpochStart> {
    epochs.iter().map(|(epoch, first)| pb::EpochStart { epoch: epoch.0, first: first.0 }).collect()
}

/// Parses an epoch history. Returns `None` if it is invalid.
#[must_use]
pub fn history(starts: &[pb::EpochStart]) -> Option<Epochs> {
    let mut epochs = Epochs::default();
    for start in starts {
        let epoch = Epoch(start.epoch);
        let first = Offset(start.first);

        // Epochs and offsets must ascend. Validate them here because they come from another process.
        let (prev_epoch, prev_first) = epochs.last().unwrap_or((Epoch(0), Offset(0)));
        if epoch <= prev_epoch || first <= prev_first {
            return None;
        }
        epochs.push(epoch, first);
    }
    Some(epochs)
}

/// A leader's message about a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderMessage {
    /// The partition.
    pub key: PartitionKey,
    /// The table's creation index, if the message is only valid for that instance of the table.
    pub created_index: Option<u64>,
    /// The message.
    pub message: ToFollower,
}

impl LeaderMessage {
    fn new(tid: u32, pid: u32, message: ToFollower) -> Self {
        Self { key: key(tid, pid), created_index: None, message }
    }
}

/// Returns the messages of a leader's frame that must be processed before its records.
pub fn before_records(frame: &pb::ToFollower) -> impl Iterator<Item = LeaderMessage> + '_ {
    let leads = frame.leads.iter().map(|lead| {
        let message = ToFollower::Lead { epoch: Epoch(lead.epoch) };
        let created_index = Some(lead.created_index);
        LeaderMessage { created_index, ..LeaderMessage::new(lead.tid, lead.pid, message) }
    });

    let common_points = frame.common_points.iter().map(|point| {
        let message = ToFollower::CommonPoint {
            epoch: Epoch(point.epoch),
            nonce: point.nonce,
            offset: Offset(point.offset),
            unclean: point.unclean,
        };
        LeaderMessage::new(point.tid, point.pid, message)
    });

    let need_snapshots = frame.need_snapshots.iter().map(|reply| {
        let message = ToFollower::NeedSnapshot {
            epoch: Epoch(reply.epoch),
            nonce: reply.nonce,
            common: Offset(reply.common),
            offset: Offset(reply.offset),
            unclean: reply.unclean,
        };
        LeaderMessage::new(reply.tid, reply.pid, message)
    });

    leads.chain(common_points).chain(need_snapshots)
}

/// Builds the message for a batch of records. `entries` holds the offset and epoch of each record.
#[must_use]
pub fn records(batch: &pb::Run, entries: Vec<(Offset, Epoch)>) -> LeaderMessage {
    let message = ToFollower::Records {
        epoch: Epoch(batch.epoch),
        prev: (Offset(batch.prev_offset), Epoch(batch.prev_epoch)),
        entries,
        commit: Offset(batch.commit),
    };
    LeaderMessage::new(batch.tid, batch.pid, message)
}

/// Returns the messages of a leader's frame that must be processed after its records.
pub fn after_records(frame: &pb::ToFollower) -> impl Iterator<Item = LeaderMessage> + '_ {
    frame.commits.iter().map(|commit| {
        let message =
            ToFollower::Commit { epoch: Epoch(commit.epoch), commit: Offset(commit.commit) };
        LeaderMessage::new(commit.tid, commit.pid, message)
    })
}

/// Splits a follower's frame into messages per partition. Returns `None` if it is invalid.
#[must_use]
pub fn from_follower(message: &pb::ToLeader) -> Option<Vec<(PartitionKey, ToLeader)>> {
    let mut messages =
        Vec::with_capacity(message.lefts.len() + message.hellos.len() + message.acks.len());

    for left in &message.lefts {
        messages.push((key(left.tid, left.pid), ToLeader::Left { epoch: Epoch(left.epoch) }));
    }

    for hello in &message.hellos {
        let parsed = ToLeader::Hello {
            epoch: Epoch(hello.epoch),
            nonce: hello.nonce,
            history: history(&hello.history)?,
            last: Offset(hello.last),
            rebuild: hello.rebuild,
        };
        messages.push((key(hello.tid, hello.pid), parsed));
    }

    for ack in &message.acks {
        let epoch = Epoch(ack.epoch);
        let offset = Offset(ack.offset);
        messages.push((key(ack.tid, ack.pid), ToLeader::Ack { epoch, nonce: ack.nonce, offset }));
    }

    Some(messages)
}

#[cfg(test)]
mod tests {
    use stela_types::level::Level;

    use super::super::outbox::{FollowerOutbox, LeaderOutbox};
    use super::*;

    #[test]
    fn messages_round_trip() {
        let at = key(7, 1);
        let epoch = Epoch(3);
        let nonce = 9;
        let offset = Offset(5);
        let messages = [
            ToFollower::Lead { epoch },
            ToFollower::CommonPoint { epoch, nonce, offset, unclean: true },
            ToFollower::Commit { epoch, commit: offset },
        ];

        let mut outbox = FollowerOutbox::default();
        // A message that a later one supersedes is not sent.
        let common = Offset(2);
        let need = ToFollower::NeedSnapshot { epoch, nonce: 8, common, offset, unclean: false };
        for message in [&[need][..], &messages].concat() {
            outbox.message(at, 4, message);
        }

        let frame = outbox.into_message(Vec::new(), Level::FIRST);
        let received: Vec<LeaderMessage> =
            before_records(&frame).chain(after_records(&frame)).collect();
        let created = [Some(4), None, None];
        let expected = messages.into_iter().zip(created);
        let expected = expected.map(|(message, created_index)| LeaderMessage {
            key: at,
            created_index,
            message,
        });
        assert!(received.into_iter().eq(expected));

        let mut history = Epochs::default();
        history.push(Epoch(1), Offset(1));
        history.push(epoch, offset);
        let hello = ToLeader::Hello { epoch, nonce, history, last: offset, rebuild: true };
        let messages = [ToLeader::Left { epoch }, hello, ToLeader::Ack { epoch, nonce, offset }];

        let mut outbox = LeaderOutbox::default();
        messages.iter().for_each(|message| outbox.message(at, message.clone()));
        let mut message = outbox.into_message();
        assert_eq!(from_follower(&message), Some(messages.map(|message| (at, message)).to_vec()));

        message.hellos[0].history.reverse();
        assert_eq!(from_follower(&message), None, "its epochs do not ascend");
    }
}
