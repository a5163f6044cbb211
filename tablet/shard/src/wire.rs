//! The messages between tablets: what replicas say to each other, as it is sent and as it is received.
//!
//! **Invariant**: a frame has what several replicas said since the last one. Whoever receives it hears the messages in the
//! order of [`before_records`], the records, [`behind_records`], and [`from_follower`]: a replica must know its leader
//! before it gets records, and has left a leader before it greets the next one.

use stela_proto::replication as pb;
use stela_replica::epochs::Epochs;
use stela_replica::message::{ToFollower, ToLeader};
use stela_types::ids::{Epoch, Offset, PartitionId, PartitionKey, TableId};

/// The partition of a message.
#[must_use]
pub fn key(tid: u32, pid: u32) -> PartitionKey {
    PartitionKey { tid: TableId(tid), pid: PartitionId(pid) }
}

/// Epochs as they are sent.
#[must_use]
pub fn starts(epochs: &Epochs) -> Vec<pb::EpochStart> {
    epochs.iter().map(|(epoch, first)| pb::EpochStart { epoch: epoch.0, first: first.0 }).collect()
}

/// Epochs as they were received; `None`: they are invalid.
#[must_use]
pub fn history(starts: &[pb::EpochStart]) -> Option<Epochs> {
    let mut epochs = Epochs::default();
    let mut before = (Epoch(0), Offset(0));
    for start in starts {
        let this = (Epoch(start.epoch), Offset(start.first));
        // Epochs must ascend: an invalid history from another process stops here.
        if this.0 <= before.0 || this.1 <= before.1 {
            return None;
        }
        epochs.push(this.0, this.1);
        before = this;
    }
    Some(epochs)
}

/// A leader's message about a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Heard {
    /// The partition.
    pub key: PartitionKey,
    /// The creation of the table, if the message is valid for that one only.
    pub created_index: Option<u64>,
    /// The message.
    pub message: ToFollower,
}

impl Heard {
    fn new(tid: u32, pid: u32, message: ToFollower) -> Self {
        Self { key: key(tid, pid), created_index: None, message }
    }
}

/// What a frame of a leader says before its records.
pub fn before_records(frame: &pb::ToFollower) -> impl Iterator<Item = Heard> + '_ {
    let leads = frame.leads.iter().map(|lead| {
        let message = ToFollower::Lead { epoch: Epoch(lead.epoch) };
        let created_index = Some(lead.created_index);
        Heard { created_index, ..Heard::new(lead.tid, lead.pid, message) }
    });
    let points = frame.common_points.iter().map(|point| {
        let message = ToFollower::CommonPoint {
            epoch: Epoch(point.epoch),
            nonce: point.nonce,
            offset: Offset(point.offset),
            unclean: point.unclean,
        };
        Heard::new(point.tid, point.pid, message)
    });
    let needs = frame.need_snapshots.iter().map(|need| {
        let message = ToFollower::NeedSnapshot {
            epoch: Epoch(need.epoch),
            nonce: need.nonce,
            common: Offset(need.common),
            offset: Offset(need.offset),
            unclean: need.unclean,
        };
        Heard::new(need.tid, need.pid, message)
    });
    leads.chain(points).chain(needs)
}

/// The message about a run of records. `entries` has the offset and the epoch of each.
#[must_use]
pub fn records(run: &pb::Run, entries: Vec<(Offset, Epoch)>) -> Heard {
    let message = ToFollower::Records {
        epoch: Epoch(run.epoch),
        prev: (Offset(run.prev_offset), Epoch(run.prev_epoch)),
        entries,
        commit: Offset(run.commit),
    };
    Heard::new(run.tid, run.pid, message)
}

/// What a frame of a leader says behind its records.
pub fn behind_records(frame: &pb::ToFollower) -> impl Iterator<Item = Heard> + '_ {
    frame.commits.iter().map(|commit| {
        let message =
            ToFollower::Commit { epoch: Epoch(commit.epoch), commit: Offset(commit.commit) };
        Heard::new(commit.tid, commit.pid, message)
    })
}

/// What a follower's message says to the leaders of partitions. `None`: it is invalid.
#[must_use]
pub fn from_follower(message: &pb::ToLeader) -> Option<Vec<(PartitionKey, ToLeader)>> {
    let mut said =
        Vec::with_capacity(message.lefts.len() + message.hellos.len() + message.acks.len());
    for left in &message.lefts {
        said.push((key(left.tid, left.pid), ToLeader::Left { epoch: Epoch(left.epoch) }));
    }
    for hello in &message.hellos {
        let say = ToLeader::Hello {
            epoch: Epoch(hello.epoch),
            nonce: hello.nonce,
            history: history(&hello.history)?,
            last: Offset(hello.last),
            rebuild: hello.rebuild,
        };
        said.push((key(hello.tid, hello.pid), say));
    }
    for ack in &message.acks {
        let (epoch, offset) = (Epoch(ack.epoch), Offset(ack.offset));
        said.push((key(ack.tid, ack.pid), ToLeader::Ack { epoch, nonce: ack.nonce, offset }));
    }
    Some(said)
}

#[cfg(test)]
mod tests {
    use stela_types::level::Level;

    use super::super::outbox::{FollowerBox, LeaderBox};
    use super::*;

    #[test]
    fn what_was_said_is_heard() {
        let (at, epoch, nonce) = (key(7, 1), Epoch(3), 9);
        let offset = Offset(5);
        let all = [
            ToFollower::Lead { epoch },
            ToFollower::CommonPoint { epoch, nonce, offset, unclean: true },
            ToFollower::Commit { epoch, commit: offset },
        ];
        let mut gathered = FollowerBox::default();
        // What a later message of its kind replaces is not sent.
        let common = Offset(2);
        let need = ToFollower::NeedSnapshot { epoch, nonce: 8, common, offset, unclean: false };
        for message in [&[need][..], &all].concat() {
            gathered.message(at, 4, message);
        }
        let frame = gathered.into_message(Vec::new(), Level::FIRST);
        let heard: Vec<Heard> = before_records(&frame).chain(behind_records(&frame)).collect();
        let created = [Some(4), None, None];
        let want = all.into_iter().zip(created);
        let want = want.map(|(message, created_index)| Heard { key: at, created_index, message });
        assert!(heard.into_iter().eq(want));

        let mut history = Epochs::default();
        history.push(Epoch(1), Offset(1));
        history.push(epoch, offset);
        let hello = ToLeader::Hello { epoch, nonce, history, last: offset, rebuild: true };
        let all = [ToLeader::Left { epoch }, hello, ToLeader::Ack { epoch, nonce, offset }];
        let mut gathered = LeaderBox::default();
        all.iter().for_each(|message| gathered.message(at, message.clone()));
        let mut message = gathered.into_message();
        assert_eq!(from_follower(&message), Some(all.map(|message| (at, message)).to_vec()));
        message.hellos[0].history.reverse();
        assert_eq!(from_follower(&message), None, "its epochs do not ascend");
    }
}
