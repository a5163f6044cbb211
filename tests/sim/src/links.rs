//! Connection setup and message delivery between tablets. A connection delivers in order, holds messages while its
//! route is blocked, and times out if the route stays blocked.

use stela_replica::message::Conn;
use stela_types::ids::Incarnation;

use super::clock::MS;
use super::context::{Context, Doing, Event, trace};
use super::tablet::id_of;
use super::wire::{Link, Parcel, Pipe};
use super::world::World;

impl World {
    /// Handles a connection attempt. It succeeds only if the route is open and the expected incarnation is registered
    /// at the target.
    pub(super) fn dialed(&mut self, from: (usize, u64), to: usize, incarnation: Incarnation) {
        if !self.runs(from.0, from.1) {
            return;
        }
        let fail_dial = |context: &mut Context, delay: u64| {
            context.after(delay, Event::Tablet(from.0, from.1, Doing::Undialed(to)))
        };
        if self.context.is_blocked(from.0, to) || self.context.is_blocked(to, from.0) {
            return fail_dial(&mut self.context, 500 * MS);
        }
        if let Some(until) = self.paused(to) {
            return self.context.at(until, Event::Dialed(from, to, incarnation));
        }
        let machine = &mut self.machines[to];
        let is_expected_peer = machine
            .process
            .as_ref()
            .is_some_and(|p| p.incarnation == incarnation && p.tablet == id_of(to));
        if !is_expected_peer {
            let delay = self.context.latency();
            return fail_dial(&mut self.context, delay);
        }
        let leader =
            self.machines[from.0].process.as_ref().map(|p| p.incarnation).unwrap_or_default();
        let conn = Conn(self.context.number());
        let link = Link {
            leader: from,
            follower: (to, self.machines[to].life),
            down: Pipe::default(),
            up: Pipe::default(),
            broken: false,
            blocked: [None, None],
        };
        self.context.links.insert(conn, link);
        trace!(self.context, "{} opens stream {} to {to}", from.0, conn.0);
        self.machines[to].act(&mut self.context, |section| section.accept(conn, from.0, leader));
    }

    /// Returns whether the messages in one direction (0 to the follower, 1 to the leader) are held up by a blocked
    /// route. Breaks the connection if they have been held up for longer than the half-open timeout.
    pub(super) fn waits(&mut self, conn: Conn, from: usize, to: usize, direction: usize) -> bool {
        let blocked = self.context.is_blocked(from, to);
        let (now, timeout) = (self.context.now, self.context.pace.half_open * MS);
        let Some(link) = self.context.links.get_mut(&conn) else { return false };
        if link.broken || !blocked {
            link.blocked[direction] = None;
            return false;
        }
        let since = *link.blocked[direction].get_or_insert(now);
        if now - since > timeout {
            self.context.break_link(conn, true);
        }
        true
    }

    pub(super) fn down(&mut self, conn: Conn) {
        let Some(((from, _), (to, generation))) =
            self.context.links.get(&conn).map(|l| (l.leader, l.follower))
        else {
            return;
        };
        if let Some(until) = self.paused(to) {
            return self.context.at(until, Event::Down(conn));
        }
        if self.waits(conn, from, to, 0) {
            return self.context.after(10 * MS, Event::Down(conn));
        }
        let Some(pipe) = self.context.links.get_mut(&conn).map(|l| &mut l.down) else { return };
        let Some(delivery) = pipe.arrived(self.context.now) else {
            // The message was delayed, so delivery is rescheduled.
            return pipe
                .next()
                .into_iter()
                .for_each(|arrival| self.context.at(arrival, Event::Down(conn)));
        };
        if self.runs(to, generation) {
            self.machines[to].act(&mut self.context, |section| section.hear_leader(conn, delivery));
            self.propose(to);
        }
        self.forget(conn);
    }

    pub(super) fn up(&mut self, conn: Conn) {
        let Some(((to, generation), (from, _))) =
            self.context.links.get(&conn).map(|l| (l.leader, l.follower))
        else {
            return;
        };
        if let Some(until) = self.paused(to) {
            return self.context.at(until, Event::Up(conn));
        }
        if self.waits(conn, from, to, 1) {
            return self.context.after(10 * MS, Event::Up(conn));
        }
        let Some(pipe) = self.context.links.get_mut(&conn).map(|l| &mut l.up) else { return };
        let Some(delivery) = pipe.arrived(self.context.now) else {
            // The message was delayed, so delivery is rescheduled.
            return pipe
                .next()
                .into_iter()
                .for_each(|arrival| self.context.at(arrival, Event::Up(conn)));
        };
        if self.runs(to, generation) {
            if let Parcel::Message(message) = &delivery
                && message.open.is_some()
            {
                trace!(self.context, "{to} has accepted stream {} from {from}", conn.0);
            }
            self.machines[to]
                .act(&mut self.context, |section| section.hear_follower(conn, from, delivery));
            self.propose(to);
        }
        self.forget(conn);
    }

    /// Removes a connection once it is broken and has no messages in flight.
    pub(super) fn forget(&mut self, conn: Conn) {
        if self.context.links.get(&conn).is_some_and(|l| l.broken && l.down.len() + l.up.len() == 0)
        {
            self.context.links.remove(&conn);
        }
    }
}
