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
        let roles: Vec<Role> =
            Role::ALL.into_iter().filter(|role| fault.applies_to(*role)).collect();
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
        let node_count = self.machines.len();
        (node + 1 + self.context.random.index(node_count - 1)) % node_count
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
        if let Some(point) = point
            && matches!(fault, Fault::Kill | Fault::PowerCut)
            && self.machines[node].process.is_some()
        {
            self.context.coverage.record_crash(point);
        }

        trace!(self.context, "---- {fault}: {node}");
        self.start_fault(fault, node);
    }

    /// Makes a fault take effect, and schedules its end if it is temporary.
    fn start_fault(&mut self, fault: Fault, node: usize) {
        match fault {
            Fault::Kill => self.kill(node, true),
            Fault::PowerCut => self.power_cut(node),
            Fault::Blackout => {
                for node in 0..self.machines.len() {
                    self.power_cut(node);
                }
            }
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
            Fault::Exchange => self.exchange_addresses(node),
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
                self.schedule_end(100, 2500, FaultEnd::ExtraLatency(node));
            }
            Fault::Break => self.break_random_connection(node),
            Fault::Cut => {
                let other = self.pick_other_node(node);
                self.block_routes(vec![(node, other), (other, node)]);
            }
            Fault::CutOneWay => {
                let other = self.pick_other_node(node);
                self.block_routes(vec![(node, other)]);
            }
            Fault::InboundBlocked => self.block_inbound(node),
            Fault::CutOff => self.cut_from_nameservers(node),
            Fault::Isolate => self.isolate(node),
            Fault::Split => self.split(node),
            Fault::WrongSuspicion => self.nameserver.suspect(node, &self.context),
            Fault::SlowDisk => {
                let hangs = self.context.random.chance(100);
                let max_ms = if hangs { 4000 } else { 600 };
                self.machines[node].extra_sync_ms = self.context.random.between(20, max_ms);
                self.schedule_end(100, 2500, FaultEnd::SlowDisk(node));
            }
            Fault::FullDisk => {
                self.machines[node].disk.full = true;
                self.schedule_end(5, 500, FaultEnd::FullDisk(node));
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
            Fault::OldView => self.resend_last_message(node),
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
                self.schedule_end(100, 2000, FaultEnd::FailoverDisabled);
            }
            Fault::NewTable => self.nameserver.create_table(&mut self.context),
            Fault::DropTable => self.nameserver.drop_table(&mut self.context),
            Fault::Options => self.nameserver.change_table(&mut self.context),
            Fault::ReplicaCount => self.nameserver.change_replica_count(&mut self.context),
            Fault::ZoneUnset => {
                self.nameserver.set_zone(node, "", &mut self.context);
                self.schedule_end(10, 400, FaultEnd::ZoneUnset(node));
            }

            // Message faults are injected where the message is sent.
            Fault::HoldProposal
            | Fault::LoseReply
            | Fault::Repeat
            | Fault::LateRegistration
            | Fault::LoseRequest
            | Fault::RepeatRequest => {}
        }
    }

    /// Schedules the end of a fault after a random time between the two bounds.
    fn schedule_end(&mut self, min_ms: u64, max_ms: u64, end: FaultEnd) {
        let duration_ms = self.context.random.between(min_ms, max_ms);
        self.context.schedule_after(duration_ms * MS, Event::Heal(end));
    }

    /// Restarts this tablet and a random other one with their addresses swapped.
    fn exchange_addresses(&mut self, node: usize) {
        let other = self.pick_other_node(node);
        if !self.has_registered_identity(other) {
            return;
        }

        self.kill(node, true);
        self.kill(other, true);

        let other_endpoint = self.machines[other].endpoint.clone();
        let own_endpoint = std::mem::replace(&mut self.machines[node].endpoint, other_endpoint);
        self.machines[other].endpoint = own_endpoint;
    }

    /// Breaks one of the tablet's connections, which may lose messages in flight.
    fn break_random_connection(&mut self, node: usize) {
        let connections: Vec<_> = self
            .context
            .connections
            .iter()
            .filter(|(_, connection)| {
                !connection.broken && (connection.leader.0 == node || connection.follower.0 == node)
            })
            .map(|(conn, _)| *conn)
            .collect();

        if let Some(conn) = self.context.random.pick(&connections).copied() {
            self.context.break_connection(conn, true);
        }
    }

    /// Blocks one or both directions between the tablet and the nameservers.
    fn cut_from_nameservers(&mut self, node: usize) {
        let routes = match self.context.random.below(4) {
            0 => vec![(node, NAMESERVER)],
            1 => vec![(NAMESERVER, node)],
            _ => vec![(node, NAMESERVER), (NAMESERVER, node)],
        };
        self.block_routes(routes);
    }

    /// Cuts the tablet off from all other servers, possibly for longer than its lease.
    fn isolate(&mut self, node: usize) {
        let peers = (0..self.machines.len()).filter(|peer| *peer != node).chain([NAMESERVER]);
        let routes: Vec<_> = peers.flat_map(|peer| [(node, peer), (peer, node)]).collect();
        self.context.blocked.extend(routes.iter().copied());

        let lag_ms = self.context.timeouts.replica_lag_ms();
        let lease_ms = self.context.timeouts.lease_ms;
        self.schedule_end(lag_ms / 2, 2 * lease_ms, FaultEnd::BlockedRoutes(routes));
    }

    /// Schedules a late duplicate of the last controller message that sent views to the tablet.
    fn resend_last_message(&mut self, node: usize) {
        if let Some((generation, message)) = self.nameserver.last_messages.get(&node).cloned() {
            let delay_ms = self.context.random.between(0, 3000);
            let event = Event::StaleMessage(node, generation, Box::new(message));
            self.context.schedule_after(delay_ms * MS, event);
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
        let mut routes: Vec<_> = (0..self.machines.len())
            .filter(|peer| *peer != node)
            .map(|peer| (peer, node))
            .collect();
        let other = self.pick_other_node(node);
        if self.context.random.chance(600) {
            routes.push((node, other));
        }

        if let Some(third) = (0..self.machines.len()).find(|peer| *peer != node && *peer != other)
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
        self.schedule_end(lease_ms, 3 * lease_ms, FaultEnd::BlockedRoutes(routes));
    }

    /// Blocks routes for a random time, usually too short for connections to time out.
    fn block_routes(&mut self, routes: Vec<(usize, usize)>) {
        self.context.blocked.extend(routes.iter().copied());
        let lag = self.context.timeouts.replica_lag_ms();
        let max_ms = if self.context.random.chance(200) { 5 * lag } else { 2 * lag };
        self.schedule_end(lag / 50, max_ms, FaultEnd::BlockedRoutes(routes));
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

    /// Restarts a tablet that still has a replica which it found corrupt while running. Its registration makes that
    /// replica untrusted, which the simulated operator needs for an unclean election.
    fn restart_if_corrupt(&mut self, node: usize) {
        let machine = &self.machines[node];
        let is_corrupt = machine.found_corrupt.iter().any(|key| machine.has_corrupt_replica(*key));
        if is_corrupt && self.context.profile.allow_total_loss {
            self.stop(node);
        }
    }

    /// Ends all faults and restarts the processes that are down.
    pub fn heal(&mut self) {
        trace!(self.context, "==== all faults are over");
        self.context.healed = true;
        self.context.blocked.clear();
        self.context.extra_latency.clear();
        self.context.distances.clear();
        self.nameserver.paused_until = 0;
        self.context.lasting_blocks.clear();
        self.nameserver.set_auto_failover(!self.context.is_recovering_manually, &mut self.context);

        for node in 0..self.machines.len() {
            self.restart_if_corrupt(node);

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
            Some(remainder) => drawn = remainder,
            None => return Some(*fault),
        }
    }
    None
}
