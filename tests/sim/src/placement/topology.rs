//! Generates random clusters: their failure domains, capacities and tables.

use stela_meta_state::state::LEADERS_TOGETHER;
use stela_types::ids::{PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::Table;

use super::cluster::Cluster;
use super::coverage::Counter;
use super::machine::{DISK_RESERVE_BYTES, GIB, MIB, Machine, NO_ZONE, ZoneNumber, zone_name};
use super::violation::Verdict;
use super::workload::Workload;
use crate::random::Random;

const MAX_ZONES: u64 = 4;
const MAX_REPLICAS: u64 = 5;
const MAX_PARTITIONS_PER_TABLE: u64 = 12;

/// Returns a random element of a non-empty array.
pub fn one_of<T: Copy, const N: usize>(random: &mut Random, choices: [T; N]) -> T {
    choices[random.index(N)]
}

/// The properties that the machines and tables of one random cluster share.
pub struct Topology {
    /// The number of zones, or 0 if the tablets have none.
    zones: u64,
    /// The machine of which all others are variations.
    typical: Machine,
    has_unequal_capacities: bool,
    /// The highest CPU load of a partition.
    max_millicores: u64,
}

impl Topology {
    pub fn random(random: &mut Random) -> Self {
        let typical = Machine {
            names_host: random.chance(300),
            memory_limit: one_of(random, [256 * MIB, GIB, 4 * GIB]),
            disk_capacity: one_of(random, [8 * GIB, 32 * GIB, 128 * GIB]),
            ..Machine::new(NO_ZONE, 0)
        };
        Self {
            zones: random.between(0, MAX_ZONES),
            typical,
            has_unequal_capacities: random.chance(500),
            max_millicores: one_of(random, [0, 0, 10, 10, 10, 1_500]),
        }
    }

    /// Starts the tablets, and creates and fills the tables. No simulated time passes.
    pub fn build(&self, cluster: &mut Cluster, random: &mut Random) -> Verdict {
        cluster.bootstrap(Level::KNOWN, &self.machines(random))?;
        if random.chance(100) {
            cluster.configure(LEADERS_TOGETHER, true)?;
        }

        for _ in 0..random.between(1, 4) {
            let table = self.table(cluster, random);
            let tid = if random.chance(500) {
                cluster.coverage.count(Counter::TablePlacedByPolicy);
                cluster.create_table(table)?
            } else {
                cluster.coverage.count(Counter::TablePlacedAtRandom);
                let placement = random_placement(cluster, &table, random);
                Some(cluster.create_table_on(table, placement)?)
            };

            if let Some(tid) = tid {
                self.fill_table(cluster, tid, random);
            }
            cluster.send_heartbeats(|_| true)?;
        }
        Ok(())
    }

    fn machines(&self, random: &mut Random) -> Vec<Machine> {
        let (zones, max_hosts) = match self.zones {
            0 => (NO_ZONE..=NO_ZONE, 6),
            zones => (1..=zones as ZoneNumber, if zones == 1 { 5 } else { 3 }),
        };
        let max_tablets_per_host = random.between(1, 3);

        let mut machines = Vec::new();
        let mut host = 0;
        for zone in zones {
            for _ in 0..random.between(1, max_hosts) {
                host += 1;
                for _ in 0..random.between(1, max_tablets_per_host) {
                    machines.push(self.machine(zone, host, random));
                }
            }
        }
        machines
    }

    fn machine(&self, zone: ZoneNumber, host: u32, random: &mut Random) -> Machine {
        let mut machine = Machine { zone, host, ..self.typical };
        if self.has_unequal_capacities {
            let percent = one_of(random, [50, 95, 100, 100, 200, 400]);
            let disk_percent = if random.chance(700) { percent } else { random.between(50, 400) };
            machine.memory_limit = machine.memory_limit * percent / 100;
            machine.disk_capacity = machine.disk_capacity * disk_percent / 100;
            machine.threads = one_of(random, [2, 4, 8]);
        }
        machine
    }

    /// Returns a machine for a joining tablet: on a known host, on a new host, or in a new zone.
    pub fn additional_machine(&self, cluster: &Cluster, random: &mut Random) -> Machine {
        let machines: Vec<Machine> =
            cluster.tablets.values().map(|tablet| tablet.machine).collect();
        let neighbor = machines[random.index(machines.len())];
        let new_host = machines.iter().map(|machine| machine.host).max().unwrap_or(0) + 1;
        let (zone, host) = match random.below(4) {
            0 => (neighbor.zone, neighbor.host),
            1 if self.zones > 0 => (self.zones as ZoneNumber + 1, new_host),
            _ => (neighbor.zone, new_host),
        };

        let mut machine = self.machine(zone, host, random);
        if random.chance(200) {
            machine.memory_limit /= 8;
        }
        machine
    }

    /// Returns the definition of another table.
    pub fn table(&self, cluster: &Cluster, random: &mut Random) -> Table {
        let replicas = one_of(random, [1, 2, 2, 2, 3, 3, 3, 3, 4, MAX_REPLICAS]);
        let replicas = replicas.min(cluster.tablets.len() as u64);
        let partitions = random.between(1, MAX_PARTITIONS_PER_TABLE);
        let name = format!("t{}", cluster.state.counters.table + 1);
        let mut table = Table::new(&name, partitions as u32, replicas as u32);

        if self.zones > 0 && random.chance(300) {
            let zone = zone_name(random.between(1, self.zones) as ZoneNumber);
            table.options.leader_zone = zone.parse().expect("a generated zone name is valid");
        }
        table
    }

    /// Gives each partition a size and a load. A tablet may end up low on space, but it stays within its limits.
    fn fill_table(&self, cluster: &mut Cluster, tid: TableId, random: &mut Random) {
        let typical_disk = one_of(random, [0, MIB, 64 * MIB, 256 * MIB, GIB]);
        let memory_percent = random.between(3, 30);
        let skew_percent = one_of(random, [0, 20, 90]);

        for pid in 0..cluster.state.tables[&tid].partition_num {
            let key = PartitionKey::new(tid.0, pid);
            let disk = typical_disk * random.between(100 - skew_percent, 100 + skew_percent) / 100;
            let millicores = random.between(0, self.max_millicores) >> random.below(4);
            let mut workload = Workload { disk, memory: disk * memory_percent / 100, millicores };
            while workload.disk > 0 && !is_within_limits(cluster, key, workload) {
                workload = workload.scaled(500);
            }
            cluster.set_workload(key, workload);
        }
    }
}

/// Returns whether all tablets of an empty partition would accept writes until it has the given size.
fn is_within_limits(cluster: &Cluster, key: PartitionKey, workload: Workload) -> bool {
    cluster.state.partitions[&key].replicas.iter().all(|replica| {
        let tablet = &cluster.tablets[&replica.tablet];
        let usage = (tablet.usage() + workload).scaled(1020);
        usage.memory <= tablet.machine.memory_limit && tablet.disk_free(usage) >= DISK_RESERVE_BYTES
    })
}

/// Returns a placement that ignores failure domains and capacities, and may leave some tablets unused.
fn random_placement(cluster: &Cluster, table: &Table, random: &mut Random) -> Vec<Vec<TabletId>> {
    let replicas = table.replica_num as usize;
    let mut tablets: Vec<TabletId> = cluster.tablets.keys().copied().collect();
    if random.chance(300) {
        tablets.truncate(replicas + random.index(tablets.len()));
    }

    let mut place_partition = || {
        let mut unused = tablets.clone();
        (0..replicas).map(|_| unused.swap_remove(random.index(unused.len()))).collect()
    };
    (0..table.partition_num).map(|_| place_partition()).collect()
}
