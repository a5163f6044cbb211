//! A simulated tablet: its replicas, and the memory, disk space and CPU time that they use.

use std::collections::BTreeMap;

use stela_common::clock::Millis;
use stela_meta::control::detectors::failure_detector::StreamId;
use stela_proto::heartbeat as pb;
use stela_types::ids::{Epoch, Incarnation, PartitionKey, TabletId};

use super::machine::{DISK_RESERVE_BYTES, Machine};
use super::workload::Workload;

/// The progress of a replica that has all the data of its partition.
pub const COMPLETE_PER_MILLE: u64 = 1000;

/// The end of an outage from which a tablet never returns.
pub const NEVER: Millis = Millis(u64::MAX);

/// A follower needs this much of its leader's CPU time.
const FOLLOWER_CPU_PERCENT: u64 = 20;

/// A tablet reports that it is short of disk space below this much free space.
const SHORT_DISK_BYTES: u64 = DISK_RESERVE_BYTES * 5 / 4;

/// A replica on a simulated tablet.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replica {
    /// The current size and load of the partition.
    pub workload: Workload,
    /// The share of the partition's data that the replica has.
    pub copied_per_mille: u64,
    pub epoch: Epoch,
    pub is_leading: bool,
    /// The last epoch in which the replica surrendered its leadership.
    pub surrendered: Epoch,
    /// The modulus of the replica's keys.
    pub modulus: u32,
    /// The child for whose split the replica is prepared, or 0.
    pub prepared_child: u32,
    /// Whether the controller has the replica's current report.
    pub is_reported: bool,
}

impl Replica {
    /// Returns the resources that the replica uses now.
    pub fn usage(&self) -> Workload {
        let percent = if self.is_leading { 100 } else { FOLLOWER_CPU_PERCENT };
        let millicores = self.workload.millicores * percent / 100;
        Workload { millicores, ..self.workload.scaled(self.copied_per_mille) }
    }
}

/// A simulated tablet.
#[derive(Debug)]
pub struct Tablet {
    pub id: TabletId,
    pub endpoint: String,
    pub machine: Machine,
    pub incarnation: Incarnation,
    pub replicas: BTreeMap<PartitionKey, Replica>,
    /// The end of the current outage, during which the tablet reaches no other server.
    pub down_until: Option<Millis>,
    /// The open heartbeat stream.
    pub stream: Option<StreamId>,
    /// The deleted replicas that the next heartbeat confirms.
    pub deleted: Vec<pb::Removed>,
    /// The disk space that other applications use.
    pub foreign_bytes: u64,
    pub has_slow_disk: bool,
    /// Whether the tablet accepts no data, because it has run into its disk reserve.
    pub is_disk_full: bool,
    /// The last time at which the tablet was low on space.
    pub low_on_space_at: Option<Millis>,
    /// The CPU time in the last two steps, over which a tablet averages its load.
    recent_millicores: [u64; 2],
}

impl Tablet {
    pub fn new(id: TabletId, endpoint: String, machine: Machine, incarnation: Incarnation) -> Self {
        Self {
            id,
            endpoint,
            machine,
            incarnation,
            replicas: BTreeMap::new(),
            down_until: None,
            stream: None,
            deleted: Vec::new(),
            foreign_bytes: 0,
            has_slow_disk: false,
            is_disk_full: false,
            low_on_space_at: None,
            recent_millicores: [0; 2],
        }
    }

    pub fn is_up(&self) -> bool {
        self.down_until.is_none()
    }

    /// Returns the resources that all replicas use now.
    pub fn usage(&self) -> Workload {
        self.replicas.values().map(Replica::usage).sum()
    }

    /// Returns the disk space that remains free at the given usage.
    pub fn disk_free(&self, usage: Workload) -> u64 {
        self.machine.disk_capacity.saturating_sub(self.foreign_bytes + usage.disk)
    }

    /// Returns whether the tablet reports `short` at the given usage.
    pub fn is_short(&self, usage: Workload) -> bool {
        usage.memory * 10 > self.machine.memory_limit * 9
            || self.disk_free(usage) < SHORT_DISK_BYTES
    }

    /// Returns whether the tablet is low on space, as the manual defines it.
    pub fn is_low_on_space(&self) -> bool {
        let usage = self.usage();
        self.is_short(usage) || self.disk_free(usage) < usage.disk / 10
    }

    /// Returns whether the tablet is low on space, or so close to it that the controller may treat it as such.
    pub fn is_nearly_low_on_space(&self) -> bool {
        let usage = self.usage();
        usage.memory * 4 > self.machine.memory_limit * 3
            || self.disk_free(usage) < (2 * DISK_RESERVE_BYTES).max(usage.disk / 4)
    }

    /// Lets another application use up the disk until only `free` bytes are left.
    pub fn fill_disk(&mut self, free: u64) {
        self.foreign_bytes += self.disk_free(self.usage()).saturating_sub(free);
    }

    /// Returns the recent thread utilization in percent.
    pub fn load_percent(&self) -> u32 {
        let millicores = self.recent_millicores.iter().sum::<u64>() / 2;
        (millicores / 10 / u64::from(self.machine.threads)).min(100) as u32
    }

    /// Measures the load and the free space. The simulation calls this once per step.
    pub fn measure(&mut self, now: Millis) {
        let usage = self.usage();
        self.recent_millicores = [self.recent_millicores[1], usage.millicores];
        let needed = if self.is_disk_full { SHORT_DISK_BYTES } else { DISK_RESERVE_BYTES };
        self.is_disk_full = self.disk_free(usage) < needed;
        if self.is_low_on_space() {
            self.low_on_space_at = Some(now);
        }
    }
}
