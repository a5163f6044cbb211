//! Connections between two tablets. A connection delivers messages in order, but may break at any time and lose
//! messages in flight.

use std::collections::VecDeque;

use stela_proto::replication as pb;
use stela_types::ids::Offset;

use super::clock::Moment;
use super::disk::Entry;

/// A message to a follower tablet.
#[derive(Debug)]
pub struct Frame {
    /// The wire message, without the bytes of the records.
    pub message: pb::ToFollower,
    /// The entries for each run of records in `message`.
    pub records: Vec<Vec<(Offset, Entry)>>,
}

/// One direction of a connection. Messages arrive in order, or not at all.
#[derive(Debug)]
pub struct Pipe<T> {
    way: VecDeque<(Moment, T)>,
    last: Moment,
}

impl<T> Default for Pipe<T> {
    fn default() -> Self {
        Self { way: VecDeque::new(), last: 0 }
    }
}

impl<T> Pipe<T> {
    /// Queues a message. Returns its arrival time, which is postponed if necessary to preserve the order.
    pub fn send(&mut self, arrives: Moment, message: T) -> Moment {
        self.last = self.last.max(arrives);
        self.way.push_back((self.last, message));
        self.last
    }

    /// Pops the next message if it has arrived by `now`.
    pub fn arrived(&mut self, now: Moment) -> Option<T> {
        if self.way.front().is_some_and(|(arrival, _)| *arrival <= now) {
            self.way.pop_front().map(|(_, message)| message)
        } else {
            None
        }
    }

    /// Returns the arrival time of the next message.
    pub fn next(&self) -> Option<Moment> {
        self.way.front().map(|(arrival, _)| *arrival)
    }

    /// Returns the number of messages in flight.
    pub fn len(&self) -> usize {
        self.way.len()
    }

    /// Delays all messages in flight by `micros` microseconds.
    pub fn delay(&mut self, micros: u64) {
        self.last += micros;
        for (arrival, _) in &mut self.way {
            *arrival += micros;
        }
    }

    /// Drops all messages in flight except the first `kept`.
    pub fn lose(&mut self, kept: usize) {
        self.way.truncate(kept);
    }
}

/// An item that one direction of a connection delivers.
#[derive(Debug)]
pub enum Parcel<T> {
    /// A message.
    Message(T),
    /// The end of the connection, at the time the receiver detects it.
    End,
}

/// A connection from a leader tablet to a follower tablet, between one process of each.
#[derive(Debug)]
pub struct Link {
    /// The node and generation of the process that opened the connection.
    pub leader: (usize, u64),
    /// The node and generation of the process that accepted the connection.
    pub follower: (usize, u64),
    /// The messages in flight to the follower.
    pub down: Pipe<Parcel<Frame>>,
    /// The messages in flight to the leader.
    pub up: Pipe<Parcel<pb::ToLeader>>,
    /// Whether the connection is broken and accepts no more messages.
    pub broken: bool,
    /// The time since which each direction (to the follower, to the leader) has been held up by a blocked route.
    pub blocked: [Option<Moment>; 2],
}
