//! Both ends of the replication streams between tablets. The leading tablet opens the stream (R4).

use stela_proto::replication as pb;
use stela_replica::message::{Conn, ToFollower, ToLeader};
use stela_shard::outbox::LeaderOutbox;
use stela_shard::partition_map::PartitionMap;
use stela_shard::shard::{Incoming, Outgoing};
use stela_shard::step::finish;
use stela_shard::streams::{
    connected, disconnected, handle_follower_messages, handle_leader_messages, leader_disconnected,
};
use stela_shard::wire;
use stela_types::ids::Incarnation;
use stela_types::level::Level;

use super::clock::MS;
use super::context::{Event, TabletAction};
use super::point::Point;
use super::replica::{Outbox, ReceivedEntry};
use super::shell::ShardContext;
use super::tablet::tablet_id_of;
use super::wire::{Delivery, Frame};

/// The maximum number of entries per partition in one frame.
const MAX_FRAME_ENTRIES: u64 = 16;

impl ShardContext<'_> {
    pub(super) fn connect_followers(&mut self) {
        for peer in self.process.followers_wanted() {
            self.dial(peer);
        }
    }

    pub(super) fn dial(&mut self, peer: usize) {
        let is_open = self
            .process
            .shard
            .outgoing
            .values()
            .any(|outgoing| outgoing.peer == tablet_id_of(peer));
        if is_open
            || self.process.dialing.contains(&peer)
            || !self.process.followers_wanted().contains(&peer)
        {
            return;
        }

        let Some(incarnation) = self.process.addresses.get(&peer).copied() else { return };
        self.process.dialing.insert(peer);
        let delay = self.context.latency();
        self.context
            .schedule_after(delay, Event::Dialed((self.node, self.generation), peer, incarnation));
    }

    /// Accepts a stream from a leader.
    pub fn accept(&mut self, conn: Conn, peer: usize, incarnation: Incarnation) {
        let mut queue = Outbox::<LeaderOutbox>::default();
        let open = pb::Open { incarnation: self.process.incarnation.0, ..Default::default() };
        queue.next.open = Some(open);
        let incoming = Incoming { peer: tablet_id_of(peer), incarnation, queue };
        self.process.shard.incoming.insert(conn, incoming);
        self.context.reached(Point::Accepts, self.node);
    }

    pub(super) fn keep_alive(&mut self, conn: Conn) {
        let Some(outgoing) = self.process.shard.outgoing.get_mut(&conn) else { return };
        outgoing.queue.next.asked_at = self.now.0;
        let delay = self.context.timeouts.keep_alive_interval_ms * MS;
        self.context.schedule_after(
            delay,
            Event::Tablet(self.node, self.generation, TabletAction::KeepAlive(conn)),
        );
    }

    /// Starts or stops holding back commit offsets so that they can be piggybacked on records.
    pub(super) fn set_commit_linger(&mut self, conn: Conn, linger: bool) {
        let Some(outgoing) = self.process.shard.outgoing.get_mut(&conn) else { return };
        let was_lingering = std::mem::replace(&mut outgoing.queue.next.commits_wait, linger);
        if linger && !was_lingering {
            let delay = self.context.timeouts.commit_linger_ms * MS;
            self.context.schedule_after(
                delay,
                Event::Tablet(self.node, self.generation, TabletAction::FlushCommits(conn)),
            );
        }
    }

    /// Schedules a send on every stream that has queued messages.
    pub(super) fn schedule_sends(&mut self) {
        let mut sends = Vec::new();
        for (conn, outgoing) in &mut self.process.shard.outgoing {
            let queue = &mut outgoing.queue;
            if !queue.next.is_empty() && !std::mem::replace(&mut queue.send_scheduled, true) {
                sends.push(TabletAction::SendToFollower(*conn));
            }
        }
        for (conn, incoming) in &mut self.process.shard.incoming {
            let queue = &mut incoming.queue;
            if !queue.next.is_empty() && !std::mem::replace(&mut queue.send_scheduled, true) {
                sends.push(TabletAction::SendToLeader(*conn));
            }
        }

        for action in sends {
            self.schedule_soon(action);
        }
    }

    pub(super) fn send_to_follower(&mut self, conn: Conn) {
        let shard = &mut self.process.shard;
        let Some(outgoing) = shard.outgoing.get_mut(&conn) else { return };
        outgoing.queue.send_scheduled = false;
        let mut batch = outgoing.queue.next.take_batch();

        let mut headers = Vec::new();
        let mut records = Vec::new();
        for key in std::mem::take(&mut batch.dirty) {
            let Some(ship) = outgoing.ships.get_mut(&key) else { continue };
            let Some(replica) = shard.partitions.get(&key) else { continue };

            // A random limit varies where the frames split the log.
            let log = self.disk.written(key);
            let max_entries = 1 + self.context.random.below(MAX_FRAME_ENTRIES);
            let entries: Vec<_> = log
                .entries_from(ship.next)
                .take(usize::try_from(max_entries).unwrap_or(1))
                .collect();
            let Some((last, entry)) = entries.last().copied() else { continue };

            headers.push(ship.batch_header(key, &replica.core, Some((last, entry.epoch))));
            if ship.next <= log.last() {
                outgoing.queue.next.dirty(key);
            }
            records.push(entries);
        }

        if !headers.is_empty() || !batch.is_empty() {
            let message = batch.into_message(headers, Level::FIRST);
            self.context.send_to_follower(conn, Frame { message, records });
        }
    }

    pub(super) fn send_to_leader(&mut self, conn: Conn) {
        let Some(incoming) = self.process.shard.incoming.get_mut(&conn) else { return };
        incoming.queue.send_scheduled = false;
        // Anything that does not fit is sent with the next message.
        let batch = incoming.queue.next.take_batch();
        if !batch.is_empty() {
            self.context.send_to_leader(conn, batch.into_message());
        }
    }

    /// Handles a frame from a leader, or the end of its stream.
    pub fn receive_from_leader(&mut self, conn: Conn, delivery: Delivery<Frame>) {
        let Some(peer) = self.process.shard.incoming.get(&conn).map(|incoming| incoming.peer)
        else {
            return;
        };
        let Frame { message: frame, records } = match delivery {
            Delivery::Message(frame) => frame,
            Delivery::End => {
                self.context.reached(Point::Disconnected, self.node);
                return leader_disconnected(self, conn, peer);
            }
        };

        // The entries travel beside the encoded message, and are paired with their headers again here.
        let batches = frame.runs.iter().zip(records).map(|(header, records)| {
            let epochs = records.iter().map(|(offset, entry)| (*offset, entry.epoch)).collect();
            let entries = records.into_iter().map(|(offset, entry)| ReceivedEntry(offset, entry));
            (wire::records(header, epochs), entries.collect::<Vec<_>>())
        });
        let without_records = |received| (received, Vec::new());
        let received = wire::before_records(&frame)
            .map(without_records)
            .chain(batches)
            .chain(wire::after_records(&frame).map(without_records))
            .collect::<Vec<_>>();

        for (received, _) in &received {
            let point = match received.message {
                ToFollower::Lead { .. } => Point::ReceivesLead,
                ToFollower::CommonPoint { .. } | ToFollower::NeedSnapshot { .. } => {
                    Point::ReceivesOrder
                }
                ToFollower::Records { .. } => Point::ReceivesRecords,
                ToFollower::Commit { .. } => Point::ReceivesCommit,
            };
            self.context.reached(point, self.node);
        }
        handle_leader_messages(self, conn, received);

        if frame.asked_at != 0 {
            // The cores must run before the permit is granted, so that a core that has left its epoch sends `Left` no
            // later than the grant (R11).
            finish(self);
            let shard = &mut self.process.shard;
            shard.grants.grant(peer, self.now);
            if let Some(incoming) = shard.incoming.get_mut(&conn) {
                incoming.queue.next.granted = frame.asked_at;
            }
            self.context.reached(Point::Grants, self.node);
        }
    }

    /// Handles a message from a follower, or the end of its stream.
    pub fn receive_from_follower(
        &mut self,
        conn: Conn,
        peer: usize,
        delivery: Delivery<pb::ToLeader>,
    ) {
        let message = match delivery {
            Delivery::Message(message) => message,
            Delivery::End => return self.handle_follower_disconnect(conn, peer),
        };

        if let Some(open) = &message.open {
            self.process.dialing.remove(&peer);
            let incarnation = Incarnation(open.incarnation);
            let ships = PartitionMap::default();
            let queue = Outbox::default();
            connected(self, conn, Outgoing { peer: tablet_id_of(peer), incarnation, queue, ships });
            self.schedule_soon(TabletAction::KeepAlive(conn));
            self.context.reached(Point::Connected, self.node);
        }

        if !self.process.shard.outgoing.contains_key(&conn) {
            return;
        }
        let Some(messages) = wire::from_follower(&message) else {
            return self
                .context
                .oracle
                .report_violation(format_args!("{peer} sends a malformed message"));
        };

        for (_, message) in &messages {
            let point = match message {
                ToLeader::Left { .. } => Point::ReceivesLeft,
                ToLeader::Hello { .. } => Point::ReceivesHello,
                ToLeader::Ack { .. } => Point::ReceivesAck,
            };
            self.context.reached(point, self.node);
        }

        if !message.acks.is_empty() {
            self.set_commit_linger(conn, true);
        }
        handle_follower_messages(self, conn, messages, message.granted);

        if message.granted != 0 {
            self.context.reached(Point::ReceivesGrant, self.node);
            if !self.process.parked.is_empty() {
                self.schedule_soon(TabletAction::RetryParkedReads);
            }
        }
    }

    /// Handles the end of a stream to a follower, and dials again after a delay.
    fn handle_follower_disconnect(&mut self, conn: Conn, peer: usize) {
        if disconnected(self, conn).is_some() {
            self.context.reached(Point::Disconnected, self.node);
        }

        self.process.dialing.remove(&peer);
        let delay = self.context.timeouts.retry_delay_ms * MS;
        self.context.schedule_after(
            delay,
            Event::Tablet(self.node, self.generation, TabletAction::Dial(peer)),
        );
    }
}
