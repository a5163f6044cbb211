//! The tablet's side of its communication with the nameservers: registration (R14), heartbeats, and in-sync set
//! proposals (R7).

use stela_meta_state::command::{ChangeInSync, Register};
use stela_proto::heartbeat as pb;
use stela_types::ids::TabletId;
use stela_types::level::Level;

use super::clock::MS;
use super::context::{Doing, Event, NAMESERVER, trace};
use super::fault::Fault;
use super::nameserver::{MetaEvent, Session};
use super::point::Point;
use super::tablet::id_of;
use super::wire::Pipe;
use super::world::World;

/// The duration in milliseconds after which a running sync counts as hung. A tablet with a hung disk requests no lease
/// (R23).
const SYNC_HANGS: u64 = 2000;

impl World {
    pub(super) fn registration(&self, node: usize) -> Option<Register> {
        let machine = self.machines.get(node)?;
        machine.process.as_ref()?;
        Some(Register {
            endpoint: machine.endpoint.clone(),
            starts: machine.fences.starts.clone(),
            dir_uuid: format!("directory{}", machine.fences.directory),
            boot_id: format!("boot{}", machine.boot),
            clean: machine.fences.clean,
            damaged: machine.disk.damaged(),
            highest: 0.into(),
            level: Default::default(),
            log_end: Default::default(),
        })
    }

    /// Sends the registration (R14), and retries until the process is registered.
    pub(super) fn register(&mut self, node: usize) {
        let generation = self.machines[node].life;
        if self.machines[node].process.as_ref().is_none_or(|p| p.tablet.0 != 0) {
            return;
        }
        let Some(register) = self.registration(node) else { return };
        let retry_ms = self.context.random.between(300, 2000);
        self.context.after(retry_ms * MS, Event::Tablet(node, generation, Doing::Register));
        if self.context.is_blocked(node, NAMESERVER) {
            return;
        }
        self.context.reached(Point::Registers, node);
        self.look_at_roles();
        let keys = self.context.live.clone();
        let mut copies = 1;
        for key in keys {
            copies += usize::from(self.context.befalls(Fault::LateRegistration, node, key));
        }
        for duplicate in 0..copies {
            let late = if duplicate == 0 { 0 } else { self.context.random.between(0, 3000 * MS) };
            let delay = self.context.latency() + late;
            self.context.after(
                delay,
                Event::Meta(MetaEvent::Register((node, generation), register.clone())),
            );
        }
    }

    /// Completes the registration, and starts the heartbeats and ticks of the process.
    pub(super) fn registered(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.process.as_ref().is_some_and(|p| p.tablet.0 == 0) {
            machine.adopt(&self.context);
            trace!(
                self.context,
                "{node} is registered as incarnation {:?}",
                machine.process.as_ref().map(|p| p.incarnation)
            );
            machine.spoiled = false;
            machine.rotten.clear();
            self.nameserver.spoiled.remove(&node);
            self.context.reached(Point::Registered, node);
            let generation = machine.life;
            for action in [Doing::Attach, Doing::Beat, Doing::Tick] {
                self.context.after(0, Event::Tablet(node, generation, action));
            }
        }
    }

    pub(super) fn attach(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let (generation, now) = (machine.life, self.context.now);
        let Some(process) = &mut machine.process else { return };
        if process.session.is_some() {
            return;
        }
        if !self.nameserver.up || self.context.is_blocked(node, NAMESERVER) {
            let retry_delay = self.context.pace.again * MS;
            return self.context.after(retry_delay, Event::Tablet(node, generation, Doing::Attach));
        }
        // A late registration of an earlier incarnation may have superseded this one (R14). The process finds out here
        // and exits.
        let known = self.nameserver.state.tablets.get(&id_of(node));
        let registered = known.map(|t| t.incarnation);
        if registered == Some(process.incarnation) && known.is_some_and(|t| t.is_displaced()) {
            // A late registration of another tablet has taken this tablet's address, so the process registers again.
            process.tablet = TabletId(0);
            return self.register(node);
        }
        if process.tablet.0 != 0 && registered != Some(process.incarnation) {
            return self.kill(node, true);
        }
        let stream_id = self.context.number();
        process.session = Some(stream_id);
        process.heard = now;
        let stream = Session {
            tablet: (node, generation),
            incarnation: process.incarnation,
            up: Pipe::default(),
            down: Pipe::default(),
            told: None,
            open: true,
        };
        self.nameserver.sessions.insert(stream_id, stream);
        self.context.reached(Point::Beats, node);
        trace!(self.context, "{node} has heartbeat stream {stream_id}");
        self.send_beat(node);
    }

    /// Sends a heartbeat and schedules the next one. Abandons the stream instead if the controller has been silent for
    /// too long.
    pub(super) fn beat(&mut self, node: usize) {
        let (now, generation) = (self.context.now, self.machines[node].life);
        let Some(process) = &mut self.machines[node].process else { return };
        if process.beats_until <= now {
            process.beats_until = now + self.context.pace.heartbeat * MS;
            self.context.at(process.beats_until, Event::Tablet(node, generation, Doing::Beat));
        }
        let Some(stream_id) = process.session else { return };
        if now - process.heard > self.context.pace.silence * MS {
            let delay = self.context.latency();
            self.context.after(delay, Event::Meta(MetaEvent::Ended(stream_id, true)));
            return self.detached(node, stream_id);
        }
        self.send_beat(node);
    }

    pub(super) fn send_beat(&mut self, node: usize) {
        let machine = &self.machines[node];
        let sent = machine.local(&self.context);
        let Some(process) = &machine.process else { return };
        let Some(stream_id) = process.session else { return };
        let reports = process.shard.partitions.iter().map(|(key, replica)| {
            let log = machine.disk.written(*key);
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
                ..Default::default()
            }
        });
        // A tablet whose disk hangs must not be elected, so it requests no lease (R23).
        let hangs =
            process.syncing.is_some() && self.context.now - process.syncing_since > SYNC_HANGS * MS;
        let heartbeat = pb::HeartbeatUp {
            tablet: id_of(node).0,
            incarnation: process.incarnation.0,
            level: Level::KNOWN.0,
            sent: sent.0,
            ask_lease: !hangs,
            known_index: process.known_index,
            reports: reports.collect(),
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
            ..Default::default()
        };
        let arrives = self.context.now + self.context.latency();
        let synced = machine.disk.synced();
        if let Some(stream) = self.nameserver.sessions.get_mut(&stream_id) {
            let arrives = stream.up.send(arrives, (heartbeat, synced));
            self.context.at(arrives, Event::Meta(MetaEvent::Heard(stream_id)));
        }
    }

    /// Delivers the next controller message on a heartbeat stream. The tablet closes the stream if it cannot apply the
    /// message.
    pub(super) fn told(&mut self, stream_id: u64) {
        let Some((node, generation)) = self.nameserver.sessions.get(&stream_id).map(|s| s.tablet)
        else {
            return;
        };
        if let Some(until) = self.paused(node) {
            return self.context.at(until, Event::Told(stream_id));
        }
        if self.context.is_blocked(NAMESERVER, node) {
            return self.context.after(10 * MS, Event::Told(stream_id));
        }
        let now = self.context.now;
        let Some(message) =
            self.nameserver.sessions.get_mut(&stream_id).and_then(|s| s.down.arrived(now))
        else {
            return;
        };
        let is_current_stream =
            self.machines[node].process.as_ref().is_some_and(|p| p.session == Some(stream_id));
        if !self.runs(node, generation) || !is_current_stream {
            return;
        }
        let applied = self.machines[node].act(&mut self.context, |section| section.told(&message));
        self.propose(node);
        if applied != Some(true) {
            self.context.after(0, Event::Meta(MetaEvent::Ended(stream_id, true)));
            return self.detached(node, stream_id);
        }
        if let Some(process) = &mut self.machines[node].process {
            process.heard = now;
        }
    }

    /// Handles the end of a heartbeat stream at the tablet, which reconnects after a delay.
    pub(super) fn detached(&mut self, node: usize, stream_id: u64) {
        let generation = self.machines[node].life;
        if let Some(process) =
            self.machines[node].process.as_mut().filter(|p| p.session == Some(stream_id))
        {
            process.session = None;
            let retry_delay = self.context.pace.again * MS;
            self.context.after(retry_delay, Event::Tablet(node, generation, Doing::Attach));
        }
    }

    /// Sends the in-sync set proposals of the replica cores. A core that gets no definite reply retries its proposal
    /// unchanged (R7).
    pub(super) fn propose(&mut self, node: usize) {
        let generation = self.machines[node].life;
        let Some(process) = &mut self.machines[node].process else { return };
        let incarnation = process.incarnation;
        let connected = process.session.is_some();
        for (key, proposal) in std::mem::take(&mut process.shard.proposals) {
            trace!(
                self.context,
                "{node}: {key} proposes on {}: {:?}", proposal.expected, proposal.in_sync
            );
            if !connected || self.context.is_blocked(node, NAMESERVER) {
                continue;
            }
            self.context.reached(Point::Proposed, node);
            self.look_at_roles();
            let change = ChangeInSync {
                key,
                epoch: proposal.epoch,
                expected: proposal.expected,
                in_sync: proposal.in_sync,
                by: id_of(node),
                by_incarnation: incarnation,
            };
            let duplicated = self.context.befalls(Fault::Repeat, node, key);
            for _ in 0..=u32::from(duplicated) {
                let mut extra_delay = 0;
                if self.context.befalls(Fault::HoldProposal, node, key) {
                    if self.context.random.chance(300) {
                        continue;
                    }
                    extra_delay = self.context.random.between(20 * MS, 1500 * MS);
                }
                let deliver_reply = !self.context.befalls(Fault::LoseReply, node, key);
                let delay = self.context.latency();
                let event = MetaEvent::Propose(
                    (node, generation),
                    change.clone(),
                    extra_delay,
                    deliver_reply,
                );
                self.context.after(delay, Event::Meta(event));
            }
        }
    }
}
