//! Measures the real duration of planning passes in a large cluster.
//!
//! Each situation runs until the controller has been free to act for a while. The measured time is that of a whole
//! pass, which plans twice. It excludes the simulated tablets and the state machine.

use std::time::Duration;

use stela_meta_state::job::JobKind;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::schema::Table;

use super::cluster::Cluster;
use super::machine::{GIB, MIB, Machine};
use super::tablet::NEVER;
use super::violation::{Invariant, Verdict, Violation};
use super::workload::Workload;

/// A planning pass must take less than this.
pub const PASS_TIME_LIMIT: Duration = Duration::from_secs(1);

/// Balancing starts after 12 steps, and the replacement of lost tablets after 15.
const STEPS: usize = 24;

/// A large cluster can always keep the controller busy, so the passes of a step are limited.
const MAX_PASSES_PER_STEP: usize = 4;

const REPLICAS: u32 = 3;
const PARTITION_WORKLOAD: Workload = Workload { disk: 256 * MIB, memory: 32 * MIB, millicores: 2 };

/// The size of the measured cluster.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// The number of tablets, each on its own host.
    pub tablets: u32,
    /// The number of tables.
    pub tables: u32,
    /// The number of partitions of each table.
    pub partitions_per_table: u32,
}

impl Size {
    /// The size for which [`PASS_TIME_LIMIT`] is promised.
    pub const FULL: Self = Self { tablets: 1_000, tables: 100, partitions_per_table: 1_000 };
}

/// A state of the cluster that stresses a different part of the planner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Situation {
    /// Every partition has a replica in each of three zones, and nothing needs to move.
    Balanced,
    /// Every partition has two replicas in one zone, which no move can repair.
    TwoZones,
    /// Every partition has all its replicas in one of three zones.
    Misplaced,
    /// One of three zones is lost, and the others have room for its replicas.
    ZoneLost,
    /// One of three zones is lost, and the others are too full for its replicas.
    ZoneLostWithoutRoom,
    /// A tenth of the tablets have just joined and are empty.
    NewTablets,
    /// A `scaleout` job fills the new tablets.
    ScaleOut,
}

/// The result of one situation.
#[derive(Clone, Copy, Debug)]
pub struct Measurement {
    /// The duration of the slowest planning pass.
    pub slowest_pass: Duration,
    /// The number of copies that the controller queued.
    pub copies: usize,
}

impl Situation {
    /// All situations.
    pub const ALL: [Self; 7] = [
        Self::Balanced,
        Self::TwoZones,
        Self::Misplaced,
        Self::ZoneLost,
        Self::ZoneLostWithoutRoom,
        Self::NewTablets,
        Self::ScaleOut,
    ];

    /// Returns a short description.
    pub fn description(self) -> &'static str {
        match self {
            Self::Balanced => "balanced and idle",
            Self::TwoZones => "3 replicas in 2 zones",
            Self::Misplaced => "everything misplaced",
            Self::ZoneLost => "a zone lost",
            Self::ZoneLostWithoutRoom => "a zone lost, no room elsewhere",
            Self::NewTablets => "new empty tablets",
            Self::ScaleOut => "scaleout job",
        }
    }

    /// Returns whether the controller must copy replicas in this situation.
    pub(super) fn needs_copies(self) -> bool {
        !matches!(self, Self::Balanced | Self::TwoZones | Self::ZoneLostWithoutRoom)
    }

    /// Runs the controller in this situation.
    ///
    /// # Errors
    /// Fails if the controller rejects a request, or if it does none of the work that the situation calls for.
    pub fn measure(self, size: Size) -> Result<Measurement, Violation> {
        let mut cluster = self.build(size)?;
        self.disturb(&mut cluster)?;

        for _ in 0..STEPS {
            cluster.advance_time()?;
            for _ in 0..MAX_PASSES_PER_STEP {
                if !cluster.run_round()? {
                    break;
                }
            }
        }

        // A fast pass proves nothing if the controller has skipped its work.
        let copies = cluster.state.ops.values().filter(|op| op.kind.is_transfer()).count();
        if copies == 0 && self.needs_copies() {
            let description = format!("no replica moved in the situation '{}'", self.description());
            return Err(cluster.violation(Invariant::Converges, description));
        }
        Ok(Measurement { slowest_pass: cluster.controller.slowest_pass, copies })
    }

    /// Builds the cluster. Tablets are assigned to zones round-robin, and so are replicas to the tablets of a zone.
    fn build(self, size: Size) -> Verdict<Cluster> {
        let zones = if self == Self::TwoZones { 2 } else { 3 };
        let machine = |number: u32| Machine {
            memory_limit: 64 * GIB,
            disk_capacity: 1024 * GIB,
            ..Machine::new(number % zones + 1, number)
        };
        let mut cluster = Cluster { oracle: None, ..Cluster::empty() };
        cluster.bootstrap(Level::KNOWN, &(0..size.tablets).map(machine).collect::<Vec<_>>())?;

        let has_new_tablets = matches!(self, Self::NewTablets | Self::ScaleOut);
        let used_tablets = if has_new_tablets { size.tablets * 9 / 10 } else { size.tablets };
        let tablets_of =
            |zone: u32| (zone + 1..=used_tablets).step_by(zones as usize).map(TabletId).cycle();
        let mut next_tablets: Vec<_> = (0..zones).map(tablets_of).collect();
        let zone_stride = u32::from(self != Self::Misplaced);

        for table in 0..size.tables {
            let partitions = size.partitions_per_table;
            let place = |number: u32| -> Vec<TabletId> {
                // The leaders change their zone after one round of its tablets, so that every tablet leads.
                let leader_zone = number / (used_tablets / zones);
                let replica_zones = (0..REPLICAS).map(|i| (leader_zone + i * zone_stride) % zones);
                replica_zones.filter_map(|zone| next_tablets[zone as usize].next()).collect()
            };

            let placement = (table * partitions..(table + 1) * partitions).map(place).collect();
            let definition = Table::new(&format!("t{table}"), partitions, REPLICAS);
            let tid = cluster.create_table_on(definition, placement)?;
            for pid in 0..partitions {
                cluster.set_workload(PartitionKey::new(tid.0, pid), PARTITION_WORKLOAD);
            }
        }
        Ok(cluster)
    }

    fn disturb(self, cluster: &mut Cluster) -> Verdict {
        if self == Self::ZoneLostWithoutRoom {
            // Every tablet is just below the 90% at which it would be low on space.
            cluster.has_noise = false;
            for tablet in cluster.tablets.values_mut() {
                tablet.machine.memory_limit = (tablet.usage().memory * 1000 / 899).max(MIB);
            }
        }

        if matches!(self, Self::ZoneLost | Self::ZoneLostWithoutRoom) {
            let lost = cluster.tablets.values().filter(|tablet| tablet.machine.zone == 1);
            for id in lost.map(|tablet| tablet.id).collect::<Vec<_>>() {
                cluster.disconnect(id, NEVER);
            }
        }

        if self == Self::ScaleOut {
            cluster.start_job(JobKind::ScaleOut, &[])?;
        }
        Ok(())
    }
}
