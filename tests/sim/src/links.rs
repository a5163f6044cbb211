//! Connections between tablets on the simulated network. They deliver in order, hold messages back while the route is
//! blocked, and are given up after a while.

use stela_replica::message::Conn;
use stela_types::ids::Incarnation;

use super::clock::MS;
use super::context::{Context, Doing, Event, trace};
use super::tablet::id_of;
use super::wire::{Link, Parcel, Pipe};
use super::world::World;

impl World {
    pub(super) fn dialed(&mut self, from: (usize, u64), to: usize, incarnation: Incarnation) {
        if !self.runs(from.0, from.1) {
            return;
        }
        let refuse = |context: &mut Context, delay: u64| {
            context.after(delay, Event::Tablet(from.0, from.1, Doing::Undialed(to)))
        };
        if self.context.is_blocked(from.0, to) || self.context.is_blocked(to, from.0) {
            return refuse(&mut self.context, 500 * MS);
        }
        if let Some(until) = self.paused(to) {
            return self.context.at(until, Event::Dialed(from, to, incarnation));
        }
        let machine = &mut self.machines[to];
        let fit = machine
            .process
            .as_ref()
            .is_some_and(|p| p.incarnation == incarnation && p.tablet == id_of(to));
        if !fit {
            let delay = self.context.latency();
            return refuse(&mut self.context, delay);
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
        self.machines[to].act(&mut self.context, |acting| acting.accept(conn, from.0, leader));
    }

    /// If the route of a connection is blocked, its messages wait, and after a while the connection is given up.
    /// Returns whether they wait.
    pub(super) fn waits(&mut self, conn: Conn, from: usize, to: usize, way: usize) -> bool {
        let blocked = self.context.is_blocked(from, to);
        let (now, patience) = (self.context.now, self.context.pace.half_open * MS);
        let Some(link) = self.context.links.get_mut(&conn) else { return false };
        if link.broken || !blocked {
            link.blocked[way] = None;
            return false;
        }
        let since = *link.blocked[way].get_or_insert(now);
        if now - since > patience {
            self.context.break_link(conn, true);
        }
        true
    }

    pub(super) fn down(&mut self, conn: Conn) {
        let Some(((from, _), (to, life))) =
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
        let Some(parcel) = pipe.arrived(self.context.now) else {
            // The message was delayed.
            return pipe.next().into_iter().for_each(|at| self.context.at(at, Event::Down(conn)));
        };
        if self.runs(to, life) {
            self.machines[to].act(&mut self.context, |acting| acting.hear_leader(conn, parcel));
            self.propose(to);
        }
        self.forget(conn);
    }

    pub(super) fn up(&mut self, conn: Conn) {
        let Some(((to, life), (from, _))) =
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
        let Some(parcel) = pipe.arrived(self.context.now) else {
            // The message was delayed.
            return pipe.next().into_iter().for_each(|at| self.context.at(at, Event::Up(conn)));
        };
        if self.runs(to, life) {
            if let Parcel::Message(message) = &parcel
                && message.open.is_some()
            {
                trace!(self.context, "{to} has accepted stream {} from {from}", conn.0);
            }
            self.machines[to]
                .act(&mut self.context, |acting| acting.hear_follower(conn, from, parcel));
            self.propose(to);
        }
        self.forget(conn);
    }

    /// Removes a broken connection that has no messages on the way.
    pub(super) fn forget(&mut self, conn: Conn) {
        if self.context.links.get(&conn).is_some_and(|l| l.broken && l.down.len() + l.up.len() == 0)
        {
            self.context.links.remove(&conn);
        }
    }
}
