//! Drives the production controller in the same order as a nameserver does.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use stela_common::clock::Millis;
use stela_meta::control::detectors::failure_detector::{StreamId, Timing};
use stela_meta::control::volatile_state::VolatileState;
use stela_meta_state::command::Command;
use stela_meta_state::object::{Changed, Key};
use stela_meta_state::state::State;
use stela_types::ids::{NodeId, TabletId};

use super::cluster::{Cluster, STEP};
use super::tablet::Tablet;
use super::violation::{Invariant, Verdict};

/// The replicas of a tablet that has been offline for this long are rebuilt on other tablets.
const REPLACE_AFTER: Duration = Duration::from_secs(60);

/// The maximum number of commands that a nameserver puts into one Raft entry.
const MAX_BATCH_COMMANDS: usize = 2_000;

/// The active controller.
pub struct Controller {
    pub volatile: VolatileState,
    /// The real time that the slowest planning pass took, without applying its commands. Only the benchmark reads it.
    pub slowest_pass: Duration,
    opened_streams: u64,
}

impl Controller {
    pub fn new(now: Millis) -> Self {
        // The failure detector takes a gap between ticks for a pause of the nameserver if it exceeds the heartbeat
        // interval or half of the lease.
        let timing = Timing {
            lease: 2 * STEP,
            heartbeat: STEP,
            silence: Duration::ZERO,
            replace_after: REPLACE_AFTER,
            drop_keep: Duration::ZERO,
        };
        let volatile = VolatileState::new(timing, now);
        Self { volatile, slowest_pass: Duration::ZERO, opened_streams: 0 }
    }

    /// Discards the reports of removed replicas after a batch has been applied.
    pub fn observe_changes(&mut self, state: &State, changed: &Changed) {
        if changed.iter().any(|key| matches!(key, Key::Removal(_))) {
            self.volatile.prune(state);
        }
    }
}

impl Cluster {
    /// Runs one planning pass and applies its commands. Returns whether any of them was accepted.
    pub fn run_pass(&mut self) -> Verdict<bool> {
        let started_at = Instant::now();
        let wall_ms = self.wall_ms();
        let volatile = &mut self.controller.volatile;
        let has_commands = volatile.begin_pass(&self.state, wall_ms, self.now);
        let commands = has_commands.then(|| volatile.confirm_pass(&self.state, self.now));
        let mut planning_time = started_at.elapsed();

        // Applying the commands is the work of the state machine, so it does not count as planning time.
        let mut has_applied = false;
        if let Some(commands) = commands {
            for batch in commands.chunks(MAX_BATCH_COMMANDS) {
                has_applied |= self.apply(batch)?.iter().any(|reply| reply.refusal().is_none());
            }
            let started_at = Instant::now();
            self.controller.volatile.allow_leases();
            planning_time += started_at.elapsed();
        }

        self.controller.slowest_pass = self.controller.slowest_pass.max(planning_time);
        Ok(has_applied)
    }

    /// Delivers a heartbeat from each running tablet that satisfies the predicate.
    pub fn send_heartbeats(&mut self, predicate: impl Fn(&Tablet) -> bool) -> Verdict {
        let senders = self.tablets.values().filter(|tablet| tablet.is_up() && predicate(tablet));
        let senders: Vec<TabletId> = senders.map(|tablet| tablet.id).collect();
        senders.into_iter().try_for_each(|id| self.send_heartbeat(id))
    }

    /// Delivers a heartbeat, on a new stream if the tablet has none. The first heartbeat reports every replica.
    pub fn send_heartbeat(&mut self, id: TabletId) -> Verdict {
        let slow = self.slow_disks(id);
        let Self { state, controller, tablets, now, .. } = self;
        let tablet = tablets.get_mut(&id).expect("every registered tablet is simulated");

        let is_first = tablet.stream.is_none();
        if is_first {
            controller.opened_streams += 1;
            for replica in tablet.replicas.values_mut() {
                replica.is_reported = false;
            }
        }
        let stream = *tablet.stream.get_or_insert(StreamId(controller.opened_streams));
        let mut heartbeat = tablet.next_heartbeat(state.applied, *now);
        heartbeat.slow.extend(slow);

        let volatile = &mut controller.volatile;
        let opened = if is_first { volatile.open(state, stream, &heartbeat, *now) } else { Ok(()) };
        match opened.and_then(|()| volatile.handle_heartbeat(state, stream, &heartbeat, *now)) {
            Ok(_) => Ok(()),
            Err(refusal) => {
                let description = format!("a heartbeat of tablet {id} was rejected: {refusal}");
                Err(self.violation(Invariant::RequestsSucceed, description))
            }
        }
    }

    /// Returns the tablets whose slow disks delay the writes of a leader, which may be one of them.
    fn slow_disks(&self, leader: TabletId) -> BTreeSet<u32> {
        let is_awaited = |tablet: &Tablet| {
            let mut partitions = tablet.replicas.keys().map(|key| &self.state.partitions[key]);
            partitions.any(|partition| {
                partition.leader == leader && partition.member(tablet.id).is_some()
            })
        };
        let slow = self.tablets.values().filter(|tablet| tablet.has_slow_disk && tablet.is_up());
        slow.filter(|tablet| is_awaited(tablet)).map(|tablet| tablet.id.0).collect()
    }

    /// Ends the heartbeat stream of a tablet.
    pub fn close_stream(&mut self, id: TabletId) {
        if let Some(stream) = self.tablet_mut(id).stream.take() {
            self.controller.volatile.detector.on_stream_closed(id, stream);
        }
    }

    /// Makes another nameserver the controller. The tablets reconnect one by one, and each of them triggers a pass, so
    /// the new controller also plans while it knows only some of them.
    pub fn fail_over_controller(&mut self) -> Verdict {
        self.execute(Command::TakeOver { node: NodeId(1) })?;
        self.controller = Controller::new(self.now);
        for tablet in self.tablets.values_mut() {
            tablet.stream = None;
        }

        let running = self.tablets.values().filter(|tablet| tablet.is_up());
        for id in running.map(|tablet| tablet.id).collect::<Vec<_>>() {
            self.run_pass()?;
            self.follow_metadata();
            self.send_heartbeat(id)?;
        }

        self.send_heartbeats(Tablet::has_unreported_changes)?;
        self.run_controller()
    }
}
