//! Connections between two tablets. They deliver messages in order, and may break at any moment and lose some on the way.

use std::collections::VecDeque;

use stela_proto::replication as pb;
use stela_types::ids::Offset;

use super::clock::Moment;
use super::disk::Entry;

/// A message to a follower tablet.
#[derive(Debug)]
pub struct Frame {
    /// What the tablet sends, without the bytes of the records.
    pub message: pb::ToFollower,
    /// The records of each run.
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
    /// Sends a message. Returns the time of its arrival, which is not before that of earlier messages.
    pub fn send(&mut self, arrives: Moment, what: T) -> Moment {
        self.last = self.last.max(arrives);
        self.way.push_back((self.last, what));
        self.last
    }

    /// Returns the next message that has arrived by now.
    pub fn arrived(&mut self, now: Moment) -> Option<T> {
        if self.way.front().is_some_and(|(at, _)| *at <= now) {
            self.way.pop_front().map(|(_, what)| what)
        } else {
            None
        }
    }

    /// The time at which the next message arrives.
    pub fn next(&self) -> Option<Moment> {
        self.way.front().map(|(at, _)| *at)
    }

    /// The number of messages on the way.
    pub fn len(&self) -> usize {
        self.way.len()
    }

    /// Delays all messages on the way.
    pub fn delay(&mut self, by: u64) {
        self.last += by;
        for (at, _) in &mut self.way {
            *at += by;
        }
    }

    /// Loses the messages on the way except for the first `kept`.
    pub fn lose(&mut self, kept: usize) {
        self.way.truncate(kept);
    }
}

/// What a direction delivers.
#[derive(Debug)]
pub enum Parcel<T> {
    /// A message.
    Message(T),
    /// The end of the connection, as noticed there.
    End,
}

/// A connection from a leader tablet to a follower tablet, between one process of each.
#[derive(Debug)]
pub struct Link {
    /// The tablet that opened it, and the number of its process.
    pub leader: (usize, u64),
    /// The tablet that accepted it, and the number of its process.
    pub follower: (usize, u64),
    /// Messages to the follower.
    pub down: Pipe<Parcel<Frame>>,
    /// Messages to the leader.
    pub up: Pipe<Parcel<pb::ToLeader>>,
    /// It is broken and accepts no more messages.
    pub broken: bool,
    /// Since when messages to the follower and to the leader wait for a blocked route.
    pub blocked: [Option<Moment>; 2],
}
