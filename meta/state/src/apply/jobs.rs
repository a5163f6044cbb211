//! Starts, advances and ends jobs.
//!
//! Invariants: apart from splits, at most one job is open, except that `recoverdata` may run beside another one (R22b).
//! A job acts through operations. When it ends, its queued operations are canceled and its running operations continue
//! to completion. Beyond [`MAX_RETAINED_JOBS`], a new job displaces the finished ones.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::code::{Code, Refusal};
use stela_types::ids::{JobId, OpId, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::options::REPLICA_COUNT_LEVEL;
use stela_types::schema::Hidden;

use super::{Outcome, Step};
use crate::command::Work;
use crate::job::{Job, JobKind, MovedLeader, PLANNED_RESTART_LEVEL};
use crate::object::Key;
use crate::op::{CANCELED_BY_OPERATOR, OpKind, OpStatus};
use crate::queue::RECOVERY_PRECEDENCE_LEVEL;
use crate::reply::Reply;
use crate::state::{MAX_RETAINED_JOBS, Partition, Replica, State, Tablet};

impl Step<'_> {
    pub(super) fn start_job(
        &mut self,
        kind: JobKind,
        endpoints: &[String],
        allow_single_replica: bool,
    ) -> Outcome {
        let has_precedence =
            kind == JobKind::RecoverData && self.state.level >= RECOVERY_PRECEDENCE_LEVEL;
        let conflicts = |job: &Job| job.is_exclusive() && (job.kind == kind || !has_precedence);
        if let Some((id, job)) = self.state.jobs.iter().find(|(_, job)| conflicts(job)) {
            // Released versions of `recoverdata.sh` match on "goes on".
            let text = format!("job {id} ({}) goes on; stela ops show {id}", job.kind.word());
            return Err(Refusal::new(Code::OpExists, text));
        }
        let tablets = self.state.resolve_job(kind, endpoints)?;
        let moved = self.state.check_job(kind, &tablets)?;

        let reason = self.purge_blocking_tables(kind, &tablets);
        self.update_leaving_tablets(kind, &tablets);
        if kind == JobKind::RecoverData {
            self.release_all();
        }
        if kind == JobKind::PostUpgrade {
            self.plan_restarts(&tablets, false);
        }

        let job = Job { tablets, allow_single_replica, moved, reason, ..self.new_job(kind) };
        Ok(self.insert_job(job))
    }

    /// Returns a job without parameters that starts now.
    pub(super) fn new_job(&self, kind: JobKind) -> Job {
        Job {
            kind,
            tablets: Vec::new(),
            allow_single_replica: false,
            status: OpStatus::Doing,
            moved: Vec::new(),
            done: 0,
            failed: 0,
            start: (self.now / 1000).max(1),
            end: 0,
            reason: String::new(),
            version: self.version(),
            split: None,
        }
    }

    /// Stores a new job, and returns the reply with its ID.
    pub(super) fn insert_job(&mut self, job: Job) -> Reply {
        self.state.counters.job += 1;
        let id = JobId(self.state.counters.job);
        self.state.jobs.insert(id, job);
        self.changed.insert(Key::Job(id));
        self.prune_jobs();
        Reply::Job(id)
    }

    /// Updates which tablets are leaving when a scaling job starts.
    fn update_leaving_tablets(&mut self, kind: JobKind, tablets: &[TabletId]) {
        for (id, tablet) in &mut self.state.tablets {
            let leaving = match kind {
                JobKind::ScaleIn if tablets.contains(id) => true,
                // Scaling out makes leaving tablets eligible for replicas again.
                JobKind::ScaleOut => false,
                _ => continue,
            };
            if tablet.leaving != leaving {
                tablet.leaving = leaving;
                self.changed.insert(Key::Tablet(*id));
            }
        }
    }

    /// Records whether the next start of each tablet is part of an upgrade.
    fn plan_restarts(&mut self, tablets: &[TabletId], is_planned: bool) {
        let is_planned = is_planned && self.state.level >= PLANNED_RESTART_LEVEL;
        for id in tablets {
            if let Some(tablet) = self.state.tablets.get_mut(id)
                && std::mem::replace(&mut tablet.restart_is_planned, is_planned) != is_planned
            {
                self.changed.insert(Key::Tablet(*id));
            }
        }
    }

    /// Purges the dropped tables that would block a `scalein`. Returns a message that names them, or an empty string.
    fn purge_blocking_tables(&mut self, kind: JobKind, tablets: &[TabletId]) -> String {
        if kind != JobKind::ScaleIn || self.state.level < Level(3) {
            return String::new();
        }

        // A partition whose in-sync replicas are all offline cannot be copied.
        let is_lost = |partition: &Partition| {
            partition.replicas.iter().any(|replica| tablets.contains(&replica.tablet))
                && partition.in_sync.iter().all(|member| !self.state.is_healthy(member.tablet))
        };
        let lost = self
            .state
            .partitions
            .iter()
            .filter(|(_, partition)| is_lost(partition))
            .map(|(key, _)| key.tid);
        let (_, oversized) = self.state.tables_exceeding_capacity(tablets);
        let mut blocking: BTreeSet<TableId> = oversized.into_keys().collect();
        blocking.extend(lost);
        blocking.retain(|tid| self.state.is_purgeable(*tid));

        let names = blocking.iter().filter_map(|tid| self.state.tables.get(tid));
        let names: Vec<String> = names.map(|table| table.full_name()).collect();
        for tid in blocking {
            self.remove_table(tid);
        }

        if names.is_empty() {
            return String::new();
        }
        format!("dropped tables were removed for good: {}", names.join(", "))
    }

    /// Releases all held replicas.
    fn release_all(&mut self) {
        let held_replicas: Vec<_> = self
            .state
            .partitions
            .iter()
            .flat_map(|(key, partition)| {
                partition
                    .replicas
                    .iter()
                    .filter(|replica| replica.held)
                    .map(|replica| (*key, replica.tablet))
            })
            .collect();
        for (key, tablet) in held_replicas {
            self.release(key, tablet);
        }
    }

    pub(super) fn continue_job(&mut self, id: JobId, work: &[Work]) -> Outcome {
        let version = self.version();
        let Some(job) = self.state.jobs.get_mut(&id).filter(|job| !job.status.is_final()) else {
            return Err(Code::OpNotOpen.into());
        };

        // `post-upgrade` needs to know which leaders to move back, and which replicas were temporary.
        if job.kind == JobKind::PreUpgrade {
            for piece in work.iter().filter(|step| step.kind == OpKind::ChangeLeader) {
                let extra = work
                    .iter()
                    .find(|step| step.kind == OpKind::AddReplica && step.key == piece.key);
                // A partition that is to grow keeps the replica.
                let keeps =
                    self.state.partitions.get(&piece.key).is_some_and(Partition::is_growing);
                let extra = extra.filter(|_| !keeps).and_then(|step| step.to);
                let moved = MovedLeader { key: piece.key, extra };
                if job.moved.iter().all(|other| other.key != moved.key) {
                    job.moved.push(moved);
                }
            }
        }

        job.version = version;
        self.changed.insert(Key::Job(id));
        for piece in work {
            self.enqueue_work(Some(id), piece);
        }
        Ok(Reply::Done)
    }

    /// Makes `post-upgrade` treat a new child like its parent, whose leader and temporary replica it has inherited.
    pub(super) fn inherit_moved_leader(&mut self, parent: PartitionKey, child: PartitionKey) {
        let mut upgraded = BTreeSet::new();
        for (id, job) in self.state.jobs.iter_mut().rev() {
            // Of the finished jobs, only a tablet's latest `pre-upgrade` is ever read again.
            let is_latest = job.kind == JobKind::PreUpgrade && upgraded.insert(job.tablets.clone());
            if (is_latest || !job.status.is_final())
                && let Some(moved) = job.moved.iter().copied().find(|moved| moved.key == parent)
            {
                job.moved.push(MovedLeader { key: child, ..moved });
                self.changed.insert(Key::Job(*id));
            }
        }
    }

    /// Counts a finished operation towards its job's totals.
    pub(super) fn count_finished_op(&mut self, id: JobId, status: OpStatus) {
        if let Some(job) = self.state.jobs.get_mut(&id).filter(|job| !job.status.is_final()) {
            match status {
                OpStatus::Done => job.done += 1,
                OpStatus::Inited | OpStatus::Doing | OpStatus::Failed | OpStatus::Canceled => {
                    job.failed += 1
                }
            }
            self.changed.insert(Key::Job(id));
        }
    }

    pub(super) fn end_job(&mut self, id: JobId, status: OpStatus, reason: &str) -> Outcome {
        let version = self.version();
        let now_seconds = self.now / 1000;
        let Some(job) = self.state.jobs.get_mut(&id).filter(|job| !job.status.is_final()) else {
            return Err(Code::OpNotOpen.into());
        };

        job.status = status;
        // Without a new reason, keep the remark from the start of the job.
        if !reason.is_empty() || self.state.level < Level(3) {
            reason.clone_into(&mut job.reason);
        }
        job.end = now_seconds.max(job.start);
        job.version = version;
        self.changed.insert(Key::Job(id));

        if (job.kind, status) == (JobKind::PreUpgrade, OpStatus::Done) {
            let tablets = job.tablets.clone();
            self.plan_restarts(&tablets, true);
        }

        // Only queued operations are canceled. Running ones continue to completion.
        let waiting: Vec<OpId> = self
            .state
            .partitions
            .values()
            .flat_map(|partition| &partition.queue)
            .filter(|op| {
                let op = self.state.ops.get(op);
                op.is_some_and(|op| op.job == Some(id) && op.status == OpStatus::Inited)
            })
            .copied()
            .collect();
        for op in waiting {
            self.end_op(op, OpStatus::Canceled, "its job has ended");
        }
        Ok(Reply::Done)
    }

    pub(super) fn cancel_job(&mut self, id: JobId) -> Outcome {
        self.stop_split(id)?;

        let scale_in: Vec<TabletId> = match self.state.jobs.get(&id) {
            Some(job) if job.kind == JobKind::ScaleIn => job.tablets.clone(),
            _ => Vec::new(),
        };
        self.end_job(id, OpStatus::Canceled, CANCELED_BY_OPERATOR)?;

        for tablet_id in scale_in {
            if let Some(tablet) = self.state.tablets.get_mut(&tablet_id) {
                tablet.leaving = false;
                self.changed.insert(Key::Tablet(tablet_id));
            }
        }
        Ok(Reply::Done)
    }

    fn prune_jobs(&mut self) {
        while self.state.jobs.len() > MAX_RETAINED_JOBS {
            let oldest =
                self.state.jobs.iter().find(|(_, job)| job.status.is_final()).map(|(id, _)| *id);
            let Some(id) = oldest else { return };
            self.state.jobs.remove(&id);
            self.changed.insert(Key::Job(id));
        }
    }
}

impl State {
    /// Resolves the endpoints of a job and checks its preconditions, except that no other job is open.
    pub(crate) fn resolve_job(
        &self,
        kind: JobKind,
        endpoints: &[String],
    ) -> Result<Vec<TabletId>, Refusal> {
        let mut tablets = Vec::new();
        for endpoint in endpoints {
            let (id, _) = self.tablet(endpoint).ok_or_else(|| {
                Refusal::new(Code::EndpointNotFound, format!("no tablet is known at {endpoint}"))
            })?;
            tablets.push(id);
        }
        self.check_job(kind, &tablets)?;
        Ok(tablets)
    }

    /// Checks the preconditions of a job. Returns the leaders that a `post-upgrade` has to move back.
    fn check_job(&self, kind: JobKind, tablets: &[TabletId]) -> Result<Vec<MovedLeader>, Refusal> {
        let refused = |text: String| Err(Refusal::new(Code::InvalidParameter, text));
        // `scalein` takes one or more endpoints, and the other kinds a fixed number.
        let expected = match kind {
            JobKind::RecoverData | JobKind::ScaleOut | JobKind::Split => 0,
            JobKind::ScaleIn => tablets.len().max(1),
            JobKind::PreUpgrade | JobKind::PostUpgrade => 1,
        };
        if tablets.len() != expected {
            return refused(match expected {
                0 => format!("{} takes no endpoints", kind.word()),
                _ => format!("{} takes an endpoint", kind.word()),
            });
        }

        // From level 2 on, an offline tablet can be drained: its replicas are rebuilt from the others.
        let may_be_offline = kind == JobKind::ScaleIn && self.level >= Level(2);
        if !may_be_offline
            && let Some(unreachable) = tablets.iter().find(|id| !self.is_healthy(**id))
        {
            return Err(Refusal::new(
                Code::TabletNotHealthy,
                format!("{}: {}", self.endpoint(*unreachable), Code::TabletNotHealthy.text()),
            ));
        }

        match kind {
            JobKind::ScaleIn => {
                let (remaining, too_many) = self.tables_exceeding_capacity(tablets);
                let stays = |tid: &TableId| !self.is_purgeable(*tid);
                if let Some((tid, replicas)) = too_many.iter().find(|(tid, _)| stays(tid)) {
                    let name = self.tables.get(tid).map_or("", |table| table.name.as_str());
                    return refused(format!(
                        "table {name} has {replicas} replicas, and {remaining} healthy tablets would be left"
                    ));
                }
                Ok(Vec::new())
            }
            JobKind::PostUpgrade => {
                let is_pre_upgrade =
                    |job: &&Job| job.kind == JobKind::PreUpgrade && job.tablets == tablets;
                match self.jobs.values().rfind(is_pre_upgrade) {
                    Some(pre_upgrade) => Ok(pre_upgrade.moved.clone()),
                    None => refused("no pre-upgrade of that endpoint is on record".to_owned()),
                }
            }
            JobKind::Split => refused("a split needs a table: use stela table split".to_owned()),
            JobKind::RecoverData | JobKind::ScaleOut | JobKind::PreUpgrade => Ok(Vec::new()),
        }
    }

    /// Returns the number of healthy tablets that remain without `tablets`, and the tables that need more than that,
    /// with their replica counts.
    fn tables_exceeding_capacity(&self, tablets: &[TabletId]) -> (usize, BTreeMap<TableId, usize>) {
        let stays = |(id, tablet): &(&TabletId, &Tablet)| tablet.healthy && !tablets.contains(id);
        let remaining = self.tablets.iter().filter(stays).count();
        let too_many = self.partitions.iter().filter(|(key, partition)| {
            let leaving =
                partition.replicas.iter().filter(|replica| tablets.contains(&replica.tablet));
            let offline =
                leaving.clone().filter(|replica| !self.is_healthy(replica.tablet)).count();
            let replica_num = self.tables.get(&key.tid).map_or(0, |table| table.replica_num);
            // An offline replica beyond the table's replication factor is not replaced.
            let surplus = partition.replicas.len().saturating_sub(replica_num as usize);
            // A replica on another offline tablet needs no healthy one, because it stays where it is.
            let stays_offline = |replica: &&Replica| {
                !tablets.contains(&replica.tablet) && !self.is_healthy(replica.tablet)
            };
            let unmoved = partition.replicas.iter().filter(stays_offline).count();
            let unmoved = if self.level >= REPLICA_COUNT_LEVEL { unmoved } else { 0 };
            leaving.count() > 0
                && partition.replicas.len() - offline.min(surplus) - unmoved > remaining
        });

        let mut tables = BTreeMap::new();
        for (key, partition) in too_many {
            // Report the replica count of the first such partition.
            tables.entry(key.tid).or_insert(partition.replicas.len());
        }
        (remaining, tables)
    }

    /// Returns whether the table is dropped and may be purged so that it does not block a `scalein` (from level 3 on).
    fn is_purgeable(&self, tid: TableId) -> bool {
        let hidden = self.tables.get(&tid).and_then(|table| table.hidden);
        self.level >= Level(3) && matches!(hidden, Some(Hidden::Dropped(_)))
    }
}
