//! Faults that crash processes or make disks lose data.

use stela_meta_state::command::Register;
use stela_meta_state::state::Partition;
use stela_types::ids::Incarnation;

use super::clock::MS;
use super::context::{Event, trace};
use super::fault::Fault;
use super::nameserver::MetaEvent;
use super::tablet::{node_of, tablet_id_of};
use super::world::World;

impl World {
    /// Kills the process on a node and schedules its restart. If `machine_up` is set, the machine keeps running and
    /// closes the sockets, so the controller always notices promptly.
    pub(super) fn kill(&mut self, node: usize, machine_up: bool) {
        let machine = &mut self.machines[node];
        let generation = machine.generation;
        let Some(process) = machine.process.take() else { return };

        // A sync that is in progress may still reach the disk.
        if let Some(to) = process.syncing
            && self.context.random.chance(500)
        {
            machine.disk.sync(to);
        }

        let connections: Vec<_> = self
            .context
            .connections
            .iter()
            .filter(|(_, connection)| {
                connection.leader == (node, generation) || connection.follower == (node, generation)
            })
            .map(|(conn, _)| *conn)
            .collect();
        for conn in connections {
            let lossy = self.context.random.chance(700);
            self.context.break_connection(conn, lossy);
        }

        if let Some(stream_id) = process.heartbeat_stream {
            let noticed = machine_up || self.context.random.chance(300);
            let delay = if noticed { self.context.random.between(MS, 60 * MS) } else { 3_000 * MS };
            self.context
                .schedule_after(delay, Event::Meta(MetaEvent::StreamEnded(stream_id, noticed)));
        }

        machine.start_scheduled = true;
        let max_downtime_ms = self.context.profile.downtime_ms;
        let downtime_ms =
            if self.context.random.chance(300) { max_downtime_ms * 5 } else { max_downtime_ms };
        let downtime_ms = self.context.random.between(1, downtime_ms);
        self.context.schedule_after(downtime_ms * MS, Event::Start(node));
    }

    /// Kills the process and drops unsynced records from its disk.
    pub(super) fn power_cut(&mut self, node: usize) {
        self.kill(node, false);

        let machine = &mut self.machines[node];
        if machine.process.is_none() {
            let loss = machine.disk.power_cut(&mut self.context.random);
            trace!(self.context, "{node} loses {} unsynced records", loss.lost);
            self.context.coverage.lost_records += loss.lost;
            self.context.coverage.records_after_gap += loss.after_gap;

            machine.boot += 1;
            machine.clean = false;
            if self.nameserver.state.partitions.values().any(|partition| partition.may_lose_tail) {
                self.mark_data_lost(node);
            }
        }
    }

    /// Stops the process cleanly, after syncing its log.
    pub(super) fn stop(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.process.is_some() {
            machine.disk.sync(machine.disk.end());
            machine.clean = true;
            self.kill(node, true);
        }
    }

    /// Kills the process and makes its disk lose synced data, which the next process has to detect.
    pub(super) fn destroy_synced_data(&mut self, fault: Fault, node: usize) {
        self.kill(node, false);
        let registered = self.registered_incarnation(node);
        let machine = &mut self.machines[node];

        // The check of `min_insync_zones` still counts the writes that this disk has confirmed.
        if !self.context.profile.zones.is_empty() {
            machine.destroyed_disks.push(machine.disk.snapshot());
        }

        match fault {
            Fault::Wipe => machine.wipe(&mut self.context),
            Fault::RollBack => machine.roll_back(registered),
            Fault::Restore => {
                machine.restore(registered, self.nameserver.positions.recorded_for(registered))
            }
            _ => {
                machine.disk.recover();
                let key = machine.disk.corrupt_random_entry(&mut self.context.random);
                trace!(self.context, "{node}: the log of {key:?} is corrupt");
            }
        }
        self.mark_data_lost(node);
    }

    /// Restores a random subset of the disks from their snapshots at the same time.
    pub(super) fn restore_all(&mut self) {
        for node in 0..self.machines.len() {
            if self.has_stale_snapshot(node) && self.context.random.chance(700) {
                self.destroy_synced_data(Fault::Restore, node);
            }
        }
    }

    /// Returns whether the node has a disk snapshot from its registered incarnation that the nameservers must detect as
    /// stale.
    fn has_stale_snapshot(&self, node: usize) -> bool {
        let incarnation = self.registered_incarnation(node);
        self.machines[node]
            .has_snapshot_within(incarnation, self.nameserver.positions.recorded_for(incarnation))
    }

    /// Makes a running process discover a corrupt synced record in a random partition.
    pub(super) fn corrupt_while_running(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.process.is_none() || machine.lost_data {
            return;
        }

        let keys: Vec<_> = machine
            .process
            .iter()
            .flat_map(|process| process.shard.partitions.keys())
            .copied()
            .collect();
        let Some(key) = self.context.random.pick(&keys).copied() else { return };

        trace!(self.context, "{node}: the log of {key} is found to be corrupt");
        machine.disk.mark_corrupt(key);
        machine.found_corrupt.insert(key);
        machine.with_process(&mut self.context, |shard_context| shard_context.quarantine(key));
    }

    /// Returns whether the tablet is registered with its current directory and address. If both changed at the same
    /// time, the nameservers would treat it as a new tablet.
    pub(super) fn has_registered_identity(&self, node: usize) -> bool {
        let machine = &self.machines[node];
        self.nameserver.state.tablets.get(&tablet_id_of(node)).is_some_and(|tablet| {
            tablet.endpoint == machine.endpoint
                && tablet.dir_uuid == format!("directory{}", machine.directory.id)
        })
    }

    /// Kills the tablet, and lets a clone of its directory register and exit. (The nameserver would reject the clone
    /// while the original is running.) The original has to prove again that its disk is intact when it restarts.
    pub(super) fn register_clone(&mut self, node: usize) {
        let Some(original) = self.registration(node) else { return };
        self.kill(node, true);

        let incarnation = Incarnation(self.context.next_id() << 20);
        let starts = original.starts.into_iter().chain([incarnation]).collect();
        let generation = self.machines[node].generation;
        let register = Register { starts, ..original };

        let delay = self.context.latency();
        self.context
            .schedule_after(delay, Event::Meta(MetaEvent::Register((node, generation), register)));
        self.mark_data_lost(node);
    }

    /// Records that a node has lost data, so that the checks no longer rely on its disk.
    fn mark_data_lost(&mut self, node: usize) {
        self.machines[node].record_data_loss();
        self.context.oracle.forget_sent_epochs(node);
        self.nameserver.nodes_with_data_loss.insert(node);
    }

    fn registered_incarnation(&self, node: usize) -> Incarnation {
        let tablet = self.nameserver.state.tablets.get(&tablet_id_of(node));
        tablet.map(|tablet| tablet.incarnation).unwrap_or_default()
    }

    /// Returns whether the fault is possible now and stays within the failure model that the guarantees assume.
    pub(super) fn can_inject(&self, fault: Fault, node: usize) -> bool {
        let machine = &self.machines[node];
        match fault {
            Fault::PowerCut => self.may_lose_data(node, |partition| partition.may_lose_tail),
            // A blackout is recoverable if the members lose only their unsynced log tails (R15).
            Fault::Blackout => self.context.profile.allow_total_loss || self.all_members_intact(),
            Fault::Restore => self.has_stale_snapshot(node) && self.may_lose_data(node, |_| true),
            // The operator has to choose among the replicas afterwards.
            Fault::RestoreAll => self.context.profile.allow_total_loss,
            Fault::RollBack => {
                machine.has_snapshot_before(self.registered_incarnation(node))
                    && self.may_lose_data(node, |_| true)
            }
            Fault::Move | Fault::Exchange => self.has_registered_identity(node),
            Fault::Clone => {
                self.has_registered_identity(node) && self.may_lose_data(node, |_| true)
            }
            Fault::LogCorruption | Fault::RuntimeCorruption => {
                machine.disk.end() > 0 && self.may_lose_data(node, |_| true)
            }
            Fault::Wipe => self.has_registered_identity(node) && self.may_lose_data(node, |_| true),
            _ => true,
        }
    }

    fn all_members_intact(&self) -> bool {
        let mut partitions = self.nameserver.state.partitions.values();
        self.nameserver.nodes_with_data_loss.is_empty()
            && partitions.all(|partition| partition.in_sync.iter().all(|member| !member.untrusted))
    }

    /// Returns whether the node's disk may lose data. That requires another trusted, intact member in the in-sync set
    /// of every affected partition (guarantee 1), unless the profile allows total loss.
    fn may_lose_data(&self, node: usize, affected: impl Fn(&Partition) -> bool) -> bool {
        let mut partitions =
            self.nameserver.state.partitions.iter().filter(|(_, partition)| affected(partition));
        self.context.profile.allow_total_loss
            || partitions.all(|(key, partition)| {
                partition.in_sync.iter().filter(|member| !member.untrusted).any(|member| {
                    let other = node_of(member.tablet);
                    other != node
                        && !self.nameserver.nodes_with_data_loss.contains(&other)
                        && !self.machines[other].has_corrupt_replica(*key)
                })
            })
    }
}
