//! Runs a batch of random clusters, directed scenarios, and tests that show that the oracle can fail.

mod capacity;
mod jobs;
mod leaders;
mod oracle;
mod planned_commands;
mod split;
mod spread;

use std::collections::BTreeMap;
use std::time::Duration;

use stela_meta_state::command::Command;
use stela_meta_state::job::JobKind;
use stela_meta_state::op::OpStatus;
use stela_types::ids::{Incarnation, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::{OptionChanges, Table};

use super::benchmark::{Situation, Size};
use super::cluster::Cluster;
use super::coverage::Coverage;
use super::events::Event;
use super::machine::{MIB, Machine, NO_ZONE, zone_name};
use super::violation::Verdict;
use super::workload::Workload;
use super::{run, run_batch};

/// Each event opens three runs. `stela-tests placement` runs more seeds.
const SEEDS: u64 = 3 * Event::ALL.len() as u64;

const MINUTE: Duration = Duration::from_secs(60);

/// A partition that is copied in one step.
const SMALL: Workload = Workload::idle(128 * MIB, 64 * MIB);

/// A partition that is copied in eight steps.
const LARGE: Workload = Workload::idle(4096 * MIB, 64 * MIB);

/// Returns machines without zones, each on its own host.
fn hosts(count: u32) -> Vec<Machine> {
    (1..=count).map(|host| Machine::new(NO_ZONE, host)).collect()
}

/// Returns one machine for each of the given zones, each on its own host.
fn zones(zones: &[u32]) -> Vec<Machine> {
    zones.iter().zip(1..).map(|(zone, host)| Machine::new(*zone, host)).collect()
}

fn start(machines: &[Machine]) -> Verdict<Cluster> {
    start_at(Level::KNOWN, machines)
}

fn start_at(level: Level, machines: &[Machine]) -> Verdict<Cluster> {
    let mut cluster = Cluster::empty();
    cluster.bootstrap(level, machines)?;
    Ok(cluster)
}

impl Cluster {
    fn next_table(&self, partitions: u32, replicas: u32) -> Table {
        Table::new(&format!("t{}", self.state.counters.table + 1), partitions, replicas)
    }

    /// Creates a table where the controller places it, and gives each partition the workload.
    fn add_table(
        &mut self,
        partitions: u32,
        replicas: u32,
        workload: Workload,
    ) -> Verdict<TableId> {
        let tid = self.create_table(self.next_table(partitions, replicas))?;
        self.fill(tid.expect("the cluster has enough tablets"), workload)
    }

    /// Creates a table whose partitions are all on the given tablets and led by the first.
    fn add_table_on(
        &mut self,
        tablets: &[u32],
        partitions: u32,
        workload: Workload,
    ) -> Verdict<TableId> {
        let table = self.next_table(partitions, tablets.len() as u32);
        let placement = vec![tablets.iter().copied().map(TabletId).collect(); partitions as usize];
        let tid = self.create_table_on(table, placement)?;
        self.fill(tid, workload)
    }

    fn fill(&mut self, tid: TableId, workload: Workload) -> Verdict<TableId> {
        for pid in 0..self.state.tables[&tid].partition_num {
            self.set_workload(PartitionKey::new(tid.0, pid), workload);
        }
        self.send_heartbeats(|_| true).map(|()| tid)
    }

    fn prefer_leaders_in(&mut self, tid: TableId, zone: u32) -> Verdict {
        let changes = OptionChanges {
            leader_zone: Some(zone_name(zone).parse().unwrap()),
            ..Default::default()
        };
        let db = String::new();
        let name = self.state.tables[&tid].name.clone();
        self.execute(Command::SetTable { db, name, changes }).map(drop)
    }

    /// Restarts the process of a tablet, which keeps its data.
    fn restart(&mut self, id: TabletId) -> Verdict {
        self.close_stream(id);
        let tablet = self.tablet_mut(id);
        tablet.incarnation = Incarnation(tablet.incarnation.0 + 1);
        self.register(id)?;
        self.step()
    }

    fn complete_job(&mut self, kind: JobKind, tablets: &[TabletId]) -> Verdict {
        assert_eq!(self.run_job(kind, tablets)?, Some(OpStatus::Done), "{self}");
        Ok(())
    }

    /// Waits for convergence, judges the outcome, and checks that the cluster then stays still.
    fn settle(&mut self) -> Verdict {
        self.converge()?;
        self.check_outcome_and_stillness()
    }

    /// Runs until the controller has started a copy.
    fn run_until_copying(&mut self) -> Verdict {
        assert!(self.run_until(2 * MINUTE, |c| c.running_copies().next().is_some())?, "{self}");
        Ok(())
    }

    /// Returns the number of the table's leaders on each tablet that has any.
    fn leaders(&self, tid: TableId) -> BTreeMap<TabletId, usize> {
        count(self.state.partitions_of(tid).map(|(_, partition)| partition.leader))
    }

    /// Returns the number of replicas on each tablet that has any.
    fn replica_counts(&self) -> BTreeMap<TabletId, usize> {
        count(self.placement().into_values().flatten())
    }

    /// Returns the sorted tablets of each partition.
    fn placement(&self) -> BTreeMap<PartitionKey, Vec<TabletId>> {
        let partitions = self.state.partitions.iter().map(|(key, partition)| {
            let mut tablets: Vec<TabletId> =
                partition.replicas.iter().map(|replica| replica.tablet).collect();
            tablets.sort_unstable();
            (*key, tablets)
        });
        partitions.collect()
    }

    /// Returns the lowest number of distinct failure domains that the replicas of any partition are in.
    fn min_domains(&self, domain: fn(&Machine) -> u32) -> usize {
        let domains = |tablets: Vec<TabletId>| {
            count(tablets.iter().map(|id| domain(&self.tablets[id].machine))).len()
        };
        self.placement().into_values().map(domains).min().unwrap()
    }
}

fn count<T: Ord>(items: impl Iterator<Item = T>) -> BTreeMap<T, usize> {
    let mut counts = BTreeMap::new();
    for item in items {
        *counts.entry(item).or_default() += 1;
    }
    counts
}

#[test]
fn random_clusters_converge_safely_and_stay_still() {
    let report = run_batch(1, SEEDS);
    println!("{report}");
    assert!(report.violations.is_empty(), "the report above lists the violations");
    assert_eq!(report.coverage_gaps(), [""; 0]);
}

#[test]
fn same_seed_produces_same_run() {
    assert_eq!(run(7, false), run(7, false));
}

#[test]
fn batch_in_which_nothing_happened_has_coverage_gaps() {
    let gaps = Coverage::default().gaps(SEEDS);
    assert!(gaps.contains(&"only 0 replicas moved".to_owned()), "{gaps:?}");
}

#[test]
fn benchmark_situations_cause_the_intended_work() -> Verdict {
    let size = Size { tablets: 30, tables: 2, partitions_per_table: 30 };
    for situation in Situation::ALL {
        let copies = situation.measure(size)?.copies;
        assert_eq!(copies > 0, situation.needs_copies(), "{situation:?} caused {copies} copies");
    }
    Ok(())
}
