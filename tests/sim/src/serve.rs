//! Client requests at a tablet: writes are admitted in batches, and reads check their permit after the work (R11).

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

/// The longest time that a read waits for a permit, in milliseconds.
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
                let until = self.context.now + PARKED * MS;
                let floor = self.context.oracle.floor(request.key);
                self.read(request, until, Arrived { at: self.now, floor });
            }
            Ask::Follow(seen) => self.follow(request, seen),
        }
    }

    /// R35: answers a read from this replica, if it has committed enough.
    fn follow(&mut self, request: Request, seen: ReadPosition) {
        let key = request.key;
        let hint = self.process.leader_hint(key);
        let copy = self.process.shard.partitions.get(&key);
        let tablet = self.process.tablet;
        let fit = copy.filter(|c| {
            c.health.quarantine().is_none() && !c.health.is_suspended() && !c.awaits_copy(tablet)
        });
        let Some(copy) = fit else { return self.answer(request, Outcome::Refused(hint)) };
        let shown = copy.visible_position();
        if shown < seen {
            // A leader has everything that there is. What it alone had acknowledged may be lost (R34).
            let env = self.process.shard.env();
            let all = copy.core.leads() && copy.shows_all();
            if !(all && copy.core.may_read(self.now, self.now, &env).is_ok()) {
                return self.answer(request, Outcome::Refused(hint));
            }
        }
        let run = (self.at, self.process.incarnation);
        self.context.oracle.followed(key, run, shown, seen);
        self.context.coverage.follower_reads += 1;
        self.answer(request, Outcome::Done(shown));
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

    /// Admits a write. Returns the outcome if there is one already.
    fn admit(&mut self, request: Request, id: Id, asked: Option<Ack>) -> Option<Outcome> {
        let key = request.key;
        let hint = self.process.leader_hint(key);
        let Some(copy) = self.process.shard.partitions.get(&key) else {
            return Some(Outcome::Refused(None));
        };
        if copy.health.is_suspended() {
            return Some(Outcome::Refused(None));
        }
        if !copy.core.leads() {
            return Some(Outcome::Refused(hint));
        }
        let table = copy.options.ack;
        let waiter = Waiter { request, id, level: copy.core.level(asked), table };
        let known = copy.dedup.look(id.session, id.seq, true);
        match writes::admit(
            self,
            key,
            (RequestId { session: id.session, seq: id.seq }, known),
            id,
            waiter,
        ) {
            Admission::Waits => None,
            Admission::Done(offset, waiter) => {
                let copy = self.process.shard.partitions.get(&key)?;
                let (epoch, by) = (copy.core.epoch(), (self.at, self.process.incarnation));
                let done = ReadPosition { unclean_elections: copy.uncleans, offset };
                if waiter.level == Ack::All {
                    self.context.oracle.repeated(key, epoch, by, offset, id);
                }
                Some(Outcome::Done(done))
            }
            Admission::Unknown(_) => Some(Outcome::Unknown),
            Admission::Busy(_) | Admission::Refused(..) => Some(Outcome::Refused(None)),
        }
    }

    /// R11: checks the permit after the work.
    pub(super) fn read(&mut self, request: Request, until: Moment, arrived: Arrived) {
        let key = request.key;
        let hint = self.process.leader_hint(key);
        let shard = &self.process.shard;
        let takes_part = |c: &&Copy| c.health.quarantine().is_none() && !c.health.is_suspended();
        let copy = shard.partitions.get(&key).filter(takes_part);
        let Some(copy) = copy.filter(|c| c.core.leads()) else {
            return self.answer(request, Outcome::Refused(hint));
        };
        let env = shard.env();
        let may = copy.core.may_read(arrived.at, self.now, &env);
        match may.and_then(|()| copy.shows_all().then_some(()).ok_or(Refusal::NotServing)) {
            Ok(()) => {
                let (at, applied, epoch) = (self.at, copy.applied, copy.core.epoch());
                let shown = copy.visible_position();
                let begun = (copy.options.read == Read::Confirm).then_some(arrived.floor);
                self.context.oracle.served(at, (key, epoch), applied, begun);
                self.context.coverage.reads += 1;
                self.context.reached(Point::Served, at);
                self.answer(request, Outcome::Done(shown));
            }
            Err(Refusal::LeaseExpired | Refusal::NotServing) if self.context.now < until => {
                self.process.parked.push((request, until, arrived));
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
        for (request, until, arrived) in std::mem::take(&mut self.process.parked) {
            self.read(request, until, arrived);
        }
    }
}
