//! The tablet's side of its communication with the nameservers: registration (R14), heartbeats, and in-sync set
//! proposals (R7).

use stela_meta_state::command::{ChangeInSync, Register};
use stela_proto::heartbeat as pb;
use stela_shard::verdicts::Verdicts;
use stela_types::eligibility::{ELIGIBILITY_LEVEL, EligibilityChange};
use stela_types::ids::TabletId;
use stela_types::level::Level;
use stela_types::split::Partitioning;

use super::clock::MS;
use super::context::{Event, NAMESERVER, TabletAction, trace};
use super::fault::Fault;
use super::nameserver::{HeartbeatStream, MetaEvent};
use super::point::Point;
use super::split;
use super::tablet::{Machine, Process, tablet_id_of};
use super::wire::Pipe;
use super::world::World;

/// The duration in milliseconds after which a running sync counts as hung. A tablet with a hung disk requests no lease
/// (R23).
const SYNC_HANG_THRESHOLD_MS: u64 = 2000;

impl World {
    pub(super) fn registration(&self, node: usize) -> Option<Register> {
        let machine = self.machines.get(node)?;
        machine.process.as_ref()?;
        Some(Register {
            endpoint: machine.endpoint.clone(),
            starts: machine.directory.starts.clone(),
            dir_uuid: format!("directory{}", machine.directory.id),
            boot_id: format!("boot{}", machine.boot),
            clean: machine.directory.clean,
            corrupt: machine.disk.corrupt_partitions(),
            highest: 0.into(),
            level: Default::default(),
            log_end: Default::default(),
        })
    }

    /// Sends the registration (R14), and retries until the process is registered.
    pub(super) fn register(&mut self, node: usize) {
        let generation = self.machines[node].generation;
        if self.machines[node].process.as_ref().is_none_or(|process| process.tablet.0 != 0) {
            return;
        }
        let Some(register) = self.registration(node) else { return };

        // The retry is scheduled first, because the request or its reply may be lost.
        let retry_ms = self.context.random.between(300, 2000);
        self.context
            .schedule_after(retry_ms * MS, Event::Tablet(node, generation, TabletAction::Register));
        if self.context.is_blocked(node, NAMESERVER) {
            return;
        }

        self.context.reached(Point::Registers, node);
        self.refresh_roles();
        let keys = self.context.live_partitions.clone();
        let mut copies = 1;
        for key in keys {
            copies += usize::from(self.context.hits_message(Fault::LateRegistration, node, key));
        }

        for duplicate in 0..copies {
            let late = if duplicate == 0 { 0 } else { self.context.random.between(0, 3000 * MS) };
            let delay = self.context.latency() + late;
            self.context.schedule_after(
                delay,
                Event::Meta(MetaEvent::Register((node, generation), register.clone())),
            );
        }
    }

    /// Completes the registration, and starts the heartbeats and ticks of the process.
    pub(super) fn handle_registered(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.process.as_ref().is_some_and(|process| process.tablet.0 == 0) {
            machine.complete_registration(&self.context);
            trace!(
                self.context,
                "{node} is registered as incarnation {:?}",
                machine.process.as_ref().map(|process| process.incarnation)
            );

            machine.lost_data = false;
            machine.found_corrupt.retain(|key| machine.disk.is_corrupt(*key));
            self.nameserver.nodes_with_data_loss.remove(&node);
            self.context.reached(Point::Registered, node);

            let generation = machine.generation;
            for action in
                [TabletAction::OpenHeartbeatStream, TabletAction::Heartbeat, TabletAction::Tick]
            {
                self.context.schedule_after(0, Event::Tablet(node, generation, action));
            }
        }
    }

    pub(super) fn open_heartbeat_stream(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let generation = machine.generation;
        let now = self.context.now;
        let Some(process) = &mut machine.process else { return };
        if process.heartbeat_stream.is_some() {
            return;
        }

        if !self.nameserver.up || self.context.is_blocked(node, NAMESERVER) {
            let retry_delay = self.context.timeouts.retry_delay_ms * MS;
            return self.context.schedule_after(
                retry_delay,
                Event::Tablet(node, generation, TabletAction::OpenHeartbeatStream),
            );
        }

        // A late registration of an earlier incarnation may have superseded this one (R14). The process finds out here
        // and exits.
        let tablet = self.nameserver.state.tablets.get(&tablet_id_of(node));
        let registered = tablet.map(|tablet| tablet.incarnation);
        if registered == Some(process.incarnation)
            && tablet.is_some_and(|tablet| tablet.is_displaced())
        {
            // A late registration of another tablet has taken this tablet's address, so the process registers again.
            process.tablet = TabletId(0);
            return self.register(node);
        }
        if process.tablet.0 != 0 && registered != Some(process.incarnation) {
            return self.kill(node, true);
        }

        let stream_id = self.context.next_id();
        process.heartbeat_stream = Some(stream_id);
        process.last_received_at = now;
        let stream = HeartbeatStream {
            tablet: (node, generation),
            incarnation: process.incarnation,
            to_controller: Pipe::default(),
            to_tablet: Pipe::default(),
            tracker: None,
            open: true,
        };
        self.nameserver.streams.insert(stream_id, stream);

        self.context.reached(Point::Beats, node);
        trace!(self.context, "{node} has heartbeat stream {stream_id}");
        self.send_heartbeat(node);
    }

    /// Sends a heartbeat and schedules the next one. Abandons the stream instead if the controller has been silent for
    /// too long.
    pub(super) fn heartbeat_tick(&mut self, node: usize) {
        let now = self.context.now;
        let generation = self.machines[node].generation;
        let Some(process) = &mut self.machines[node].process else { return };

        // State changes trigger additional heartbeats, which must not start a second timer.
        if process.next_heartbeat_at <= now {
            process.next_heartbeat_at = now + self.context.timeouts.heartbeat_interval_ms * MS;
            self.context.schedule_at(
                process.next_heartbeat_at,
                Event::Tablet(node, generation, TabletAction::Heartbeat),
            );
        }

        let Some(stream_id) = process.heartbeat_stream else { return };
        if now - process.last_received_at > self.context.timeouts.stream_timeout_ms * MS {
            let delay = self.context.latency();
            self.context
                .schedule_after(delay, Event::Meta(MetaEvent::StreamEnded(stream_id, true)));
            return self.handle_stream_closed(node, stream_id);
        }
        self.send_heartbeat(node);
    }

    pub(super) fn send_heartbeat(&mut self, node: usize) {
        let machine = &self.machines[node];
        let Some(process) = &machine.process else { return };
        let Some(stream_id) = process.heartbeat_stream else { return };
        let heartbeat = self.build_heartbeat(node, process);

        let arrives = self.context.now + self.context.latency();
        let synced = machine.disk.synced();
        if let Some(stream) = self.nameserver.streams.get_mut(&stream_id) {
            let arrives = stream.to_controller.send(arrives, (heartbeat, synced));
            self.context.schedule_at(arrives, Event::Meta(MetaEvent::Heartbeat(stream_id)));
        }
    }

    /// Builds a heartbeat that reports every replica of the process.
    fn build_heartbeat(&self, node: usize, process: &Process) -> pb::HeartbeatUp {
        let machine = &self.machines[node];
        let sent = machine.local_time(&self.context);

        // A tablet whose disk hangs must not be elected, so it requests no lease (R23).
        let hangs = process.syncing.is_some()
            && self.context.now - process.syncing_since > SYNC_HANG_THRESHOLD_MS * MS;

        // Unlike a real tablet, this one counts its own pauses as silence, which provokes false suspicions (R18b).
        let leaders = process.shard.incoming.values().map(|stream| {
            let silence = sent.since(process.shard.grants.last(stream.peer));
            pb::PeerSilence {
                tablet: stream.peer.0,
                incarnation: stream.incarnation.0,
                silence_ms: u32::try_from(silence.as_millis()).unwrap_or(u32::MAX),
            }
        });
        let mut verdicts = Verdicts::default();
        verdicts.extend(process.shard.lags.verdicts(tablet_id_of(node)));

        pb::HeartbeatUp {
            tablet: tablet_id_of(node).0,
            incarnation: process.incarnation.0,
            level: Level::KNOWN.0,
            sent: sent.0,
            ask_lease: !hangs,
            known_index: process.known_index,
            reports: replica_reports(machine, process),
            dropped: process
                .dropping
                .iter()
                .filter(|(_, end)| **end <= machine.disk.synced())
                .map(|(tid, _)| tid.0)
                .collect(),
            removed: process
                .removing
                .iter()
                .filter(|(_, removing)| removing.end.is_none())
                .map(|(key, removing)| pb::Removed {
                    tid: key.tid.0,
                    pid: key.pid.0,
                    removal: removing.removal,
                })
                .collect(),
            peers: leaders.collect(),
            slow: verdicts.slow_disks(),
            flapping: verdicts.flapping(),
            steady: verdicts.steady(),
            ..Default::default()
        }
    }

    /// Delivers the next controller message on a heartbeat stream. The tablet closes the stream if it cannot apply the
    /// message.
    pub(super) fn deliver_controller_message(&mut self, stream_id: u64) {
        let Some((node, generation)) =
            self.nameserver.streams.get(&stream_id).map(|stream| stream.tablet)
        else {
            return;
        };

        // A pause or a blocked route delays the message without losing it.
        if let Some(until) = self.paused_until(node) {
            return self.context.schedule_at(until, Event::DeliverToTablet(stream_id));
        }
        if self.context.is_blocked(NAMESERVER, node) {
            return self.context.schedule_after(10 * MS, Event::DeliverToTablet(stream_id));
        }

        let now = self.context.now;
        let Some(message) = self
            .nameserver
            .streams
            .get_mut(&stream_id)
            .and_then(|stream| stream.to_tablet.pop_arrived(now))
        else {
            return;
        };
        let is_current_stream = self.machines[node]
            .process
            .as_ref()
            .is_some_and(|process| process.heartbeat_stream == Some(stream_id));
        if !self.is_running(node, generation) || !is_current_stream {
            return;
        }

        let applied = self.machines[node].with_process(&mut self.context, |shard_context| {
            shard_context.apply_controller_message(&message)
        });
        self.send_proposals(node);
        if applied != Some(true) {
            self.context.schedule_after(0, Event::Meta(MetaEvent::StreamEnded(stream_id, true)));
            return self.handle_stream_closed(node, stream_id);
        }

        if let Some(process) = &mut self.machines[node].process {
            process.last_received_at = now;
        }
    }

    /// Handles the end of a heartbeat stream at the tablet, which reconnects after a delay.
    pub(super) fn handle_stream_closed(&mut self, node: usize, stream_id: u64) {
        let generation = self.machines[node].generation;
        if let Some(process) = self.machines[node]
            .process
            .as_mut()
            .filter(|process| process.heartbeat_stream == Some(stream_id))
        {
            process.heartbeat_stream = None;
            let retry_delay = self.context.timeouts.retry_delay_ms * MS;
            self.context.schedule_after(
                retry_delay,
                Event::Tablet(node, generation, TabletAction::OpenHeartbeatStream),
            );
        }
    }

    /// Sends the in-sync set proposals of the replica cores. A core that gets no definite reply retries its proposal
    /// unchanged (R7).
    pub(super) fn send_proposals(&mut self, node: usize) {
        let generation = self.machines[node].generation;
        let Some(process) = &mut self.machines[node].process else { return };
        let incarnation = process.incarnation;
        let connected = process.heartbeat_stream.is_some();

        for (key, proposal) in std::mem::take(&mut process.shard.proposals) {
            trace!(
                self.context,
                "{node}: {key} proposes on {}: {:?}", proposal.expected, proposal.in_sync
            );
            if !connected || self.context.is_blocked(node, NAMESERVER) {
                continue;
            }

            self.context.reached(Point::Proposed, node);
            self.refresh_roles();
            let change = ChangeInSync {
                key,
                epoch: proposal.epoch,
                expected: proposal.expected,
                in_sync: proposal.in_sync,
                by: tablet_id_of(node),
                by_incarnation: incarnation,
                eligibility: if self.context.profile.level >= ELIGIBILITY_LEVEL {
                    proposal.eligibility
                } else {
                    EligibilityChange::default()
                },
                silent: Vec::new(),
            };
            self.send_proposal((node, generation), &change);
        }
    }

    /// Sends one proposal, which message faults may duplicate, delay, lose or leave unanswered.
    fn send_proposal(&mut self, sender: (usize, u64), change: &ChangeInSync) {
        let (node, _) = sender;
        let is_duplicated = self.context.hits_message(Fault::Repeat, node, change.key);

        for _ in 0..=u32::from(is_duplicated) {
            let mut extra_delay = 0;
            if self.context.hits_message(Fault::HoldProposal, node, change.key) {
                if self.context.random.chance(300) {
                    continue;
                }
                extra_delay = self.context.random.between(20 * MS, 1500 * MS);
            }

            let deliver_reply = !self.context.hits_message(Fault::LoseReply, node, change.key);
            let delay = self.context.latency();
            let event = MetaEvent::Propose(sender, change.clone(), extra_delay, deliver_reply);
            self.context.schedule_after(delay, Event::Meta(event));
        }
    }
}

/// Describes each replica of the process for a heartbeat.
fn replica_reports(machine: &Machine, process: &Process) -> Vec<pb::ReplicaReport> {
    let partitioning =
        Partitioning::new(machine.initial_partitions, machine.directory.partition_count);
    let reports = process.shard.partitions.iter().map(|(key, replica)| {
        let log = machine.disk.written(*key);
        let served = replica.served.filter(|(epoch, _)| *epoch == replica.core.epoch());
        let has_split = key.tid == split::TABLE && partitioning.has_split();
        let stored = log.key_space_at(partitioning.first_key_space(key.pid), replica.applied);

        pb::ReplicaReport {
            tid: key.tid.0,
            pid: key.pid.0,
            epoch: replica.core.epoch().0,
            leading: replica.core.leads(),
            serving: replica.core.serving() && !replica.health.is_suspended(),
            quarantined: replica.health.quarantine().is_some() || replica.health.is_suspended(),
            waits_for_others: replica.core.waits_for_others() && !replica.health.is_suspended(),
            surrendered: process.surrendered.get(key).map_or(0, |epoch| epoch.0),
            last_epoch: log.epoch_at(log.last()).0,
            offset: log.last().0,
            commit: replica.visible_position().offset.0,
            eligible_version: replica.core.eligible_version().unwrap_or_default().0,
            epoch_start: served.map(|(_, start)| start.0),
            modulus: if has_split { stored.modulus } else { 0 },
            prepared_child: process.splits.prepared.get(key).copied().unwrap_or(0),
            ..Default::default()
        }
    });
    reports.collect()
}
