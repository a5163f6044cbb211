//! Decides whether a split may start, and starts those that need no operator.
//!
//! A dry run, an operator's order and an automatic split all pass the same checks.

use std::collections::BTreeMap;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::schema::Table;
use stela_types::units::size;

use super::Pass;
use crate::command::Command;
use crate::observed::{Observed, Report};
use crate::op::{CANCELED_BY_OPERATOR, OpStatus};
use crate::state::{Partition, State};

const MIB: u64 = 1 << 20;
/// The size up to which tablets normally merge runs.
const MAX_RUN_BYTES: u64 = 4 << 30;
/// The disk space for the directory and the manifest of a new replica.
const NEW_REPLICA_BYTES: u64 = 16 << 10;
/// The index memory of one index of a new replica, for the footers of its runs and its empty memtable.
const NEW_INDEX_MEMORY_BYTES: u64 = 4 << 10;
/// Both halves of a doubling keep up to two bits for each row of a shared run.
const SHARED_ROWS_PER_BYTE: u64 = 2;
/// Each index of a replica has at least one run, and a tablet keeps its runs below this number, because each is a memory
/// map.
const MAX_TABLET_INDEXES: u64 = 20_000;
/// No automatic split starts while this many tables are splitting.
const MAX_CONCURRENT_SPLITS: usize = 4;

/// The size of a table that is about to split, and the space that this needs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SplitPlan {
    /// The size on disk, without replication.
    pub data_bytes: u64,
    /// The size of the largest partition on disk.
    pub largest_partition_bytes: u64,
    /// The disk space of each tablet that has a replica of the table.
    pub space: BTreeMap<TabletId, SplitSpace>,
}

/// The disk space of one tablet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SplitSpace {
    /// The space that the split needs temporarily.
    pub needed_bytes: u64,
    /// The free space above the reserve, if the tablet has reported it.
    pub available_bytes: Option<u64>,
}

/// What a split adds to the indexes of one tablet.
#[derive(Clone, Copy, Default)]
struct IndexGrowth {
    /// The number of indexes of the new replicas.
    indexes: u64,
    /// The rows, in all indexes, of the runs that a doubling shares.
    shared_rows: u64,
}

/// Checks that a table may split into `target` partitions, and returns the sizes involved.
///
/// # Errors
/// Fails if the count, the table or the state of the cluster rules the split out. [`Code::NotServing`] means that all
/// replicas of a partition are in sync, but none has reported that it serves.
pub fn plan_split(
    state: &State,
    observed: &Observed,
    table: &Table,
    target: u32,
) -> Result<SplitPlan, Refusal> {
    Pass::new(state, observed).plan_split(table, target)
}

/// Returns the size of a replica on disk. The uncompressed size of its live rows limits that, because its files may
/// still hold rows that were deleted or have gone to a child.
fn stored_bytes(report: &Report) -> u64 {
    report.disk.min(report.live_bytes())
}

impl Pass<'_> {
    /// Starts a job for one table that is partly split or has outgrown its partitions.
    pub(super) fn start_split(&mut self) {
        let mut candidates = self.state.tables.values().filter(|table| {
            (table.is_splitting() || table.options.split_size_mb > 0)
                && table.hidden.is_none()
                && self.state.split_job(table.tid).is_none()
        });
        let start = candidates.find_map(|table| {
            let doubled = || self.needs_doubling(table).then_some(2 * table.partition_num);
            let target = self.state.split_target(table).or_else(doubled)?;
            self.plan_split(table, target).ok()?;
            Some(Command::StartSplit { tid: table.tid, target })
        });
        self.commands.extend(start);
    }

    /// Returns whether more than half of the partitions exceed `split_size_mb`. The largest one does not decide,
    /// because no number of splits shrinks a partition with one huge key.
    fn needs_doubling(&self, table: &Table) -> bool {
        let limit_bytes = u64::from(table.options.split_size_mb) * MIB;
        let oversized = self.state.partitions_of(table.tid).filter(|(pid, _)| {
            let key = PartitionKey { tid: table.tid, pid: *pid };
            self.serving_report(key).is_some_and(|report| stored_bytes(report) > limit_bytes)
                && self.has_applied_splits(table, key)
        });

        self.state.auto_failover()
            && 2 * oversized.count() > table.partition_num as usize
            && self.state.split_jobs().count() < MAX_CONCURRENT_SPLITS
            && !self.was_doubling_canceled(table)
    }

    /// Returns whether an operator has canceled the automatic split of this table at its current count and size limit.
    fn was_doubling_canceled(&self, table: &Table) -> bool {
        let jobs = self.state.jobs.values();
        let canceled = jobs
            .filter(|job| job.status == OpStatus::Canceled && job.reason == CANCELED_BY_OPERATOR);
        canceled.filter_map(|job| job.split.as_ref()).any(|split| {
            split.tid == table.tid
                && split.start_count == table.partition_num
                && split.size_limit_mb == table.options.split_size_mb
        })
    }

    fn plan_split(&self, table: &Table, target: u32) -> Result<SplitPlan, Refusal> {
        self.state.check_split(table, target)?;
        let plan = self.measure_split(table, target);

        // A split that has started waits for its obstacles instead.
        if self.state.split_target(table).is_none() {
            for (pid, partition) in self.state.partitions_of(table.tid) {
                self.check_healthy(PartitionKey { tid: table.tid, pid }, partition)?;
            }
            self.check_space(&plan)?;
            self.check_indexes(table, target)?;
            self.check_quota(table)?;
        }
        Ok(plan)
    }

    fn measure_split(&self, table: &Table, target: u32) -> SplitPlan {
        let children_per_partition =
            u64::from(target.div_ceil(table.partition_num)).saturating_sub(1);
        let mut plan = SplitPlan::default();
        let mut largest_run_bytes = 0;

        for (pid, partition) in self.state.partitions_of(table.tid) {
            let report = self.report(PartitionKey { tid: table.tid, pid }, partition.leader);
            let data_bytes = report.map_or(0, stored_bytes);
            plan.data_bytes = plan.data_bytes.saturating_add(data_bytes);
            plan.largest_partition_bytes = plan.largest_partition_bytes.max(data_bytes);

            let file_bytes = report.map_or(0, |report| report.disk);
            largest_run_bytes = file_bytes.min(MAX_RUN_BYTES).max(largest_run_bytes);
            for replica in &partition.replicas {
                let space = plan.space.entry(replica.tablet).or_default();
                space.needed_bytes += children_per_partition * NEW_REPLICA_BYTES;
            }
        }

        // A tablet rewrites one shared run at a time, and only if twice its size is free.
        for (tablet, space) in &mut plan.space {
            space.needed_bytes += 2 * largest_run_bytes;
            space.available_bytes = self.available_disk_bytes(*tablet);
        }
        plan
    }

    /// Checks that a partition serves, and that its replicas are in sync. The target of a running copy is exempt.
    fn check_healthy(&self, key: PartitionKey, partition: &Partition) -> Result<(), Refusal> {
        let unhealthy = |code, problem: &str| {
            let text = format!(
                "partition {} is not healthy: {problem}; see stela doctor, and try again",
                key.pid
            );
            Err(Refusal::new(code, text))
        };

        for tablet in partition.replicas.iter().map(|replica| replica.tablet) {
            let is_new =
                self.state.running_ops(partition).any(|(_, op)| op.copies_to() == Some(tablet));
            let is_in_sync =
                self.state.is_electable(partition, tablet) && !self.is_quarantined(key, tablet);
            if !is_new && !is_in_sync {
                let problem =
                    format!("its replica on {} is offline or not in sync", self.endpoint(tablet));
                return unhealthy(Code::TabletNotHealthy, &problem);
            }
        }
        if self.serving_report(key).is_none() {
            return unhealthy(Code::NotServing, "it has no serving leader");
        }
        Ok(())
    }

    fn check_space(&self, plan: &SplitPlan) -> Result<(), Refusal> {
        for (tablet, space) in &plan.space {
            if let Some(available_bytes) =
                space.available_bytes.filter(|bytes| *bytes < space.needed_bytes)
            {
                let text = format!(
                    "the split needs {} MiB of disk space on {}, which has {} MiB above its reserve: free some space, \
                     or add a tablet and run stela ops scaleout",
                    space.needed_bytes.div_ceil(MIB),
                    self.endpoint(*tablet),
                    available_bytes / MIB
                );
                return Err(Refusal::new(Code::DiskFull, text));
            }
        }
        Ok(())
    }

    /// Checks that the database stays within its storage quota. A partition counts with its largest index, so a table
    /// counts up to once for each index if a split separates their rows.
    fn check_quota(&self, table: &Table) -> Result<(), Refusal> {
        let quota = self.state.quotas().find(|(db, _)| *db == table.db);
        let Some((db, quota)) = quota.filter(|(_, quota)| quota.max_bytes > 0) else {
            return Ok(());
        };

        let mut table_bytes: u64 = 0;
        for (pid, partition) in self.state.partitions_of(table.tid) {
            let report = self.report(PartitionKey { tid: table.tid, pid }, partition.leader);
            table_bytes += report.map_or(0, |report| report.data_bytes);
        }
        let other_indexes = (table.live_indexes().count() as u64).saturating_sub(1);
        let stored_bytes = self.observed.stored_bytes(self.state).get(db).copied().unwrap_or(0);
        let worst_bytes = stored_bytes.saturating_add(table_bytes.saturating_mul(other_indexes));
        if stored_bytes > quota.max_bytes || worst_bytes <= quota.max_bytes {
            return Ok(());
        }

        let text = format!(
            "a row counts towards the storage quota in each partition that has one of its keys, so the database could \
             grow to {}, but its quota is {}: raise the quota, and lower it again after the split if you can",
            size(worst_bytes),
            size(quota.max_bytes)
        );
        Err(Refusal::new(Code::QuotaExceeded, text))
    }

    /// Checks that the indexes of each tablet stay within the limits of their memory and their number, also once the
    /// running splits have finished.
    fn check_indexes(&self, table: &Table, target: u32) -> Result<(), Refusal> {
        let mut growth: BTreeMap<TabletId, IndexGrowth> = BTreeMap::new();
        self.add_index_growth(table, target, &mut growth);
        let own_tablets: Vec<TabletId> = growth.keys().copied().collect();

        for (_, split) in self.state.split_jobs() {
            if let Some(other) = self.state.tables.get(&split.tid) {
                self.add_index_growth(other, split.target, &mut growth);
            }
        }

        for tablet in own_tablets {
            self.check_index_memory(tablet, growth[&tablet])?;
            self.check_index_count(tablet, growth[&tablet])?;
        }
        Ok(())
    }

    fn add_index_growth(
        &self,
        table: &Table,
        target: u32,
        growth: &mut BTreeMap<TabletId, IndexGrowth>,
    ) {
        let indexes = table.live_indexes().count() as u64;
        for (pid, partition) in self.state.partitions_of(table.tid) {
            let modulus = table.partitioning().key_space(pid).modulus;
            let children = u64::from(target.div_ceil(modulus)).saturating_sub(1);
            let report = self.report(PartitionKey { tid: table.tid, pid }, partition.leader);
            let rows = report.map_or(0, |report| report.records);

            for replica in &partition.replicas {
                let growth = growth.entry(replica.tablet).or_default();
                growth.indexes += children * indexes;
                growth.shared_rows += rows * indexes;
            }
        }
    }

    fn check_index_memory(&self, tablet: TabletId, growth: IndexGrowth) -> Result<(), Refusal> {
        let resources = self.observed.resources.get(&tablet);
        let Some(resources) = resources.filter(|resources| resources.memory_limit > 0) else {
            return Ok(());
        };

        let available_bytes = resources.memory_limit.saturating_sub(resources.memory_used);
        let needed_bytes =
            growth.shared_rows / SHARED_ROWS_PER_BYTE + growth.indexes * NEW_INDEX_MEMORY_BYTES;
        if needed_bytes <= available_bytes {
            return Ok(());
        }

        let text = format!(
            "the split needs {} of index memory on {}, which has {} below its limit: choose fewer partitions, raise \
             --max-memory-mb, or add a tablet and run stela ops scaleout",
            size(needed_bytes),
            self.endpoint(tablet),
            size(available_bytes)
        );
        Err(Refusal::new(Code::MemoryFull, text))
    }

    fn check_index_count(&self, tablet: TabletId, growth: IndexGrowth) -> Result<(), Refusal> {
        let mut total = growth.indexes;
        for (tid, table) in &self.state.tables {
            let partitions = self.state.partitions_of(*tid);
            let hosted = partitions.filter(|(_, partition)| partition.replica(tablet).is_some());
            total += (hosted.count() * table.live_indexes().count()) as u64;
        }
        if total <= MAX_TABLET_INDEXES {
            return Ok(());
        }

        let text = format!(
            "the replicas on {} would have {total} indexes, but a split may not exceed {MAX_TABLET_INDEXES} per tablet: \
             choose fewer partitions, or add tablets and run stela ops scaleout",
            self.endpoint(tablet)
        );
        Err(Refusal::new(Code::InvalidParameter, text))
    }
}
