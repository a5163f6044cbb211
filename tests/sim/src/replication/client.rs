//! Simulated clients. A writer retries each write with the same request id until it is acknowledged. A reader queries
//! the leader, or a tablet that may have lost its leadership. Both also read from followers, where they must never see
//! less than they have already seen (R35). Each client mostly uses its home partition, and occasionally a random one.
//!
//! If the table splits, clients instead route random keys by the partition count that they last saw.

use std::collections::BTreeMap;

use stela_shard::replica::ReadPosition;
use stela_types::ids::PartitionKey;
use stela_types::schema::Ack;

use super::clock::MS;
use super::context::{Context, Event};
use super::disk::{Row, WriteId};
use super::fault::Fault;
use super::split;
use crate::random::Random;

/// The longest pause between two requests of a reader, in milliseconds.
const MAX_READER_PAUSE_MS: u64 = 40;

/// An operation that a client requests.
#[derive(Clone, Copy, Debug)]
pub enum ClientOp {
    /// Writes a value with the given ack level, or with the table's level if `None`.
    Put(WriteId, Option<Ack>),
    /// Reads the whole partition from its leader.
    Get,
    /// Reads the whole partition from any replica, which must have reached the given position (R35).
    FollowerRead(ReadPosition),
}

/// The way in which a client has chosen the partition of a request.
#[derive(Clone, Copy, Debug)]
pub enum Route {
    /// The request names the partition, and concerns no key.
    Direct,
    /// The request writes this row, or reads its key.
    Key(Row),
    /// The request reads all keys that the partition has at this partition count.
    Scan(u32),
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
    pub op: ClientOp,
    /// The keys that the request concerns.
    pub route: Route,
}

/// The result of one attempt.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// The write was acknowledged at this position, or the read returned the entries up to it.
    Done(ReadPosition),
    /// The request was rejected. Carries a leader hint if the tablet knows the leader.
    Rejected(Option<usize>),
    /// The write may already have been applied, but the leader no longer remembers the client's session.
    Unknown,
    /// The partition has split, and no attempt of the request was or will be applied (S11).
    Moved,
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
    NextRequest,
    /// Resends the request to the leader that the reply to the given attempt named.
    Redirect(u64),
    /// Retries the request at a random tablet, unless the given attempt has completed or been superseded.
    Retry(u64),
}

/// A simulated writer or reader, with at most one request in flight.
pub struct Client {
    index: usize,
    is_writer: bool,
    home: PartitionKey,
    key: PartitionKey,
    route: Route,
    /// The partition count that the client last saw, or 0 for the initial one.
    partition_count: u32,
    /// The id of the client's last write to each partition.
    last_writes: BTreeMap<PartitionKey, WriteId>,
    /// The operation in flight, if any.
    pub in_flight: Option<ClientOp>,
    attempt: u64,
    target: usize,
    /// The highest position that the client has observed in each partition.
    seen: BTreeMap<PartitionKey, ReadPosition>,
}

impl Client {
    /// Creates a client whose home partition is `key`.
    pub fn new(index: usize, is_writer: bool, key: PartitionKey) -> Self {
        Self {
            index,
            is_writer,
            home: key,
            key,
            route: Route::Direct,
            partition_count: 0,
            last_writes: BTreeMap::new(),
            in_flight: None,
            attempt: 0,
            target: 0,
            seen: BTreeMap::new(),
        }
    }

    /// Handles a timer event.
    pub fn handle_event(&mut self, event: ClientEvent, context: &mut Context) {
        if self.in_flight.is_some() && !context.live_partitions.contains(&self.key) {
            // The table was dropped, so the request is abandoned.
            return self.finish_request(context);
        }

        match event {
            ClientEvent::NextRequest if self.in_flight.is_none() => {
                self.key = self.home;
                if context.random.chance(150) {
                    self.key =
                        context.random.pick(&context.live_partitions).copied().unwrap_or(self.home);
                }

                self.choose_route(context);
                self.in_flight = Some(self.choose_op(context));
                self.send(context);
            }
            ClientEvent::Redirect(attempt)
                if attempt == self.attempt && self.in_flight.is_some() =>
            {
                self.send(context)
            }
            ClientEvent::Retry(attempt) if attempt == self.attempt && self.in_flight.is_some() => {
                self.target = context.random.index(context.profile.tablets);
                self.send(context);
            }
            _ => {}
        }
    }

    /// Chooses the keys of the next request, if its table splits.
    fn choose_route(&mut self, context: &mut Context) {
        if context.profile.split_target.is_none() || self.key.tid != split::TABLE {
            self.route = Route::Direct;
            return;
        }

        // A client can also learn of a split before a replica does.
        let current = context.splits.partitioning();
        if context.random.chance(50) {
            self.partition_count = current.count();
        }

        let row = Row { key: [context.random.next_u64() as u8], value: context.next_id() };
        let is_scan = !self.is_writer && context.random.chance(400);
        self.key.pid = current.with_count(self.partition_count).partition_of(&row.key);
        self.route = if is_scan { Route::Scan(self.partition_count) } else { Route::Key(row) };
    }

    /// Routes a request again by the current partition count. A write gets a new id.
    fn reroute(&mut self, op: ClientOp, context: &mut Context) {
        let current = context.splits.partitioning();
        self.partition_count = current.count();
        match &mut self.route {
            Route::Direct => {}
            Route::Key(row) => self.key.pid = current.partition_of(&row.key),
            Route::Scan(count) => *count = current.count(),
        }

        self.in_flight = Some(match op {
            ClientOp::Put(_, level) => ClientOp::Put(self.next_write_id(context), level),
            ClientOp::Get => op,
            ClientOp::FollowerRead(_) => self.follower_read(),
        });
        context.coverage.rerouted_requests += 1;
        self.send(context);
    }

    fn follower_read(&self) -> ClientOp {
        ClientOp::FollowerRead(self.seen.get(&self.key).copied().unwrap_or_default())
    }

    fn next_write_id(&mut self, context: &mut Context) -> WriteId {
        let new_session = || WriteId { session: context.next_id(), seq: 0 };
        let id = self.last_writes.entry(self.key).or_insert_with(new_session);
        id.seq += 1;
        *id
    }

    /// Chooses the next operation on the current partition.
    fn choose_op(&mut self, context: &mut Context) -> ClientOp {
        let is_follower_read = context.random.chance(if self.is_writer { 100 } else { 350 });
        if is_follower_read {
            return self.follower_read();
        }
        if !self.is_writer {
            return ClientOp::Get;
        }

        let level = match context.random.below(1000) {
            0..80 => Some(Ack::Leader),
            80..160 => Some(Ack::All),
            _ => None,
        };
        ClientOp::Put(self.next_write_id(context), level)
    }

    /// Sends one write to the home partition, which all in-sync replicas must acknowledge.
    pub fn start_write(&mut self, context: &mut Context) {
        let id = WriteId { session: context.next_id(), seq: 1 };
        self.in_flight = Some(ClientOp::Put(id, Some(Ack::All)));
        self.send(context);
    }

    fn send(&mut self, context: &mut Context) {
        let Some(op) = self.in_flight else { return };
        self.attempt += 1;

        // Readers also try tablets at random, so that they reach leaders that have been replaced.
        let random_target = matches!(op, ClientOp::FollowerRead(_))
            || (!self.is_writer && context.random.chance(400));
        if random_target {
            self.target = context.random.index(context.profile.tablets);
        }

        let request = Request {
            client: self.index,
            attempt: self.attempt,
            key: self.key,
            op,
            route: self.route,
        };
        let target = self.target;
        if !context.hits_message(Fault::LoseRequest, target, self.key) {
            let delay = context.latency();
            context.schedule_after(delay, Event::ClientRequest(target, request));
        }
        if context.hits_message(Fault::RepeatRequest, target, self.key) {
            let delay = context.random.between(MS, 1500 * MS);
            context.schedule_after(delay, Event::ClientRequest(target, request));
        }

        // The timer is never canceled. It has no effect if the attempt has ended by then.
        let timeout_ms = if self.is_writer { context.random.between(100, 800) } else { 1200 };
        context.schedule_after(
            timeout_ms * MS,
            Event::Client(self.index, ClientEvent::Retry(self.attempt)),
        );
    }

    /// Handles a tablet's reply.
    pub fn handle_reply(&mut self, reply: Reply, context: &mut Context) {
        let request = reply.request;
        let answers_write = |id| matches!(request.op, ClientOp::Put(write_id, _) if write_id == id);

        match (self.in_flight, reply.outcome) {
            // A late reply to an earlier attempt also completes the write.
            (Some(ClientOp::Put(id, _)), Outcome::Done(position)) if answers_write(id) => {
                self.observe_position(request.key, position);
                self.finish_request(context)
            }
            (Some(ClientOp::Get | ClientOp::FollowerRead(_)), Outcome::Done(position))
                if request.attempt == self.attempt =>
            {
                self.observe_position(request.key, position);
                self.finish_request(context)
            }
            (Some(op), Outcome::Moved) if request.attempt == self.attempt => {
                self.reroute(op, context)
            }
            (Some(_), Outcome::Unknown) if request.attempt == self.attempt => {
                // The next write starts a new session.
                self.last_writes.remove(&request.key);
                self.finish_request(context);
            }
            (Some(_), Outcome::Rejected(hint)) if request.attempt == self.attempt => match hint {
                Some(hint) if hint < context.profile.tablets => {
                    self.target = hint;
                    context.schedule_after(
                        2 * MS,
                        Event::Client(self.index, ClientEvent::Redirect(self.attempt)),
                    );
                }
                _ => {
                    let delay = context.random.between(5 * MS, 40 * MS);
                    context.schedule_after(
                        delay,
                        Event::Client(self.index, ClientEvent::Retry(self.attempt)),
                    );
                }
            },
            _ => {}
        }
    }

    fn observe_position(&mut self, key: PartitionKey, position: ReadPosition) {
        let seen = self.seen.entry(key).or_default();
        *seen = position.max(*seen);
    }

    fn finish_request(&mut self, context: &mut Context) {
        self.in_flight = None;
        let max_pause_ms =
            if self.is_writer { context.profile.max_writer_pause_ms } else { MAX_READER_PAUSE_MS };
        let pause = think_time(&mut context.random, max_pause_ms);
        context.schedule_after(pause, Event::Client(self.index, ClientEvent::NextRequest));
    }
}

/// Returns a random think time between two requests, in microseconds.
fn think_time(random: &mut Random, max_ms: u64) -> u64 {
    if random.chance(500) { random.between(0, MS) } else { random.between(MS, max_ms * MS) }
}
