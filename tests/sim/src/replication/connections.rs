//! Connection setup and message delivery between tablets. A connection delivers in order, holds messages while its
//! route is blocked, and times out if the route stays blocked.

use stela_replica::message::Conn;
use stela_types::ids::Incarnation;

use super::clock::MS;
use super::context::{Context, Event, TabletAction, trace};
use super::tablet::tablet_id_of;
use super::wire::{Connection, Delivery, Pipe};
use super::world::World;

impl World {
    /// Handles a connection attempt. It succeeds only if the route is open and the expected incarnation is registered
    /// at the target.
    pub(super) fn handle_dial(&mut self, from: (usize, u64), to: usize, incarnation: Incarnation) {
        if !self.is_running(from.0, from.1) {
            return;
        }

        let fail_dial = |context: &mut Context, delay: u64| {
            context
                .schedule_after(delay, Event::Tablet(from.0, from.1, TabletAction::DialFailed(to)))
        };
        if self.context.is_blocked(from.0, to) || self.context.is_blocked(to, from.0) {
            return fail_dial(&mut self.context, 500 * MS);
        }
        if let Some(until) = self.paused_until(to) {
            return self.context.schedule_at(until, Event::Dialed(from, to, incarnation));
        }

        // The target may have restarted since the dialing tablet learned its incarnation.
        let machine = &mut self.machines[to];
        let is_expected_peer = machine.process.as_ref().is_some_and(|process| {
            process.incarnation == incarnation && process.tablet == tablet_id_of(to)
        });
        if !is_expected_peer {
            let delay = self.context.latency();
            return fail_dial(&mut self.context, delay);
        }

        let leader = self.machines[from.0]
            .process
            .as_ref()
            .map(|process| process.incarnation)
            .unwrap_or_default();
        let conn = Conn(self.context.next_id());
        let connection = Connection {
            leader: from,
            follower: (to, self.machines[to].generation),
            to_follower: Pipe::default(),
            to_leader: Pipe::default(),
            broken: false,
            blocked_since: [None, None],
        };
        self.context.connections.insert(conn, connection);

        trace!(self.context, "{} opens stream {} to {to}", from.0, conn.0);
        self.machines[to].with_process(&mut self.context, |shard_context| {
            shard_context.accept(conn, from.0, leader)
        });
    }

    /// Returns whether the messages in one direction (0 to the follower, 1 to the leader) are held up by a blocked
    /// route. Breaks the connection if they have been held up for longer than the half-open timeout.
    pub(super) fn stall_if_blocked(
        &mut self,
        conn: Conn,
        from: usize,
        to: usize,
        direction: usize,
    ) -> bool {
        let blocked = self.context.is_blocked(from, to);
        let now = self.context.now;
        let timeout = self.context.timeouts.half_open_timeout_ms * MS;
        let Some(connection) = self.context.connections.get_mut(&conn) else { return false };
        if connection.broken || !blocked {
            connection.blocked_since[direction] = None;
            return false;
        }

        let since = *connection.blocked_since[direction].get_or_insert(now);
        if now - since > timeout {
            self.context.break_connection(conn, true);
        }
        true
    }

    pub(super) fn deliver_to_follower(&mut self, conn: Conn) {
        let Some(connection) = self.context.connections.get(&conn) else { return };
        let (from, _) = connection.leader;
        let (to, generation) = connection.follower;

        if let Some(until) = self.paused_until(to) {
            return self.context.schedule_at(until, Event::DeliverToFollower(conn));
        }
        if self.stall_if_blocked(conn, from, to, 0) {
            return self.context.schedule_after(10 * MS, Event::DeliverToFollower(conn));
        }

        let Some(pipe) =
            self.context.connections.get_mut(&conn).map(|connection| &mut connection.to_follower)
        else {
            return;
        };
        let Some(delivery) = pipe.pop_arrived(self.context.now) else {
            // The message was delayed, so delivery is rescheduled.
            if let Some(arrival) = pipe.next_arrival() {
                self.context.schedule_at(arrival, Event::DeliverToFollower(conn));
            }
            return;
        };

        if self.is_running(to, generation) {
            self.machines[to].with_process(&mut self.context, |shard_context| {
                shard_context.receive_from_leader(conn, delivery)
            });
            self.send_proposals(to);
        }
        self.remove_connection_if_drained(conn);
    }

    pub(super) fn deliver_to_leader(&mut self, conn: Conn) {
        let Some(connection) = self.context.connections.get(&conn) else { return };
        let (from, _) = connection.follower;
        let (to, generation) = connection.leader;

        if let Some(until) = self.paused_until(to) {
            return self.context.schedule_at(until, Event::DeliverToLeader(conn));
        }
        if self.stall_if_blocked(conn, from, to, 1) {
            return self.context.schedule_after(10 * MS, Event::DeliverToLeader(conn));
        }

        let Some(pipe) =
            self.context.connections.get_mut(&conn).map(|connection| &mut connection.to_leader)
        else {
            return;
        };
        let Some(delivery) = pipe.pop_arrived(self.context.now) else {
            // The message was delayed, so delivery is rescheduled.
            if let Some(arrival) = pipe.next_arrival() {
                self.context.schedule_at(arrival, Event::DeliverToLeader(conn));
            }
            return;
        };

        if self.is_running(to, generation) {
            if let Delivery::Message(message) = &delivery
                && message.open.is_some()
            {
                trace!(self.context, "{to} has accepted stream {} from {from}", conn.0);
            }
            self.machines[to].with_process(&mut self.context, |shard_context| {
                shard_context.receive_from_follower(conn, from, delivery)
            });
            self.send_proposals(to);
        }
        self.remove_connection_if_drained(conn);
    }

    /// Removes a connection once it is broken and has no messages in flight.
    pub(super) fn remove_connection_if_drained(&mut self, conn: Conn) {
        if self.context.connections.get(&conn).is_some_and(|connection| {
            connection.broken && connection.to_follower.len() + connection.to_leader.len() == 0
        }) {
            self.context.connections.remove(&conn);
        }
    }
}
