//! Client request handling at a tablet. Writes are admitted in batches, and a leader read checks its permits after
//! reading (R11).

use stela_replica::message::Refusal;
use stela_shard::core::Core as _;
use stela_shard::replica::{ReadPosition, RequestId};
use stela_shard::writes::{self, Admission};
use stela_types::schema::{Ack, Read};

use super::client::{Ask, Outcome, Request};
use super::clock::{MS, Moment};
use super::context::{Doing, Event};
use super::disk::Id;
use super::point::Point;
use super::shell::Acting;
use super::tablet::{Arrived, Copy, Waiter};

/// The maximum time that a read waits for a permit, in milliseconds.
const PARKED: u64 = 1000;

impl Acting<'_> {
    /// Handles a client's request.
    pub fn ask(&mut self, request: Request) {
        match request.ask {
            Ask::Put(..) => {
                self.process.inbox.push(request);
                if !std::mem::replace(&mut self.process.draining, true) {
                    self.soon(Doing::Drain);
                }
            }
            Ask::Get => {
                let deadline = self.context.now + PARKED * MS;
                let floor = self.context.oracle.floor(request.key);
                self.read(request, deadline, Arrived { at: self.now, floor });
            }
            Ask::Follow(seen) => self.follow(request, seen),
        }
    }

    /// Serves a follower read if this replica has reached the position that the client has already seen (R35).
    fn follow(&mut self, request: Request, seen: ReadPosition) {
        let key = request.key;
        let hint = self.process.leader_hint(key);
        let replica = self.process.shard.partitions.get(&key);
        let tablet = self.process.tablet;
        let readable = replica.filter(|c| {
            c.health.quarantine().is_none() && !c.health.is_suspended() && !c.awaits_copy(tablet)
        });
        let Some(replica) = readable else { return self.answer(request, Outcome::Refused(hint)) };
        let visible = replica.visible_position();
        if visible < seen {
            // A leader has all surviving entries, so it may answer anyway. The client may have seen an `ack=leader`
            // write that has since been lost (R34).
            let env = self.process.shard.env();
            let is_current_leader = replica.core.leads() && replica.has_applied_inherited_entries();
            if !(is_current_leader && replica.core.may_read(self.now, self.now, &env).is_ok()) {
                return self.answer(request, Outcome::Refused(hint));
            }
        }
        let process = (self.at, self.process.incarnation);
        self.context.oracle.followed(key, process, visible, seen);
        self.context.coverage.follower_reads += 1;
        self.answer(request, Outcome::Done(visible));
    }

    pub(super) fn drain(&mut self) {
        self.process.draining = false;
        for request in std::mem::take(&mut self.process.inbox) {
            if let Ask::Put(id, level) = request.ask {
                let outcome = self.admit(request, id, level);
                outcome.into_iter().for_each(|outcome| self.answer(request, outcome));
            }
        }
    }

    /// Admits a write. Returns its outcome, or `None` if the write has to wait for replication.
    fn admit(&mut self, request: Request, id: Id, requested_ack: Option<Ack>) -> Option<Outcome> {
        let key = request.key;
        let hint = self.process.leader_hint(key);
        let Some(replica) = self.process.shard.partitions.get(&key) else {
            return Some(Outcome::Refused(None));
        };
        if replica.health.is_suspended() {
            return Some(Outcome::Refused(None));
        }
        if !replica.core.leads() {
            return Some(Outcome::Refused(hint));
        }
        let table_ack = replica.options.ack;
        let waiter =
            Waiter { request, id, level: replica.core.ack_level(requested_ack), table: table_ack };
        let known = replica.dedup.lookup(id.session, id.seq, true);
        match writes::admit(
            self,
            key,
            (RequestId { session: id.session, seq: id.seq }, known),
            id,
            waiter,
        ) {
            Admission::Waits => None,
            Admission::Done(offset, waiter) => {
                let replica = self.process.shard.partitions.get(&key)?;
                let (epoch, process) = (replica.core.epoch(), (self.at, self.process.incarnation));
                let done = ReadPosition { unclean_elections: replica.uncleans, offset };
                if waiter.level == Ack::All {
                    self.context.oracle.repeated(key, epoch, process, offset, id);
                }
                Some(Outcome::Done(done))
            }
            Admission::Unknown(_) => Some(Outcome::Unknown),
            Admission::Busy(_) | Admission::Refused(..) => Some(Outcome::Refused(None)),
        }
    }

    /// Serves a leader read, checking the permits after reading (R11). A read that cannot be served yet is parked until
    /// `deadline`.
    pub(super) fn read(&mut self, request: Request, deadline: Moment, start: Arrived) {
        let key = request.key;
        let hint = self.process.leader_hint(key);
        let shard = &self.process.shard;
        let is_active = |c: &&Copy| c.health.quarantine().is_none() && !c.health.is_suspended();
        let replica = shard.partitions.get(&key).filter(is_active);
        let Some(replica) = replica.filter(|c| c.core.leads()) else {
            return self.answer(request, Outcome::Refused(hint));
        };
        let env = shard.env();
        let permitted = replica.core.may_read(start.at, self.now, &env);
        match permitted.and_then(|()| {
            replica.has_applied_inherited_entries().then_some(()).ok_or(Refusal::NotServing)
        }) {
            Ok(()) => {
                let (node, applied, epoch) = (self.at, replica.applied, replica.core.epoch());
                let visible = replica.visible_position();
                let floor_at_start = (replica.options.read == Read::Confirm).then_some(start.floor);
                self.context.oracle.served(node, (key, epoch), applied, floor_at_start);
                self.context.coverage.reads += 1;
                self.context.reached(Point::Served, node);
                self.answer(request, Outcome::Done(visible));
            }
            Err(Refusal::LeaseExpired | Refusal::NotServing) if self.context.now < deadline => {
                self.process.parked.push((request, deadline, start));
                if !std::mem::replace(&mut self.process.unparking, true) {
                    let delay = self.context.random.between(MS, 20 * MS);
                    self.context.after(delay, Event::Tablet(self.at, self.life, Doing::Unpark));
                }
            }
            Err(_) => self.answer(request, Outcome::Refused(hint)),
        }
    }

    pub(super) fn unpark(&mut self) {
        self.process.unparking = false;
        for (request, deadline, start) in std::mem::take(&mut self.process.parked) {
            self.read(request, deadline, start);
        }
    }
}
