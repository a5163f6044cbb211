//! Connections between two tablets. A connection delivers messages in order, but may break at any time and lose
//! messages in flight.

use std::collections::VecDeque;

use stela_proto::replication as pb;
use stela_types::ids::Offset;

use super::clock::SimTime;
use super::disk::Entry;

/// A message to a follower tablet.
#[derive(Debug)]
pub struct Frame {
    /// The wire message, without the bytes of the records.
    pub message: pb::ToFollower,
    /// The entries for each batch of records in `message`.
    pub records: Vec<Vec<(Offset, Entry)>>,
}

/// One direction of a connection. Messages arrive in order, or not at all.
#[derive(Debug)]
pub struct Pipe<T> {
    in_flight: VecDeque<(SimTime, T)>,
    last_arrival: SimTime,
}

impl<T> Default for Pipe<T> {
    fn default() -> Self {
        Self { in_flight: VecDeque::new(), last_arrival: 0 }
    }
}

impl<T> Pipe<T> {
    /// Queues a message. Returns its arrival time, which is postponed if necessary to preserve the order.
    pub fn send(&mut self, arrives: SimTime, message: T) -> SimTime {
        self.last_arrival = self.last_arrival.max(arrives);
        self.in_flight.push_back((self.last_arrival, message));
        self.last_arrival
    }

    /// Pops the next message if it has arrived by `now`.
    pub fn pop_arrived(&mut self, now: SimTime) -> Option<T> {
        if self.in_flight.front().is_some_and(|(arrival, _)| *arrival <= now) {
            self.in_flight.pop_front().map(|(_, message)| message)
        } else {
            None
        }
    }

    /// Returns the arrival time of the next message.
    pub fn next_arrival(&self) -> Option<SimTime> {
        self.in_flight.front().map(|(arrival, _)| *arrival)
    }

    /// Returns the number of messages in flight.
    pub fn len(&self) -> usize {
        self.in_flight.len()
    }

    /// Delays all messages in flight by `micros` microseconds.
    pub fn delay(&mut self, micros: u64) {
        self.last_arrival += micros;
        for (arrival, _) in &mut self.in_flight {
            *arrival += micros;
        }
    }

    /// Drops all messages in flight except the first `kept`.
    pub fn drop_after(&mut self, kept: usize) {
        self.in_flight.truncate(kept);
    }
}

/// An item that one direction of a connection delivers.
#[derive(Debug)]
pub enum Delivery<T> {
    /// A message.
    Message(T),
    /// The end of the connection, at the time the receiver detects it.
    End,
}

/// A connection from a leader tablet to a follower tablet, between one process of each.
#[derive(Debug)]
pub struct Connection {
    /// The node and generation of the process that opened the connection.
    pub leader: (usize, u64),
    /// The node and generation of the process that accepted the connection.
    pub follower: (usize, u64),
    /// The messages in flight to the follower.
    pub to_follower: Pipe<Delivery<Frame>>,
    /// The messages in flight to the leader.
    pub to_leader: Pipe<Delivery<pb::ToLeader>>,
    /// Whether the connection is broken and accepts no more messages.
    pub broken: bool,
    /// The time since which each direction (to the follower, to the leader) has been held up by a blocked route.
    pub blocked_since: [Option<SimTime>; 2],
}
