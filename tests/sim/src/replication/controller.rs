//! The active controller's end of the heartbeat streams, and the faults that break them.

use std::time::Duration;

use stela_common::clock::{Millis, ms};
use stela_meta::control::detectors::failure_detector::StreamId;
use stela_meta::control::updates::{self, TabletUpdate};
use stela_meta_state::state::State;
use stela_proto::heartbeat as pb;
use stela_types::ids::{Epoch, Incarnation, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::Table;
use stela_types::wire::View;

use super::clock::MS;
use super::context::{Context, Event, NAMESERVER, TabletAction, trace};
use super::nameserver::{ControllerMessage, HeartbeatStream, MetaEvent, Nameserver};
use super::split;
use super::tablet::{node_of, tablet_id_of};

impl HeartbeatStream {
    /// Returns the id of the tablet that opened the stream.
    pub(super) fn tablet_id(&self) -> TabletId {
        tablet_id_of(self.tablet.0)
    }
}

impl ControllerMessage {
    /// Decodes a message of the controller. The options of the partitions' tables are taken from `state`.
    pub(super) fn decode(message: &pb::HeartbeatDown, state: &State) -> Self {
        let tables = message.tables.iter().map(|table| {
            let table = Table::try_from(table).expect("a definition that a tablet can read");
            (table.tid, table.options)
        });
        let views = message.views.iter().filter_map(|view| {
            let view =
                View::try_from(view.partition.as_ref()?).expect("a view that a tablet can read");
            Some((state.tables.get(&view.key.tid)?.options, view))
        });
        let addresses = message.tablets.iter();
        let addresses =
            addresses.map(|peer| (node_of(TabletId(peer.id)), Incarnation(peer.incarnation)));

        let drains = message.drains.iter().map(|drain| {
            (
                PartitionKey::new(drain.tid, drain.pid),
                Epoch(drain.epoch),
                u64::from(drain.deadline_ms),
            )
        });
        let table_drops = message.drops.iter().filter(|deletion| deletion.pid.is_none());
        let removals = message.drops.iter().filter_map(|deletion| {
            Some((PartitionKey::new(deletion.tid, deletion.pid?), deletion.removal))
        });
        let split_table = message.tables.iter().find(|table| table.tid == split::TABLE.0);
        let preparations = message.split_preparations.iter();
        let preparations =
            preparations.map(|order| (PartitionKey::new(order.tid, order.pid), order.child));
        let lease = (Millis(message.lease_sent), ms(message.lease_ms.into()));

        Self {
            controller: message.controller_epoch,
            index: message.index,
            tables: tables.collect(),
            views: views.collect(),
            drops: table_drops.map(|deletion| TableId(deletion.tid)).collect(),
            removals: removals.collect(),
            addresses: addresses.collect(),
            lease: (message.lease_ms != 0).then_some(lease),
            drains: drains.collect(),
            partition_count: split_table.map_or(0, |table| table.partition_num),
            preparations: preparations.collect(),
        }
    }
}

impl Nameserver {
    /// Crashes the active controller, which loses its volatile state, and schedules a takeover. About half of the
    /// pending proposals still commit later.
    pub fn crash_controller(&mut self, context: &mut Context) {
        if !std::mem::replace(&mut self.up, false) {
            return;
        }

        trace!(context, "meta: the leading nameserver fails");
        self.planner_proposal = None;
        self.delayed_elections.clear();
        self.positions.discard_reports();
        self.pending.retain(|_, _| context.random.chance(500));

        let stream_ids: Vec<u64> = self.streams.keys().copied().collect();
        for stream_id in stream_ids {
            self.close_stream(stream_id, context);
        }

        let delay = context.random.between(20 * MS, 1200 * MS);
        context.schedule_after(delay, Event::Meta(MetaEvent::TakeOver));
    }

    /// Closes a heartbeat stream at the controller. The tablet either notices promptly or times out later.
    pub fn close_stream(&mut self, stream_id: u64, context: &mut Context) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        stream.open = false;
        self.volatile.detector.on_stream_closed(tablet_id_of(stream.tablet.0), StreamId(stream_id));

        if context.random.chance(700) {
            let delay = context.latency();
            context.schedule_after(
                delay,
                Event::Tablet(
                    stream.tablet.0,
                    stream.tablet.1,
                    TabletAction::HeartbeatStreamClosed(stream_id),
                ),
            );
        }
    }

    /// Closes all heartbeat streams of a tablet without notifying the tablet.
    pub fn drop_streams_silently(&mut self, node: usize) {
        for (stream_id, stream) in
            self.streams.iter_mut().filter(|(_, stream)| stream.tablet.0 == node)
        {
            stream.open = false;
            self.volatile.detector.on_stream_closed(tablet_id_of(node), StreamId(*stream_id));
        }
    }

    /// Makes the failure detector report a live tablet as dead (H1).
    pub fn suspect(&mut self, node: usize, context: &Context) {
        let now = self.local_time(context);
        self.drop_streams_silently(node);
        if let Some(tablet) = self.state.tablets.get(&tablet_id_of(node)) {
            self.volatile.detector.on_probe_refused(tablet_id_of(node), tablet.incarnation, now);
        }
    }

    /// Handles the next heartbeat on a stream, and starts the linearizable read if the tablet requests a lease.
    pub(super) fn handle_heartbeat(&mut self, stream_id: u64, context: &mut Context) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let node = stream.tablet.0;
        if context.is_blocked(node, NAMESERVER) {
            return context.schedule_after(10 * MS, Event::Meta(MetaEvent::Heartbeat(stream_id)));
        }

        let Some((heartbeat, synced)) = stream.to_controller.pop_arrived(context.now) else {
            return;
        };
        if !stream.open {
            return;
        }

        // The first heartbeat determines from which Raft index on the tablet needs updates.
        let id = StreamId(stream_id);
        let now = self.clock.at(context.now);
        let is_first = stream.tracker.is_none();
        if is_first {
            stream.tracker = Some(updates::UpdateTracker::new(
                tablet_id_of(node),
                heartbeat.known_index,
                Level::KNOWN,
            ));
        }

        let opened =
            if is_first { self.volatile.open(&self.state, id, &heartbeat, now) } else { Ok(()) };
        if opened
            .and_then(|()| self.volatile.handle_heartbeat(&self.state, id, &heartbeat, now))
            .is_err()
        {
            // Another incarnation has registered in the meantime.
            return self.close_stream(stream_id, context);
        }

        let incarnation = Incarnation(heartbeat.incarnation);
        self.positions.report(incarnation, synced, context.now);
        if is_first {
            // A tablet must receive the decisions that concern it before its first lease.
            self.send_update(stream_id, None, context);
        }

        if heartbeat.ask_lease {
            let read_latency = context.random.between(MS / 2, 4 * MS);
            context.schedule_after(
                read_latency,
                Event::Meta(MetaEvent::LeaseReadDone(stream_id, Millis(heartbeat.sent))),
            );
        }
    }

    /// Completes the linearizable read that must precede every lease, and grants the lease if the tablet is eligible
    /// (R17).
    pub(super) fn finish_lease_read(
        &mut self,
        stream_id: u64,
        sent: Millis,
        context: &mut Context,
    ) {
        let Some(stream) = self.streams.get(&stream_id) else { return };
        let now = self.local_time(context);
        let lease = self.volatile.lease(&self.state, stream.tablet_id(), stream.incarnation, now);
        self.send_update(stream_id, lease.map(|length| (sent, length)), context);
    }

    /// Sends every tablet the changes that concern it.
    pub(super) fn push_updates(&mut self, context: &mut Context) {
        if !self.up {
            return;
        }

        let stream_ids: Vec<u64> = self.streams.keys().copied().collect();
        for stream_id in stream_ids {
            if let Some(updates) =
                self.take_updates(stream_id).filter(|updates| !updates.is_empty())
            {
                self.send(stream_id, updates, None, context);
            }
        }
    }

    /// Sends a message even if nothing has changed, because the message also carries the lease and the drain requests.
    pub(super) fn send_update(
        &mut self,
        stream_id: u64,
        lease: Option<(Millis, Duration)>,
        context: &mut Context,
    ) {
        if let Some(updates) = self.take_updates(stream_id) {
            self.send(stream_id, updates, lease, context);
        }
    }

    /// Takes the changes that the tablet has not been sent yet. Returns `None` if the stream is closed or has not
    /// delivered a heartbeat yet.
    fn take_updates(&mut self, stream_id: u64) -> Option<TabletUpdate> {
        let stream = self.streams.get_mut(&stream_id).filter(|stream| stream.open)?;
        let tracker = stream.tracker.as_mut()?;
        let update = tracker.next_update(&self.state, self.changes.since(tracker.upto()));
        assert!(!update.more, "the updates of a simulated cluster must fit into one message");
        Some(update)
    }

    fn send(
        &mut self,
        stream_id: u64,
        update: TabletUpdate,
        lease: Option<(Millis, Duration)>,
        context: &mut Context,
    ) {
        let now = self.local_time(context);
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let node = stream.tablet.0;
        let tablet = stream.tablet_id();
        if !update.is_empty() {
            self.volatile.detector.on_update_sent(tablet, stream.incarnation, update.index, now);
        }

        let (lease_sent, lease_duration) = lease.unwrap_or_default();
        let encoded = pb::HeartbeatDown {
            controller_epoch: self.controller_epoch,
            index: update.index,
            tables: update.tables,
            views: update.views,
            drops: update.drops,
            tablets: update.tablets,
            lease_sent: lease_sent.0,
            lease_ms: u32::try_from(lease_duration.as_millis()).unwrap_or(u32::MAX),
            drains: self.volatile.drains_of(tablet),
            split_preparations: self.volatile.split_preparations_of(tablet),
            ..Default::default()
        };
        let message = ControllerMessage::decode(&encoded, &self.state);

        // `Fault::OldView` delivers this message again later, possibly without the earlier one that has the definition.
        if !message.views.is_empty() {
            let partition_count = context.splits.partitioning().count();
            let duplicate = ControllerMessage { partition_count, ..message.clone() };
            self.last_messages.insert(node, (stream.tablet.1, duplicate));
        }

        let arrives = context.now + context.latency();
        let arrives = stream.to_tablet.send(arrives, message);
        context.schedule_at(arrives, Event::DeliverToTablet(stream_id));
    }

    /// Removes a heartbeat stream that has ended, and informs the failure detector.
    pub(super) fn handle_stream_end(
        &mut self,
        stream_id: u64,
        port_closed: bool,
        context: &Context,
    ) {
        let now = self.local_time(context);
        let Some(stream) = self.streams.remove(&stream_id) else { return };

        let tablet = tablet_id_of(stream.tablet.0);
        if self.volatile.detector.on_stream_closed(tablet, StreamId(stream_id)) && port_closed {
            // The tablet's port is closed or belongs to another incarnation, which starts an election immediately
            // (R18).
            self.volatile.detector.on_probe_refused(tablet, stream.incarnation, now);
        }
    }
}
