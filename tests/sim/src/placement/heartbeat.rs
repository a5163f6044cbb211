//! Builds the heartbeats of a simulated tablet.

use std::cmp::Reverse;

use stela_common::clock::Millis;
use stela_proto::common::{Locality, Resources};
use stela_proto::heartbeat as pb;
use stela_types::ids::PartitionKey;
use stela_types::level::Level;

use super::machine::{DISK_RESERVE_BYTES, zone_name};
use super::tablet::{Replica, Tablet};

const MAX_BUSIEST_PARTITIONS: usize = 16;

impl Tablet {
    /// Returns whether a replica has changed since the last heartbeat.
    pub fn has_unreported_changes(&self) -> bool {
        self.replicas.values().any(|replica| !replica.is_reported)
    }

    /// Returns the next heartbeat, which reports the replicas that have changed.
    pub fn next_heartbeat(&mut self, known_index: u64, now: Millis) -> pb::HeartbeatUp {
        let mut reports = Vec::new();
        for (key, replica) in self.replicas.iter_mut().filter(|(_, replica)| !replica.is_reported) {
            replica.is_reported = true;
            reports.push(report(*key, replica));
        }

        let machine = self.machine;
        let usage = self.usage();
        let host =
            if machine.names_host { format!("host-{}", machine.host) } else { String::new() };

        pb::HeartbeatUp {
            tablet: self.id.0,
            incarnation: self.incarnation.0,
            sent: now.0,
            known_index,
            reports,
            removed: std::mem::take(&mut self.deleted),
            ask_lease: true,
            level: Level::KNOWN.0,
            short: self.is_short(usage),
            load: self.load_percent() + 1,
            threads: machine.threads,
            locality: Some(Locality { zone: zone_name(machine.zone), host }),
            resources: Some(Resources {
                memory_limit: machine.memory_limit,
                memory_used: usage.memory,
                disk_total: machine.disk_capacity,
                disk_free: self.disk_free(usage),
                disk_reserve: DISK_RESERVE_BYTES,
            }),
            busiest: self.busiest_partitions(),
            ..pb::HeartbeatUp::default()
        }
    }

    fn busiest_partitions(&self) -> Vec<pb::PartitionLoad> {
        let led = self
            .replicas
            .iter()
            .filter(|(_, replica)| replica.is_leading && replica.workload.millicores > 0);
        let mut led: Vec<_> =
            led.map(|(key, replica)| (Reverse(replica.workload.millicores), *key)).collect();
        let total: u64 = led.iter().map(|(Reverse(millicores), _)| millicores).sum();
        led.sort_unstable();
        led.truncate(MAX_BUSIEST_PARTITIONS);

        let load = |(Reverse(millicores), key): (Reverse<u64>, PartitionKey)| pb::PartitionLoad {
            tid: key.tid.0,
            pid: key.pid.0,
            share_per_mille: (millicores * 1000 / total) as u32,
        };
        led.into_iter().map(load).collect()
    }
}

fn report(key: PartitionKey, replica: &Replica) -> pb::ReplicaReport {
    let usage = replica.usage();
    pb::ReplicaReport {
        tid: key.tid.0,
        pid: key.pid.0,
        epoch: replica.epoch.0,
        leading: replica.is_leading,
        serving: replica.is_leading,
        surrendered: replica.surrendered.0,
        modulus: replica.modulus,
        prepared_child: replica.prepared_child,
        epoch_start: replica.is_leading.then_some(0),
        memory: usage.memory,
        disk: usage.disk,
        data_bytes: usage.disk,
        ..pb::ReplicaReport::default()
    }
}
