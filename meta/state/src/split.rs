//! The conditions in the metadata under which a table may split.
//!
//! The planner and the state machine share them, so a leader never surrenders for a split that would be rejected.

use stela_types::code::{Code, Refusal};
use stela_types::ids::{JobId, StreamId, TableId};
use stela_types::schema::{SplitCounts, Table, limits};
use stela_types::split::{BOUNDED_SPLIT_LEVEL, MIGRATION_TABLE, SPLIT_LEVEL};

use crate::divergence::Repair;
use crate::job::SplitJob;
use crate::state::State;

impl State {
    /// Returns the open `split` jobs.
    pub(crate) fn split_jobs(&self) -> impl Iterator<Item = (JobId, &SplitJob)> {
        let open = self.jobs.iter().filter(|(_, job)| !job.status.is_final());
        open.filter_map(|(id, job)| Some((*id, job.split.as_ref()?)))
    }

    /// Returns the open job that splits a table.
    pub fn split_job(&self, tid: TableId) -> Option<(JobId, &SplitJob)> {
        self.split_jobs().find(|(_, split)| split.tid == tid)
    }

    /// Returns the partition count at the end of the table's unfinished split, if it has one.
    #[must_use]
    pub fn split_target(&self, table: &Table) -> Option<u32> {
        let begun = table.split.filter(|_| table.is_splitting()).map(|split| split.target);
        begun.or_else(|| self.split_job(table.tid).map(|(_, split)| split.target))
    }

    /// Returns whether the table follows that of another cluster.
    pub fn follows_primary(&self, table: &Table) -> bool {
        table.stream.is_some()
            && self.replication().is_some_and(|replication| replication.is_standby())
    }

    /// Checks that a split to `target` partitions may start, or has started already.
    pub(crate) fn check_split(&self, table: &Table, target: u32) -> Result<(), Refusal> {
        if self.level < SPLIT_LEVEL {
            let text = format!(
                "a split needs format level {SPLIT_LEVEL}, but level {} is active: upgrade all servers and let the \
                 level rise (see stela cluster level)",
                self.level
            );
            return Err(Refusal::new(Code::LevelTooLow, text));
        }
        self.check_table_writable(table)?;
        if self.split_target(table) == Some(target) {
            return Ok(());
        }

        // A removed standby only finishes the doubling that its primary had begun.
        if let Some(read_only) = self.read_only().filter(|_| !table.is_splitting()) {
            read_only.check_writable(&table.db)?;
        }
        self.check_not_splitting(table)?;
        check_target(table, target)?;
        self.check_not_rewritten(table)?;
        if self.table("", MIGRATION_TABLE).is_some() {
            let text = format!(
                "a migration from OpenMLDB is running or was interrupted: finish it, or drop the table \
                 {MIGRATION_TABLE}"
            );
            return Err(Refusal::new(Code::OpExists, text));
        }
        Ok(())
    }

    /// Fails if a table has `split_size_mb`, although it can never double, so that the option would have no effect.
    pub(crate) fn check_split_size(&self, table: &Table) -> Result<(), Refusal> {
        if table.options.split_size_mb == 0 || self.level < BOUNDED_SPLIT_LEVEL {
            return Ok(());
        }
        let Some(reason) = table.reason_against_splits() else { return Ok(()) };

        let text = format!(
            "table {} cannot have split_size_mb, because {reason}: set split_size_mb=0",
            table.full_name()
        );
        Err(Refusal::new(Code::InvalidParameter, text))
    }

    /// Returns the target of the split that must start for a repair, if the table lacks some of its partitions (X17).
    pub(crate) fn split_for_repair(
        &self,
        stream: StreamId,
        repair: &Repair,
    ) -> Result<Option<u32>, Refusal> {
        let Some((table, last)) = self.table_of_stream(stream).zip(repair.partitions.last()) else {
            return Ok(None);
        };
        let count = self.split_target(table).unwrap_or(table.partition_num);
        if last.0 < count {
            return Ok(None);
        }

        let factor = (last.0.min(limits::PARTITIONS) / count + 1).next_power_of_two();
        let target = count * factor;
        self.check_split(table, target)?;
        Ok(Some(target))
    }

    /// Fails if the table has an unfinished split.
    ///
    /// # Errors
    /// Returns [`Code::OpExists`], with the target of that split.
    pub fn check_not_splitting(&self, table: &Table) -> Result<(), Refusal> {
        let Some(target) = self.split_target(table) else { return Ok(()) };
        let text = format!(
            "table {} is being split into {target} partitions: wait for that job (see stela ops list)",
            table.full_name()
        );
        Err(Refusal::new(Code::OpExists, text))
    }

    /// Returns the table's definition after its next partition has split, or the reason why that must wait. Only a
    /// standby splits without a job.
    pub fn after_next_split(
        &self,
        table: &Table,
        target: u32,
        job: Option<JobId>,
    ) -> Result<Table, Refusal> {
        match job {
            Some(id) => self.check_job_may_split(table, id)?,
            None if self.follows_primary(table) => {}
            None => {
                return Err(Refusal::new(Code::InvalidParameter, "the table follows no primary"));
            }
        }

        let split = Some(SplitCounts { initial: table.partitioning().initial(), target });
        let grown = Table { partition_num: table.partition_num + 1, split, ..table.clone() };
        grown.validate()?;
        Ok(grown)
    }

    fn check_job_may_split(&self, table: &Table, id: JobId) -> Result<(), Refusal> {
        let job = self.split_job(table.tid).filter(|(open, _)| *open == id);
        let (_, split) = job.ok_or(Code::OpNotOpen)?;
        if table.hidden.is_some() {
            return Err(Code::TableNotFound.into());
        }
        if split.size_limit_mb > 0 && !self.auto_failover() {
            let text = format!(
                "auto_failover is off: turn it on, or continue with stela table split TABLE --partitions {}",
                split.target
            );
            return Err(Refusal::new(Code::AutoFailoverEnabled, text));
        }

        self.check_table_writable(table)?;
        self.check_not_rewritten(table)
    }

    /// Fails if the table is replicated, and this cluster is a standby or in a switchover (S13).
    fn check_table_writable(&self, table: &Table) -> Result<(), Refusal> {
        match table.stream.and_then(|_| self.replication()) {
            Some(replication) => replication.check_writable(),
            None => Ok(()),
        }
    }

    /// Fails during a backfill or a repair, because they work through a fixed list of partitions.
    fn check_not_rewritten(&self, table: &Table) -> Result<(), Refusal> {
        if let Some((_, index)) = table.filling() {
            let text = format!(
                "index {} is being filled: wait until showopstatus shows that it is done",
                index.name
            );
            return Err(Refusal::new(Code::IndexFilling, text));
        }
        if let Some(stream) = table.stream
            && let Some(repair) = self.divergence().repairs.get(&stream)
            && !self.repair_awaits_split(stream, repair)
        {
            let text = "the table is being repaired from another cluster: wait for the repair, or cancel it";
            return Err(Refusal::new(Code::OpExists, text));
        }
        Ok(())
    }
}

/// Checks that doublings lead to `target`, and that the table's definition allows so many partitions.
fn check_target(table: &Table, target: u32) -> Result<(), Refusal> {
    let count = table.partition_num;
    let invalid = |reason: String| {
        let text = format!(
            "cannot split table {} from {count} into {target} partitions: {reason}",
            table.full_name()
        );
        Refusal::new(Code::InvalidParameter, text)
    };

    if target.max(2 * count) > limits::PARTITIONS {
        return Err(invalid(format!("a table has at most {} partitions", limits::PARTITIONS)));
    }
    let counts = SplitCounts { initial: count, target };
    if target == count || !counts.is_valid() {
        return Err(invalid(format!(
            "the count must be multiplied by a power of two, for example to {}",
            2 * count
        )));
    }

    let grown = Table { partition_num: target, split: None, ..table.clone() };
    grown.check().map_err(invalid)
}
