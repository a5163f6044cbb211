//! The messages between tablets and nameservers: registration (R14), heartbeats, and the proposals of leaders (R7).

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

/// While a sync takes longer than this, the tablet requests no lease (R23), in milliseconds.
const SYNC_HANGS: u64 = 2000;

impl World {
    pub(super) fn registration(&self, at: usize) -> Option<Register> {
        let machine = self.machines.get(at)?;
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

    /// Sends the registration (R14), and repeats it until there is a reply.
    pub(super) fn register(&mut self, at: usize) {
        let life = self.machines[at].life;
        if self.machines[at].process.as_ref().is_none_or(|p| p.tablet.0 != 0) {
            return;
        }
        let Some(register) = self.registration(at) else { return };
        let again = self.context.random.between(300, 2000);
        self.context.after(again * MS, Event::Tablet(at, life, Doing::Register));
        if self.context.is_blocked(at, NAMESERVER) {
            return;
        }
        self.context.reached(Point::Registers, at);
        self.look_at_roles();
        let keys = self.context.live.clone();
        let mut copies = 1;
        for key in keys {
            copies += usize::from(self.context.befalls(Fault::LateRegistration, at, key));
        }
        for copy in 0..copies {
            let late = if copy == 0 { 0 } else { self.context.random.between(0, 3000 * MS) };
            let delay = self.context.latency() + late;
            self.context
                .after(delay, Event::Meta(MetaEvent::Register((at, life), register.clone())));
        }
    }

    pub(super) fn registered(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine.process.as_ref().is_some_and(|p| p.tablet.0 == 0) {
            machine.adopt(&self.context);
            trace!(
                self.context,
                "{at} is registered as run {:?}",
                machine.process.as_ref().map(|p| p.incarnation)
            );
            machine.spoiled = false;
            machine.rotten.clear();
            self.nameserver.spoiled.remove(&at);
            self.context.reached(Point::Registered, at);
            let life = machine.life;
            for doing in [Doing::Attach, Doing::Beat, Doing::Tick] {
                self.context.after(0, Event::Tablet(at, life, doing));
            }
        }
    }

    pub(super) fn attach(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let (life, now) = (machine.life, self.context.now);
        let Some(process) = &mut machine.process else { return };
        if process.session.is_some() {
            return;
        }
        if !self.nameserver.up || self.context.is_blocked(at, NAMESERVER) {
            let again = self.context.pace.again * MS;
            return self.context.after(again, Event::Tablet(at, life, Doing::Attach));
        }
        // A late registration of an earlier incarnation may have replaced this one (R14). The process learns it here
        // and ends.
        let known = self.nameserver.state.tablets.get(&id_of(at));
        let registered = known.map(|t| t.incarnation);
        if registered == Some(process.incarnation) && known.is_some_and(|t| t.is_displaced()) {
            // A late registration of another tablet has taken its address.
            process.tablet = TabletId(0);
            return self.register(at);
        }
        if process.tablet.0 != 0 && registered != Some(process.incarnation) {
            return self.kill(at, true);
        }
        let session = self.context.number();
        process.session = Some(session);
        process.heard = now;
        let it = Session {
            tablet: (at, life),
            incarnation: process.incarnation,
            up: Pipe::default(),
            down: Pipe::default(),
            told: None,
            open: true,
        };
        self.nameserver.sessions.insert(session, it);
        self.context.reached(Point::Beats, at);
        trace!(self.context, "{at} has heartbeat stream {session}");
        self.send_beat(at);
    }

    pub(super) fn beat(&mut self, at: usize) {
        let (now, life) = (self.context.now, self.machines[at].life);
        let Some(process) = &mut self.machines[at].process else { return };
        if process.beats_until <= now {
            process.beats_until = now + self.context.pace.heartbeat * MS;
            self.context.at(process.beats_until, Event::Tablet(at, life, Doing::Beat));
        }
        let Some(session) = process.session else { return };
        if now - process.heard > self.context.pace.silence * MS {
            let delay = self.context.latency();
            self.context.after(delay, Event::Meta(MetaEvent::Ended(session, true)));
            return self.detached(at, session);
        }
        self.send_beat(at);
    }

    pub(super) fn send_beat(&mut self, at: usize) {
        let machine = &self.machines[at];
        let sent = machine.local(&self.context);
        let Some(process) = &machine.process else { return };
        let Some(session) = process.session else { return };
        let reports = process.shard.partitions.iter().map(|(key, copy)| {
            let log = machine.disk.written(*key);
            pb::ReplicaReport {
                tid: key.tid.0,
                pid: key.pid.0,
                epoch: copy.core.epoch().0,
                leading: copy.core.leads(),
                serving: copy.core.serving() && !copy.health.is_suspended(),
                quarantined: copy.health.quarantine().is_some() || copy.health.is_suspended(),
                waits_for_others: copy.core.waits_for_others() && !copy.health.is_suspended(),
                surrendered: process.surrendered.get(key).map_or(0, |epoch| epoch.0),
                last_epoch: log.epoch_at(log.last()).0,
                offset: log.last().0,
                commit: copy.visible_position().offset.0,
                ..Default::default()
            }
        });
        // R23: a tablet whose disk hangs must not be elected.
        let hangs =
            process.syncing.is_some() && self.context.now - process.syncing_since > SYNC_HANGS * MS;
        let beat = pb::HeartbeatUp {
            tablet: id_of(at).0,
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
        if let Some(it) = self.nameserver.sessions.get_mut(&session) {
            let arrives = it.up.send(arrives, (beat, synced));
            self.context.at(arrives, Event::Meta(MetaEvent::Heard(session)));
        }
    }

    pub(super) fn told(&mut self, session: u64) {
        let Some((at, life)) = self.nameserver.sessions.get(&session).map(|s| s.tablet) else {
            return;
        };
        if let Some(until) = self.paused(at) {
            return self.context.at(until, Event::Told(session));
        }
        if self.context.is_blocked(NAMESERVER, at) {
            return self.context.after(10 * MS, Event::Told(session));
        }
        let now = self.context.now;
        let Some(told) =
            self.nameserver.sessions.get_mut(&session).and_then(|s| s.down.arrived(now))
        else {
            return;
        };
        let listens =
            self.machines[at].process.as_ref().is_some_and(|p| p.session == Some(session));
        if !self.runs(at, life) || !listens {
            return;
        }
        let obeyed = self.machines[at].act(&mut self.context, |acting| acting.told(&told));
        self.propose(at);
        if obeyed != Some(true) {
            self.context.after(0, Event::Meta(MetaEvent::Ended(session, true)));
            return self.detached(at, session);
        }
        if let Some(process) = &mut self.machines[at].process {
            process.heard = now;
        }
    }

    /// The heartbeat stream has ended at the tablet. The tablet looks for a nameserver again.
    pub(super) fn detached(&mut self, at: usize, session: u64) {
        let life = self.machines[at].life;
        if let Some(process) =
            self.machines[at].process.as_mut().filter(|p| p.session == Some(session))
        {
            process.session = None;
            let again = self.context.pace.again * MS;
            self.context.after(again, Event::Tablet(at, life, Doing::Attach));
        }
    }

    /// Sends the cores' proposals (R7). Without a definite reply a core receives no input and repeats its proposal.
    pub(super) fn propose(&mut self, at: usize) {
        let life = self.machines[at].life;
        let Some(process) = &mut self.machines[at].process else { return };
        let incarnation = process.incarnation;
        let connected = process.session.is_some();
        for (key, proposal) in std::mem::take(&mut process.shard.proposals) {
            trace!(
                self.context,
                "{at}: {key} proposes on {}: {:?}", proposal.expected, proposal.in_sync
            );
            if !connected || self.context.is_blocked(at, NAMESERVER) {
                continue;
            }
            self.context.reached(Point::Proposed, at);
            self.look_at_roles();
            let change = ChangeInSync {
                key,
                epoch: proposal.epoch,
                expected: proposal.expected,
                in_sync: proposal.in_sync,
                by: id_of(at),
                by_incarnation: incarnation,
            };
            let repeated = self.context.befalls(Fault::Repeat, at, key);
            for _ in 0..=u32::from(repeated) {
                let mut held = 0;
                if self.context.befalls(Fault::HoldProposal, at, key) {
                    if self.context.random.chance(300) {
                        continue;
                    }
                    held = self.context.random.between(20 * MS, 1500 * MS);
                }
                let answered = !self.context.befalls(Fault::LoseReply, at, key);
                let delay = self.context.latency();
                let event = MetaEvent::Propose((at, life), change.clone(), held, answered);
                self.context.after(delay, Event::Meta(event));
            }
        }
    }
}
