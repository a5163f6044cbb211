//! Formats a cluster for the report of a violation.

use std::fmt;

use stela_meta_state::state::Partition;
use stela_types::ids::PartitionKey;

use super::cluster::Cluster;
use super::machine::MIB;
use super::tablet::Tablet;

/// The maximum number of tablets, and of partitions, in a dump.
const MAX_ROWS: usize = 100;
/// The number of most recent operations in a dump.
const MAX_OPS: usize = 20;

impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = &self.state;
        writeln!(
            f,
            "at {} s: level {}, auto_balance {}, leaders_together {}; sizes are in MiB",
            self.now.0 / 1000,
            state.level.0,
            state.auto_balance(),
            state.leaders_together()
        )?;
        for tablet in self.tablets.values().take(MAX_ROWS) {
            self.dump_tablet(f, tablet)?;
        }

        writeln!(f, "replicas are tablet(zone/host); * marks the leader, ? a replica out of sync")?;
        for (key, partition) in state.partitions.iter().take(MAX_ROWS) {
            self.dump_partition(f, *key, partition)?;
        }

        for (id, job) in &state.jobs {
            let kind = job.kind.word();
            let status = job.status;
            writeln!(f, "  job {id}: {kind} {:?} {status:?} {}", job.tablets, job.reason)?;
        }

        for (id, op) in state.ops.iter().skip(state.ops.len().saturating_sub(MAX_OPS)) {
            let started = (op.start * 1000).saturating_sub(self.wall_ms() - self.now.0) / 1000;
            write!(f, "  op {id} at {started} s: {:?} of {} on {}", op.kind, op.key, op.tablet)?;
            if let Some(to) = op.to {
                write!(f, " to {to}")?;
            }
            writeln!(f, ", {:?} {}", op.status, op.reason)?;
        }
        Ok(())
    }
}

impl Cluster {
    fn dump_tablet(&self, f: &mut fmt::Formatter<'_>, tablet: &Tablet) -> fmt::Result {
        let machine = tablet.machine;
        let usage = tablet.usage();
        write!(
            f,
            "  tablet {:>2} ({}/{}): memory {:>5} of {:>5}, disk {:>6} with {:>6} free, load {:>3}% of {} \
             threads, {:>2} replicas, {:>2} leaders",
            tablet.id,
            machine.zone,
            machine.host,
            usage.memory / MIB,
            machine.memory_limit / MIB,
            usage.disk / MIB,
            tablet.disk_free(usage) / MIB,
            tablet.load_percent(),
            machine.threads,
            tablet.replicas.len(),
            tablet.replicas.values().filter(|replica| replica.is_leading).count(),
        )?;

        let conditions = [
            (!tablet.is_up(), "down"),
            (!self.state.is_healthy(tablet.id), "offline"),
            (
                self.state.tablets.get(&tablet.id).is_some_and(|registered| registered.leaving),
                "leaving",
            ),
            (tablet.is_low_on_space(), "low on space"),
            (tablet.is_disk_full, "full"),
            (tablet.has_slow_disk, "slow"),
        ];
        for (_, condition) in conditions.iter().filter(|(applies, _)| *applies) {
            write!(f, ", {condition}")?;
        }
        writeln!(f)
    }

    fn dump_partition(
        &self,
        f: &mut fmt::Formatter<'_>,
        key: PartitionKey,
        partition: &Partition,
    ) -> fmt::Result {
        let workload = self.workloads.get(&key).copied().unwrap_or_default();
        let disk = workload.disk / MIB;
        let memory = workload.memory / MIB;
        let cpu = workload.millicores;
        write!(f, "  {:<6} disk {disk:>4}, memory {memory:>4}, CPU {cpu:>4}m:", key.to_string())?;

        for id in partition.replicas.iter().map(|replica| replica.tablet) {
            let machine = self.tablets[&id].machine;
            let mark = match partition.member(id) {
                _ if id == partition.leader => "*",
                None => "?",
                Some(_) => "",
            };
            write!(f, " {mark}{id}({}/{})", machine.zone, machine.host)?;
        }

        let leader_zone = self.state.tables[&key.tid].options.leader_zone;
        if !leader_zone.is_none() {
            write!(f, ", leader_zone {leader_zone}")?;
        }
        if !partition.queue.is_empty() {
            write!(f, ", open operations {:?}", partition.queue)?;
        }
        writeln!(f)
    }
}
