//! Simulated clients. A writer retries each write with the same request id until it is acknowledged. A reader queries
//! the leader, or a tablet that may have lost its leadership. Both also read from followers, where they must never see
//! less than they have already seen (R35). Each client mostly uses its home partition, and occasionally a random one.

use std::collections::BTreeMap;

use stela_shard::replica::ReadPosition;
use stela_types::ids::PartitionKey;
use stela_types::schema::Ack;

use super::clock::MS;
use super::context::{Context, Event};
use super::disk::Id;
use super::fault::Fault;
use super::random::Random;

/// An operation that a client requests.
#[derive(Clone, Copy, Debug)]
pub enum Ask {
    /// Writes a value with the given ack level, or with the table's level if `None`.
    Put(Id, Option<Ack>),
    /// Reads the whole partition from its leader.
    Get,
    /// Reads the whole partition from any replica, which must have reached the given position (R35).
    Follow(ReadPosition),
}

/// A request as it arrives at a tablet.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The index of the client.
    pub client: usize,
    /// The number of the client's attempt.
    pub attempt: u64,
    /// The target partition.
    pub key: PartitionKey,
    /// The requested operation.
    pub ask: Ask,
}

/// The result of one attempt.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// The write was acknowledged at this position, or the read returned the entries up to it.
    Done(ReadPosition),
    /// The request was rejected. Carries a leader hint if the tablet knows the leader.
    Refused(Option<usize>),
    /// The write may already have been applied, but the leader no longer remembers the client's session.
    Unknown,
}

/// The reply to a request.
#[derive(Clone, Copy, Debug)]
pub struct Reply {
    /// The request that this reply answers.
    pub request: Request,
    /// The result of the request.
    pub outcome: Outcome,
}

/// A timer event of a client.
#[derive(Clone, Copy, Debug)]
pub enum ClientEvent {
    /// Sends the next request.
    Go,
    /// Resends the request to the leader that the reply to the given attempt named.
    Follow(u64),
    /// Retries the request at a random tablet, unless the given attempt has completed or been superseded.
    Again(u64),
}

/// A simulated writer or reader, with at most one request in flight.
pub struct Client {
    at: usize,
    writes: bool,
    home: PartitionKey,
    key: PartitionKey,
    /// The id of the client's last write to each partition.
    last: BTreeMap<PartitionKey, Id>,
    /// The operation in flight, if any.
    pub asking: Option<Ask>,
    attempt: u64,
    target: usize,
    /// The highest position that the client has observed in each partition.
    seen: BTreeMap<PartitionKey, ReadPosition>,
}

impl Client {
    /// Creates a client whose home partition is `key`.
    pub fn new(index: usize, is_writer: bool, key: PartitionKey) -> Self {
        let (last, seen) = (BTreeMap::new(), BTreeMap::new());
        Self {
            at: index,
            writes: is_writer,
            home: key,
            key,
            last,
            asking: None,
            attempt: 0,
            target: 0,
            seen,
        }
    }

    /// Handles a timer event.
    pub fn go_on(&mut self, event: ClientEvent, context: &mut Context) {
        if self.asking.is_some() && !context.live.contains(&self.key) {
            // The table was dropped, so the request is abandoned.
            return self.done(context);
        }
        match event {
            ClientEvent::Go if self.asking.is_none() => {
                self.key = self.home;
                if context.random.chance(150) {
                    self.key = context.random.pick(&context.live).copied().unwrap_or(self.home);
                }
                let follower_read = context.random.chance(if self.writes { 100 } else { 350 });
                self.asking = Some(if follower_read {
                    Ask::Follow(self.seen.get(&self.key).copied().unwrap_or_default())
                } else if self.writes {
                    let new_session = || Id { session: context.number(), seq: 0 };
                    let id = self.last.entry(self.key).or_insert_with(new_session);
                    id.seq += 1;
                    let id = *id;
                    let level = match context.random.below(1000) {
                        0..80 => Some(Ack::Leader),
                        80..160 => Some(Ack::All),
                        _ => None,
                    };
                    Ask::Put(id, level)
                } else {
                    Ask::Get
                });
                self.send(context);
            }
            ClientEvent::Follow(attempt) if attempt == self.attempt && self.asking.is_some() => {
                self.send(context)
            }
            ClientEvent::Again(attempt) if attempt == self.attempt && self.asking.is_some() => {
                self.target = context.random.index(context.profile.tablets);
                self.send(context);
            }
            _ => {}
        }
    }

    fn send(&mut self, context: &mut Context) {
        let Some(op) = self.asking else { return };
        self.attempt += 1;
        let random_target =
            matches!(op, Ask::Follow(_)) || (!self.writes && context.random.chance(400));
        if random_target {
            self.target = context.random.index(context.profile.tablets);
        }
        let request = Request { client: self.at, attempt: self.attempt, key: self.key, ask: op };
        let target = self.target;
        if !context.befalls(Fault::LoseRequest, target, self.key) {
            let delay = context.latency();
            context.after(delay, Event::Asked(target, request));
        }
        if context.befalls(Fault::RepeatRequest, target, self.key) {
            let delay = context.random.between(MS, 1500 * MS);
            context.after(delay, Event::Asked(target, request));
        }
        let timeout_ms = if self.writes { context.random.between(100, 800) } else { 1200 };
        context.after(timeout_ms * MS, Event::Client(self.at, ClientEvent::Again(self.attempt)));
    }

    /// Handles a tablet's reply.
    pub fn answered(&mut self, reply: Reply, context: &mut Context) {
        let request = reply.request;
        match (self.asking, reply.outcome) {
            // A late reply to an earlier attempt also completes the write.
            (Some(Ask::Put(id, _)), Outcome::Done(position)) if matches!(request.ask, Ask::Put(write_id, _) if write_id == id) =>
            {
                self.has_seen(request.key, position);
                self.done(context)
            }
            (Some(Ask::Get | Ask::Follow(_)), Outcome::Done(position))
                if request.attempt == self.attempt =>
            {
                self.has_seen(request.key, position);
                self.done(context)
            }
            (Some(_), Outcome::Unknown) if request.attempt == self.attempt => {
                // The next write starts a new session.
                self.last.remove(&request.key);
                self.done(context);
            }
            (Some(_), Outcome::Refused(hint)) if request.attempt == self.attempt => match hint {
                Some(hint) if hint < context.profile.tablets => {
                    self.target = hint;
                    context
                        .after(2 * MS, Event::Client(self.at, ClientEvent::Follow(self.attempt)));
                }
                _ => {
                    let delay = context.random.between(5 * MS, 40 * MS);
                    context.after(delay, Event::Client(self.at, ClientEvent::Again(self.attempt)));
                }
            },
            _ => {}
        }
    }

    fn has_seen(&mut self, key: PartitionKey, position: ReadPosition) {
        let seen = self.seen.entry(key).or_default();
        *seen = position.max(*seen);
    }

    fn done(&mut self, context: &mut Context) {
        self.asking = None;
        let pause = pause(&mut context.random);
        context.after(pause, Event::Client(self.at, ClientEvent::Go));
    }
}

/// Returns a random think time between two requests, in microseconds.
fn pause(random: &mut Random) -> u64 {
    if random.chance(500) { random.between(0, MS) } else { random.between(MS, 40 * MS) }
}
