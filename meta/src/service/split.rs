//! Starts the split of a table. The active controller does so, because the checks need the tablets' reports.

use std::time::{Duration, Instant};

use stela_meta_state::command::Command;
use stela_meta_state::job::Job;
use stela_meta_state::observed::Observed;
use stela_meta_state::order::{Order, TableRef};
use stela_meta_state::plan;
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use super::nameserver::NameserverService;
use crate::control::TICK_INTERVAL;

/// How long a request waits for the first reports after an election, the table's creation or a change of controller.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl NameserverService {
    /// Checks a split and, unless the request is a dry run, starts its job.
    pub(super) async fn start_split(
        &self,
        request: pb::SplitTableRequest,
    ) -> Result<pb::SplitTableReply, Refusal> {
        self.group().linearizable().await?;
        let checked = self.await_split_plan(&request).await;
        if request.dry_run {
            return checked;
        }

        // A retry gets the outcome of its first attempt, even if that split has finished since.
        let pb::SplitTableRequest { db, name, partitions, request: id, .. } = request;
        let is_retry = |state: &State| {
            id.is_some_and(|id| {
                state.sessions.get(&id.client).is_some_and(|session| session.seq >= id.seq)
            })
        };
        let reply = match checked {
            Err(_) if self.group().store().read(is_retry) => pb::SplitTableReply {
                partitions,
                target_partitions: partitions,
                ..Default::default()
            },
            checked => checked?,
        };

        let order = Order::SplitTable { table: TableRef::Name { db, name }, partitions };
        let written = self.write(Command::Order(order), id).await;
        Ok(pb::SplitTableReply { status: written.status, job: written.job, ..reply })
    }

    async fn await_split_plan(
        &self,
        request: &pb::SplitTableRequest,
    ) -> Result<pb::SplitTableReply, Refusal> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            let checked = self
                .control()
                .read_state(|volatile, state| split_plan(state, volatile.observed(), request));
            let awaits_report =
                checked.as_ref().is_err_and(|refusal| refusal.code == Code::NotServing);
            if !awaits_report || Instant::now() >= deadline {
                return checked;
            }
            tokio::time::sleep(TICK_INTERVAL).await;
        }
    }
}

/// Returns the reply to a dry run.
fn split_plan(
    state: &State,
    observed: &Observed,
    request: &pb::SplitTableRequest,
) -> Result<pb::SplitTableReply, Refusal> {
    let table = state.table(&request.db, &request.name).ok_or(Code::TableNotFound)?;
    let plan = plan::plan_split(state, observed, table, request.partitions)?;

    // A split that has started is exempt from most checks, so its dry run would succeed even while it is stalled.
    if request.dry_run {
        state.check_not_splitting(table)?;
    }

    let tablets = plan.space.iter().map(|(tablet, space)| pb::SplitSpace {
        endpoint: state.endpoint(*tablet),
        needed_bytes: space.needed_bytes,
        available_bytes: space.available_bytes,
    });

    Ok(pb::SplitTableReply {
        status: wire::ok(),
        job: 0,
        partitions: table.partition_num,
        target_partitions: request.partitions,
        data_bytes: plan.data_bytes,
        largest_partition_bytes: plan.largest_partition_bytes,
        tablets: tablets.collect(),
    })
}

/// Returns the progress of a job, if it is a split.
pub(super) fn progress(job: &Job) -> Option<pb::SplitProgress> {
    let split = job.split.as_ref()?;
    Some(pb::SplitProgress {
        db: split.db.clone(),
        name: split.name.clone(),
        start_partitions: split.start_count,
        partitions: split.start_count + job.done,
        target_partitions: split.target,
        progress_time: split.progress_time,
        automatic: split.size_limit_mb > 0,
    })
}
