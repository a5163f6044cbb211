//! Clients. Writers repeat a write with its request id until it is acknowledged. Readers ask the leader, or a tablet
//! that may no longer be the leader. Both also read from followers, where they must see at least what they have seen
//! before (R35). A client mostly uses one partition, and sometimes another one.

use std::collections::BTreeMap;

use stela_shard::replica::ReadPosition;
use stela_types::ids::PartitionKey;
use stela_types::schema::Ack;

use super::clock::MS;
use super::context::{Context, Event};
use super::disk::Id;
use super::fault::Fault;
use super::random::Random;

/// What a client requests.
#[derive(Clone, Copy, Debug)]
pub enum Ask {
    /// Store a value; acknowledged as this level requires, or the table.
    Put(Id, Option<Ack>),
    /// Read everything from the leader.
    Get,
    /// Read everything from any replica, which must show at least this much (R35).
    Follow(ReadPosition),
}

/// A request as it arrives at a tablet.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The client.
    pub client: usize,
    /// The number of the client's attempt.
    pub attempt: u64,
    /// The partition.
    pub key: PartitionKey,
    /// The operation.
    pub ask: Ask,
}

/// How an attempt ended.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// Acknowledged, or read up to there.
    Done(ReadPosition),
    /// Refused, with the tablet to ask instead, if known.
    Refused(Option<usize>),
    /// The write may have been applied before: the leader does not remember the session.
    Unknown,
}

/// The reply to a request.
#[derive(Clone, Copy, Debug)]
pub struct Reply {
    /// The request.
    pub request: Request,
    /// Its outcome.
    pub outcome: Outcome,
}

/// What a client does next.
#[derive(Clone, Copy, Debug)]
pub enum ClientEvent {
    /// Sends the next request.
    Go,
    /// Sends the request again, to the tablet that the reply to this attempt named.
    Follow(u64),
    /// Sends the request again, to any tablet, if this attempt has no reply.
    Again(u64),
}

/// A client.
pub struct Client {
    at: usize,
    writes: bool,
    home: PartitionKey,
    key: PartitionKey,
    /// Its last write in each partition.
    last: BTreeMap<PartitionKey, Id>,
    /// The request that is not answered yet.
    pub asking: Option<Ask>,
    attempt: u64,
    target: usize,
    /// What the client has seen of each partition.
    seen: BTreeMap<PartitionKey, ReadPosition>,
}

impl Client {
    /// A client of a partition.
    pub fn new(at: usize, writes: bool, key: PartitionKey) -> Self {
        let (last, seen) = (BTreeMap::new(), BTreeMap::new());
        Self { at, writes, home: key, key, last, asking: None, attempt: 0, target: 0, seen }
    }

    /// Handles an event of the client.
    pub fn go_on(&mut self, event: ClientEvent, context: &mut Context) {
        if self.asking.is_some() && !context.live.contains(&self.key) {
            // Its table was dropped.
            return self.done(context);
        }
        match event {
            ClientEvent::Go if self.asking.is_none() => {
                self.key = self.home;
                if context.random.chance(150) {
                    self.key = context.random.pick(&context.live).copied().unwrap_or(self.home);
                }
                let follows = context.random.chance(if self.writes { 100 } else { 350 });
                self.asking = Some(if follows {
                    Ask::Follow(self.seen.get(&self.key).copied().unwrap_or_default())
                } else if self.writes {
                    let first = || Id { session: context.number(), seq: 0 };
                    let id = self.last.entry(self.key).or_insert_with(first);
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
        let Some(ask) = self.asking else { return };
        self.attempt += 1;
        let anywhere =
            matches!(ask, Ask::Follow(_)) || (!self.writes && context.random.chance(400));
        if anywhere {
            self.target = context.random.index(context.profile.tablets);
        }
        let request = Request { client: self.at, attempt: self.attempt, key: self.key, ask };
        let target = self.target;
        if !context.befalls(Fault::LoseRequest, target, self.key) {
            let delay = context.latency();
            context.after(delay, Event::Asked(target, request));
        }
        if context.befalls(Fault::RepeatRequest, target, self.key) {
            let delay = context.random.between(MS, 1500 * MS);
            context.after(delay, Event::Asked(target, request));
        }
        let patience = if self.writes { context.random.between(100, 800) } else { 1200 };
        context.after(patience * MS, Event::Client(self.at, ClientEvent::Again(self.attempt)));
    }

    /// Handles a reply.
    pub fn answered(&mut self, reply: Reply, context: &mut Context) {
        let request = reply.request;
        match (self.asking, reply.outcome) {
            // A late reply to an earlier attempt of the same write counts, too.
            (Some(Ask::Put(id, _)), Outcome::Done(position)) if matches!(request.ask, Ask::Put(of, _) if of == id) =>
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
                // The next write begins another session.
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

/// The pause between two requests.
fn pause(random: &mut Random) -> u64 {
    if random.chance(500) { random.between(0, MS) } else { random.between(MS, 40 * MS) }
}
