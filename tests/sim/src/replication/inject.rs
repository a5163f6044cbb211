//! Fault injection and healing.

use super::clock::MS;
use super::context::{Event, NAMESERVER, trace};
use super::fault::{Fault, FaultEnd, Role};
use super::point::Point;
use super::world::World;
use crate::random::Random;

impl World {
    /// Injects a random fault, and schedules the next one.
    pub fn inject_random_fault(&mut self) {
        if self.context.healed {
            return;
        }
        let interval_ms = self.context.profile.fault_interval_ms;
        let next = self.context.random.between(interval_ms / 4, interval_ms * 7 / 4);
        self.context.schedule_after(next * MS, Event::NextFault);
        if let Some(fault) = pick_weighted(&mut self.context.random, self.context.profile.faults) {
            let victim = self.pick_victim(fault);
            self.inject(fault, victim, None);
        }
    }

    /// Picks the tablet that a fault hits. The role is chosen first, because a uniform choice of tablet would mostly
    /// hit followers.
    fn pick_victim(&mut self, fault: Fault) -> usize {
        let roles: Vec<Role> = Role::ALL.into_iter().filter(|r| fault.applies_to(*r)).collect();
        let role = self.context.random.pick(&roles).copied();
        let in_role: Vec<usize> = (0..self.machines.len())
            .filter(|node| {
                self.nameserver.state.partitions.keys().any(|key| self.role(*node, *key) == role)
            })
            .collect();
        match self.context.random.pick(&in_role) {
            Some(node) => *node,
            None => self.context.random.index(self.machines.len()),
        }
    }

    /// Picks a random node other than `node`.
    fn pick_other_node(&mut self, node: usize) -> usize {
        let n = self.machines.len();
        (node + 1 + self.context.random.index(n - 1)) % n
    }

    /// Counts the fault once for each partition in which the tablet has a role.
    fn record_coverage(&mut self, fault: Fault, node: usize) {
        let keys: Vec<_> = self.nameserver.state.partitions.keys().copied().collect();
        for key in keys {
            if let Some(role) = self.role(node, key) {
                self.context.coverage.record_fault(fault, role);
            }
        }
    }

    /// Injects a fault at a tablet, if the failure model allows it. `point` is the protocol point that triggered the
    /// fault, if any.
    pub fn inject(&mut self, fault: Fault, node: usize, point: Option<Point>) {
        if self.context.healed || !self.can_inject(fault, node) {
            return;
        }
        for hit in (0..self.machines.len()).filter(|hit| fault.is_cluster_wide() || *hit == node) {
            self.record_coverage(fault, hit);
        }
        if let Some(point) = point.filter(|_| {
            matches!(fault, Fault::Kill | Fault::PowerCut) && self.machines[node].process.is_some()
        }) {
            self.context.coverage.record_crash(point);
        }
        trace!(self.context, "---- {fault}: {node}");
        match fault {
            Fault::Kill => self.kill(node, true),
            Fault::PowerCut => self.power_cut(node),
            Fault::Blackout => (0..self.machines.len()).for_each(|node| self.power_cut(node)),
            Fault::Stop => self.stop(node),
            Fault::Wipe | Fault::RollBack | Fault::Restore | Fault::LogCorruption => {
                self.destroy_synced_data(fault, node)
            }
            Fault::Image => self.machines[node].take_snapshot(),
            Fault::RestoreAll => self.restore_all(),
            Fault::RuntimeCorruption => self.corrupt_while_running(node),
            Fault::Move => {
                self.kill(node, true);
                self.machines[node].endpoint = format!("moved{}", self.context.next_id());
            }
            Fault::Exchange => {
                let other = self.pick_other_node(node);
                if self.has_registered_identity(other) {
                    [node, other].into_iter().for_each(|node| self.kill(node, true));
                    let theirs = self.machines[other].endpoint.clone();
                    let ours = std::mem::replace(&mut self.machines[node].endpoint, theirs);
                    self.machines[other].endpoint = ours;
                }
            }
            Fault::Clone => self.register_clone(node),
            Fault::Pause => {
                let duration_ms = self.pause_process(node);
                trace!(self.context, "{node} is paused for {duration_ms} ms");
            }
            Fault::Freeze => {
                let duration_ms = self.pause_process(node);
                let machine = &mut self.machines[node];
                machine.frozen_until =
                    machine.frozen_until.max(self.context.now + duration_ms * MS);
            }
            Fault::Drift => {
                self.machines[node].clock.drift(self.context.now, &mut self.context.random)
            }
            Fault::Delay => {
                let max_ms =
                    self.context.random.between(10, self.context.timeouts.replica_lag_ms());
                self.context.extra_latency.insert(node, max_ms * MS);
                let duration_ms = self.context.random.between(100, 2500);
                self.context
                    .schedule_after(duration_ms * MS, Event::Heal(FaultEnd::ExtraLatency(node)));
            }
            Fault::Break => {
                let links: Vec<_> = self
                    .context
                    .links
                    .iter()
                    .filter(|(_, l)| !l.broken && (l.leader.0 == node || l.follower.0 == node))
                    .map(|(conn, _)| *conn)
                    .collect();
                if let Some(conn) = self.context.random.pick(&links).copied() {
                    self.context.break_link(conn, true);
                }
            }
            Fault::Cut => {
                let other = self.pick_other_node(node);
                self.block_routes(vec![(node, other), (other, node)]);
            }
            Fault::CutOneWay => {
                let other = self.pick_other_node(node);
                self.block_routes(vec![(node, other)]);
            }
            Fault::InboundBlocked => self.block_inbound(node),
            Fault::CutOff => {
                let both = vec![(node, NAMESERVER), (NAMESERVER, node)];
                let routes = match self.context.random.below(4) {
                    0 => both.into_iter().take(1).collect(),
                    1 => both.into_iter().skip(1).collect(),
                    _ => both,
                };
                self.block_routes(routes);
            }
            Fault::Isolate => {
                let ends = (0..self.machines.len()).filter(|o| *o != node).chain([NAMESERVER]);
                let routes: Vec<_> = ends.flat_map(|end| [(node, end), (end, node)]).collect();
                self.context.blocked.extend(routes.iter().copied());
                let (lag, lease) =
                    (self.context.timeouts.replica_lag_ms(), self.context.timeouts.lease_ms);
                let duration_ms = self.context.random.between(lag / 2, 2 * lease);
                self.context
                    .schedule_after(duration_ms * MS, Event::Heal(FaultEnd::BlockedRoutes(routes)));
            }
            Fault::Split => self.split(node),
            Fault::WrongSuspicion => self.nameserver.suspect(node, &self.context),
            Fault::SlowDisk => {
                let hangs = self.context.random.chance(100);
                let slow = if hangs { 4000 } else { 600 };
                self.machines[node].extra_sync_ms = self.context.random.between(20, slow);
                let duration_ms = self.context.random.between(100, 2500);
                self.context
                    .schedule_after(duration_ms * MS, Event::Heal(FaultEnd::SlowDisk(node)));
            }
            Fault::FullDisk => {
                self.machines[node].disk.full = true;
                let duration_ms = self.context.random.between(5, 500);
                self.context
                    .schedule_after(duration_ms * MS, Event::Heal(FaultEnd::FullDisk(node)));
            }
            Fault::NameserverFailover => self.nameserver.crash_controller(&mut self.context),
            Fault::NameserverPause => {
                let max_ms = self.context.timeouts.lease_ms * 2;
                let duration_ms = self.context.random.between(20, max_ms);
                self.nameserver.paused_until = self.context.now + duration_ms * MS;
            }
            Fault::NameserverDrift => {
                self.nameserver.clock.drift(self.context.now, &mut self.context.random);
            }
            Fault::OldView => {
                if let Some((generation, message)) =
                    self.nameserver.last_messages.get(&node).cloned()
                {
                    let delay = self.context.random.between(0, 3000);
                    self.context.schedule_after(
                        delay * MS,
                        Event::StaleMessage(node, generation, Box::new(message)),
                    );
                }
            }
            Fault::PlannedSwitch => self.nameserver.start_planned_switch(node, &mut self.context),
            Fault::AddReplica
            | Fault::DelReplica
            | Fault::Migrate
            | Fault::ChangeLeader
            | Fault::OfflineEndpoint
            | Fault::RecoverEndpoint
            | Fault::RecoverTable
            | Fault::SetAlive
            | Fault::SetPartition
            | Fault::CancelOp
            | Fault::ScaleIn
            | Fault::Upgrade
            | Fault::RecoverData
            | Fault::ElectUnclean => self.nameserver.issue_command(fault, node, &mut self.context),
            Fault::Toggle => {
                self.nameserver.set_auto_failover(false, &mut self.context);
                let duration_ms = self.context.random.between(100, 2000);
                self.context
                    .schedule_after(duration_ms * MS, Event::Heal(FaultEnd::FailoverDisabled));
            }
            Fault::NewTable => self.nameserver.create_table(&mut self.context),
            Fault::DropTable => self.nameserver.drop_table(&mut self.context),
            Fault::Options => self.nameserver.change_table(&mut self.context),
            Fault::ZoneUnset => {
                self.nameserver.set_zone(node, "", &mut self.context);
                let duration_ms = self.context.random.between(10, 400);
                self.context
                    .schedule_after(duration_ms * MS, Event::Heal(FaultEnd::ZoneUnset(node)));
            }
            Fault::HoldProposal
            | Fault::LoseReply
            | Fault::Repeat
            | Fault::LateRegistration
            | Fault::LoseRequest
            | Fault::RepeatRequest => {}
        }
    }

    /// Pauses a tablet's process for a random time. Returns the duration in milliseconds.
    fn pause_process(&mut self, node: usize) -> u64 {
        let duration_ms = self.context.random.between(10, 200) * self.context.random.between(1, 15);
        let machine = &mut self.machines[node];
        machine.paused_until = machine.paused_until.max(self.context.now + duration_ms * MS);
        duration_ms
    }

    /// Blocks all messages from other tablets to this one. At random, it also blocks the reverse route to one of them,
    /// cuts a third tablet off from the nameservers, and has this tablet wrongly suspected without learning of it.
    fn block_inbound(&mut self, node: usize) {
        let mut routes: Vec<_> =
            (0..self.machines.len()).filter(|o| *o != node).map(|o| (o, node)).collect();
        let other = self.pick_other_node(node);
        if self.context.random.chance(600) {
            routes.push((node, other));
        }
        if let Some(third) = (0..self.machines.len()).find(|t| *t != node && *t != other)
            && self.context.random.chance(300)
        {
            routes.push((third, NAMESERVER));
            self.nameserver.drop_streams_silently(third);
        }
        if self.context.random.chance(400) {
            routes.push((NAMESERVER, node));
            let delay = self.context.random.below(self.context.timeouts.replica_lag_ms() / 6);
            self.context
                .schedule_after(delay * MS, Event::InjectFault(Fault::WrongSuspicion, node, None));
        }
        self.block_routes(routes);
    }

    /// Cuts all other tablets off from this one and from the nameservers, for long enough that their leases expire.
    fn split(&mut self, node: usize) {
        let others = (0..self.machines.len()).filter(|other| *other != node);
        let routes = others.flat_map(|other| {
            [(other, node), (node, other), (other, NAMESERVER), (NAMESERVER, other)]
        });
        let routes: Vec<(usize, usize)> = routes.collect();
        self.context.blocked.extend(routes.iter().copied());

        let lease_ms = self.context.timeouts.lease_ms;
        let duration_ms = self.context.random.between(lease_ms, 3 * lease_ms);
        self.context.schedule_after(duration_ms * MS, Event::Heal(FaultEnd::BlockedRoutes(routes)));
    }

    /// Blocks routes for a random time, usually too short for connections to time out.
    fn block_routes(&mut self, routes: Vec<(usize, usize)>) {
        self.context.blocked.extend(routes.iter().copied());
        let lag = self.context.timeouts.replica_lag_ms();
        let max_ms = if self.context.random.chance(200) { 5 * lag } else { 2 * lag };
        let duration_ms = self.context.random.between(lag / 50, max_ms);
        self.context.schedule_after(duration_ms * MS, Event::Heal(FaultEnd::BlockedRoutes(routes)));
    }

    /// Ends a temporary fault.
    pub fn end_fault(&mut self, end: FaultEnd) {
        match end {
            FaultEnd::BlockedRoutes(routes) => {
                for route in routes {
                    self.context.blocked.remove(&route);
                }
            }
            FaultEnd::SlowDisk(node) => self.machines[node].extra_sync_ms = 0,
            FaultEnd::ExtraLatency(node) => drop(self.context.extra_latency.remove(&node)),
            FaultEnd::FullDisk(node) => self.machines[node].disk.full = false,
            FaultEnd::ZoneUnset(node) => self.nameserver.restore_zone(node, &mut self.context),
            FaultEnd::FailoverDisabled if self.context.is_recovering_manually => {}
            FaultEnd::FailoverDisabled => {
                self.nameserver.set_auto_failover(true, &mut self.context)
            }
        }
    }

    /// Ends all faults and restarts the processes that are down.
    pub fn heal(&mut self) {
        trace!(self.context, "==== all faults are over");
        self.context.healed = true;
        self.context.blocked.clear();
        self.context.extra_latency.clear();
        self.nameserver.paused_until = 0;
        self.context.lasting_blocks.clear();
        self.nameserver.set_auto_failover(!self.context.is_recovering_manually, &mut self.context);
        for node in 0..self.machines.len() {
            let machine = &mut self.machines[node];
            machine.extra_sync_ms = 0;
            machine.disk.full = false;
            machine.paused_until = machine.paused_until.min(self.context.now);
            machine.frozen_until = machine.frozen_until.min(self.context.now);
            if machine.process.is_none() {
                machine.start_scheduled = true;
                self.context.schedule_after(0, Event::Start(node));
            }
        }
    }
}

/// Picks a fault with a probability proportional to its weight.
fn pick_weighted(random: &mut Random, faults: &[(Fault, u32)]) -> Option<Fault> {
    let total: u64 = faults.iter().map(|(_, weight)| u64::from(*weight)).sum();
    let mut drawn = random.below(total);
    for (fault, weight) in faults {
        match drawn.checked_sub(u64::from(*weight)) {
            Some(left) => drawn = left,
            None => return Some(*fault),
        }
    }
    None
}
